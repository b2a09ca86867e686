//! Locations of a task's logs: one for the current container, and one for the container before the
//! last restart. Both migrate with the task.

use std::path::PathBuf;

use anyhow::Result;
use dray_model::ids::InstanceId;

use super::{ContainerName, InstanceContainer, list_containers};
use crate::machine::Machine;
use crate::transfer::Archive;

/// The log directory of a container's current run.
pub(crate) fn log_dir(machine: &Machine, id: &impl ContainerName) -> PathBuf {
    machine.instance_dir(id).join("logs")
}

/// The log directory of the previous container, from before the last restart.
pub(crate) fn previous_log_dir(machine: &Machine, member: &InstanceContainer) -> PathBuf {
    // The `@` tells the sidecar `shop` of `db-0` from the task `db-0.shop`.
    machine.config.data_dir.join("previous").join(format!(
        "{}@{}",
        member.instance.task,
        member.suffix()
    ))
}

/// A task instance's existing log directories, each with the ID of the archive that transfers it in
/// a migration.
pub(crate) fn log_trees(machine: &Machine, id: &InstanceId) -> Result<Vec<(Archive, PathBuf)>> {
    let mut trees = Vec::new();
    for member in &list_containers(machine, id)? {
        let name = member.secondary_name();
        trees.push((Archive::Log.for_container(name), log_dir(machine, member)));
        trees.push((Archive::PreviousLog.for_container(name), previous_log_dir(machine, member)));
    }

    trees.retain(|(_, dir)| dir.is_dir());
    Ok(trees)
}
