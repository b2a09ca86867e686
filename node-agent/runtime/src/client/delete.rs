//! Removes a container and all that was made for it. Safe to repeat, from any state, after any crash.

use crate::bundle::read_bundle;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use thiserror::Error;

use super::Runtime;
use crate::cgroup::CgroupError;
use crate::client::Container;
use crate::id::InstanceId;
use crate::pidfd::Process;
use crate::protocol::Request;
use crate::removal::remove_tree;

/// How long a shim may take to end when it has nothing more to do.
const SHIM_END_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a container couldn't be removed entirely. [`Runtime::delete`] may be called again.
#[derive(Debug, Error)]
pub enum DeleteError {
    /// The container's shim doesn't end.
    #[error("end the shim of {instance}")]
    Shim {
        /// The container whose shim it is.
        instance: InstanceId,
        /// The error that caused it.
        #[source]
        cause: io::Error,
    },
    /// The container's cgroup couldn't be removed.
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    /// A directory couldn't be removed.
    #[error("remove {path}")]
    Remove {
        /// The directory or file.
        path: PathBuf,
        /// The error that caused it.
        #[source]
        cause: io::Error,
    },
}

impl Runtime {
    /// Kills the container if it lives, ends its shim, and removes its cgroup and both its directories, with the upper
    /// directory, the logs and the record. Does nothing for an instance that doesn't exist.
    ///
    /// # Errors
    /// When something couldn't be removed. Call again: what could be removed is gone.
    pub fn delete(&self, instance: &InstanceId) -> Result<(), DeleteError> {
        let (dir, run_dir) = (self.instance_dir(instance), self.instance_run_dir(instance));
        let failed = |cause| DeleteError::Shim { instance: instance.clone(), cause };
        let shim = self.end_container(instance).map_err(failed)?;
        // The specification names the cgroup, so it goes after the cgroup has gone.
        if let Some(bundle) = read_bundle(&dir) {
            bundle.cgroup.remove()?;
        }
        remove_dir(&run_dir)?;
        remove_dir(&dir)?;
        shim.map_or(Ok(()), |shim| reap(&shim)).map_err(failed)
    }

    /// Asks the shim to kill its container and to end. A shim that doesn't answer is killed, and its container dies
    /// with it. Returns the shim, which may still be about to end, but does nothing more.
    fn end_container(&self, instance: &InstanceId) -> io::Result<Option<Process>> {
        let container =
            Container::new(instance.clone(), &self.instance_dir(instance), &self.instance_run_dir(instance));
        if let Ok(state) = container.request(&Request::Destroy) {
            return Process::open(state.shim);
        }
        // The shim is gone, or doesn't answer. Without a record it has made nothing yet.
        let recorded = self.last_state(instance).ok().flatten().map(|state| state.shim);
        let shim = recorded.map_or(Ok(None), Process::open)?;
        if let Some(shim) = &shim {
            shim.kill()?;
            reap(shim)?;
        }
        Ok(shim)
    }
}

fn reap(shim: &Process) -> io::Result<()> {
    if shim.wait(SHIM_END_TIMEOUT)? { Ok(()) } else { Err(ErrorKind::TimedOut.into()) }
}

fn remove_dir(path: &Path) -> Result<(), DeleteError> {
    remove_tree(path).map_err(|cause| DeleteError::Remove { path: path.to_owned(), cause })
}
