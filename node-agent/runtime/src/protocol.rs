//! The protocol between agent and shim. Each message is JSON in one `SOCK_SEQPACKET` packet
//! ([`super::channel`]).
//!
//! A connection carries one request and its reply. After [`ShimRequest::Subscribe`] the shim sends [`ShimEvent`]s instead,
//! until either side closes the connection.

use crate::id::InstanceId;
use std::io;
use std::path::PathBuf;
use thiserror::Error;

use container_checkpoint::dump::CriuLogLevel;
use container_checkpoint::restore::TcpRestoreMode;
use container_checkpoint::verify::VerifyMode;
use serde::{Deserialize, Serialize};

use crate::state::{ContainerExit, RestoreHook, ShimState};

/// The socket's file name inside of the instance's run directory.
pub(crate) const SOCKET_FILE: &str = "shim.sock";

/// Maximum size of an encoded message.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// A request from the agent to a shim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "kebab-case")]
pub(crate) enum ShimRequest {
    /// Return the container's state.
    Status,
    /// Stream an [`ShimEvent`] for every change, starting with the current state.
    Subscribe,
    /// Stream the container's output on this connection ([`super::attached`]). The reply carries the
    /// container's stdin descriptor, if there is one.
    Attach,
    /// Create the cgroup, namespaces and root filesystem from `spec.json`, and keep init waiting for
    /// [`ShimRequest::Start`].
    Create,
    /// Prepare a restore: create the cgroup and mounts and start CRIU, but no container process.
    Prepare(RestoreParams),
    /// Execute the container's command.
    Start,
    /// Send a signal to init.
    Signal { signal: i32 },
    /// Kill all processes in the container, including frozen ones.
    KillAll,
    /// Hand control of the freezer to the agent: lease renewals don't thaw the container until
    /// [`ShimRequest::Resume`].
    Hold,
    /// Freeze the container until [`ShimRequest::Resume`].
    Pause,
    /// Undo [`ShimRequest::Hold`] and [`ShimRequest::Pause`].
    Resume,
    /// Flush the frozen container's output to its log, and save incomplete lines next to the log.
    FlushOutput,
    /// Set the time at which the lease expires and the container is frozen. A time in the past freezes it
    /// immediately.
    Lease {
        /// The expiry time on the [`crate::boot_ms`] clock. `None` means no expiry.
        until_ms: Option<u64>,
    },
    /// Restore the container from its checkpoint, using the page store in the attached descriptors. The shim
    /// replies immediately and reports progress through [`ShimEvent`]s.
    Restore,
    /// Hand this connection to the pager, which uses it to request pages from the agent
    /// (`container_checkpoint::pager::supply`).
    SupplyPages,
    /// Reply to the hook at which CRIU is waiting.
    HookReply {
        hook: RestoreHook,
        /// Whether CRIU should continue the restore.
        proceed: bool,
    },
    /// Shut down the shim. Rejected while the container has a process.
    Shutdown,
    /// Kill all processes in the container, then shut down the shim.
    Destroy,
}

/// The parameters that a shim needs to prepare a restore.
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
    /// How the container's open connections are handled on restore.
    pub connections: TcpRestoreMode,
    /// How thoroughly the restored container is verified.
    pub verify: VerifyMode,
}

/// A shim's reply to a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "reply", rename_all = "kebab-case")]
pub(crate) enum ShimReply {
    /// The request succeeded.
    Done {
        /// The container's state after the request.
        state: Box<ShimState>,
    },
    /// The request was rejected or failed.
    Refused { refusal: Refusal },
}

/// Why a shim refused a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Refusal {
    /// The container's phase doesn't allow the request.
    #[error("cannot {request}: {reason}")]
    Phase {
        /// The rejected operation, as a verb.
        request: String,
        reason: String,
    },
    /// The container's command cannot run because of the workload or its image.
    #[error("{message}")]
    Program {
        /// A user-facing message, for example `command not found in image: foo`.
        message: String,
        /// 127 for a missing command, 126 for one that can't be executed, else 125.
        code: i32,
    },
    /// The request failed because of a problem on the node.
    #[error("{message}")]
    Failed {
        /// The error and its causes.
        message: String,
    },
}

/// A container event that the shim sends to its subscribers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum ShimEvent {
    /// The container's current state, sent first on each subscription.
    State { state: Box<ShimState> },
    /// The container has exited and its final state has been written.
    Exited { exit: ContainerExit },
    /// The lease expired and the container is frozen.
    Fenced,
    /// A new lease thawed the container.
    Unfenced,
    /// CRIU is waiting at a hook for the agent's reply.
    Held {
        hook: RestoreHook,
        /// The host PID of the restored init.
        pid: i32,
    },
    /// The restored container is running.
    Restored {
        /// The host PID of the container's init.
        pid: i32,
    },
    /// All memory pages of the restored container are loaded. This may arrive before [`ShimEvent::Restored`].
    PagesLoaded {
        /// The number of pages loaded.
        pages: u64,
        /// The number of page faults that the container waited for.
        faults: u64,
        /// How long loading the pages took, in milliseconds.
        ms: u64,
    },
    /// The restore failed. Only the container's directories remain.
    RestoreFailed {
        /// The error message, including the last errors from CRIU's log.
        message: String,
    },
}

/// An error from a request to a shim.
#[derive(Debug, Error)]
pub enum RequestError {
    /// The shim has exited: nothing is listening on its socket.
    #[error("failed to connect to the shim of {instance}")]
    Connect {
        /// The container whose shim it is.
        instance: InstanceId,
        /// The error that caused it.
        #[source]
        cause: io::Error,
    },
    /// Sending the request or receiving a valid reply failed. The shim may still be alive.
    #[error("failed to communicate with the shim of {instance}")]
    Transport {
        /// The container whose shim it is.
        instance: InstanceId,
        /// The error that caused it.
        #[source]
        cause: io::Error,
    },
    /// The shim rejected the request.
    #[error(transparent)]
    Refused(#[from] Refusal),
}
