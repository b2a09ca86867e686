//! The containers of an instance (a task on this node, comparable to a Pod sandbox).
//!
//! The main container is named after the instance (`site-0@3`), so a single-container task needs no
//! extra state. Each secondary container (sidecar or init container) is a separate runtime
//! container (`site-0@3.writer`) with its own shim, cgroup and directories. The container list is
//! written to disk before the first container is created, so the agent can find them all without an
//! assignment.

use std::fmt;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use dray_agent_core::multi_container::{ExitCause, ExitedContainer};
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use dray_model::spec::Container;

use crate::files::{read_json, remove_file, write_json, write_json_durably};
use crate::machine::{Machine, private_dir};

/// File in the directory of a sidecar or init container, recording that it has finished while the
/// task keeps running.
const FINISHED_FILE: &str = "finished.json";

/// File in a restarted sidecar's directory that holds its number of consecutive earlier exits.
const EXITS_FILE: &str = "exits.json";

/// File in the main container's directory recording which container caused the task to exit.
const CAUSE_FILE: &str = "cause.json";

/// Identifies one container of an instance (a task on this node).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct InstanceContainer {
    pub(crate) instance: InstanceId,
    /// The container's position in its task: zero for the main container. Sidecars and init
    /// containers follow in template order.
    pub(crate) number: u32,
    /// The container's name in the task's template. May be empty in a single-container task.
    pub(crate) name: String,
}

/// A value that names a container on this node: an [`InstanceContainer`], or the ID of a task
/// instance, which stands for its main container.
pub(crate) trait ContainerName: fmt::Display + Sync {}

impl ContainerName for InstanceId {}
impl ContainerName for InstanceContainer {}

impl fmt::Display for InstanceContainer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.instance, self.suffix())
    }
}

impl InstanceContainer {
    /// The `number` of a task's main container.
    pub(crate) const MAIN_NUMBER: u32 = 0;

    /// The main container of a task instance.
    pub(crate) fn main(id: &InstanceId) -> InstanceContainer {
        InstanceContainer { instance: id.clone(), number: Self::MAIN_NUMBER, name: String::new() }
    }

    /// Lists the containers in a task's template with their specs, main container first.
    pub(crate) fn containers<'a>(
        id: &InstanceId,
        task: &'a TaskAssignment,
    ) -> Vec<(InstanceContainer, &'a Container)> {
        let containers =
            [task.template.container()].into_iter().chain(task.template.secondary_containers());
        let member = |name: &String, number| InstanceContainer {
            instance: id.clone(),
            number,
            name: name.clone(),
        };
        containers.zip(0..).map(|(one, number)| (member(&one.name, number), one)).collect()
    }

    /// Lists the containers in a task's template, each with a copy of the task reduced to that
    /// single container.
    pub(crate) fn all_of(
        id: &InstanceId,
        task: &TaskAssignment,
    ) -> Vec<(InstanceContainer, TaskAssignment)> {
        let containers = InstanceContainer::containers(id, task).into_iter();
        containers.map(|(member, one)| (member, task.with_only(one))).collect()
    }

    /// Looks up a task's container by name. An empty name selects the main container.
    pub(crate) fn named(
        id: &InstanceId,
        task: &TaskAssignment,
        name: &str,
    ) -> Result<(InstanceContainer, TaskAssignment)> {
        let found = InstanceContainer::all_of(id, task)
            .into_iter()
            .find(|(member, _)| name.is_empty() || member.name == name);
        found.with_context(|| {
            let names: Vec<&str> =
                task.template.containers.iter().map(|one| one.name.as_str()).collect();
            format!(
                "task {} has no container {name:?}; choose one of: {}",
                id.task,
                names.join(", ")
            )
        })
    }

    pub(crate) fn is_main(&self) -> bool {
        self.number == Self::MAIN_NUMBER
    }

    /// The container's name, or `None` for the main container.
    pub(crate) fn secondary_name(&self) -> Option<&str> {
        (!self.is_main()).then_some(&self.name)
    }

    /// The suffix of this container's directory names: `.NAME`, or empty for the main container.
    pub(super) fn suffix(&self) -> String {
        self.secondary_name().map(|name| format!(".{name}")).unwrap_or_default()
    }

    /// Prefixes an error with the container's name, unless this is the main container.
    pub(crate) fn error_context(&self, error: anyhow::Error) -> anyhow::Error {
        if self.is_main() { error } else { error.context(format!("container {}", self.name)) }
    }

    /// The exit record of this sidecar or init container, if it has finished while the task keeps
    /// running.
    pub(crate) fn finished(&self, machine: &Machine) -> Option<ExitedContainer> {
        self.secondary_name().and_then(|_| read_json(&file(machine, self, FINISHED_FILE)).ok()?)
    }

    /// Whether this is a sidecar that must not run again in this instance of its task.
    pub(crate) fn is_complete(&self, machine: &Machine) -> bool {
        self.finished(machine).is_some_and(|finished| finished.is_complete)
    }

    /// Records that this sidecar or init container has finished while the task keeps running.
    pub(crate) fn record_finished(
        &self,
        machine: &Machine,
        finished: &ExitedContainer,
    ) -> Result<()> {
        // No fsync: this is written during a freeze, and a container whose record a power loss
        // has destroyed merely runs again.
        write_json(&file(machine, self, FINISHED_FILE), finished)
    }

    /// Like [`InstanceContainer::record_finished`], but the record survives a power loss.
    pub(crate) fn record_finished_durably(
        &self,
        machine: &Machine,
        finished: &ExitedContainer,
    ) -> Result<()> {
        write_json_durably(&file(machine, self, FINISHED_FILE), finished)
    }

    /// Number of consecutive exits of a sidecar before its current run.
    pub(crate) fn earlier_exits(&self, machine: &Machine) -> u32 {
        read_json(&file(machine, self, EXITS_FILE)).ok().flatten().unwrap_or(0)
    }

    /// Records [`InstanceContainer::earlier_exits`], which determines the next restart backoff.
    pub(crate) fn record_earlier_exits(&self, machine: &Machine, exits: u32) -> Result<()> {
        write_json_durably(&file(machine, self, EXITS_FILE), &exits)
    }
}

/// Parses the task instance's ID (`site-0@3`) from the runtime name of one of its containers
/// (`site-0@3.writer`).
pub(crate) fn instance_of(name: &str) -> Option<InstanceId> {
    let (task, rest) = name.split_once('@')?;
    format!("{task}@{}", rest.split('.').next()?).parse().ok()
}

/// All containers of a task instance, main container first.
pub(crate) fn list_containers(
    machine: &Machine,
    id: &InstanceId,
) -> Result<Vec<InstanceContainer>> {
    let names = read_json(&list_file(machine, id))?.unwrap_or_else(|| vec![String::new()]);
    let container = |(name, number)| InstanceContainer { instance: id.clone(), number, name };
    Ok(names.into_iter().zip(0..).map(container).collect())
}

/// The containers of a task instance that have not finished, main container first. Only these are
/// frozen and migrated.
pub(crate) fn active_containers(
    machine: &Machine,
    id: &InstanceId,
) -> Result<Vec<InstanceContainer>> {
    let mut containers = list_containers(machine, id)?;
    containers.retain(|member| member.finished(machine).is_none());
    Ok(containers)
}

/// Writes a task instance's container list to disk. A single-container task needs no list.
pub(crate) fn write_container_list(
    machine: &Machine,
    id: &InstanceId,
    task: &TaskAssignment,
) -> Result<()> {
    let names: Vec<String> = InstanceContainer::containers(id, task)
        .into_iter()
        .map(|(member, _)| member.name)
        .collect();
    private_dir(&list_dir(machine))?;
    write_json_durably(&list_file(machine, id), &names)
}

/// Removes a task instance's container list from disk. Call this after all its containers have been
/// removed.
pub(crate) fn remove_container_list(machine: &Machine, id: &InstanceId) -> Result<()> {
    remove_file(&list_file(machine, id))
}

/// The recorded cause of a task's exit: the exit of a sidecar or init container, or a kill by the
/// agent.
pub(crate) fn exit_cause(machine: &Machine, id: &InstanceId) -> Option<ExitCause> {
    cause_files(machine, id).iter().find_map(|file| read_json(file).ok()?)
}

/// Records which container caused the task to exit. The first recorded cause wins.
pub(crate) fn record_exit_cause(
    machine: &Machine,
    id: &InstanceId,
    first: &ExitCause,
) -> Result<()> {
    if exit_cause(machine, id).is_some() {
        return Ok(());
    }
    let [durable, spare] = cause_files(machine, id);
    write_json_durably(&durable, first).or_else(|_| write_json_durably(&spare, first))
}

/// Paths of the file that records why a task exited: on disk, and a fallback in the run directory
/// for when the disk is full.
fn cause_files(machine: &Machine, id: &InstanceId) -> [PathBuf; 2] {
    [file(machine, id, CAUSE_FILE), machine.instance_run_dir(id).join(CAUSE_FILE)]
}

fn list_dir(machine: &Machine) -> PathBuf {
    machine.config.data_dir.join("members")
}

fn list_file(machine: &Machine, id: &InstanceId) -> PathBuf {
    list_dir(machine).join(id.to_string())
}

pub(super) fn file(machine: &Machine, id: &impl ContainerName, name: &str) -> PathBuf {
    machine.instance_dir(id).join(name)
}
