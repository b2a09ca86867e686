//! Listeners with `TCP_DEFER_ACCEPT` (tcp(7)), and their silent clients.
//!
//! Such a client believes that it is connected. But the kernel keeps the handshake open until the client sends something, and
//! CRIU can't carry a handshake. When the listener's time is over, the kernel completes the handshake by itself. A move waits for
//! that while the task runs.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use rustix::net::{getsockname, sockopt::socket_acceptconn};

use super::diag;
use checkpoint_process::sys;

/// The longest time of a listener that a move waits for. The kernel rounds Apache's 30 seconds up to this.
pub(super) const DEFER_SECONDS_MAX: u32 = 31;
/// How long a move waits for a moment without silent clients. The kernel's timers may be late by an eighth.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(36);

/// A listener that defers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Deferring {
    pub(super) port: u16,
    pub(super) seconds: u32,
}

impl Deferring {
    pub(super) fn of(socket: &OwnedFd) -> Option<Self> {
        socket_acceptconn(socket).ok().filter(|listens| *listens)?;
        let seconds = sys::deferred_seconds(socket.as_fd()).ok().filter(|seconds| *seconds > 0)?;
        Some(Self { port: SocketAddr::try_from(getsockname(socket).ok()?).ok()?.port(), seconds })
    }
}

/// The ports at which a task's listeners defer.
#[derive(Debug, Clone)]
pub struct DeferringPorts {
    /// A process in the task's network namespace.
    pub init: i32,
    /// The ports, see [`super::Report::deferring`].
    pub ports: BTreeSet<u16>,
}

impl DeferringPorts {
    /// Whether a handshake is open at one of the ports.
    ///
    /// # Errors
    /// When the process has ended, or the kernel doesn't answer.
    pub fn have_silent_client(&self) -> io::Result<bool> {
        Ok(!self.ports.is_empty() && !diag::half_open_ports(self.init)?.is_disjoint(&self.ports))
    }
}
