//! The result of the preflight checks, and the messages shown to the user who requested the migration.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use checkpoint_fixups::terminals::TerminalBlocker;

pub use checkpoint_process::name::Name;

mod condition;
mod object;

pub use condition::ProcessCondition;
pub use object::UnsupportedObject;

/// The result of running the preflight checks on a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PreflightReport {
    /// Everything that currently prevents a migration.
    pub blockers: Vec<Blocker>,
    /// Number of processes in the container.
    pub processes: usize,
    /// Total memory of all processes, in bytes. Shared memory and mapped files count once. Pages shared
    /// copy-on-write since a fork count once per process, because a restore duplicates them.
    pub resident_bytes: u64,
    /// The part of `resident_bytes` that is shared memory without a backing file. A migration compares all of
    /// that memory with the target's copy while the container is frozen.
    pub shared_bytes: u64,
    /// Memory in huge pages, in bytes.
    pub huge_bytes: u64,
    /// Total size of the deleted files that are still in use (CRIU's ghost files). The checkpoint includes
    /// them.
    pub ghost_bytes: u64,
    /// A process that runs a 32-bit binary, if any.
    pub bits32: Option<Name>,
    /// Ports of the listeners that have `TCP_DEFER_ACCEPT` set.
    pub defer_accept_ports: BTreeSet<u16>,
}

/// A reason why a container can't be migrated right now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "reason", rename_all = "camelCase")]
pub enum Blocker {
    /// A reason that blocks migration, found in one container of a multi-container task.
    InContainer { container: String, blocker: Box<Blocker> },
    /// Two containers have the same pipe or deleted file open. After a restore, each would have its own copy.
    OpenTwice { path: PathBuf },
    /// A process is in a state that can't be migrated.
    Process { process: Name, condition: ProcessCondition },
    /// A process has a file descriptor for an object that CRIU can't checkpoint.
    Descriptor { process: Name, fd: i32, object: UnsupportedObject },
    /// A process has mapped an object that CRIU can't checkpoint. The object's descriptor may already be
    /// closed.
    Mapped { process: Name, object: UnsupportedObject },
    /// A process has a file open that is outside the container's mounts.
    OutsideFile { process: Name, fd: i32, path: PathBuf },
    /// A deleted file is still in use and exceeds CRIU's ghost file size limit.
    Deleted {
        process: Name,
        /// The file's path before it was deleted.
        path: PathBuf,
        /// The file's disk usage.
        bytes: u64,
        /// Maximum size of a deleted file that can be migrated.
        limit_bytes: u64,
    },
    /// A zombie process has a session leader that is also a zombie, which makes CRIU's restore hang.
    Zombies {
        /// Command name of the zombie process.
        command: String,
    },
    /// A process has a file open on a read-only mount, and the file has since been replaced or deleted on the
    /// host.
    Replaced {
        process: Name,
        /// The file's path before it was replaced or deleted.
        path: PathBuf,
    },
    /// The peer of a Unix socket is outside the container.
    OutsidePeer {
        process: Name,
        fd: i32,
        /// The address of the socket or its peer, if either is bound.
        address: Option<String>,
    },
    /// A listener has pending connections that the application isn't accepting.
    NotAccepted {
        /// The process that owns the listener.
        process: Name,
        /// The listening address.
        address: SocketAddr,
        /// Number of connections in the accept queue.
        connections: u32,
    },
    /// A process outside the container holds a lock on one of the container's open files.
    Locked {
        /// The container process that has the file open.
        process: Name,
        path: PathBuf,
        /// Host PID of the lock holder.
        by: i32,
    },
    /// A process is being traced by a debugger outside the container.
    Traced {
        process: Name,
        /// Host PID of the tracer.
        by: i32,
    },
    /// A process that was started from outside the container (`exec`) is still running.
    Entered { process: Name },
    /// A process uses a terminal in a way that can't be restored.
    Terminal {
        process: Name,
        /// The unsupported use of the terminal.
        cause: TerminalBlocker,
    },
    /// A process is in a different namespace than the container's init.
    Namespace {
        process: Name,
        /// The namespace type, such as `net`.
        kind: String,
    },
    /// The container has a mount that neither CRIU nor Dray can recreate.
    Mount {
        /// The mount point.
        path: PathBuf,
        /// The file system type.
        kind: String,
    },
    /// The container has a mount on a `/proc` or `/sys` path that doesn't exist on the migration's target
    /// node.
    NoSuchPath { path: PathBuf },
    /// A process runs a 32-bit binary, which the target node's kernel doesn't support.
    Bits32 { process: Name },
    /// The restored container would exceed its memory limit, because a restore duplicates pages that are
    /// shared copy-on-write since a fork.
    OverLimit {
        /// Memory usage after the restore, in bytes.
        needed: u64,
        /// The container's memory limit, in bytes.
        limit: u64,
    },
    /// The target node has too little of a resource.
    InsufficientCapacity {
        of: TargetResource,
        /// Bytes required.
        needed: u64,
        /// Bytes available on the migration's target node.
        available: u64,
    },
    /// The source node agent's run directory has too little free space for the CRIU images.
    SourceRunDirFull {
        /// Bytes required.
        needed: u64,
        /// Bytes available on the migration's source node.
        available: u64,
    },
    /// The target node's CRIU is older than the source node's and may be unable to read the checkpoint
    /// images.
    OlderCriu {
        /// CRIU version on the migration's source node.
        source: String,
        /// CRIU version on the migration's target node.
        target: String,
    },
}

/// A resource that a migration needs on the target node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum TargetResource {
    /// Memory for the container's processes.
    Memory,
    /// Disk space for the files that the container has written.
    Disk,
    /// Reserved huge pages.
    HugePages,
    /// Space for the checkpoint in the agent's run directory.
    RunDirectory,
}

impl fmt::Display for TargetResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Memory => "memory",
            Self::Disk => "disk space",
            Self::HugePages => "huge pages",
            Self::RunDirectory => "space in the agent's run directory",
        })
    }
}

/// Formats the migration blocker as `<problem>: <remedy>`.
impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.problem(), self.advice())
    }
}

impl Blocker {
    /// Returns whether `later`, from a subsequent preflight scan, is the same migration blocker. Ignores
    /// changes in the number of pending connections and in memory usage.
    pub(super) fn is_same_as(&self, later: &Blocker) -> bool {
        match (self, later) {
            (
                Self::NotAccepted { process, address, .. },
                Self::NotAccepted { process: whose, address: at, .. },
            ) => (process, address) == (whose, at),
            (Self::OverLimit { .. }, Self::OverLimit { .. }) => true,
            (before, later) => before == later,
        }
    }

    /// Describes the problem that blocks the migration.
    #[must_use]
    pub fn problem(&self) -> String {
        match self {
            Self::InContainer { container, blocker } => {
                format!("in container {container}, {}", blocker.problem())
            }
            Self::OpenTwice { path } => {
                format!("two containers share the open pipe or deleted file {}", path.display())
            }
            Self::Mount { path, kind } => {
                format!("the mount at {} has unsupported type {kind}", path.display())
            }
            Self::NoSuchPath { path } => {
                format!(
                    "the container has a mount at {}, a path that the target's kernel does not provide",
                    path.display()
                )
            }
            Self::InsufficientCapacity { of, needed, available } => {
                format!(
                    "the task needs {needed} bytes of {of} on the target, but only {available} are available"
                )
            }
            Self::SourceRunDirFull { needed, available } => {
                format!(
                    "the checkpoint needs {needed} bytes in the source agent's run directory, but only {available} are available"
                )
            }
            Self::OlderCriu { source, target } => {
                format!("the target's CRIU {target} is older than the source's {source}")
            }
            Self::OverLimit { needed, limit } => {
                format!(
                    "the restored container would use {needed} bytes of memory, exceeding its limit of {limit} bytes, \
                    because pages shared since a fork are duplicated for each process"
                )
            }
            Self::Process { .. }
            | Self::Descriptor { .. }
            | Self::Mapped { .. }
            | Self::OutsideFile { .. }
            | Self::Deleted { .. }
            | Self::Replaced { .. }
            | Self::Zombies { .. }
            | Self::OutsidePeer { .. }
            | Self::NotAccepted { .. }
            | Self::Locked { .. }
            | Self::Traced { .. }
            | Self::Entered { .. }
            | Self::Namespace { .. }
            | Self::Terminal { .. }
            | Self::Bits32 { .. } => self.process_problem(),
        }
    }

    /// Describes the problem for a blocker that concerns one process. Returns an empty string for other
    /// blockers.
    fn process_problem(&self) -> String {
        match self {
            Self::Process { process, condition } => format!("{process} {condition}"),
            Self::Descriptor { process, fd, object } => format!("{process} uses {object} (fd {fd})"),
            Self::Mapped { process, object } => format!("{process} has {object} mapped into memory"),
            Self::OutsideFile { process, fd, path } => {
                let path = path.display();
                format!("{process} has {path} open (fd {fd}), which is outside the container")
            }
            Self::Deleted { process, path, bytes, limit_bytes } => format!(
                "{process} uses the deleted file {} of {bytes} bytes, which exceeds the {limit_bytes}-byte limit for deleted files",
                path.display()
            ),
            Self::Zombies { command } => {
                format!("process {command:?} and its session leader are both zombies")
            }
            Self::Replaced { process, path } => {
                format!(
                    "{process} still has {} open, which was replaced or deleted on the host",
                    path.display()
                )
            }
            Self::OutsidePeer { process, fd, address } => {
                let address = address.as_deref().unwrap_or("unnamed");
                format!(
                    "{process} has a Unix socket (fd {fd}, {address}) whose peer is outside the container"
                )
            }
            Self::NotAccepted { process, address, connections } => {
                format!("{process} is not accepting {connections} pending connections on {address}")
            }
            Self::Locked { process, path, by } => {
                let path = path.display();
                format!("{process} has {path} open, which is locked by host process {by}")
            }
            Self::Traced { process, by } => format!("{process} is being traced by host process {by}"),
            Self::Entered { process } => {
                format!("{process} was started from outside the container (exec)")
            }
            Self::Namespace { process, kind } => format!("{process} has its own {kind} namespace"),
            Self::Terminal { process, cause: blocker } => format!("{process} {blocker}"),
            Self::Bits32 { process } => {
                format!("{process} is a 32-bit binary, which the target's kernel does not support")
            }
            Self::InContainer { .. }
            | Self::OpenTwice { .. }
            | Self::Mount { .. }
            | Self::NoSuchPath { .. }
            | Self::OverLimit { .. }
            | Self::InsufficientCapacity { .. }
            | Self::SourceRunDirFull { .. }
            | Self::OlderCriu { .. } => String::new(),
        }
    }

    /// Tells the user how to resolve the problem that blocks the migration.
    #[must_use]
    pub fn advice(&self) -> &'static str {
        match self {
            Self::Descriptor { object, .. } | Self::Mapped { object, .. } => object.advice(),
            Self::Process { condition, .. } => condition.advice(),
            Self::InContainer { blocker, .. } => blocker.advice(),
            Self::OpenTwice { .. } => "have the containers communicate over TCP or through regular files",
            Self::OutsideFile { .. } => "restart the container without that file",
            Self::Zombies { .. } => "run the application under an init that reaps orphans, such as tini",
            Self::Replaced { .. } => "have the application reopen the file, or restart the application",
            Self::Deleted { .. } => {
                "have the application close the file, or avoid deleting it while it is in use"
            }
            Self::OutsidePeer { .. } => "close the connection, or use TCP instead",
            Self::NotAccepted { .. } => "have the application accept the connections or close the listener",
            Self::Locked { .. } => "stop the host process, or have it release the lock",
            Self::Traced { .. } => "detach the debugger",
            Self::Entered { .. } => "wait for the process to exit, or kill it",
            Self::Namespace { .. } => "disable the application's own sandbox",
            Self::Terminal { cause, .. } => cause.advice(),
            Self::Bits32 { .. } => "choose another target, or run a 64-bit build",
            Self::Mount { .. } => "unmount it, or have the application write to a regular directory",
            Self::NoSuchPath { .. } => "choose a target with the same kernel configuration and cgroup layout",
            Self::OverLimit { .. } => "raise the memory limit, or run fewer processes",
            Self::InsufficientCapacity { .. } => "choose another target, or free up capacity on this one",
            Self::SourceRunDirFull { .. } => {
                "free up space there, or configure a larger run_dir for the agent"
            }
            Self::OlderCriu { .. } => "upgrade CRIU by running deploy/setup-host.sh on the target",
        }
    }
}
