//! Finds a memory limit that was lowered below a container's usage. The container keeps its old
//! limit on this node, but its copy would get the new one, and be killed.

use anyhow::Result;
use dray_migration::preflight::Blocker;
use dray_model::ids::InstanceId;

use super::MigrationSource;
use crate::instance::InstanceContainer;

impl MigrationSource {
    /// Returns a blocker if one of the task's containers uses more memory than its assigned limit.
    pub(crate) fn check_lowered_limits(&self, id: &InstanceId) -> Result<Option<Blocker>> {
        let task = self.node.task(id)?;
        for (member, spec) in InstanceContainer::containers(id, &task) {
            let Some(limit) = spec.resources.limits.memory.map(|limit| limit.0) else { continue };
            // After a migration or a reboot, a finished container has no cgroup.
            if member.finished(&self.machine).is_some() {
                continue;
            }

            let cgroup = self.machine.cgroup(&member);
            // A limit that the kernel already enforces can't be exceeded.
            if cgroup.memory_max()?.is_some_and(|applied| applied <= limit) {
                continue;
            }

            let used = cgroup.usage()?.unreclaimable_bytes;
            if used > limit {
                return Ok(Some(Blocker::LoweredLimit { used, limit }));
            }
        }

        Ok(None)
    }
}
