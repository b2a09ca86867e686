//! A container's block I/O limits. They are set for each loop device of the task's volumes, and those differ from node to node.
//!
//! A file in the container's directory has the rates, so that they can be lifted for a freeze and be put back by any agent.

use super::members::{file, read, write};
use super::volumes::{Home, user};
use super::{Member, active, runtime_id, volumes};
use crate::machine::Machine;
use anyhow::{Context as _, Result};
use container_runtime::IoRates;
use dray_model::ids::InstanceId;
use dray_model::sandbox::IoLimits;
use std::os::unix::fs::MetadataExt;

const IO_LIMITS_FILE: &str = "io-limits.json";

/// Keeps the limits of a task lifted until it is dropped.
#[derive(Debug)]
pub(crate) struct UnlimitedIo(Machine, InstanceId);

impl UnlimitedIo {
    pub(crate) fn new(machine: &Machine, id: &InstanceId) -> UnlimitedIo {
        lift_io_limits(machine, id);
        UnlimitedIo(machine.clone(), id.clone())
    }

    /// Lifts the limits of the task that uses a volume. `None` if no task does.
    pub(crate) fn of(machine: &Machine, volume: &Home) -> Result<Option<UnlimitedIo>> {
        Ok(user(machine, volume)?.map(|id| UnlimitedIo::new(machine, &id)))
    }
}

impl Drop for UnlimitedIo {
    fn drop(&mut self) {
        restore_io_limits(&self.0, &self.1);
    }
}

/// Lets a task's throttled requests through. A process that waits for one can't be frozen, and its volume can't be flushed.
pub(crate) fn lift_io_limits(machine: &Machine, id: &InstanceId) {
    set_all(machine, id, |_| IoRates::default());
}

/// Enforces the recorded limits of all containers of a task.
pub(crate) fn restore_io_limits(machine: &Machine, id: &InstanceId) {
    set_all(machine, id, |recorded| recorded);
}

/// A task must be frozen and thawed even if this fails, so errors are only logged.
fn set_all(machine: &Machine, id: &InstanceId, choose: fn(IoRates) -> IoRates) {
    for member in active(machine, id).into_iter().flatten() {
        if let Err(error) = member.set_io_limits(machine, choose) {
            tracing::error!(instance = %member, "failed to change ioLimits: {error:#}");
        }
    }
}

impl Member {
    /// Records the limits of a container that has just been created or prepared.
    pub(crate) fn note_io_limits(&self, machine: &Machine, limits: IoLimits) -> Result<()> {
        if limits == IoLimits::default() {
            return Ok(());
        }
        let rates = IoRates {
            bytes: [limits.read_bps, limits.write_bps].map(|rate| rate.map(|rate| rate.0)),
            requests: [limits.read_iops, limits.write_iops].map(|rate| rate.map(u64::from)),
        };
        write(&file(machine, self, IO_LIMITS_FILE), &rates)
    }

    /// Enforces the recorded limits, if there are any.
    pub(crate) fn ensure_io_limits(&self, machine: &Machine) -> Result<()> {
        self.set_io_limits(machine, |recorded| recorded).context("failed to set ioLimits")
    }

    fn set_io_limits(&self, machine: &Machine, choose: fn(IoRates) -> IoRates) -> Result<()> {
        let Some(recorded) = read(&file(machine, self, IO_LIMITS_FILE))? else { return Ok(()) };
        let cgroup = machine.cgroups.instance_with_io(&runtime_id(self));
        for home in volumes(machine, &self.instance)?.values().filter(|home| home.is_mounted()) {
            cgroup.limit_io(home.files().metadata()?.dev(), choose(recorded))?;
        }
        Ok(())
    }
}
