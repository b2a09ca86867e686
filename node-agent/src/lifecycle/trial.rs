//! The *trial instance* of a task, into which a checkpoint is restored only to see that it works.
//!
//! It exists beside the frozen original, and shares nothing with it that a restore or the death of
//! its processes could change: it has its own volumes, shadows of the host paths, and a network
//! interface that leads nowhere. No assignment ever names it, so nothing resumes it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::Result;
use dray_linux::error::OsContext as _;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::{Epoch, InstanceId};

use super::Lifecycle;
use super::plan::ContainerPlan;
use super::remove::{Retention, delete_containers};
use crate::instance::{InstanceContainer, instance_of, local_volume, volume_dir};
use crate::machine::{Machine, private_dir};

/// No node is given a task at this epoch.
const TRIAL_EPOCH: Epoch = Epoch::UNPLACED;
/// Starts the directory name of a trial instance's volume. Any other starts with a task's name.
const VOLUME_PREFIX: &str = "trial.";

pub(crate) fn is_trial(id: &InstanceId) -> bool {
    id.epoch == TRIAL_EPOCH
}

/// Describes the trial instance of a task.
pub(crate) fn trial_of(task: &TaskAssignment) -> Result<TaskAssignment> {
    let mut trial = TaskAssignment { epoch: TRIAL_EPOCH, ..task.clone() };
    for volume in &mut trial.volumes {
        volume.dir = format!("{VOLUME_PREFIX}{}", volume.dir).parse()?;
        // Nothing writes to the copy, so it needs only the space of its data.
        volume.reserved_bytes = 0;
    }
    Ok(trial)
}

/// Keeps the planned containers of a trial instance away from the original's host paths and device
/// numbers.
pub(super) async fn isolate(
    lifecycle: &Lifecycle,
    trial: &TaskAssignment,
    mut plans: Vec<ContainerPlan>,
) -> Result<Vec<ContainerPlan>> {
    let host_paths = trial.template.containers.iter().flat_map(|container| &container.host_paths);
    let host_dirs: Vec<PathBuf> = host_paths.map(|host| PathBuf::from(&host.path)).collect();

    let isolate_all = move |machine: &Machine| {
        for ContainerPlan { member, bundle, is_init, .. } in &mut plans {
            bundle.device_minors.clear();
            if !*is_init && !host_dirs.is_empty() {
                private_dir(&shadows_dir(machine))?;
                let dir = shadow_dir(machine, member);
                let free_bytes = machine.limits.reserve.free_bytes()?;
                machine.runtime.shadow_host_dirs(bundle, &host_dirs, &dir, free_bytes)?;
            }
        }
        Ok(plans)
    };
    lifecycle.run_tracked(&trial.instance(), isolate_all).await
}

/// Kills a trial instance, and deletes all its files.
pub(crate) async fn remove_trial(lifecycle: &Lifecycle, trial: &TaskAssignment) -> Result<()> {
    let id = trial.instance();
    delete_containers(lifecycle, &id, Retention::KeepNothing).await?;

    let trial = trial.clone();
    let remove_files = move |machine: &Machine| {
        for (member, _) in InstanceContainer::containers(&id, &trial) {
            machine.runtime.remove_shadows(&shadow_dir(machine, &member))?;
        }
        for volume in &trial.volumes {
            local_volume(machine, &volume.dir).remove()?;
        }
        Ok(())
    };
    lifecycle.machine.blocking(remove_files).await
}

/// Removes the trial instances that an earlier agent has left. No trial may be in progress.
pub(crate) async fn remove_leftover_trials(lifecycle: &Lifecycle) -> Result<()> {
    let names = lifecycle.machine.runtime.list().context("list the containers")?;
    let ids: BTreeSet<_> = names.iter().filter_map(|name| instance_of(name.as_str())).collect();
    for id in ids.iter().filter(|id| is_trial(id)) {
        delete_containers(lifecycle, id, Retention::KeepNothing).await?;
    }

    lifecycle.machine.blocking(remove_leftover_files).await
}

fn remove_leftover_files(machine: &Machine) -> Result<()> {
    private_dir(&shadows_dir(machine))?;
    for dir in paths_in(&shadows_dir(machine))? {
        machine.runtime.remove_shadows(&dir)?;
    }

    for path in paths_in(&machine.config.data_dir.join("volumes"))? {
        if let Some(dir) = volume_dir(&path).filter(|dir| dir.as_str().starts_with(VOLUME_PREFIX)) {
            local_volume(machine, &dir).remove()?;
        }
    }
    Ok(())
}

fn paths_in(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(dir).path_context("list", dir)?;
    entries.map(|entry| Ok(entry.path_context("list", dir)?.path())).collect()
}

fn shadows_dir(machine: &Machine) -> PathBuf {
    machine.config.data_dir.join("shadows")
}

fn shadow_dir(machine: &Machine, member: &InstanceContainer) -> PathBuf {
    shadows_dir(machine).join(member.to_string())
}
