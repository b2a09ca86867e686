//! The result of the preflight checks, and the messages shown to the user who requested the
//! migration or checkpoint. A blocker that applies to both names neither.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use dray_fixups::terminals::TerminalBlocker;
pub use dray_process::name::Name;
use serde::{Deserialize, Serialize};

use super::deferred::DEFERRED_HANDSHAKE_TIMEOUT;
use super::freeze_time::ObjectCounts;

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
    pub counts: ObjectCounts,
    /// Total memory of all processes, in bytes. Shared memory and mapped files count once. Pages
    /// shared copy-on-write since a fork count once per process, because a restore duplicates them.
    pub resident_bytes: u64,
    /// The part of `resident_bytes` that is shared memory without a backing file. A migration
    /// compares all of that memory with the target's copy while the container is frozen.
    pub shared_bytes: u64,
    /// Memory in huge pages, in bytes.
    pub huge_bytes: u64,
    /// Total size of the deleted files that are still in use, and that CRIU's images include (ghost
    /// files).
    pub ghost_bytes: u64,
    /// Total size of the large deleted files in the writable layer, which are pre-copied.
    pub deleted_bytes: u64,
    /// A process that runs a 32-bit binary, if any.
    pub bits32: Option<Name>,
    /// Ports of the listeners that have `TCP_DEFER_ACCEPT` set.
    pub defer_accept_ports: BTreeSet<u16>,
    /// Host PIDs of one container's processes, without those of `exec` commands, which a migration
    /// ends. Further checks of the running container look only at these.
    #[serde(skip)]
    pub lasting_pids: Vec<i32>,
}

/// A reason why a container can't be migrated right now. Displayed as `<problem>: <remedy>`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(tag = "reason", rename_all = "camelCase")]
pub enum Blocker {
    /// A reason that blocks migration, found in one container of a multi-container task.
    #[error("in container {container}, {blocker}")]
    InContainer { container: String, blocker: Box<Blocker> },
    /// Two containers have the same pipe, socket, eventfd or deleted file open. After a restore,
    /// each would have its own copy.
    #[error(
        "two containers share the open pipe, socket or unnamed file {path}: have the containers \
         communicate over TCP or through regular files"
    )]
    OpenTwice { path: PathBuf },
    /// A process is in a state that can't be migrated.
    #[error("{process} {condition}")]
    Process { process: Name, condition: ProcessCondition },
    /// A process has a file descriptor for an object that CRIU can't checkpoint.
    #[error("{process} uses {object} (fd {fd}): {}", object.advice())]
    Descriptor { process: Name, fd: i32, object: UnsupportedObject },
    /// A process has mapped an object that CRIU can't checkpoint. The object's descriptor may
    /// already be closed.
    #[error("{process} has {object} mapped into memory: {}", object.advice())]
    Mapped { process: Name, object: UnsupportedObject },
    /// A process has a file open that is outside the container's mounts.
    #[error(
        "{process} has {path} open (fd {fd}), which is outside the container: restart the \
         container without that file"
    )]
    OutsideFile { process: Name, fd: i32, path: PathBuf },
    /// A deleted file is still in use and exceeds CRIU's ghost file size limit.
    #[error(
        "{process} uses the deleted file {path} of {bytes} bytes, which exceeds the \
         {limit_bytes}-byte limit for deleted files in volumes: have the application close the \
         file, or keep it in the writable layer or a tmpfs"
    )]
    Deleted {
        process: Name,
        /// The file's path before it was deleted.
        path: PathBuf,
        /// The file's disk usage.
        bytes: u64,
        /// Maximum size of a deleted file that can be migrated.
        limit_bytes: u64,
    },
    /// The freeze would be far longer than the user accepts.
    #[error(
        "the task would be frozen for {predicted_ms} ms or more, mostly for its {costliest}: \
         reduce their number, or allow that with `migration.maxDowntime` or --max-downtime"
    )]
    LongFreeze { predicted_ms: u64, costliest: String },
    /// The leaders of a running process's group and of its session are different zombies. CRIU's
    /// restore would hang.
    #[error(
        "process {command:?} and its session leader are both zombies, but its process group still \
         runs: set `init: true`, which reaps orphans"
    )]
    Zombies {
        /// Command name of the zombie process.
        command: String,
    },
    /// A process has a file open on a read-only mount, and the file has since been replaced or
    /// deleted on the host.
    #[error(
        "{process} still has {path} open, which was replaced or deleted on the host: have the \
         application reopen the file, or restart the application"
    )]
    Replaced {
        process: Name,
        /// The file's path before it was replaced or deleted.
        path: PathBuf,
    },
    /// A process still sees the image's version of a mapped file.
    #[error(
        "{process} has the image's {path} mapped into memory, which has been overwritten since: \
         restart the process, and replace such files by renaming"
    )]
    Overwritten { process: Name, path: PathBuf },
    /// The peer of a Unix socket is outside the container.
    #[error("{process} has a Unix socket (fd {fd}, {}) whose peer is outside the container: close \
             the connection, or use TCP instead", address.as_deref().unwrap_or("unnamed"))]
    OutsidePeer {
        process: Name,
        fd: i32,
        /// The address of the socket or its peer, if either is bound.
        address: Option<String>,
    },
    /// A listener has pending connections that the application isn't accepting.
    #[error(
        "{process} is not accepting {connections} pending connections on {address}: have the \
         application accept the connections or close the listener"
    )]
    NotAccepted {
        /// The process that owns the listener.
        process: Name,
        /// The listening address.
        address: SocketAddr,
        /// Number of connections in the accept queue.
        connections: u32,
    },
    /// A process outside the container holds a lock on one of the container's open files.
    #[error(
        "{process} has {path} open, which is locked by host process {by}: stop the host process, \
         or have it release the lock"
    )]
    Locked {
        /// The container process that has the file open.
        process: Name,
        path: PathBuf,
        /// Host PID of the lock holder.
        by: i32,
    },
    /// A process holds a lock that other nodes see too.
    #[error(
        "{process} holds a lock on {path}, which is on a shared path, where a lock can't pass to \
         another node: have the application release the lock, or keep the file in a volume"
    )]
    SharedLock { process: Name, path: PathBuf },
    /// The node has mounted another share at a shared path since the container started.
    #[error("the task still uses a share that the node has replaced at {path}: restart the task")]
    ReplacedShare { path: PathBuf },
    /// A process watches a symlink whose target doesn't exist.
    #[error(
        "the task has an inotify watch on the dangling symlink {path}: create its target, or \
         remove it"
    )]
    DanglingWatch { path: PathBuf },
    /// A process is being traced by a debugger outside the container.
    #[error("{process} is being traced by host process {by}: detach the debugger")]
    Traced {
        process: Name,
        /// Host PID of the tracer.
        by: i32,
    },
    /// A process that was started from outside the container (`exec`) is still running.
    #[error(
        "{process} was started from outside the container (exec): wait for the process to exit, \
         or kill it"
    )]
    Entered { process: Name },
    /// A process uses a terminal in a way that can't be restored.
    #[error("{process} {cause}")]
    Terminal {
        process: Name,
        /// The unsupported use of the terminal.
        cause: TerminalBlocker,
    },
    /// A process is in a different namespace than the container's init.
    #[error("{process} has its own {kind} namespace: disable the application's own sandbox")]
    Namespace {
        process: Name,
        /// The namespace type, such as `net`.
        kind: String,
    },
    /// A control file in one of the container's own cgroups has a value that can't be restored.
    #[error(
        "the container has set /sys/fs/cgroup/{file}, but a cgroup can't be restored if it is \
         frozen or threaded, limits a device, or has both processes and children: undo that, for \
         example with `systemctl thaw`"
    )]
    Cgroup { file: PathBuf },
    /// The container has a mount that neither CRIU nor Dray can recreate.
    #[error(
        "the mount at {path} has unsupported type {kind}: unmount it, or have the application \
         write to a regular directory"
    )]
    Mount {
        /// The mount point.
        path: PathBuf,
        /// The file system type.
        kind: String,
    },
    /// The container has a mount on a `/proc` or `/sys` path that doesn't exist on the migration's
    /// target node.
    #[error(
        "the container has a mount at {path}, a path that the target's kernel does not provide: \
         choose a target with the same kernel configuration and cgroup layout"
    )]
    NoSuchPath { path: PathBuf },
    /// A process runs a 32-bit binary, which the target node's kernel doesn't support.
    #[error(
        "{process} is a 32-bit binary, which the target's kernel does not support: choose another \
         target, or run a 64-bit build"
    )]
    Bits32 { process: Name },
    /// The restored container would exceed its memory limit, because a restore duplicates pages
    /// that are shared copy-on-write since a fork.
    #[error(
        "the restored container would use {needed} bytes of memory, exceeding its limit of \
         {limit} bytes, because pages shared since a fork are duplicated for each process: raise \
         the memory limit, or run fewer processes"
    )]
    OverLimit {
        /// Memory usage after the restore, in bytes.
        needed: u64,
        /// The container's memory limit, in bytes.
        limit: u64,
        /// Whether the cause is a single young child process, such as that of Redis's `BGSAVE`.
        may_pass: bool,
    },
    /// The target would apply a lowered memory limit that the source couldn't.
    #[error(
        "the container uses {used} bytes of memory, exceeding its new limit of {limit} bytes: \
         raise the memory limit, or restart the task"
    )]
    LoweredLimit { used: u64, limit: u64 },
    /// The target node has too little of a resource.
    #[error(
        "the task needs {needed} bytes of {of} on the target, but only {available} are available: \
         choose another target, or free up capacity on this one"
    )]
    InsufficientCapacity {
        of: TargetResource,
        /// Bytes required.
        needed: u64,
        /// Bytes available on the migration's target node.
        available: u64,
    },
    /// The source node agent's run directory has too little free space for the CRIU images.
    #[error(
        "the checkpoint needs {needed} bytes in the source agent's run directory, but only \
         {available} are available: free up space there, or configure a larger run_dir for the \
         agent"
    )]
    SourceRunDirFull {
        /// Bytes required.
        needed: u64,
        /// Bytes available on the migration's source node.
        available: u64,
    },
    /// The target node's CRIU is older than the source node's and may be unable to read the
    /// checkpoint images.
    #[error("the target's CRIU {target} is older than the source's {}: upgrade CRIU by running \
             deploy/setup-host.sh on the target", .r#source)]
    OlderCriu {
        /// CRIU version on the migration's source node.
        // The raw identifier keeps `thiserror` from taking this field for the error's cause.
        r#source: String,
        /// CRIU version on the migration's target node.
        target: String,
    },
}

/// A resource that a migration needs on the target node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "camelCase")]
pub enum TargetResource {
    /// Memory for the container's processes.
    #[error("memory")]
    Memory,
    /// Disk space for the files that the container has written.
    #[error("disk space")]
    Disk,
    /// Reserved huge pages.
    #[error("huge pages")]
    HugePages,
    /// Space for the checkpoint in the agent's run directory.
    #[error("space in the agent's run directory")]
    RunDirectory,
}

/// How long a migration waits for most transient blockers. Long enough for a short command or
/// request to end, but a lasting blocker is reported this late.
pub const TRANSIENT_BLOCKER_TIMEOUT: Duration = Duration::from_secs(15);
/// `sshd` has no free descriptors until a client logs in, or its `LoginGraceTime` of two minutes is
/// over.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(130);
/// Up to which age a forked child is expected to exit, if the task's copy wouldn't fit with it.
/// Long enough for a database's background save, while an older child is probably a worker.
pub(super) const FORK_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum number of blockers that a message describes. Few, because each takes a sentence or two.
const DESCRIBED_BLOCKERS_MAX: usize = 3;

/// Describes the first few blockers on one line, and counts the rest.
#[must_use]
pub fn summarize(blockers: &[Blocker]) -> String {
    let (first, others) = blockers.split_at(blockers.len().min(DESCRIBED_BLOCKERS_MAX));
    let more = (!others.is_empty())
        .then(|| format!("and {} more, which `clusterctl migrate --dry-run` lists", others.len()));
    first.iter().map(ToString::to_string).chain(more).collect::<Vec<_>>().join("; ")
}

impl Blocker {
    /// Returns how long a migration waits for the blocker to pass by itself, or `None` if it
    /// usually doesn't.
    #[must_use]
    pub fn timeout(&self) -> Option<Duration> {
        use ProcessCondition::{
            AioPoll, ClosedSender, DeferredHandshake, EmptyDatagram, LinkableFile, LockFile,
            NoDescriptors, PartlyRead, QueuedSignals, SharedMemory, UnreadSemaphore,
            ZombiesInChroot,
        };

        match self {
            Self::InContainer { blocker, .. } => blocker.timeout(),
            Self::Process { condition, .. } => match condition {
                // During each login, `sshd` runs a process that has no free descriptors.
                NoDescriptors(_) => Some(LOGIN_TIMEOUT),
                DeferredHandshake(_) | ClosedSender(_) => Some(DEFERRED_HANDSHAKE_TIMEOUT),
                SharedMemory | QueuedSignals(_) | ZombiesInChroot | PartlyRead(_) | AioPoll
                | EmptyDatagram(_) | LinkableFile(_) | LockFile(_) | UnreadSemaphore(_) => {
                    Some(TRANSIENT_BLOCKER_TIMEOUT)
                }
                _ => None,
            },
            Self::Descriptor { object: UnsupportedObject::UnreadNetlink, .. }
            | Self::NotAccepted { .. }
            | Self::Entered { .. } => Some(TRANSIENT_BLOCKER_TIMEOUT),
            Self::OverLimit { may_pass: true, .. } => Some(FORK_TIMEOUT),
            _ => None,
        }
    }

    /// Whether the blocker is a process that was started from outside the container.
    #[must_use]
    pub fn is_exec(&self) -> bool {
        match self {
            Self::InContainer { blocker, .. } => blocker.is_exec(),
            other => matches!(other, Self::Entered { .. }),
        }
    }

    /// Whether the blocker is the memory of a forked child that is expected to exit.
    #[must_use]
    pub fn is_passing_fork(&self) -> bool {
        match self {
            Self::InContainer { blocker, .. } => blocker.is_passing_fork(),
            other => matches!(other, Self::OverLimit { may_pass: true, .. }),
        }
    }

    /// Returns whether a pre-restore can migrate the task in spite of this.
    #[must_use]
    pub fn only_blocks_criu(&self) -> bool {
        match self {
            Self::InContainer { blocker, .. } => blocker.only_blocks_criu(),
            _ => matches!(
                self,
                Self::OverLimit { .. } | Self::LongFreeze { .. } | Self::Zombies { .. }
            ),
        }
    }

    /// Returns the process whose exit would remove a blocker that a scan of its container found.
    pub(super) fn culprit(&self) -> Option<&Name> {
        match self {
            Self::Process { condition: ProcessCondition::TracedWithin(tracer), .. } => Some(tracer),
            Self::Process { process, .. }
            | Self::Descriptor { process, .. }
            | Self::Mapped { process, .. }
            | Self::OutsideFile { process, .. }
            | Self::Deleted { process, .. }
            | Self::Replaced { process, .. }
            | Self::OutsidePeer { process, .. }
            | Self::NotAccepted { process, .. }
            | Self::Locked { process, .. }
            | Self::Traced { process, .. }
            | Self::Terminal { process, .. }
            | Self::Namespace { process, .. } => Some(process),
            _ => None,
        }
    }

    /// Returns whether `later`, from a subsequent preflight scan, is the same migration blocker.
    /// Ignores changes in the number of pending connections and in memory usage.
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
}
