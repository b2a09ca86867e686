//! The device numbers of a task's file systems.
//!
//! Applications identify a file by `st_dev` and `st_ino`, so a task must find the same device
//! numbers on every node. The cluster therefore gives them out, as it does IP addresses.

use serde::{Deserialize, Serialize};

use crate::spec::{Container, Template};

/// How many numbers the cluster has. Every node reserves all of them, at 3 KiB of kernel memory
/// each. In a larger cluster, tasks share numbers, and such tasks can't meet on one node.
pub const DEVICE_NUMBERS: u32 = 4096;

/// The tmpfs mounts that `systemd: true` adds: `/run`, `/run/lock` and `/tmp`.
const SYSTEMD_MOUNTS: usize = 3;

/// Consecutive numbers below [`DEVICE_NUMBERS`], one for each root and tmpfs mount of a task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DeviceRange {
    pub first: u32,
    pub count: u32,
}

impl DeviceRange {
    /// Lists the numbers. The last of the cluster's numbers is followed by zero.
    pub fn numbers(self) -> impl Iterator<Item = u32> {
        let offsets = 0..self.count.min(DEVICE_NUMBERS);
        offsets.map(move |offset| self.first.wrapping_add(offset) % DEVICE_NUMBERS)
    }

    /// Returns the part of a task's range that belongs to one of its template's containers.
    #[must_use]
    pub fn of_container(self, template: &Template, container: &Container) -> DeviceRange {
        let earlier = template.containers.iter().take_while(|other| other.name != container.name);
        let offset: u32 = earlier.map(Container::device_count).sum();

        DeviceRange { first: self.first.wrapping_add(offset), count: container.device_count() }
    }
}

impl Template {
    /// Returns the length of a task's [`DeviceRange`].
    pub fn device_count(&self) -> u32 {
        self.containers.iter().map(Container::device_count).sum()
    }
}

impl Container {
    /// Counts the root, `/dev/shm` and the other tmpfs mounts.
    fn device_count(&self) -> u32 {
        let of_systemd = if self.systemd { SYSTEMD_MOUNTS } else { 0 };
        u32::try_from(2 + self.tmpfs.len() + of_systemd).unwrap_or(DEVICE_NUMBERS)
    }
}
