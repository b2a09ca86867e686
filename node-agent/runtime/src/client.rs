//! The node agent's API to create and delete containers, and to reconnect to existing ones. All
//! calls block, and return quickly unless documented otherwise.
//!
//! A [`Runtime`] holds nothing that a container needs to keep running. All container state lives on
//! disk and in the containers' shims (parent processes), so the agent can be killed at any time and
//! a new one can take over.

mod container;
mod delete;
mod events;
mod filesystems;
mod kept_layer;
mod pre_restore;
mod shadows;

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;

pub use container::{Attachment, Container};
pub use delete::DeleteError;
use dray_host::file::replace_file;
use dray_linux::error::{OsContext, OsError};
pub use events::ContainerEvents;
use thiserror::Error;

use crate::bundle::read_bundle;
use crate::bundle::{Bundle, SPEC_FILE};
use crate::channel;
use crate::device_numbers::DeviceNumbers;
use crate::id::InstanceId;
use crate::protocol::RequestError;
use crate::protocol::{RestoreParams, ShimRequest};
use crate::rootfs::create_dir;
use crate::shim_binary::ShimBinary;
use crate::state::{ShimState, UnsupportedShim, read_state};

/// The file in a container's directory that receives the stderr of the container's shim.
const SHIM_LOG: &str = "shim.log";

/// Manages the containers of one node.
#[derive(Debug)]
pub struct Runtime {
    containers_dir: PathBuf,
    run_dir: PathBuf,
    shim_binary: ShimBinary,
    device_numbers: DeviceNumbers,
}

/// An error from creating a container.
#[derive(Debug, Error)]
pub enum CreateError {
    #[error("container {instance} already exists")]
    Exists { instance: InstanceId },
    #[error("failed to create the container's writable layer")]
    Layer(#[from] dray_volume::CreateError),
    #[error(transparent)]
    Os(#[from] OsError),
    /// The request to the container's shim failed or was rejected.
    #[error(transparent)]
    Request(#[from] RequestError),
}

/// The result of reconnecting to an existing container with [`Runtime::adopt`].
#[derive(Debug)]
pub enum Adopted {
    /// The container's shim is running and reported this state.
    Live(Container, Box<ShimState>),
    /// The container's shim and all of its processes have exited. Holds the last persisted state,
    /// if any.
    Dead(Option<Box<ShimState>>),
}

/// An error from reconnecting to an existing container, whose state is therefore unknown.
#[derive(Debug, Error)]
pub enum AdoptError {
    /// The container's persisted state is unreadable.
    #[error(transparent)]
    State(#[from] OsError),
    /// The container's shim may be alive but does not respond.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The container's shim is alive, and belongs to a release that this one can't control.
    #[error(transparent)]
    Unsupported(#[from] UnsupportedShim),
}

impl Runtime {
    /// Creates a container runtime that keeps a subdirectory per container in `containers_dir` and
    /// `run_dir`, creating both as needed. The parents of `run_dir` must be searchable by all users
    /// (preferably mode 0711). The containers' shims re-exec the current binary, whose `main` must
    /// call [`crate::dispatch`] first.
    ///
    /// # Errors
    /// Fails if `/proc/self/exe` can't be opened. The directories aren't accessed yet.
    pub fn new(
        containers_dir: impl Into<PathBuf>,
        run_dir: impl Into<PathBuf>,
    ) -> Result<Self, OsError> {
        Self::with_shim_binary(containers_dir, run_dir, Path::new("/proc/self/exe"))
    }

    /// Like [`Runtime::new`], but the containers' shims run the given binary, whose `main` must
    /// call [`crate::dispatch`] first.
    ///
    /// # Errors
    /// Fails if `shim_binary` can't be opened. The directories aren't accessed yet.
    pub fn with_shim_binary(
        containers_dir: impl Into<PathBuf>,
        run_dir: impl Into<PathBuf>,
        shim_binary: &Path,
    ) -> Result<Self, OsError> {
        let shim_binary = ShimBinary::open(shim_binary)?;
        Ok(Self {
            containers_dir: containers_dir.into(),
            run_dir: run_dir.into(),
            shim_binary,
            device_numbers: DeviceNumbers::default(),
        })
    }

    /// A container's persistent directory, which survives a reboot.
    #[must_use]
    pub fn instance_dir(&self, instance: &InstanceId) -> PathBuf {
        self.containers_dir.join(instance.as_str())
    }

    /// A container's runtime directory, whose contents are invalid after a reboot.
    #[must_use]
    pub fn instance_run_dir(&self, instance: &InstanceId) -> PathBuf {
        self.run_dir.join(instance.as_str())
    }

    /// Lists all containers that have a directory on this node, in any state.
    ///
    /// # Errors
    /// Fails if the containers' directory exists but can't be read.
    pub fn list(&self) -> io::Result<Vec<InstanceId>> {
        let mut instances = Vec::new();
        let entries = match fs::read_dir(&self.containers_dir) {
            Err(cause) if cause.kind() == ErrorKind::NotFound => return Ok(instances),
            entries => entries?,
        };
        for entry in entries {
            let name = entry?.file_name();
            instances.extend(name.to_str().and_then(|text| InstanceId::new(text).ok()));
        }

        instances.sort();
        Ok(instances)
    }

    /// Creates a container that waits for [`Container::start`]. Its namespaces exist (see
    /// [`Container::init`]) but its command is not running yet. On failure only files and mounts
    /// remain, which [`Runtime::delete`] removes.
    ///
    /// # Errors
    /// Fails if the container already exists or a setup step fails. [`CreateError::Request`] with
    /// [`crate::Refusal::Program`] means that the workload or its container image is at fault.
    pub fn create(&self, bundle: &Bundle) -> Result<Container, CreateError> {
        let container = self.launch(bundle)?;
        self.mount_for_start(bundle)?;

        let _setup = self.device_numbers.guard_setup();
        container.request(&ShimRequest::Create)?;
        Ok(container)
    }

    /// Prepares to restore a container: creates the cgroup and mounts, but no container process.
    /// The caller then provides the CRIU images and the files ([`Runtime::mount_for_restore`]), and
    /// calls [`Container::restore`].
    ///
    /// # Errors
    /// Fails if the container already exists, or its shim can't be started or fails a setup step.
    /// [`Runtime::delete`] removes what a failed setup leaves behind.
    pub fn prepare_restore(
        &self,
        bundle: &Bundle,
        params: &RestoreParams,
    ) -> Result<Container, CreateError> {
        let container = self.launch(bundle)?;

        let _setup = self.device_numbers.guard_setup();
        container.request(&ShimRequest::Prepare(params.clone()))?;
        Ok(container)
    }

    /// Reconnects to an existing container, which a previous agent process may have created.
    ///
    /// # Errors
    /// Fails if the persisted state is unreadable, or the shim is alive but does not respond or
    /// uses an unsupported protocol version. The container is left as it is.
    pub fn adopt(&self, instance: &InstanceId) -> Result<Adopted, AdoptError> {
        let container = self.container(instance);
        match container.status() {
            Ok(state) => {
                state.check_protocol()?;
                Ok(Adopted::Live(container, Box::new(state)))
            }
            Err(RequestError::Connect { .. }) => {
                Ok(Adopted::Dead(self.last_state(instance)?.map(Box::new)))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Like [`Container::lease`], but only queues the request, so a shim that hangs doesn't delay
    /// the others.
    ///
    /// # Errors
    /// `NotFound` or `ConnectionRefused` if the shim has exited, and `WouldBlock` if its queue of
    /// connections is full. A refusal by the shim isn't reported.
    pub fn renew_lease(&self, instance: &InstanceId, until_ms: u64) -> io::Result<()> {
        let request = ShimRequest::Lease { until_ms: Some(until_ms) };
        channel::Channel::post(&self.instance_run_dir(instance), &request)
    }

    /// Reads a container's last persisted state, whether or not its shim is alive. `None` if there
    /// is none.
    ///
    /// # Errors
    /// Fails if a state file exists but can't be read or parsed.
    pub fn last_state(&self, instance: &InstanceId) -> Result<Option<ShimState>, OsError> {
        read_state(&self.instance_dir(instance), &self.instance_run_dir(instance))
    }

    /// The binary to re-exec for container shims and for the exec and copy helper processes.
    pub(crate) fn shim_binary(&self) -> &ShimBinary {
        &self.shim_binary
    }

    /// Reads the configuration of a created or prepared container.
    #[must_use]
    pub fn bundle(&self, instance: &InstanceId) -> Option<Bundle> {
        read_bundle(&self.instance_dir(instance))
    }

    /// Records a container's configuration. A running shim keeps the one that it started with.
    ///
    /// # Errors
    /// Fails if a path in `bundle` isn't UTF-8, or the container's directory is missing or can't be
    /// written. The previous configuration then remains.
    pub fn save_bundle(&self, bundle: &Bundle) -> Result<(), OsError> {
        let dir = self.instance_dir(&bundle.instance);
        let spec = serde_json::to_vec(bundle).context("encode the container's spec")?;
        replace_file(&dir.join(SPEC_FILE), &spec)
            .path_context("write the container's spec in", &dir)
    }

    /// The device numbers that are kept for containers' file systems.
    pub fn device_numbers(&self) -> &DeviceNumbers {
        &self.device_numbers
    }

    fn container(&self, instance: &InstanceId) -> Container {
        Container::new(
            instance.clone(),
            &self.instance_dir(instance),
            &self.instance_run_dir(instance),
        )
    }

    fn launch(&self, bundle: &Bundle) -> Result<Container, CreateError> {
        let dir = self.instance_dir(&bundle.instance);
        let run_dir = self.instance_run_dir(&bundle.instance);
        if dir.join(SPEC_FILE).exists() {
            return Err(CreateError::Exists { instance: bundle.instance.clone() });
        }

        create_dir(&dir, 0o700)?;
        // A restored init is unprivileged on the host, and must be able to reach the mounts staged
        // under this directory.
        create_dir(&run_dir, 0o711)?;
        let listener =
            channel::listen_in(&run_dir).path_context("create the shim's socket in", &run_dir)?;
        self.save_bundle(bundle)?;
        self.spawn_shim(&dir, &run_dir, listener)?;

        Ok(self.container(&bundle.instance))
    }

    /// Starts a container's shim with the listening socket as its stdin, so clients can connect
    /// before the shim is ready.
    fn spawn_shim(&self, dir: &Path, run_dir: &Path, listener: OwnedFd) -> Result<(), OsError> {
        let log = dir.join(SHIM_LOG);
        let stderr = File::create(&log).path_context("create", &log)?;
        let mut command = self.shim_binary.command("shim");
        command.arg("--instance-dir").arg(dir).arg("--run-dir").arg(run_dir);

        let child = command.stdin(listener).stdout(Stdio::null()).stderr(stderr).spawn();
        // Dropping the handle neither kills nor reaps the shim. `delete` reaps it by pidfd, or the
        // host's init does if the agent exits.
        child.map(drop).context("start the container's shim")
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::time::Duration;

    use dray_linux::process::wait_readable;

    use super::*;
    use crate::protocol::ShimReply;
    use crate::state::ProcessId;

    #[test]
    fn shim_of_a_newer_release_is_only_asked_for_its_status() {
        let dir = tempfile::tempdir().unwrap();
        let runtime = Runtime::new(dir.path(), dir.path()).unwrap();
        let instance = InstanceId::new("web-0@1").unwrap();
        let run_dir = runtime.instance_run_dir(&instance);
        fs::create_dir(&run_dir).unwrap();
        let listener = channel::listen_in(&run_dir).unwrap();

        let mut state = ShimState::new(instance.clone(), ProcessId { pid: 1, start_ticks: 1 });
        state.protocol += 1;
        let newer = state.protocol;
        let shim = std::thread::spawn(move || {
            let timeout = Duration::from_secs(30);
            assert!(wait_readable(&listener, timeout).unwrap());
            let peer = channel::accept(&listener).unwrap().unwrap();
            assert!(wait_readable(&peer, timeout).unwrap());
            assert_eq!(peer.receive::<ShimRequest>().unwrap(), Some(ShimRequest::Status));
            peer.send(&ShimReply::Done { state: Box::new(state) }).unwrap();
            listener
        });

        let error = runtime.adopt(&instance).unwrap_err();
        assert_matches!(error, AdoptError::Unsupported(shim) if shim.found == newer);

        let listener = shim.join().unwrap();
        assert!(channel::accept(&listener).unwrap().is_none());
    }
}
