//! Raises a container's memory and CPU limits while CRIU dumps or restores it.
//!
//! CRIU runs code in each process, and the kernel charges that to the container. One that is near
//! its memory limit would be killed, and a CPU limit would stretch the freeze. The original limits
//! are saved to a file, so that a restarted agent restores them, too.

use std::path::PathBuf;

use anyhow::Result;
use dray_model::ids::InstanceId;
use dray_runtime::CpuQuota;
use serde::{Deserialize, Serialize};

use super::{InstanceContainer, active_containers};
use crate::files::{read_json, remove_file, write_json};
use crate::machine::Machine;

/// The worst case is a container full of idle threads. Each uses about 35 KiB, and 60 KiB more
/// while it is restored.
const LIMIT_FACTOR: u64 = 4;

#[derive(Serialize, Deserialize)]
struct SavedLimits {
    memory_bytes: Option<u64>,
    cpu: CpuQuota,
}

/// Restores the CPU limits alone, which needn't wait for CRIU to exit.
/// [`restore_cpu_and_memory_limits`] must follow, and reports any error.
pub(crate) fn restore_cpu_limits(machine: &Machine, members: &[InstanceContainer]) {
    for member in members {
        if let Ok(Some(SavedLimits { cpu, .. })) = read_json(&member.limits_file(machine))
            && cpu.quota_us.is_some()
        {
            let _repeated_later = machine.cgroup(member).set_cpu_quota(cpu);
        }
    }
}

/// Restores the saved limits of a task's containers. Errors are only logged, because the
/// task must resume regardless.
pub(crate) fn restore_cpu_and_memory_limits(machine: &Machine, id: &InstanceId) {
    for member in active_containers(machine, id).into_iter().flatten() {
        if let Err(error) = member.restore_cpu_and_memory_limits(machine) {
            tracing::error!(
                instance = %member,
                "failed to restore the container's limits: {error:#}"
            );
        }
    }
}

impl InstanceContainer {
    /// This is a step of its own to keep the disk out of the freeze. The container must not be
    /// throttled.
    pub(crate) fn save_limits(&self, machine: &Machine) -> Result<()> {
        let file = self.limits_file(machine);
        // The current limits may be raised ones.
        if file.exists() {
            return Ok(());
        }

        let cgroup = machine.cgroup(self);
        let saved = SavedLimits { memory_bytes: cgroup.memory_max()?, cpu: cgroup.cpu_quota()? };
        if saved.memory_bytes.is_some() || saved.cpu.quota_us.is_some() {
            write_json(&file, &saved)?;
        }
        Ok(())
    }

    /// Raises the saved limits. The container must not be running, or it could use the headroom.
    pub(crate) fn raise_limits(&self, machine: &Machine) -> Result<()> {
        let Some(SavedLimits { memory_bytes, cpu }) = read_json(&self.limits_file(machine))? else {
            return Ok(());
        };

        let cgroup = machine.cgroup(self);
        if cpu.quota_us.is_some() {
            cgroup.set_cpu_quota(CpuQuota { quota_us: None, ..cpu })?;
        }
        if let Some(bytes) = memory_bytes {
            cgroup.set_memory_max(Some(bytes.saturating_mul(LIMIT_FACTOR)))?;
        }
        Ok(())
    }

    pub(crate) fn forget_saved_limits(&self, machine: &Machine) -> Result<()> {
        remove_file(&self.limits_file(machine))
    }

    fn restore_cpu_and_memory_limits(&self, machine: &Machine) -> Result<()> {
        let Some(SavedLimits { memory_bytes, cpu }) = read_json(&self.limits_file(machine))? else {
            return Ok(());
        };

        // Either is restored even if the other fails.
        let cgroup = machine.cgroup(self);
        let cpu_result = if cpu.quota_us.is_some() { cgroup.set_cpu_quota(cpu) } else { Ok(()) };
        if let Some(bytes) = memory_bytes {
            cgroup.lower_memory_max(bytes)?;
        }
        cpu_result?;

        self.forget_saved_limits(machine)
    }

    fn limits_file(&self, machine: &Machine) -> PathBuf {
        machine.instance_dir(self).join("limits.json")
    }
}
