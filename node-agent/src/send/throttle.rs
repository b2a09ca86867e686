//! Slows down a task that changes its memory faster than it can be copied.
//!
//! Before the task's CPU quota is lowered, the old one is written to a file in the instance's directory. Whoever
//! finds that file puts the quota back: the end of the copying, a migration that has failed, or the next agent.

use crate::instance::{ContainerName, Member, active, restore_io_limits, runtime_id};
use crate::machine::Machine;
use anyhow::{Context as _, Result};
use container_runtime::{Cgroup, CpuQuota};
use dray_linux::file::replace_file;
use dray_model::ids::InstanceId;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The shortest time over which the CPU use of a task is measured.
const SAMPLE: Duration = Duration::from_millis(20);

/// Slows one task down, and ends that.
#[derive(Debug, Clone)]
pub(super) struct Throttle(Vec<Quota>);

impl Throttle {
    pub(super) fn new(machine: &Machine, id: &InstanceId) -> Result<Throttle> {
        active(machine, id)?
            .iter()
            .map(|member| Quota::new(machine, member))
            .collect::<Result<_>>()
            .map(Throttle)
    }

    /// Gives each container so many thousandths of the CPU time that it has used before.
    pub(super) fn apply(&mut self, permille: u32) -> Result<()> {
        self.0.iter_mut().try_for_each(|quota| quota.apply(permille))
    }

    /// Puts the old quotas back, if they were lowered.
    pub(super) fn lift(&self) -> Result<()> {
        self.0.iter().rev().try_for_each(|quota| lift(&quota.file, &quota.cgroup))
    }
}

/// The CPU quota of one container.
#[derive(Debug, Clone)]
struct Quota {
    file: PathBuf,
    cgroup: Cgroup,
    /// When the measuring began, and the CPU time that the task had used by then, in µs.
    since: (Instant, u64),
    /// What the task uses when nobody slows it down, in thousandths of a CPU. Measured when it is first needed.
    used_millis: Option<u64>,
}

impl Quota {
    fn new(machine: &Machine, id: &Member) -> Result<Quota> {
        let cgroup = machine.cgroups.instance(&runtime_id(id));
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
        self.cgroup.set_cpu_quota(CpuQuota::of_millis(used_millis * u64::from(permille) / 1000))?;
        Ok(())
    }

    fn measure(&self) -> Result<u64> {
        let (since, before_us) = self.since;
        std::thread::sleep(SAMPLE.saturating_sub(since.elapsed()));
        let used_us = self.cgroup.usage()?.cpu_us.saturating_sub(before_us);
        let elapsed_us = u64::try_from(since.elapsed().as_micros()).unwrap_or(u64::MAX);
        Ok(used_us * 1000 / elapsed_us.max(1))
    }
}

/// Puts the CPU quotas and I/O limits of an instance back, if an earlier agent or a failed migration has changed them. Idempotent.
pub(crate) fn lift_throttle(machine: &Machine, id: &InstanceId) -> Result<()> {
    restore_io_limits(machine, id);
    active(machine, id)?
        .iter()
        .rev()
        .try_for_each(|id| lift(&file(machine, id), &machine.cgroups.instance(&runtime_id(id))))
}

/// Whether an instance is slowed down now. Then its old quota is put back later.
pub(crate) fn is_throttled(machine: &Machine, id: &InstanceId) -> bool {
    file(machine, id).exists()
}

fn file(machine: &Machine, id: &impl ContainerName) -> PathBuf {
    machine.runtime.instance_dir(&runtime_id(id)).join("throttle.json")
}

/// Writes the old quota to the file. If there is a file, it stays: the present quota may be one that we have set.
fn persist(file: &Path, quota: CpuQuota) -> Result<()> {
    if file.exists() {
        return Ok(());
    }
    replace_file(file, &serde_json::to_vec(&quota)?).with_context(|| format!("write {}", file.display()))
}

fn lift(file: &Path, cgroup: &Cgroup) -> Result<()> {
    let bytes = match std::fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        read => read.with_context(|| format!("read {}", file.display()))?,
    };
    let quota = serde_json::from_slice(&bytes).with_context(|| format!("understand {}", file.display()))?;
    cgroup.set_cpu_quota(quota).context("put the CPU quota back")?;
    std::fs::remove_file(file).with_context(|| format!("remove {}", file.display()))
}
