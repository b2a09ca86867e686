//! Deletes a container and all of its resources. Idempotent, from any state and after any crash.

use std::io::{self, ErrorKind};
use std::time::Duration;

use dray_linux::error::{OsContext, OsError};
use thiserror::Error;

use super::Runtime;
use crate::bundle::read_bundle;
use crate::cgroup::CgroupError;
use crate::id::InstanceId;
use crate::pidfd::ProcessHandle;
use crate::protocol::ShimRequest;
use crate::removal::remove_tree;

/// Timeout for a container's shim to exit when the container is deleted. Only meant to end a hang.
const SHIM_EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// An error from deleting a container. [`Runtime::delete`] can be retried.
#[derive(Debug, Error)]
pub enum DeleteError {
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    #[error(transparent)]
    Os(#[from] OsError),
}

impl Runtime {
    /// Kills the container, stops its shim, and removes its cgroup and both its directories,
    /// including the writable layer, logs and persisted state. Does nothing if the container does
    /// not exist.
    ///
    /// # Errors
    /// Fails if a resource could not be removed. The call can be retried.
    pub fn delete(&self, instance: &InstanceId) -> Result<(), DeleteError> {
        let dir = self.instance_dir(instance);
        let run_dir = self.instance_run_dir(instance);
        let failed = |cause| OsError::new(format!("stop the shim of {instance}"), cause);
        if let Some(shim) = self.stop_shim(instance).map_err(failed)? {
            reap(&shim).map_err(failed)?;
        }

        // These go first, because only the spec file records their paths.
        if let Some(bundle) = read_bundle(&dir) {
            bundle.cgroup.remove()?;
            self.remove_filesystems(&bundle)?;
        }

        remove_tree(&run_dir).path_context("remove", &run_dir)?;
        remove_tree(&dir).path_context("remove", &dir)?;
        Ok(())
    }

    /// Asks a container's shim to kill the container and exit. An unresponsive shim is killed,
    /// which also kills the container. Returns the shim process, which is idle but may not have
    /// exited yet.
    fn stop_shim(&self, instance: &InstanceId) -> io::Result<Option<ProcessHandle>> {
        if let Ok(state) = self.container(instance).request(&ShimRequest::Destroy) {
            return ProcessHandle::open(state.shim);
        }

        // The shim has exited or is unresponsive. If it persisted no state, it has not created
        // anything yet.
        let recorded = self.last_state(instance).ok().flatten().map(|state| state.shim);
        let shim = recorded.map_or(Ok(None), ProcessHandle::open)?;
        if let Some(shim) = &shim {
            tracing::warn!(%instance, "killing the container's shim, which doesn't respond");
            shim.kill()?;
            reap(shim)?;
        }

        Ok(shim)
    }
}

fn reap(shim: &ProcessHandle) -> io::Result<()> {
    if shim.wait(SHIM_EXIT_TIMEOUT)? { Ok(()) } else { Err(ErrorKind::TimedOut.into()) }
}
