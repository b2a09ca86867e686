//! A container's block I/O limits. They are set per loop device of the task's volumes, and those
//! devices differ from node to node.
//!
//! The rates are stored in the container's directory, so they can be lifted during a freeze and
//! restored even after an agent restart.

use std::os::unix::fs::MetadataExt;

use anyhow::{Context as _, Result};
use dray_model::ids::InstanceId;
use dray_model::sandbox::IoLimits;
use dray_runtime::IoRates;

use super::containers::file;
use super::volumes::{LocalVolume, user};
use super::{InstanceContainer, active_containers, runtime_id, volumes};
use crate::files::{read_json, write_json_durably};
use crate::machine::Machine;

const IO_LIMITS_FILE: &str = "io-limits.json";

/// Guard that lifts a task's I/O limits and restores them when dropped.
#[derive(Debug)]
pub(crate) struct UnlimitedIo(Machine, InstanceId);

impl UnlimitedIo {
    pub(crate) fn new(machine: &Machine, id: &InstanceId) -> UnlimitedIo {
        lift_io_limits(machine, id);
        UnlimitedIo(machine.clone(), id.clone())
    }

    /// Lifts the I/O limits of the task that uses `volume`. Returns `None` if the volume is unused.
    pub(crate) fn for_volume(
        machine: &Machine,
        volume: &LocalVolume,
    ) -> Result<Option<UnlimitedIo>> {
        Ok(user(machine, volume)?.map(|id| UnlimitedIo::new(machine, &id)))
    }
}

impl Drop for UnlimitedIo {
    fn drop(&mut self) {
        restore_io_limits(&self.0, &self.1);
    }
}

/// Lifts a task's I/O limits. A process blocked on a throttled request can't be frozen, and its
/// volume can't be flushed.
pub(crate) fn lift_io_limits(machine: &Machine, id: &InstanceId) {
    set_all(machine, id, |_| IoRates::default());
}

/// Reapplies the recorded I/O limits to all containers of a task.
pub(crate) fn restore_io_limits(machine: &Machine, id: &InstanceId) {
    set_all(machine, id, |recorded| recorded);
}

/// Sets the I/O limits of all containers of a task. Errors are only logged, because freezing and
/// thawing must proceed regardless.
fn set_all(machine: &Machine, id: &InstanceId, choose: fn(IoRates) -> IoRates) {
    for member in active_containers(machine, id).into_iter().flatten() {
        if let Err(error) = member.set_io_limits(machine, choose) {
            tracing::error!(instance = %member, "failed to change ioLimits: {error:#}");
        }
    }
}

impl InstanceContainer {
    /// Records the I/O limits of a container that has just been created or prepared.
    pub(crate) fn record_io_limits(&self, machine: &Machine, limits: IoLimits) -> Result<()> {
        if limits == IoLimits::default() {
            return Ok(());
        }

        let rates = IoRates {
            bytes: [limits.read_bps, limits.write_bps].map(|rate| rate.map(|rate| rate.0)),
            requests: [limits.read_iops, limits.write_iops].map(|rate| rate.map(u64::from)),
        };
        write_json_durably(&file(machine, self, IO_LIMITS_FILE), &rates)
    }

    /// Applies the container's recorded I/O limits, if any.
    pub(crate) fn ensure_io_limits(&self, machine: &Machine) -> Result<()> {
        self.set_io_limits(machine, |recorded| recorded).context("failed to set ioLimits")
    }

    fn set_io_limits(&self, machine: &Machine, choose: fn(IoRates) -> IoRates) -> Result<()> {
        let Some(recorded) = read_json(&file(machine, self, IO_LIMITS_FILE))? else {
            return Ok(());
        };

        let cgroup = machine.cgroups.instance_with_io(&runtime_id(self));
        for local in volumes(machine, &self.instance)?.values().filter(|local| local.is_mounted()) {
            cgroup.limit_io(local.mount_point().metadata()?.dev(), choose(recorded))?;
        }

        Ok(())
    }
}
