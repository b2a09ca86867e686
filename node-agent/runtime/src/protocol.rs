//! The protocol between the node agent and a container's shim. Each message is JSON in one
//! `SOCK_SEQPACKET` packet ([`super::channel`]).
//!
//! A connection carries one request and its reply. After [`ShimRequest::Subscribe`] the shim sends
//! [`ShimEvent`]s instead, until either side closes the connection.
//!
//! A shim outlives upgrades of the agent, so it reports its version in [`ShimState::protocol`].
//! [`ShimRequest::Status`] and [`ShimRequest::Lease`] must work in every version: the first finds
//! out the version, and without the second a leased container is frozen.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use dray_linux::error::OsError;
use dray_migration::chain;
use dray_migration::dump::CriuLogLevel;
use dray_migration::locks::HeldLock;
use dray_migration::restore::TcpRestoreMode;
use dray_migration::verify::VerifyMode;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::id::InstanceId;
use crate::state::{ContainerExit, RestoreHook, ShimState};

/// File name of the Unix socket of a container's shim, in the container's runtime directory.
pub(crate) const SOCKET_FILE: &str = "shim.sock";

/// Maximum size of a JSON message between the agent and a container's shim. It must fit into a Unix
/// socket's default send buffer, about 200 KiB.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// The exit code of a container that failed before its command was executed, as in Docker.
pub(crate) const SETUP_FAILED: i32 = 125;

/// A request from the node agent to a container's shim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "kebab-case")]
pub(crate) enum ShimRequest {
    /// Return the container's state.
    Status,
    /// Stream a [`ShimEvent`] for every change of the container's state, starting with the current
    /// state.
    Subscribe,
    /// Stream the container's output on this connection ([`crate::shim::attached`]). The reply
    /// carries the container's stdin descriptor, if there is one.
    Attach,
    /// Create the container's cgroup, namespaces and root filesystem from `spec.json`, and keep its
    /// init process waiting for [`ShimRequest::Start`].
    Create,
    /// Prepare a restore: create the cgroup and mounts, but no container process.
    Prepare(RestoreParams),
    /// Attach the mounts of [`crate::Bundle::filesystems`], which come with the request, for the
    /// restore.
    Stage {
        /// The source's permit, if these are the source's own mounts ([`crate::Handover`]).
        permit: Option<PathBuf>,
    },
    /// Create a blank init for a pre-restore ([`crate::init::InitProgram::Blank`]), on the attached
    /// mounts of [`crate::Bundle::filesystems`]. CRIU keeps waiting.
    CreateBlank,
    /// Kill the blank init and all that was built from it, so that CRIU can restore the container.
    DiscardBlank,
    /// Take over the complete, frozen processes of a pre-restore, and wait at
    /// [`RestoreHook::PostRestore`].
    AdoptBlank {
        /// The file locks that the original still holds.
        locks: Vec<HeldLock>,
    },
    /// Start CRIU for a prepared restore, which otherwise happens in the freeze.
    StartCriu,
    /// Make a restored, frozen container acquire the file locks that its original held.
    TakeLocks,
    /// Execute the container's command.
    Start,
    /// Send a signal to the container's init process.
    Signal { signal: i32 },
    /// Kill all processes in the container, including frozen ones.
    KillAll,
    /// Hand control of the container's cgroup freezer to the agent: until [`ShimRequest::Resume`],
    /// renewing the container's lease (the node's right to run it) doesn't thaw it.
    Hold,
    /// Freeze the container until [`ShimRequest::Resume`].
    Pause,
    /// Thaw the container unless its lease (the node's right to run it) has expired. Undoes
    /// [`ShimRequest::Hold`] and [`ShimRequest::Pause`].
    Resume,
    /// Flush the frozen container's output to its log, and save incomplete lines next to the log.
    FlushOutput,
    /// Set the time at which the container's lease (the node's right to run it) expires and the
    /// container is frozen. A time in the past freezes it immediately.
    Lease {
        /// When the container's lease expires, in milliseconds since boot
        /// ([`dray_linux::clock::boot_ms`]). `None` means no expiry.
        until_ms: Option<u64>,
    },
    /// Restore the container with CRIU, using the memory pages in the attached file descriptors.
    /// The container's shim replies immediately and reports progress through [`ShimEvent`]s.
    Restore {
        /// The pre-copied memfds and deleted files. Their descriptors are attached last.
        memfds: Vec<dray_migration::pages::MemfdOrigin>,
    },
    /// Hand this connection to the container's pager (userfaultfd handler), which uses it to
    /// request missing memory pages from the agent (`dray_migration::pager::supply`).
    SupplyPages,
    /// Reply to the hook at which a CRIU restore is waiting.
    HookReply {
        hook: RestoreHook,
        /// Whether CRIU should continue the restore.
        proceed: bool,
    },
    /// Shut down the container's shim. Rejected while the container has a process.
    Shutdown,
    /// Kill all processes in the container, then shut down the container's shim.
    Destroy,
}

/// The parameters that a container's shim needs to prepare a CRIU restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreParams {
    /// Path of the CRIU binary.
    pub criu: PathBuf,
    /// The directory that will contain the CRIU images.
    pub images_dir: PathBuf,
    /// The directory for CRIU's log.
    pub log_dir: PathBuf,
    /// CRIU's log verbosity.
    pub log_level: CriuLogLevel,
    /// Whether the container's open TCP connections are kept or closed on restore.
    pub connections: TcpRestoreMode,
    /// How thoroughly the restored container is verified.
    pub verify: VerifyMode,
    /// The freeze time that the user has allowed. It extends internal timeouts.
    pub max_downtime: Option<Duration>,
}

/// The reply of a container's shim to a request from the agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "reply", rename_all = "kebab-case")]
pub(crate) enum ShimReply {
    /// The container's shim carried out the request.
    Done {
        /// The container's state after the request.
        state: Box<ShimState>,
    },
    /// The container's shim rejected the request or failed to carry it out.
    Refused { refusal: Refusal },
}

/// Why a container's shim refused a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Refusal {
    /// The container's lifecycle phase doesn't allow the request.
    #[error("cannot {request}: {reason}")]
    Phase {
        /// The rejected operation, as a verb.
        request: String,
        reason: String,
    },
    /// The container's command cannot run because of the workload or its container image.
    #[error("{message}")]
    Program {
        /// A user-facing message, for example `command not found in image: foo`.
        message: String,
        /// The shell-style exit code: 127 for a missing command, 126 for one that can't be
        /// executed, else 125.
        code: i32,
    },
    /// The request failed because of a problem on the node.
    #[error("{message}")]
    Failed {
        /// The error and its causes.
        message: String,
    },
}

impl Refusal {
    pub(crate) fn phase(request: &str, reason: impl Into<String>) -> Self {
        Self::Phase { request: request.to_owned(), reason: reason.into() }
    }

    /// Blames the workload or its container image for a container that can't be set up.
    pub(crate) fn bad_workload(message: impl Into<String>) -> Self {
        Self::Program { message: message.into(), code: SETUP_FAILED }
    }

    /// The exit code to record for a container that this error kept from starting.
    pub(crate) fn exit_code(&self) -> i32 {
        if let Self::Program { code, .. } = self { *code } else { SETUP_FAILED }
    }
}

impl From<OsError> for Refusal {
    fn from(error: OsError) -> Self {
        refused(error)
    }
}

/// Reports an error on the node, with its causes, to the agent.
pub(crate) fn refused(error: impl std::error::Error) -> Refusal {
    Refusal::Failed { message: chain(&error) }
}

/// An event that a container's shim sends to its subscribers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum ShimEvent {
    /// The container's current state, sent first on each subscription.
    State { state: Box<ShimState> },
    /// The container has exited and its final state has been written.
    Exited { exit: ContainerExit },
    /// The container's lease (the node's right to run it) expired, and the container is frozen.
    Fenced,
    /// The container's expired lease (the node's right to run it) was renewed, and the container is
    /// thawed.
    Unfenced,
    /// The CRIU restore is waiting at a hook for the agent's reply.
    Held {
        hook: RestoreHook,
        /// The host PID of the restored container's init process.
        pid: i32,
    },
    /// The restored container is running.
    Restored {
        /// The host PID of the container's init.
        pid: i32,
    },
    /// All memory pages of the restored container are loaded. This may arrive before
    /// [`ShimEvent::Restored`].
    PagesLoaded {
        /// The number of memory pages loaded into the restored container.
        pages: u64,
        /// The number of page faults that the container waited for.
        faults: u64,
        /// How long loading the restored container's memory pages took, in milliseconds.
        ms: u64,
    },
    /// The restore failed. Only the container's directories remain.
    RestoreFailed {
        /// The error message, including the last errors from CRIU's log.
        message: String,
    },
}

/// An error from a request to a container's shim.
#[derive(Debug, Error)]
pub enum RequestError {
    /// The container's shim has exited: nothing is listening on its socket.
    #[error("failed to connect to the shim of {instance}")]
    Connect {
        instance: InstanceId,
        #[source]
        cause: io::Error,
    },
    /// Sending the request to the container's shim or receiving a valid reply failed. The shim may
    /// still be alive.
    #[error("failed to communicate with the shim of {instance}")]
    Transport {
        instance: InstanceId,
        #[source]
        cause: io::Error,
    },
    /// The container's shim rejected the request.
    #[error(transparent)]
    Refused(#[from] Refusal),
}
