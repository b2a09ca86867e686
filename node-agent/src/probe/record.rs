//! Stores a container's probe results in a file in its shim's run directory.

use crate::instance::{ContainerName, Member, members, runtime_id};
use crate::machine::Machine;
use agent_core::health::{Record, Standing};
use agent_core::several::worst;
use anyhow::{Context as _, Result};
use dray_linux::file::replace_file;
use dray_model::ids::InstanceId;
use std::path::PathBuf;
use std::time::Duration;

fn path(machine: &Machine, id: &impl ContainerName) -> PathBuf {
    machine.runtime.instance_run_dir(&runtime_id(id)).join("health.json")
}

/// Writes a container's probe results. If the write fails, a restarted agent assumes that the container is
/// healthy.
pub(crate) fn remember(machine: &Machine, id: &impl ContainerName, record: &Record) {
    let path = path(machine, id);
    let write = || -> Result<()> {
        let text = serde_json::to_vec(record)?;
        replace_file(&path, &text).with_context(|| format!("write {}", path.display()))
    };
    if let Err(error) = write() {
        tracing::warn!(instance = %id, "failed to save probe results: {error:#}");
    }
}

/// Extends a container's start period by `by`, the time for which it was paused.
pub(crate) fn extend_start(machine: &Machine, id: &Member, by: Duration) {
    let Some(mut record) = recall(machine, id) else { return };
    record.checkup.since_ms += u64::try_from(by.as_millis()).unwrap_or_default();
    remember(machine, id, &record);
}

/// Reads a container's probe results. Returns `None` if the file is missing or invalid.
pub(crate) fn recall(machine: &Machine, id: &impl ContainerName) -> Option<Record> {
    serde_json::from_slice(&std::fs::read(path(machine, id)).ok()?).ok()
}

/// A task's health, aggregated from the stored probe results of all its containers.
pub(crate) fn standing(machine: &Machine, id: &InstanceId) -> Standing {
    standing_with(machine, id, None)
}

/// A task's aggregated health, using `known` for one container whose results may not have been written.
pub(super) fn standing_with(
    machine: &Machine,
    id: &InstanceId,
    known: Option<(&Member, &Standing)>,
) -> Standing {
    let of = |member: &Member| match known {
        Some((whose, standing)) if whose.number == member.number => standing.clone(),
        Some(_) | None => recall(machine, member).map(|record| record.standing).unwrap_or_default(),
    };
    let all = members(machine, id).unwrap_or_else(|_| vec![Member::main(id)]);
    let standings = all.iter().filter_map(|member| {
        let standing = match member.finished(machine) {
            Some(finished) => finished.restart?.standing,
            None => of(member),
        };
        Some((member.name.clone(), standing))
    });
    match standings.collect::<Vec<_>>().as_slice() {
        [(_, only)] => only.clone(),
        several => worst(several.iter().cloned()),
    }
}
