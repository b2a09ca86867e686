//! Deletes a container and all of its resources. Idempotent, from any state and after any crash.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use dray_linux::error::{OsContext, OsError};
use thiserror::Error;

use super::Runtime;
use crate::bundle::{Bundle, read_bundle};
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
        if let Some(bundle) = self.end_processes(instance)? {
            self.remove_filesystems(&bundle)?;
        }
        self.unmount_kept_layer(instance)?;

        for dir in [self.instance_run_dir(instance), self.instance_dir(instance)] {
            remove_tree(&dir).path_context("remove", &dir)?;
        }
        Ok(())
    }

    /// Like [`Runtime::delete`], but the next [`Runtime::create`] of the same name starts with this
    /// container's writable layer.
    ///
    /// # Errors
    /// As for [`Runtime::delete`].
    pub fn delete_but_keep_files(&self, instance: &InstanceId) -> Result<(), DeleteError> {
        if let Some(bundle) = self.end_processes(instance)? {
            self.set_layer_aside(&bundle)?;
        }
        if !self.kept_layer_dir(instance).exists() {
            return self.delete(instance);
        }

        let run_dir = self.instance_run_dir(instance);
        remove_tree(&run_dir).path_context("remove", &run_dir)?;

        let dir = self.instance_dir(instance);
        Ok(remove_all_but(&dir, &self.kept_layer_dir(instance)).path_context("empty", &dir)?)
    }

    /// Stops a container's shim and removes its cgroup. Returns its configuration, which alone has
    /// the paths of its mounts.
    fn end_processes(&self, instance: &InstanceId) -> Result<Option<Bundle>, DeleteError> {
        let failed = |cause| OsError::new(format!("stop the shim of {instance}"), cause);
        if let Some(shim) = self.stop_shim(instance).map_err(failed)? {
            reap(&shim).map_err(failed)?;
        }

        let bundle = read_bundle(&self.instance_dir(instance));
        if let Some(bundle) = &bundle {
            bundle.cgroup.remove()?;
        }
        Ok(bundle)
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

fn remove_all_but(dir: &Path, kept: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() {
            std::fs::remove_file(entry.path())?;
        } else if entry.path() != kept {
            remove_tree(&entry.path())?;
        }
    }
    Ok(())
}

fn reap(shim: &ProcessHandle) -> io::Result<()> {
    if shim.wait(SHIM_EXIT_TIMEOUT)? { Ok(()) } else { Err(ErrorKind::TimedOut.into()) }
}
