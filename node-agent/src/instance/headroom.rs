//! Raises a container's memory limit while CRIU dumps or restores it.
//!
//! CRIU runs code in each process, and the kernel charges that code's memory to the container. One
//! that is near its limit would be killed. The original limit is saved to a file, so that a
//! restarted agent restores it, too.

use super::{InstanceContainer, active_containers};
use crate::files::{read_json, remove_file, write_json};
use crate::machine::Machine;
use anyhow::Result;
use dray_model::ids::InstanceId;
use std::path::PathBuf;

/// The worst case is a container full of idle threads. Each uses about 35 KiB, and 60 KiB more
/// while it is restored.
const LIMIT_FACTOR: u64 = 4;

/// Restores the saved memory limits of a task's containers. Errors are only logged, because the
/// task must resume regardless.
pub(crate) fn restore_memory_limits(machine: &Machine, id: &InstanceId) {
    for member in active_containers(machine, id).into_iter().flatten() {
        if let Err(error) = member.restore_memory_limit(machine) {
            tracing::error!(instance = %member, "failed to restore the memory limit: {error:#}");
        }
    }
}

impl InstanceContainer {
    /// Saves the memory limit. This is a step of its own to keep the disk out of the freeze.
    pub(crate) fn save_memory_limit(&self, machine: &Machine) -> Result<()> {
        let file = self.memory_limit_file(machine);
        // If the file exists, the current limit may be a raised one.
        if !file.exists()
            && let Some(limit_bytes) = machine.cgroup(self).memory_max()?
        {
            write_json(&file, &limit_bytes)?;
        }
        Ok(())
    }

    /// Raises a saved limit. The container must not be running, or it could use the headroom.
    pub(crate) fn raise_memory_limit(&self, machine: &Machine) -> Result<()> {
        if let Some(limit_bytes) = read_json::<u64>(&self.memory_limit_file(machine))? {
            machine.cgroup(self).set_memory_max(Some(limit_bytes.saturating_mul(LIMIT_FACTOR)))?;
        }
        Ok(())
    }

    pub(crate) fn forget_memory_limit(&self, machine: &Machine) -> Result<()> {
        remove_file(&self.memory_limit_file(machine))
    }

    fn restore_memory_limit(&self, machine: &Machine) -> Result<()> {
        let Some(limit_bytes) = read_json(&self.memory_limit_file(machine))? else { return Ok(()) };

        machine.cgroup(self).lower_memory_max(limit_bytes)?;
        self.forget_memory_limit(machine)
    }

    fn memory_limit_file(&self, machine: &Machine) -> PathBuf {
        machine.instance_dir(self).join("memory-limit.json")
    }
}
