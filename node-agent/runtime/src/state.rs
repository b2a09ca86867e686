//! The container state that the shim (the container's parent process) persists in `state.json`.
//!
//! Only the shim writes the file, always replacing it atomically. While the container is alive, the
//! file is in the run directory, since it is meaningless after a reboot. The final state, with the
//! exit status, is synced to the instance directory, so that a finished batch task does not run
//! again after a power loss.
//!
//! ```text
//! Empty --create--> Created --start--> Running --> Exited
//!   |                  '--------- killed ------------^
//!   '--prepare--> Prepared --restore--> Restoring --> Running
//!                                           '-------> Exited (with an error)
//! ```

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use dray_host::file::replace_file;
use dray_linux::error::{OsContext, OsError};
use dray_migration::manifest::StdioPipes;
use rustix::process::WaitIdStatus;
use serde::{Deserialize, Serialize};

use crate::id::InstanceId;

/// The file name of a container's persisted state.
pub const STATE_FILE: &str = "state.json";

/// The version of the shim's protocol in this release. It also covers the files that the agent and
/// the shim share, `spec.json` and `state.json`.
const SHIM_PROTOCOL: u32 = 1;
/// The oldest version of the shim's protocol. Every 1.x agent must support it.
const FIRST_SHIM_PROTOCOL: u32 = 1;

/// A container's shim uses a version of the protocol that this agent doesn't support.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the container's shim uses protocol version {found}, but this agent supports only versions \
     {FIRST_SHIM_PROTOCOL} to {SHIM_PROTOCOL}; the container keeps running unmanaged until you \
     install the release that started it, or delete its task"
)]
pub struct UnsupportedShim {
    pub found: u32,
}

/// The lifecycle phase of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ContainerPhase {
    /// The shim (the container's parent process) is running but has not created the container yet.
    Empty,
    /// The container's namespaces exist, and its init process is waiting for the request to start.
    Created,
    /// The container's command is running.
    Running,
    /// A restore is prepared: the cgroup, the mounts and the CRIU process are ready and waiting for
    /// checkpoint data.
    Prepared,
    /// CRIU is restoring the container or waiting at a hook.
    Restoring,
    /// The container has exited. See [`ShimState::exit`].
    Exited,
}

/// The exit status of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerExit {
    /// The exit code, or 128 + the signal number if init was killed, as in a shell. 126 or 127 if
    /// the command could not be executed.
    pub code: i32,
    /// The signal that killed the container's init process.
    pub signal: Option<i32>,
    /// Whether the OOM killer killed a process in the container.
    pub oom: bool,
    /// Whether the OOM kill was caused by the node running out of memory rather than by the
    /// container's own limit.
    #[serde(default)]
    pub node_oom: bool,
    /// When the container exited, in milliseconds since the Unix epoch.
    pub finished_at_ms: u64,
    /// A human-readable reason why the container failed to start or had to be killed.
    pub error: Option<String>,
}

/// Identifies a process by PID and start time, which is safe against PID reuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessId {
    /// The PID in the host's PID namespace.
    pub pid: i32,
    /// Start time in clock ticks since boot (`/proc/<pid>/stat`, field 22).
    pub start_ticks: u64,
}

/// A mount created outside the container, which CRIU treats as external.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalMount {
    /// The mount point inside the container.
    pub path: PathBuf,
    pub backing: MountBacking,
    /// The path in the shim's mount namespace at which the mount is attached for CRIU, valid until
    /// the restore starts. Access it through `/proc/<shim>/root`.
    pub staged: Option<PathBuf>,
}

/// A point during a restore at which CRIU waits for the agent's reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestoreHook {
    /// CRIU has created only the container's init process, in its namespaces and cgroup. The agent
    /// now connects the network namespace.
    SetupNamespaces,
    /// All processes are restored, verified and frozen, and none has run. This is the last chance
    /// to abort. CRIU calls this hook `post-resume`.
    PostRestore,
}

/// What backs a mount that is created outside the container, which CRIU treats as external.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MountBacking {
    /// A tmpfs, whose contents the agent transfers in a migration.
    Tmpfs,
    /// The `/dev` tmpfs. Only its symlinks are transferred in a migration.
    Devices,
    /// A bind mount of a host file or directory.
    Bind,
    /// `/dev/null`, mounted over a file to hide it from the container.
    NullFile,
    /// An empty directory, mounted over a directory to hide it from the container.
    EmptyDir,
}

/// A container's state, as stored in `state.json` and returned by the shim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShimState {
    /// The version of the protocol that the shim uses.
    #[serde(default = "first_protocol")]
    pub protocol: u32,
    pub instance: InstanceId,
    pub shim: ProcessId,
    pub phase: ContainerPhase,
    /// The container's init process. Set from [`ContainerPhase::Created`] onward, or from the first
    /// hook of a restore.
    pub init: Option<ProcessId>,
    /// The inodes of the stdin, stdout and stderr pipes. `None` for a stream that is not a pipe.
    pub stdio: StdioPipes,
    /// The mounts created outside the container, which must be declared to CRIU as external.
    pub externals: Vec<ExternalMount>,
    /// Whether the container is frozen because its lease has expired.
    pub fenced: bool,
    /// Whether the agent controls the container's cgroup freezer ([`crate::Container::hold`]).
    /// While set, the shim never thaws the container.
    pub paused: bool,
    /// The restore hook at which CRIU is waiting for the agent's reply.
    pub held: Option<RestoreHook>,
    /// Set while a restored container lacks its file locks: a file that exists until its original
    /// has released them. See [`crate::Container::take_locks`].
    pub locks_after: Option<PathBuf>,
    /// Whether a restored container is still loading memory pages. It may run meanwhile, but cannot
    /// be migrated again.
    pub loading_pages: bool,
    /// How long it took to freeze and verify a restored container, in microseconds.
    pub verified_us: u64,
    /// When the shim started creating the container, in milliseconds since the Unix epoch.
    pub created_at_ms: Option<u64>,
    /// When the container started running on this node, in milliseconds since the Unix epoch.
    pub started_at_ms: Option<u64>,
    /// The exit status, once the container has exited.
    pub exit: Option<ContainerExit>,
}

impl ShimState {
    /// Creates the initial container state of a new shim (a container's parent process).
    #[must_use]
    pub fn new(instance: InstanceId, shim: ProcessId) -> Self {
        Self {
            protocol: SHIM_PROTOCOL,
            instance,
            shim,
            phase: ContainerPhase::Empty,
            init: None,
            stdio: [None, None, None],
            externals: Vec::new(),
            fenced: false,
            paused: false,
            held: None,
            locks_after: None,
            loading_pages: false,
            verified_us: 0,
            created_at_ms: None,
            started_at_ms: None,
            exit: None,
        }
    }

    /// Checks that this agent can control the shim that reported this state.
    ///
    /// # Errors
    /// Fails if the shim uses an unsupported version of the protocol.
    pub fn check_protocol(&self) -> Result<(), UnsupportedShim> {
        if (FIRST_SHIM_PROTOCOL..=SHIM_PROTOCOL).contains(&self.protocol) {
            Ok(())
        } else {
            Err(UnsupportedShim { found: self.protocol })
        }
    }
}

fn first_protocol() -> u32 {
    FIRST_SHIM_PROTOCOL
}

/// Reads a container's persisted state, preferring the final state in `instance_dir` over the one
/// in `run_dir`. `None` if neither exists.
pub(crate) fn read_state(
    instance_dir: &Path,
    run_dir: &Path,
) -> Result<Option<ShimState>, OsError> {
    for path in [instance_dir, run_dir].map(|dir| dir.join(STATE_FILE)) {
        let bytes = match fs::read(&path) {
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => continue,
            bytes => bytes.path_context("read", &path)?,
        };
        return serde_json::from_slice(&bytes)
            .map(Some)
            .path_context("parse container state", &path);
    }
    Ok(None)
}

/// Atomically replaces the container's state file in `dir`.
pub(crate) fn write_state(dir: &Path, state: &ShimState) -> Result<(), OsError> {
    let bytes = serde_json::to_vec(state).context("encode the container's state")?;
    let path = dir.join(STATE_FILE);
    replace_file(&path, &bytes).path_context("write", &path)
}

/// Syncs the container's state file in `dir` to disk, so that it survives a power loss.
///
/// # Errors
/// Fails if the file is missing, or on I/O errors.
pub fn sync_state(dir: &Path) -> Result<(), OsError> {
    let sync =
        |path: &Path| File::open(path).and_then(|file| file.sync_all()).path_context("sync", path);
    sync(&dir.join(STATE_FILE))?;
    sync(dir)
}

/// Converts a wait status to (exit code, signal), with the shell's 128 + signal convention.
pub(crate) fn exit_of(status: &WaitIdStatus) -> (i32, Option<i32>) {
    match (status.exit_status(), status.terminating_signal()) {
        (Some(code), _) => (code, None),
        (None, Some(signal)) => (128 + signal, Some(signal)),
        (None, None) => (255, None),
    }
}
