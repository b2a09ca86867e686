//! Where the logs of a task are. There are two: of its present container, and of the one before the last restart.
//! Both move with the task.

use super::{ContainerName, Member, members, runtime_id};
use crate::machine::Machine;
use crate::transfer::Archive;
use anyhow::Result;
use dray_model::ids::InstanceId;
use std::path::PathBuf;

/// The directory of the log of an instance's present container.
pub(crate) fn log_dir(machine: &Machine, id: &impl ContainerName) -> PathBuf {
    machine.runtime.instance_dir(&runtime_id(id)).join("logs")
}

/// The directory of the log of the container before the last restart.
pub(crate) fn previous_log_dir(machine: &Machine, member: &Member) -> PathBuf {
    machine.config.data_dir.join("previous").join(format!("{}{}", member.instance.task, member.suffix()))
}

/// The log directories that exist, each with the name of the archive in which it moves.
pub(crate) fn log_trees(machine: &Machine, id: &InstanceId) -> Result<Vec<(Archive, PathBuf)>> {
    let both = |member: &Member| {
        [
            (Archive::Log.of(member.companion()), log_dir(machine, member)),
            (Archive::PreviousLog.of(member.companion()), previous_log_dir(machine, member)),
        ]
    };
    Ok(members(machine, id)?.iter().flat_map(both).filter(|(_, dir)| dir.is_dir()).collect())
}
