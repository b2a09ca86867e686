//! The agent's side: makes, finds and removes containers. Every call blocks, and is short unless its description says
//! otherwise.
//!
//! A [`Runtime`] holds two directories and the program to re-exec, and nothing else. All that is known of containers is
//! on disk and in their shims, so an agent may be killed at any moment and the next one goes on.

mod container;
mod delete;
mod events;

use crate::bundle::read_bundle;
use crate::bundle::{Bundle, SPEC_FILE};
use crate::protocol::RequestError;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use thiserror::Error;

use crate::channel;
use crate::id::InstanceId;
use crate::program::{Program, ProgramError};
use crate::protocol::{Request, RestoreOrder};
use crate::state::{State, StateError, read_state};
use dray_linux::file::replace_file;

pub use container::{Attachment, Container};
pub use delete::DeleteError;
pub use events::Events;

/// The file in an instance's directory to which its shim writes its own errors.
const SHIM_LOG: &str = "shim.log";

/// How much of the end of a shim's log [`Runtime::last_words`] returns.
const LAST_WORDS_BYTES: usize = 2048;

/// The containers of one node.
#[derive(Debug)]
pub struct Runtime {
    containers_dir: PathBuf,
    run_dir: PathBuf,
    program: Program,
}

/// Why a container couldn't be made.
#[derive(Debug, Error)]
pub enum CreateError {
    /// The instance has a container already.
    #[error("container {instance} exists already")]
    Exists {
        /// The instance.
        instance: InstanceId,
    },
    /// A directory or file couldn't be made.
    #[error("create {path}")]
    Path {
        /// The directory or file.
        path: PathBuf,
        /// The error that caused it.
        #[source]
        cause: io::Error,
    },
    /// The shim's process couldn't be started.
    #[error("start the shim")]
    Spawn(#[source] io::Error),
    /// The shim couldn't be asked, or refused.
    #[error(transparent)]
    Request(#[from] RequestError),
}

/// What [`Runtime::adopt`] found of an instance.
#[derive(Debug)]
pub enum Adopted {
    /// The shim answers. With its container and its state.
    Live(Container, Box<State>),
    /// The shim is gone, and with it every process of the container. With the last record, if there was one.
    Dead(Option<Box<State>>),
}

/// Why nothing can be said of an instance.
#[derive(Debug, Error)]
pub enum AdoptError {
    /// The instance's record can't be read.
    #[error(transparent)]
    State(#[from] StateError),
    /// The shim may live, but doesn't answer.
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl Runtime {
    /// A runtime over two directories, each of which gets one directory for each instance. They are made as needed. The
    /// parents of `run_dir` must be searchable by all users (best with mode 0711). Shims re-exec the calling program,
    /// whose `main` must begin with [`crate::dispatch`].
    ///
    /// # Errors
    /// When the program can't be opened.
    pub fn new(
        containers_dir: impl Into<PathBuf>,
        run_dir: impl Into<PathBuf>,
    ) -> Result<Self, ProgramError> {
        Self::with_program(containers_dir, run_dir, Path::new("/proc/self/exe"))
    }

    /// A runtime as by [`Runtime::new`], whose shims run `program`. Its `main` must begin with [`crate::dispatch`].
    ///
    /// # Errors
    /// When the program can't be opened.
    pub fn with_program(
        containers_dir: impl Into<PathBuf>,
        run_dir: impl Into<PathBuf>,
        program: &Path,
    ) -> Result<Self, ProgramError> {
        let program = Program::open(program)?;
        Ok(Self { containers_dir: containers_dir.into(), run_dir: run_dir.into(), program })
    }

    /// The directory of an instance that outlives a reboot.
    #[must_use]
    pub fn instance_dir(&self, instance: &InstanceId) -> PathBuf {
        self.containers_dir.join(instance.as_str())
    }

    /// The directory of an instance that is worth nothing after a reboot.
    #[must_use]
    pub fn instance_run_dir(&self, instance: &InstanceId) -> PathBuf {
        self.run_dir.join(instance.as_str())
    }

    /// The instances that have a directory, whatever their state.
    ///
    /// # Errors
    /// When the directory can't be read.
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

    /// Makes a container that waits for [`Container::start`]. Its namespaces exist (see [`Container::init`]), its
    /// program doesn't run yet. After an error only directories are left; [`Runtime::delete`] removes them.
    ///
    /// # Errors
    /// When the instance exists, or a step fails. [`CreateError::Request`] with a [`crate::Refusal::Program`] means
    /// that the workload or its image is at fault.
    pub fn create(&self, bundle: &Bundle) -> Result<Container, CreateError> {
        self.launch(bundle, &Request::Create)
    }

    /// Makes all that a restore needs (cgroup, mounts, a CRIU that waits), but no process of the container. Afterwards,
    /// bring CRIU's images, the upper directory and the content of the tmpfs mounts ([`State::externals`]), and call
    /// [`Container::restore`].
    ///
    /// # Errors
    /// As [`Runtime::create`].
    pub fn prepare_restore(&self, bundle: &Bundle, order: &RestoreOrder) -> Result<Container, CreateError> {
        self.launch(bundle, &Request::Prepare(order.clone()))
    }

    /// Finds an instance that an earlier agent (or this one) made.
    ///
    /// # Errors
    /// When its record can't be read, or its shim lives and doesn't answer.
    pub fn adopt(&self, instance: &InstanceId) -> Result<Adopted, AdoptError> {
        let container =
            Container::new(instance.clone(), &self.instance_dir(instance), &self.instance_run_dir(instance));
        match container.status() {
            Ok(state) => Ok(Adopted::Live(container, Box::new(state))),
            Err(RequestError::Connect { .. }) => Ok(Adopted::Dead(self.last_state(instance)?.map(Box::new))),
            Err(error) => Err(error.into()),
        }
    }

    /// The last record of an instance, whether its shim lives or not. `None` if there is no record.
    ///
    /// # Errors
    /// When there is a record and it can't be read.
    pub fn last_state(&self, instance: &InstanceId) -> Result<Option<State>, StateError> {
        read_state(&self.instance_dir(instance), &self.instance_run_dir(instance))
    }

    /// The last errors that the instance's shim has written to its own log, to explain why it ended. `None` if it wrote
    /// none.
    #[must_use]
    pub fn last_words(&self, instance: &InstanceId) -> Option<String> {
        let said = fs::read(self.instance_dir(instance).join(SHIM_LOG)).ok()?;
        let end = &said[said.len().saturating_sub(LAST_WORDS_BYTES)..];
        Some(String::from_utf8_lossy(end).trim().to_owned()).filter(|words| !words.is_empty())
    }

    /// The program to re-exec.
    pub(crate) fn program(&self) -> &Program {
        &self.program
    }

    /// The ids of a container that has been created or prepared.
    #[must_use]
    pub fn id_map(&self, instance: &InstanceId) -> Option<crate::IdMap> {
        read_bundle(&self.instance_dir(instance))?.idmap
    }

    fn launch(&self, bundle: &Bundle, request: &Request) -> Result<Container, CreateError> {
        let (dir, run_dir) = (self.instance_dir(&bundle.instance), self.instance_run_dir(&bundle.instance));
        if dir.join(SPEC_FILE).exists() {
            return Err(CreateError::Exists { instance: bundle.instance.clone() });
        }
        make_dir(&dir, 0o700)?;
        // A restored init, which is nobody on the node, must reach the mounts staged below it.
        make_dir(&run_dir, 0o711)?;
        let listener = channel::listen_in(&run_dir).map_err(at(&run_dir))?;
        let spec = serde_json::to_vec(bundle).map_err(|cause| at(&dir)(cause.into()))?;
        replace_file(&dir.join(SPEC_FILE), &spec).map_err(at(&dir))?;
        self.spawn_shim(&dir, &run_dir, listener)?;
        let container = Container::new(bundle.instance.clone(), &dir, &run_dir);
        container.request(request)?;
        Ok(container)
    }

    /// Starts the shim with the listening socket as its standard input. Connecting works at once, before the shim is
    /// ready.
    fn spawn_shim(&self, dir: &Path, run_dir: &Path, listener: OwnedFd) -> Result<(), CreateError> {
        let log = dir.join(SHIM_LOG);
        let stderr = File::create(&log).map_err(at(&log))?;
        let child = Command::new(format!("/proc/self/fd/{}", self.program.as_raw_fd()))
            .arg("shim")
            .arg("--instance-dir")
            .arg(dir)
            .arg("--run-dir")
            .arg(run_dir)
            .current_dir("/")
            .stdin(Stdio::from(listener))
            .stdout(Stdio::null())
            .stderr(Stdio::from(stderr))
            .spawn();
        // Dropping the handle neither kills nor reaps it: `delete` reaps by pidfd, and so does init after our death.
        child.map(drop).map_err(CreateError::Spawn)
    }
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> CreateError {
    let path = path.to_owned();
    move |cause| CreateError::Path { path, cause }
}

fn make_dir(dir: &Path, mode: u32) -> Result<(), CreateError> {
    fs::DirBuilder::new().recursive(true).mode(mode).create(dir).map_err(at(dir))
}
