//! Connects to a container's shim, the process that supervises the container and outlives the
//! agent.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use dray_linux::error::OsError;
use dray_migration::Freezer;
use dray_runtime::{AdoptError, Adopted, Bundle, Cgroup, Container, ShimState};

use super::ContainerName;
use crate::machine::Machine;

/// Delay before retrying a request to an unresponsive shim (a container's parent process). Balances
/// how soon a recovered shim is noticed against the attempts on a stuck one.
const SHIM_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often to check whether a shim with an unsupported protocol version has exited. Each check
/// logs a warning.
const UNSUPPORTED_SHIM_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Converts the name of a task instance or of one of its containers to the container runtime's ID.
pub(crate) fn runtime_id(id: &impl ContainerName) -> dray_runtime::InstanceId {
    dray_runtime::InstanceId::new(id.to_string()).unwrap_or_else(|error| {
        unreachable!("instance IDs are always valid directory names: {error}")
    })
}

/// Lookups of a container's resources on this node.
impl Machine {
    pub(crate) fn cgroup(&self, id: &impl ContainerName) -> Cgroup {
        self.cgroups.instance(&runtime_id(id))
    }

    /// The container's directory on disk.
    pub(crate) fn instance_dir(&self, id: &impl ContainerName) -> PathBuf {
        self.runtime.instance_dir(&runtime_id(id))
    }

    /// The container's directory for state that a reboot may delete.
    pub(crate) fn instance_run_dir(&self, id: &impl ContainerName) -> PathBuf {
        self.runtime.instance_run_dir(&runtime_id(id))
    }

    /// Connects to the container's shim, or reads its last state if it has exited.
    pub(crate) fn adopt(&self, id: &impl ContainerName) -> Result<Adopted, AdoptError> {
        self.runtime.adopt(&runtime_id(id))
    }

    /// The state that the container's shim last wrote to its state file.
    pub(crate) fn last_state(&self, id: &impl ContainerName) -> Result<Option<ShimState>, OsError> {
        self.runtime.last_state(&runtime_id(id))
    }

    /// The configuration with which the container was created.
    pub(crate) fn bundle(&self, id: &impl ContainerName) -> Result<Bundle> {
        self.runtime
            .bundle(&runtime_id(id))
            .with_context(|| format!("failed to read the configuration of {id}"))
    }

    pub(crate) fn freezer(&self, id: &impl ContainerName) -> Result<Freezer> {
        Ok(Freezer::at(
            self.cgroup(id).freezer_dir().context("the container's cgroup has no freezer")?,
        )?)
    }
}

/// Reconnects to a container's shim. May never return: retries until the shim responds in a
/// supported protocol version or is confirmed dead.
pub(crate) async fn reconnect_to_shim(
    machine: &Machine,
    id: &impl ContainerName,
) -> Result<Adopted, OsError> {
    loop {
        let name = runtime_id(id);
        let found = machine.blocking(move |machine| Ok(machine.runtime.adopt(&name))).await;
        let error = match found {
            Ok(Ok(adopted)) => return Ok(adopted),
            Ok(Err(AdoptError::State(error))) => return Err(error),
            // An error would make the caller fail the task, which kills the container.
            Ok(Err(AdoptError::Unsupported(error))) => {
                tracing::warn!(instance = %id, "{error}");
                tokio::time::sleep(UNSUPPORTED_SHIM_RETRY_DELAY).await;
                continue;
            }
            Ok(Err(AdoptError::Request(error))) => error.into(),
            Err(error) => error,
        };
        tracing::warn!(instance = %id, "shim is not responding, retrying: {error:#}");
        tokio::time::sleep(SHIM_RETRY_DELAY).await;
    }
}

/// Returns a container's handle and state. Fails if its shim has exited.
pub(crate) fn live_container(
    machine: &Machine,
    id: &impl ContainerName,
) -> Result<(Container, ShimState)> {
    match machine.adopt(id)? {
        Adopted::Live(container, state) => Ok((container, *state)),
        Adopted::Dead(_) => bail!("the container's shim has exited"),
    }
}
