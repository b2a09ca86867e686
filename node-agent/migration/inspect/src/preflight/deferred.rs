//! Handles listeners with `TCP_DEFER_ACCEPT` (tcp(7)) and their idle clients.
//!
//! A client that has sent nothing yet considers itself connected, but the kernel keeps the
//! handshake open until data arrives, and CRIU can't checkpoint a handshake. Once the listener's
//! deferral period expires, the kernel completes the handshake itself. A migration waits for that
//! while the task keeps running.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use dray_process::sys;
use rustix::net::{getsockname, sockopt::socket_acceptconn};

use super::diag;

/// Longest `TCP_DEFER_ACCEPT` period that a migration waits out. The kernel rounds Apache's 30
/// seconds up to this value.
pub(super) const DEFER_SECONDS_MAX: u32 = 31;
/// How long a migration waits for all deferred handshakes to complete. Kernel timers can fire late
/// by up to an eighth of their period.
pub const DEFERRED_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(36);

/// A listening socket with `TCP_DEFER_ACCEPT` set.
#[derive(Debug, Clone, Copy)]
pub(super) struct DeferAcceptListener {
    pub(super) port: u16,
    pub(super) seconds: u32,
}

impl DeferAcceptListener {
    pub(super) fn of(socket: &OwnedFd) -> Option<Self> {
        socket_acceptconn(socket).ok().filter(|listens| *listens)?;
        let seconds = sys::deferred_seconds(socket.as_fd()).ok().filter(|seconds| *seconds > 0)?;
        Some(Self { port: SocketAddr::try_from(getsockname(socket).ok()?).ok()?.port(), seconds })
    }
}

/// The ports on which a task listens with `TCP_DEFER_ACCEPT`.
#[derive(Debug, Clone)]
pub struct DeferAcceptPorts {
    /// Host PID of a process in the task's network namespace.
    pub init: i32,
    /// The listening ports, from [`super::PreflightReport::defer_accept_ports`].
    pub ports: BTreeSet<u16>,
}

impl DeferAcceptPorts {
    /// Returns whether any of the `TCP_DEFER_ACCEPT` ports has a half-open connection.
    ///
    /// # Errors
    /// Fails if the process has exited or the sock_diag(7) query fails.
    pub fn has_deferred_handshake(&self) -> io::Result<bool> {
        Ok(!self.ports.is_empty() && !diag::half_open_ports(self.init)?.is_disjoint(&self.ports))
    }
}
