//! Throttles the CPU of a task that dirties memory faster than it can be copied.
//!
//! Before the CPU quota is lowered, the original quota is saved to a file in the container's
//! runtime directory. The quota is restored from that file for the freeze, after a failed
//! migration, or by a restarted agent.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use dray_linux::error::OsContext as _;
use dray_model::ids::InstanceId;
use dray_runtime::{Cgroup, CpuQuota};

use super::MigrationSource;
use crate::files::{read_json, write_json};
use crate::instance::{
    ContainerName, InstanceContainer, active_containers, restore_cpu_and_memory_limits,
    restore_io_limits,
};
use crate::machine::Machine;
use crate::transfer::clock::micros;

/// Minimum interval over which a task's CPU usage is measured. At least two of the kernel's ticks,
/// since less would be mostly noise.
const MIN_CPU_SAMPLE_TIME: Duration = Duration::from_millis(20);

/// Applies and lifts CPU throttling for one task.
#[derive(Debug, Clone)]
pub(super) struct Throttle(Vec<Quota>);

impl Throttle {
    pub(super) fn new(machine: &Machine, id: &InstanceId) -> Result<Throttle> {
        let members = active_containers(machine, id)?;
        Ok(Throttle(
            members.iter().map(|member| Quota::new(machine, member)).collect::<Result<_>>()?,
        ))
    }

    /// Limits each container to `permille` thousandths of its unthrottled CPU usage.
    pub(super) fn apply(&mut self, permille: u32) -> Result<()> {
        for quota in &mut self.0 {
            quota.apply(permille)?;
        }
        Ok(())
    }

    /// Restores the original CPU quotas, if they were lowered.
    pub(super) fn lift(&self) -> Result<()> {
        for quota in self.0.iter().rev() {
            lift(&quota.file, &quota.cgroup)?;
        }
        Ok(())
    }
}

/// The CPU quota of one container.
#[derive(Debug, Clone)]
struct Quota {
    file: PathBuf,
    cgroup: Cgroup,
    /// When CPU usage measurement started, and the container's cumulative CPU time at that point,
    /// in µs.
    since: (Instant, u64),
    /// Unthrottled CPU usage in millicores. Measured on first use.
    used_millis: Option<u64>,
}

impl Quota {
    fn new(machine: &Machine, id: &InstanceContainer) -> Result<Quota> {
        let cgroup = machine.cgroup(id);
        let since = (Instant::now(), cgroup.usage()?.cpu_us);
        Ok(Quota { file: file(machine, id), cgroup, since, used_millis: None })
    }

    fn apply(&mut self, permille: u32) -> Result<()> {
        let used_millis = match self.used_millis {
            Some(used) => used,
            None => {
                persist(&self.file, self.cgroup.cpu_quota()?)?;
                *self.used_millis.insert(self.measure()?)
            }
        };
        self.cgroup
            .set_cpu_quota(CpuQuota::from_millis(used_millis * u64::from(permille) / 1000))?;
        Ok(())
    }

    fn measure(&self) -> Result<u64> {
        let (since, before_us) = self.since;
        std::thread::sleep(MIN_CPU_SAMPLE_TIME.saturating_sub(since.elapsed()));
        let used_us = self.cgroup.usage()?.cpu_us.saturating_sub(before_us);
        let elapsed_us = micros(since.elapsed());
        Ok(used_us * 1000 / elapsed_us.max(1))
    }
}

/// Restores the CPU quota of a container that keeps running, if it was throttled.
pub(super) async fn unthrottle(source: &MigrationSource, id: &InstanceId) {
    if let Err(error) = source.machine.blocking_for(id, lift_throttle).await {
        tracing::error!("failed to restore the container's CPU quota: {error:#}");
    }
}

/// Restores the CPU quotas, memory limits and I/O limits of a task's containers if a previous agent
/// process or a failed migration changed them. Idempotent.
pub(crate) fn lift_throttle(machine: &Machine, id: &InstanceId) -> Result<()> {
    restore_io_limits(machine, id);
    restore_cpu_and_memory_limits(machine, id);
    let members = active_containers(machine, id)?;
    for member in members.iter().rev() {
        lift(&file(machine, member), &machine.cgroup(member))?;
    }
    Ok(())
}

/// Returns whether a migration has throttled a task's CPU, in which case its saved CPU quota will
/// be restored later.
pub(crate) fn is_throttled(machine: &Machine, id: &InstanceId) -> bool {
    file(machine, id).exists()
}

fn file(machine: &Machine, id: &impl ContainerName) -> PathBuf {
    machine.instance_dir(id).join("throttle.json")
}

/// Saves a container's original CPU quota to `file`. An existing file is kept, because the current
/// quota may already be a throttled one.
fn persist(file: &Path, quota: CpuQuota) -> Result<()> {
    if file.exists() { Ok(()) } else { write_json(file, &quota) }
}

fn lift(file: &Path, cgroup: &Cgroup) -> Result<()> {
    let Some(quota) = read_json(file)? else { return Ok(()) };
    cgroup.set_cpu_quota(quota).context("failed to restore the CPU quota")?;
    Ok(std::fs::remove_file(file).path_context("remove", file)?)
}
