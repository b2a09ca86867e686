//! The result of preflight: a value, and sentences for the user who asked for the move.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use checkpoint_fixups::terminals::Obstacle;

pub use checkpoint_process::name::Name;

mod condition;
mod object;

pub use condition::Condition;
pub use object::Object;

/// What was found out about a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The obstacles to a move.
    pub blockers: Vec<Blocker>,
    /// The number of processes.
    pub processes: usize,
    /// How many bytes of memory the processes have. Shared memory and files count once. Pages that processes share since a
    /// fork count for each of them, because a restore makes them for each.
    pub resident_bytes: u64,
    /// How many of these bytes are shared memory without a file. All of it is compared while the container is frozen.
    pub shared_bytes: u64,
    /// How many bytes the processes have in huge pages.
    pub huge_bytes: u64,
    /// How many bytes are in deleted files that are still in use. They go along with the checkpoint.
    pub ghost_bytes: u64,
    /// A process that runs a 32-bit program, if there is one.
    pub bits32: Option<Name>,
    /// The ports of the listeners that have `TCP_DEFER_ACCEPT`.
    pub deferring: BTreeSet<u16>,
}

/// An obstacle to a move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "reason", rename_all = "camelCase")]
pub enum Blocker {
    /// An obstacle in one of several containers.
    InContainer {
        /// The container's name.
        container: String,
        /// The obstacle.
        blocker: Box<Blocker>,
    },
    /// Two containers have the same pipe or deleted file open. Each would get a copy of its contents.
    OpenTwice {
        /// The pipe or file.
        path: PathBuf,
    },
    /// A process is in a condition in which it can't be moved.
    Process {
        /// The process.
        process: Name,
        /// The condition.
        condition: Condition,
    },
    /// A process has an object open that CRIU can't carry.
    Descriptor {
        /// The process.
        process: Name,
        /// The descriptor's number.
        fd: i32,
        /// The object.
        object: Object,
    },
    /// A process has mapped an object that CRIU can't carry. Its descriptor may be closed.
    Mapped {
        /// The process.
        process: Name,
        /// The object.
        object: Object,
    },
    /// A process has a file open that isn't in the container.
    OutsideFile {
        /// The process.
        process: Name,
        /// The descriptor's number.
        fd: i32,
        /// The file.
        path: PathBuf,
    },
    /// A deleted file is in use, and is larger than what CRIU carries along.
    Deleted {
        /// The process.
        process: Name,
        /// The path that the file had.
        path: PathBuf,
        /// Its size on disk.
        bytes: u64,
        /// The size of the largest deleted file that can be carried.
        limit_bytes: u64,
    },
    /// A zombie's session leader is a zombie, too.
    Zombies {
        /// The name of the zombie's program.
        command: String,
    },
    /// A file is open that the node has replaced or deleted, on a read-only mount.
    Replaced {
        /// The process.
        process: Name,
        /// The path that the file had.
        path: PathBuf,
    },
    /// The other end of a Unix socket isn't in the container.
    OutsidePeer {
        /// The process.
        process: Name,
        /// The descriptor's number.
        fd: i32,
        /// The address of either end, if it has one.
        address: Option<String>,
    },
    /// Connections wait, and the program doesn't accept them.
    NotAccepted {
        /// The process that listens.
        process: Name,
        /// The address at which it listens.
        address: SocketAddr,
        /// The number of connections that wait.
        connections: u32,
    },
    /// A process outside of the container has locked one of the container's files.
    Locked {
        /// The process of the container that has the file open.
        process: Name,
        /// The file.
        path: PathBuf,
        /// The process that holds the lock, by its id on the node.
        by: i32,
    },
    /// A debugger traces a process.
    Traced {
        /// The traced process.
        process: Name,
        /// The process that traces it, by its id on the node.
        by: i32,
    },
    /// A process was started in the container from outside, and still runs.
    Entered {
        /// The process.
        process: Name,
    },
    /// A process uses a terminal in a way that can't be restored.
    Terminal {
        /// The process.
        process: Name,
        /// What the process does.
        obstacle: Obstacle,
    },
    /// A process has a namespace of its own.
    Namespace {
        /// The process.
        process: Name,
        /// The kind of namespace, for example `net`.
        kind: String,
    },
    /// The container has a mount that neither CRIU nor Dray can make again.
    Mount {
        /// The mount point.
        path: PathBuf,
        /// The type of the file system.
        kind: String,
    },
    /// The container has a mount over a path that the target's kernel doesn't have.
    NoSuchPath {
        /// The path.
        path: PathBuf,
    },
    /// A process runs a 32-bit program, and the target's kernel doesn't run such programs.
    Bits32 {
        /// The process.
        process: Name,
    },
    /// The restored container would have more memory than its limit. A restore makes pages that processes share since a
    /// fork for each of them.
    OverLimit {
        /// How many bytes of memory it would have.
        needed: u64,
        /// Its limit in bytes.
        limit: u64,
    },
    /// The target doesn't have enough of something.
    Room {
        /// What the target doesn't have enough of.
        of: Resource,
        /// How many bytes are needed.
        needed: u64,
        /// How many bytes are available.
        available: u64,
    },
    /// The source has no room for the checkpoint.
    NoRoomHere {
        /// How many bytes are needed.
        needed: u64,
        /// How many bytes are available.
        available: u64,
    },
    /// The target's CRIU is older than the source's, and may not understand its images.
    OlderCriu {
        /// The version on the source.
        source: String,
        /// The version on the target.
        target: String,
    },
}

/// What a target may not have enough of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Resource {
    /// Memory for the pages of the processes.
    Memory,
    /// Disk space for the files that the container has written.
    Disk,
    /// Reserved huge pages.
    HugePages,
    /// Room in the agent's run directory for the checkpoint.
    RunDirectory,
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Memory => "memory",
            Self::Disk => "disk",
            Self::HugePages => "huge pages",
            Self::RunDirectory => "the agent's run directory",
        })
    }
}

/// The fact, and after a colon the advice.
impl fmt::Display for Blocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.fact(), self.advice())
    }
}

impl Blocker {
    /// Whether a later look has found the same obstacle. The number of waiting connections and the amount of memory may
    /// have changed.
    pub(super) fn is_still(&self, later: &Blocker) -> bool {
        match (self, later) {
            (
                Self::NotAccepted { process, address, .. },
                Self::NotAccepted { process: whose, address: at, .. },
            ) => (process, address) == (whose, at),
            (Self::OverLimit { .. }, Self::OverLimit { .. }) => true,
            (before, later) => before == later,
        }
    }

    /// What is in the way.
    #[must_use]
    pub fn fact(&self) -> String {
        match self {
            Self::InContainer { container, blocker } => {
                format!("in container {container}, {}", blocker.fact())
            }
            Self::OpenTwice { path } => {
                format!("two containers have {} open, which is a pipe or a deleted file", path.display())
            }
            Self::Mount { path, kind } => format!("{} is a mount of type {kind}", path.display()),
            Self::NoSuchPath { path } => {
                format!(
                    "the container has a mount at {}, which the target's kernel doesn't have",
                    path.display()
                )
            }
            Self::Room { of, needed, available } => {
                format!("it needs {needed} bytes of {of} on the target, which has {available}")
            }
            Self::NoRoomHere { needed, available } => {
                format!(
                    "its checkpoint takes {needed} bytes of the agent's run directory here, which has {available}"
                )
            }
            Self::OlderCriu { source, target } => {
                format!("the target's CRIU {target} is older than the source's {source}")
            }
            Self::OverLimit { needed, limit } => {
                format!(
                    "it would have {needed} bytes of memory, over its limit of {limit}: pages that its processes \
                     share since a fork are made for each of them"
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
            | Self::Bits32 { .. } => self.fact_of_process(),
        }
    }

    /// What is in the way in one process. Empty for obstacles that aren't about a process.
    fn fact_of_process(&self) -> String {
        match self {
            Self::Process { process, condition } => format!("{process} {condition}"),
            Self::Descriptor { process, fd, object } => format!("{process} uses {object} (descriptor {fd})"),
            Self::Mapped { process, object } => format!("{process} has {object} mapped"),
            Self::OutsideFile { process, fd, path } => {
                let path = path.display();
                format!("{process} has {path} open (descriptor {fd}), which is outside of the container")
            }
            Self::Deleted { process, path, bytes, limit_bytes } => format!(
                "{process} uses the deleted file {} of {bytes} bytes, a ghost over the limit of {limit_bytes}",
                path.display()
            ),
            Self::Zombies { command } => format!("{command:?} and the leader of its session are zombies"),
            Self::Replaced { process, path } => {
                format!("{process} still has an earlier version of {} open", path.display())
            }
            Self::OutsidePeer { process, fd, address } => {
                let address = address.as_deref().unwrap_or("without an address");
                format!(
                    "{process} has a Unix socket (descriptor {fd}, {address}) whose other end is outside of the container"
                )
            }
            Self::NotAccepted { process, address, connections } => {
                format!("{process} doesn't accept the {connections} connections that wait at {address}")
            }
            Self::Locked { process, path, by } => {
                let path = path.display();
                format!("{process} has {path} open, which process {by} of the node has locked")
            }
            Self::Traced { process, by } => format!("{process} is being traced by process {by} of the node"),
            Self::Entered { process } => {
                format!("{process} was started in the container from outside (exec)")
            }
            Self::Namespace { process, kind } => format!("{process} has a {kind} namespace of its own"),
            Self::Terminal { process, obstacle } => format!("{process} {obstacle}"),
            Self::Bits32 { process } => {
                format!("{process} is a 32-bit program, which the target's kernel doesn't run")
            }
            Self::InContainer { .. }
            | Self::OpenTwice { .. }
            | Self::Mount { .. }
            | Self::NoSuchPath { .. }
            | Self::OverLimit { .. }
            | Self::Room { .. }
            | Self::NoRoomHere { .. }
            | Self::OlderCriu { .. } => String::new(),
        }
    }

    /// What the user can do about it.
    #[must_use]
    pub fn advice(&self) -> &'static str {
        match self {
            Self::Descriptor { object, .. } | Self::Mapped { object, .. } => object.advice(),
            Self::Process { condition, .. } => condition.advice(),
            Self::InContainer { blocker, .. } => blocker.advice(),
            Self::OpenTwice { .. } => "let them talk over TCP, or through files with names",
            Self::OutsideFile { .. } => "start the container again without it",
            Self::Zombies { .. } => "start the program under an init that reaps orphans, such as tini",
            Self::Replaced { .. } => "let the program open the file again, or restart it",
            Self::Deleted { .. } => "let the program close it, or keep it under a name",
            Self::OutsidePeer { .. } => "close that connection, or talk over TCP",
            Self::NotAccepted { .. } => "let the program accept them, or stop listening",
            Self::Locked { .. } => "end that process, or have it unlock the file",
            Self::Traced { .. } => "detach the debugger",
            Self::Entered { .. } => "wait for it or end it",
            Self::Namespace { .. } => "run the program without its own sandbox",
            Self::Terminal { obstacle, .. } => obstacle.advice(),
            Self::Bits32 { .. } => "choose another target, or run a 64-bit build",
            Self::Mount { .. } => "unmount it, or let the program write to a directory",
            Self::NoSuchPath { .. } => "choose a target with the same kernel configuration and cgroup layout",
            Self::OverLimit { .. } => "give it a higher limit of memory, or fewer processes",
            Self::Room { .. } => "choose another target, or make room there",
            Self::NoRoomHere { .. } => "make room there, or give the agent a larger run_dir",
            Self::OlderCriu { .. } => "run deploy/setup-host.sh on the target",
        }
    }
}
