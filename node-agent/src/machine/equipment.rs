//! Detects changes of what the agent derives its limits and capabilities from at its start: CPUs,
//! memory, the disk, and the programs that it runs.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use dray_migration::criu::Criu;
use procfs::{Current as _, Meminfo};

use super::Machine;
use super::kernel_files::read;

/// A size has changed if it differs by more than this part. Balloon drivers and pooled file systems
/// change theirs a little all the time.
const SIZE_TOLERANCE_PERCENT: u64 = 10;

/// One reading. What can't be read is empty or zero.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Equipment {
    online_cpus: String,
    memory_bytes: u64,
    disk_bytes: u64,
    /// The inode and modification time of CRIU's binary.
    criu: Option<(u64, i64)>,
    /// Whether a firewall that was unavailable at the start can be loaded now.
    has_new_firewall: bool,
}

impl Equipment {
    pub(crate) fn read(machine: &Machine) -> Equipment {
        let disk = rustix::fs::statvfs(&machine.config.data_dir);
        Equipment {
            online_cpus: read("/sys/devices/system/cpu/online").unwrap_or_default(),
            memory_bytes: Meminfo::current().map_or(0, |memory| memory.mem_total),
            disk_bytes: disk.map_or(0, |disk| disk.f_blocks.saturating_mul(disk.f_frsize)),
            criu: Criu::find().ok().and_then(|criu| identify(criu.program())),
            has_new_firewall: !machine.about.capabilities.firewall
                && dray_network::check_firewall_support().is_ok(),
        }
    }

    /// Names a part that differs from the reading at the agent's `start`.
    pub(crate) fn changed_since(&self, start: &Equipment) -> Option<&'static str> {
        let parts = [
            ("set of online CPUs", self.online_cpus != start.online_cpus),
            ("memory", is_resized(start.memory_bytes, self.memory_bytes)),
            ("disk", is_resized(start.disk_bytes, self.disk_bytes)),
            ("CRIU", self.criu != start.criu),
            ("firewall", self.has_new_firewall),
        ];
        parts.into_iter().find_map(|(part, has_changed)| has_changed.then_some(part))
    }
}

fn identify(program: &Path) -> Option<(u64, i64)> {
    program.metadata().ok().map(|file| (file.ino(), file.mtime()))
}

fn is_resized(before_bytes: u64, now_bytes: u64) -> bool {
    now_bytes != 0 && now_bytes.abs_diff(before_bytes) > before_bytes / 100 * SIZE_TOLERANCE_PERCENT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_substantial_changes_count() {
        let start = Equipment { memory_bytes: 1000, disk_bytes: 1000, ..Equipment::default() };
        for (now, wanted) in [
            (Equipment { memory_bytes: 950, ..start.clone() }, None),
            (Equipment { memory_bytes: 500, ..start.clone() }, Some("memory")),
            (Equipment { disk_bytes: 2000, ..start.clone() }, Some("disk")),
            (Equipment { disk_bytes: 0, ..start.clone() }, None),
            (Equipment { criu: Some((1, 2)), ..start.clone() }, Some("CRIU")),
        ] {
            assert_eq!(now.changed_since(&start), wanted, "{now:?}");
        }
    }
}
