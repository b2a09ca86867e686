//! The shim's record of its container (`state.json`), which outlives every process.
//!
//! Written by the shim alone, each time as a whole. As long as the container lives, the record is in the run directory:
//! it means nothing after a reboot. The final one, with the exit, is in the instance's directory, and synced: a batch
//! task that has finished must not run again after a power loss.
//!
//! ```text
//! Empty --create--> Created --start--> Running --> Exited
//!   |                  '--------- killed ------------^
//!   '--prepare--> Prepared --restore--> Restoring --> Running
//!                                           '-------> Exited (with an error)
//! ```

use rustix::process::WaitIdStatus;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::id::InstanceId;
use dray_linux::file::replace_file;

/// The name of the file with a container's record.
pub const STATE_FILE: &str = "state.json";

/// Where a container is in its life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// The shim runs, and nothing of the container exists.
    Empty,
    /// The container's init waits at the gate; its namespaces exist.
    Created,
    /// The container's program runs.
    Running,
    /// Cgroup, mounts and CRIU wait for a checkpoint.
    Prepared,
    /// CRIU restores the container, or waits in a hook.
    Restoring,
    /// The container has ended, see [`State::exit`].
    Exited,
}

/// How a container ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// The exit code, or 128 + the number of the signal that killed init, as a shell says it. 126 or 127 when the
    /// program couldn't be executed.
    pub code: i32,
    /// The signal that killed init.
    pub signal: Option<i32>,
    /// The kernel killed a process of the container because its memory limit was reached.
    pub oom: bool,
    /// Whether that was because the node ran out of memory, and not for the container's own limit.
    #[serde(default)]
    pub node_oom: bool,
    /// When the container ended, in milliseconds since 1970.
    pub finished_at_ms: u64,
    /// Why the container never ran, or couldn't run on. For people.
    pub error: Option<String>,
}

/// Names one process, also after another has got its pid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId {
    /// The pid in the node's pid namespace.
    pub pid: i32,
    /// Start time in clock ticks since boot (`/proc/<pid>/stat`, field 22).
    pub start_ticks: u64,
}

/// A mount that was made outside of the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct External {
    /// Where the container sees it.
    pub path: PathBuf,
    /// What is mounted.
    pub backing: Backing,
    /// Where the mount is in the shim's mount namespace, as long as a restore hasn't begun. Look below
    /// `/proc/<shim>/root`.
    pub staged: Option<PathBuf>,
}

/// A point of a restore at which CRIU waits for the agent's answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Hook {
    /// Init exists in its namespaces and cgroup, and no other process does. The agent now connects its network
    /// namespace.
    SetupNamespaces,
    /// All processes are restored, verified and frozen, and none has run. It is the last moment to refuse. CRIU calls this
    /// point `post-resume`.
    PostRestore,
}

/// What an external mount shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Backing {
    /// A tmpfs. When the container moves, the agent carries its content.
    Tmpfs,
    /// The tmpfs of device nodes. When the container moves, only the links in it are carried.
    Devices,
    /// A file or directory of the node.
    Bind,
    /// `/dev/null`, which hides a file.
    NullFile,
    /// An empty directory, which hides another.
    EmptyDir,
}

/// The contents of `state.json`, and the answer to `status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The container's id.
    pub instance: InstanceId,
    /// The container's shim.
    pub shim: ProcessId,
    /// Where the container is in its life.
    pub phase: Phase,
    /// The container's first process. Known from [`Phase::Created`] on, in a restore from the first hook on.
    pub init: Option<ProcessId>,
    /// The inodes of the pipes behind standard input, output and error. `None` where there is no pipe.
    pub stdio: [Option<u64>; 3],
    /// The mounts that were made outside of the container. CRIU must be told of them.
    pub externals: Vec<External>,
    /// Whether the container is frozen because its lease has run out.
    pub fenced: bool,
    /// Whether the agent has frozen the container, or may do so ([`crate::Container::hold`]). The shim then thaws
    /// nothing.
    pub paused: bool,
    /// The hook in which CRIU waits for the agent's answer.
    pub held: Option<Hook>,
    /// Whether a restored container still lacks some of its memory. It may run, but not be moved again.
    pub filling: bool,
    /// How long it took to freeze and verify a restored container, in microseconds.
    pub verified_us: u64,
    /// When the shim began to make the container, in milliseconds since 1970.
    pub created_at_ms: Option<u64>,
    /// When the container's program began to run on this node, in milliseconds since 1970.
    pub started_at_ms: Option<u64>,
    /// How the container ended.
    pub exit: Option<Exit>,
}

impl State {
    /// The record of a shim that has just started.
    #[must_use]
    pub fn new(instance: InstanceId, shim: ProcessId) -> Self {
        Self {
            instance,
            shim,
            phase: Phase::Empty,
            init: None,
            stdio: [None, None, None],
            externals: Vec::new(),
            fenced: false,
            paused: false,
            held: None,
            filling: false,
            verified_us: 0,
            created_at_ms: None,
            started_at_ms: None,
            exit: None,
        }
    }
}

/// Why a container's record couldn't be read or written.
#[derive(Debug, Error)]
pub enum StateError {
    /// The file couldn't be read.
    #[error("read {path}")]
    Read {
        /// The record.
        path: PathBuf,
        /// The error that caused it.
        #[source]
        cause: io::Error,
    },
    /// The file isn't a record.
    #[error("{path} is no container state")]
    Parse {
        /// The record.
        path: PathBuf,
        /// The error that caused it.
        #[source]
        cause: serde_json::Error,
    },
    /// The file couldn't be replaced or synced.
    #[error("write {path}")]
    Write {
        /// The record.
        path: PathBuf,
        /// The error that caused it.
        #[source]
        cause: io::Error,
    },
}

/// Reads an instance's record. The final one counts before the one of a container that lives. `None` if there is no
/// record.
pub(crate) fn read_state(instance_dir: &Path, run_dir: &Path) -> Result<Option<State>, StateError> {
    for path in [instance_dir, run_dir].map(|dir| dir.join(STATE_FILE)) {
        match fs::read(&path) {
            Ok(bytes) => {
                let state = serde_json::from_slice(&bytes);
                return state.map(Some).map_err(|cause| StateError::Parse { path, cause });
            }
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => {}
            Err(cause) => return Err(StateError::Read { path, cause }),
        }
    }
    Ok(None)
}

/// Replaces the record in `dir`.
pub(crate) fn write_state(dir: &Path, state: &State) -> Result<(), StateError> {
    let bytes =
        serde_json::to_vec(state).unwrap_or_else(|cause| unreachable!("a state is plain data: {cause}"));
    let path = dir.join(STATE_FILE);
    replace_file(&path, &bytes).map_err(|cause| StateError::Write { path, cause })
}

/// Writes the record in `dir` to the disk, so that it survives a power loss.
pub(crate) fn sync_state(dir: &Path) -> Result<(), StateError> {
    let path = dir.join(STATE_FILE);
    let sync = || {
        File::open(&path)?.sync_all()?;
        File::open(dir)?.sync_all()
    };
    sync().map_err(|cause| StateError::Write { path: path.clone(), cause })
}

/// Exit code and signal, as a shell would say it.
pub(crate) fn exit_of(status: &WaitIdStatus) -> (i32, Option<i32>) {
    match (status.exit_status(), status.terminating_signal()) {
        (Some(code), _) => (code, None),
        (None, Some(signal)) => (128 + signal, Some(signal)),
        (None, None) => (255, None),
    }
}
