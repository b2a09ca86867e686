//! What agent and shim say to each other. A message is JSON, in one packet of a `SOCK_SEQPACKET` socket
//! ([`super::channel`]).
//!
//! A connection carries one request and its reply. After [`Request::Subscribe`] the shim sends [`Event`]s instead,
//! until either side closes the connection.

use crate::id::InstanceId;
use std::io;
use std::path::PathBuf;
use thiserror::Error;

use container_checkpoint::dump::LogLevel;
use container_checkpoint::restore::Connections;
use container_checkpoint::verify::Verify;
use serde::{Deserialize, Serialize};

use crate::state::{Exit, Hook, State};

/// The socket's file name inside of the instance's run directory.
pub(crate) const SOCKET_FILE: &str = "shim.sock";

/// No message is longer.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// What the agent asks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "kebab-case")]
pub(crate) enum Request {
    /// Tell the container's state.
    Status,
    /// Send every change as an [`Event`], the present state first.
    Subscribe,
    /// Send the container's output on this connection from now on ([`super::attached`]). The reply comes with the descriptor
    /// for the container's input, if there is one.
    Attach,
    /// Make cgroup, namespaces and root file system from `spec.json`, and hold init at the gate.
    Create,
    /// Make cgroup and mounts for a container that will be restored, and start CRIU, but no process of the container.
    Prepare(RestoreOrder),
    /// Open the gate: run the container's program.
    Start,
    /// Send a signal to init.
    Signal {
        /// The signal's number.
        signal: i32,
    },
    /// Kill every process of the container, frozen or not.
    KillAll,
    /// Leave the freezer to the agent, and thaw the container for no lease until [`Request::Resume`].
    Hold,
    /// Freeze the container until [`Request::Resume`].
    Pause,
    /// Undo [`Request::Hold`] and [`Request::Pause`].
    Resume,
    /// Bring all that the frozen container has written into its log, and beside it the lines that it hasn't ended.
    PutAside,
    /// Let the container run until a moment, and freeze it then. A moment that is past freezes it at once.
    Lease {
        /// The moment by [`dray_linux::clock::boot_ms`]. `None` is for ever.
        until_ms: Option<u64>,
    },
    /// Restore the container from its checkpoint, with the memory whose descriptors come along. The shim answers at
    /// once, and tells the rest by [`Event`]s.
    Restore,
    /// Give this connection to the pager, which asks the agent for memory on it
    /// (`container_checkpoint::pager::supply`).
    Supply,
    /// Answer the hook in which CRIU waits.
    Answer {
        /// The hook.
        hook: Hook,
        /// Whether CRIU may go on.
        proceed: bool,
    },
    /// End the shim. Refused while a container exists.
    Shutdown,
    /// Kill every process of the container, and end the shim when they are gone.
    Destroy,
}

/// What a shim needs to prepare a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreOrder {
    /// CRIU's program.
    pub criu: PathBuf,
    /// Where the checkpoint's images will be.
    pub images_dir: PathBuf,
    /// Where CRIU writes its log.
    pub log_dir: PathBuf,
    /// How much CRIU logs.
    pub log_level: LogLevel,
    /// What becomes of the container's open connections.
    pub connections: Connections,
    /// How much of the restored container is verified.
    pub verify: Verify,
}

/// What the shim answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "reply", rename_all = "kebab-case")]
pub(crate) enum Reply {
    /// The request was carried out.
    Done {
        /// The container's state afterwards.
        state: Box<State>,
    },
    /// The request was not carried out.
    Refused {
        /// The reason.
        refusal: Refusal,
    },
}

/// Why a shim refused a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum Refusal {
    /// The container's phase doesn't allow the request.
    #[error("{request} is not possible: {reason}")]
    Phase {
        /// The request's name.
        request: String,
        /// What stands against the request.
        reason: String,
    },
    /// The program can't run, and the workload or its image is at fault.
    #[error("{message}")]
    Program {
        /// The reason for the user, for example `command not found in image: foo`.
        message: String,
        /// 127 for a missing command, 126 for one that can't be executed, else 125.
        code: i32,
    },
    /// The node is at fault.
    #[error("{message}")]
    Failed {
        /// The error and its causes.
        message: String,
    },
}

/// What the shim tells its subscribers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum Event {
    /// The present state, which is sent first.
    State {
        /// The container's state.
        state: Box<State>,
    },
    /// The container has ended, and its record is written.
    Exited {
        /// How the container ended.
        exit: Exit,
    },
    /// The lease ran out; the container is frozen.
    Fenced,
    /// A new lease thawed the container.
    Unfenced,
    /// CRIU waits in a hook for the agent's answer.
    Held {
        /// The hook.
        hook: Hook,
        /// The restored init, in the node's pid namespace.
        pid: i32,
    },
    /// The restored container runs.
    Restored {
        /// The container's init, in the node's pid namespace.
        pid: i32,
    },
    /// The restored container has all of its memory. This may come before [`Event::Restored`].
    Filled {
        /// The number of pages that were filled.
        pages: u64,
        /// The number of page faults that the container waited for.
        faults: u64,
        /// How long filling took, in milliseconds.
        ms: u64,
    },
    /// The restore failed. Nothing but directories is left of the container.
    RestoreFailed {
        /// The reason, with the last errors in CRIU's log.
        message: String,
    },
}

/// Why a request to a shim failed.
#[derive(Debug, Error)]
pub enum RequestError {
    /// The shim is gone: nobody listens at its socket.
    #[error("connect to the shim of {instance}")]
    Connect {
        /// The container whose shim it is.
        instance: InstanceId,
        /// The error that caused it.
        #[source]
        cause: io::Error,
    },
    /// The shim couldn't be asked, or gave no proper answer. It may live.
    #[error("talk to the shim of {instance}")]
    Talk {
        /// The container whose shim it is.
        instance: InstanceId,
        /// The error that caused it.
        #[source]
        cause: io::Error,
    },
    /// The shim answered no.
    #[error(transparent)]
    Refused(#[from] Refusal),
}
