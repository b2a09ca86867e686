//! Finds an instance's shim: the process that looks after its container and outlives the agent.

use super::ContainerName;
use crate::machine::Machine;
use anyhow::{Result, bail};
use container_runtime::{AdoptError, Adopted, Container, State, StateError};
use std::time::Duration;

/// The pause before a shim that didn't answer is asked again.
const SHIM_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The name that the container runtime has for an instance.
pub(crate) fn runtime_id(id: &impl ContainerName) -> container_runtime::InstanceId {
    container_runtime::InstanceId::new(id.to_string())
        .unwrap_or_else(|error| unreachable!("every instance id names a directory: {error}"))
}

/// Finds what is left of an instance. This may take for ever: it asks until the shim has answered, or is known to be
/// gone.
pub(crate) async fn find(machine: &Machine, id: &impl ContainerName) -> Result<Adopted, StateError> {
    loop {
        let name = runtime_id(id);
        let found = machine.blocking(move |machine| Ok(machine.runtime.adopt(&name))).await;
        let error = match found {
            Ok(Ok(adopted)) => return Ok(adopted),
            Ok(Err(AdoptError::State(error))) => return Err(error),
            Ok(Err(AdoptError::Request(error))) => error.into(),
            Err(error) => error,
        };
        tracing::warn!(instance = %id, "ask the shim again: {error:#}");
        tokio::time::sleep(SHIM_RETRY_PAUSE).await;
    }
}

/// The container of an instance and its state. An error if the shim is gone.
pub(crate) fn live(machine: &Machine, id: &impl ContainerName) -> Result<(Container, State)> {
    match machine.runtime.adopt(&runtime_id(id))? {
        Adopted::Live(container, state) => Ok((container, *state)),
        Adopted::Dead(_) => bail!("its shim is gone"),
    }
}
