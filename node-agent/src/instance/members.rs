//! The containers of an instance, its *members*.
//!
//! The main container has the name of the instance (`site-0@3`), so a task with one container needs nothing more. Each companion is
//! a container of its own for the runtime (`site-0@3.writer`), with its own shim, cgroup and directories. A file lists the members
//! before the first one is made, so that an agent finds them also without an assignment.

use super::{remove_file, runtime_id};
use crate::machine::{Machine, private_dir};
use agent_core::several::{Cause, Finished};
use anyhow::{Context as _, Result};
use dray_linux::file::replace_file_durably;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use dray_model::spec::Container;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The file in a companion's directory that says that the task runs on without the companion.
const FINISHED_FILE: &str = "finished.json";

/// The file in a restarted sidecar's directory that says how often the sidecar had exited in a row before.
const EXITS_FILE: &str = "exits.json";

/// The file in the main container's directory that says which container has ended the task.
const CAUSE_FILE: &str = "cause.json";

/// One container of an instance.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Member {
    pub(crate) instance: InstanceId,
    /// Zero for the main container. The companions follow in the order of the template.
    pub(crate) number: u32,
    /// The name in the template. It may be empty if the task has no other container.
    pub(crate) name: String,
}

/// What names a container on this node: a member, or an instance, which stands for its main container.
pub(crate) trait ContainerName: fmt::Display + Sync {}

impl ContainerName for InstanceId {}
impl ContainerName for Member {}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.instance, self.suffix())
    }
}

impl Member {
    /// The main container of an instance.
    pub(crate) fn main(id: &InstanceId) -> Member {
        Member { instance: id.clone(), number: 0, name: String::new() }
    }

    /// The members that a task is to have, the main container first.
    pub(crate) fn containers<'a>(id: &InstanceId, task: &'a TaskAssignment) -> Vec<(Member, &'a Container)> {
        let containers = [task.template.container()].into_iter().chain(task.template.companions());
        let member = |name: &String, number| Member { instance: id.clone(), number, name: name.clone() };
        containers.zip(0..).map(|(one, number)| (member(&one.name, number), one)).collect()
    }

    /// The members that a task is to have, each with the task as if it had no other container.
    pub(crate) fn all_of(id: &InstanceId, task: &TaskAssignment) -> Vec<(Member, TaskAssignment)> {
        Member::containers(id, task).into_iter().map(|(member, one)| (member, task.with_only(one))).collect()
    }

    /// The container that a user names. An empty name means the main container.
    pub(crate) fn named(
        id: &InstanceId,
        task: &TaskAssignment,
        name: &str,
    ) -> Result<(Member, TaskAssignment)> {
        let found =
            Member::all_of(id, task).into_iter().find(|(member, _)| name.is_empty() || member.name == name);
        found.with_context(|| {
            let names: Vec<&str> = task.template.containers.iter().map(|one| one.name.as_str()).collect();
            format!("{} has no container {name:?}; it has {}", id.task, names.join(", "))
        })
    }

    pub(crate) fn is_main(&self) -> bool {
        self.number == 0
    }

    /// The name, unless this is the main container.
    pub(crate) fn companion(&self) -> Option<&str> {
        (!self.is_main()).then_some(&self.name)
    }

    /// What the names of this container's directories have after those of the main container.
    pub(super) fn suffix(&self) -> String {
        self.companion().map(|name| format!(".{name}")).unwrap_or_default()
    }

    /// Says in an error which companion it is about.
    pub(crate) fn blame(&self, error: anyhow::Error) -> anyhow::Error {
        if self.is_main() { error } else { error.context(format!("container {}", self.name)) }
    }

    /// How a companion has ended, if the task runs on without it.
    pub(crate) fn finished(&self, machine: &Machine) -> Option<Finished> {
        self.companion().and_then(|_| read(&file(machine, self, FINISHED_FILE)).ok()?)
    }

    /// Notes that the task runs on without this companion.
    pub(crate) fn note_finished(&self, machine: &Machine, finished: &Finished) -> Result<()> {
        let path = file(machine, self, FINISHED_FILE);
        // Not synced: this is written during a freeze, and the task doesn't outlive a loss of power.
        dray_linux::file::replace_file(&path, &serde_json::to_vec(finished)?)
            .with_context(|| format!("write {}", path.display()))
    }

    /// How often a sidecar had exited in a row before its present run.
    pub(crate) fn earlier_exits(&self, machine: &Machine) -> u32 {
        read(&file(machine, self, EXITS_FILE)).ok().flatten().unwrap_or(0)
    }

    /// Records [`Member::earlier_exits`], from which the next backoff follows.
    pub(crate) fn note_earlier_exits(&self, machine: &Machine, exits: u32) -> Result<()> {
        write(&file(machine, self, EXITS_FILE), &exits)
    }
}

/// The instance that a container of the runtime belongs to, be it the main container or not.
pub(crate) fn instance_of(name: &str) -> Option<InstanceId> {
    name.split('.').next()?.parse().ok()
}

/// All members of an instance, the main container first.
pub(crate) fn members(machine: &Machine, id: &InstanceId) -> Result<Vec<Member>> {
    let Some(names) = read::<Vec<String>>(&list_file(machine, id))? else {
        return Ok(vec![Member::main(id)]);
    };
    Ok(names
        .into_iter()
        .zip(0..)
        .map(|(name, number)| Member { instance: id.clone(), number, name })
        .collect())
}

/// The members that haven't finished, the main container first. These run, are frozen and move.
pub(crate) fn active(machine: &Machine, id: &InstanceId) -> Result<Vec<Member>> {
    Ok(members(machine, id)?.into_iter().filter(|member| member.finished(machine).is_none()).collect())
}

/// Writes the list of members. A task with one container needs none.
pub(crate) fn note_members(machine: &Machine, id: &InstanceId, task: &TaskAssignment) -> Result<()> {
    let names: Vec<String> =
        Member::containers(id, task).into_iter().map(|(member, _)| member.name).collect();
    private_dir(&list_dir(machine))?;
    write(&list_file(machine, id), &names)
}

/// Removes the list, when nothing is left of the members.
pub(crate) fn forget_members(machine: &Machine, id: &InstanceId) -> Result<()> {
    remove_file(&list_file(machine, id))
}

/// The end of a companion that has ended the task, or of a container that the agent has killed.
pub(crate) fn cause(machine: &Machine, id: &InstanceId) -> Option<Cause> {
    cause_files(machine, id).iter().find_map(|file| read(file).ok()?)
}

/// Notes which container ends the task. The first one counts.
pub(crate) fn note_cause(machine: &Machine, id: &InstanceId, first: &Cause) -> Result<()> {
    let [durable, spare] = cause_files(machine, id);
    if cause(machine, id).is_some() {
        Ok(())
    } else {
        write(&durable, first).or_else(|_| write(&spare, first))
    }
}

/// The second file is used if the disk is full.
fn cause_files(machine: &Machine, id: &InstanceId) -> [PathBuf; 2] {
    [file(machine, id, CAUSE_FILE), machine.runtime.instance_run_dir(&runtime_id(id)).join(CAUSE_FILE)]
}

fn list_dir(machine: &Machine) -> PathBuf {
    machine.config.data_dir.join("members")
}

fn list_file(machine: &Machine, id: &InstanceId) -> PathBuf {
    list_dir(machine).join(id.to_string())
}

pub(super) fn file(machine: &Machine, id: &impl ContainerName, name: &str) -> PathBuf {
    machine.runtime.instance_dir(&runtime_id(id)).join(name)
}

pub(super) fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        bytes => bytes.with_context(|| format!("read {}", path.display()))?,
    };
    serde_json::from_slice(&bytes).with_context(|| format!("understand {}", path.display()))
}

pub(super) fn write(path: &Path, value: &impl Serialize) -> Result<()> {
    replace_file_durably(path, &serde_json::to_vec(value)?)
        .with_context(|| format!("write {}", path.display()))
}
