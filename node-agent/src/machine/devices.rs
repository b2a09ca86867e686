//! Maps the device numbers that the cluster gives to tasks onto this machine's.

use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use dray_linux::BOOT_ID_PATH;
use dray_model::devices::{DEVICE_NUMBERS, DeviceRange};
use dray_volume::CHOSEN_MINORS;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::Machine;
use super::kernel_files::read;

/// The anonymous minor numbers of containers' roots and tmpfs mounts. Those below are left to what
/// the machine mounts before the agent starts.
pub(crate) const ANONYMOUS_MINORS: RangeInclusive<u32> = 1024..=1024 + DEVICE_NUMBERS - 1;

/// Nodes on one kernel can't all reserve the same numbers, so they count up to a number at each
/// start. They use this many, from this one: high enough to be free again for a checkpoint's
/// restore.
const SHARED_KERNEL_MINORS: u32 = 384;
/// On a shared kernel, an overlay's layers take the numbers after its own.
const SHARED_KERNEL_STRIDE: u32 = 8;

/// The loop devices that go with each of the cluster's numbers, for a task's volumes. With
/// `DEVICE_NUMBERS` numbers, that makes 2^19 devices, which fit into `CHOSEN_MINORS`.
const VOLUMES_PER_TASK: u32 = 128;

/// The reserved numbers take a descriptor each, and the agent needs as many for its other work.
const OPEN_FILES_MIN: u64 = 2 * *ANONYMOUS_MINORS.end() as u64;

impl Machine {
    /// Reserves the device numbers that the cluster gives to tasks, on a background thread. Another
    /// mount on this machine could otherwise take a number that a migrating task needs to keep.
    /// Containers that start meanwhile wait until the thread has them all.
    pub(super) fn reserve_device_numbers(&self) -> Result<()> {
        // Each reserved number is held by an open descriptor, so raise the limit as far as allowed.
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
            .context("failed to raise the open file limit")?;

        // Nodes on one kernel can't all reserve the same numbers, so they reserve none.
        if self.config.shares_kernel() {
            return Ok(());
        }

        ensure!(
            maximum.is_none_or(|files| files >= OPEN_FILES_MIN),
            "the agent must be able to open {OPEN_FILES_MIN} files: raise its LimitNOFILE"
        );

        let machine = self.clone();
        std::thread::spawn(move || {
            let numbers = machine.runtime.device_numbers();
            if let Err(error) = numbers.reserve(ANONYMOUS_MINORS) {
                tracing::error!(
                    "failed to reserve device numbers, so tasks can't migrate here: {error}"
                );
            }

            let mut delay = Duration::ZERO;
            loop {
                delay = numbers.reclaim(delay);
            }
        });

        Ok(())
    }

    /// Returns the minor numbers with which a container's root and tmpfs mounts start.
    pub(crate) fn anonymous_minors(&self, devices: DeviceRange) -> Vec<u32> {
        if self.config.shares_kernel() {
            let minor = |number| {
                SHARED_KERNEL_MINORS + number * SHARED_KERNEL_STRIDE % SHARED_KERNEL_MINORS
            };
            devices.numbers().map(minor).collect()
        } else {
            devices.numbers().map(|number| ANONYMOUS_MINORS.start() + number).collect()
        }
    }

    /// Returns the minor number of the loop device with which a task's volume starts.
    pub(crate) fn loop_minor(&self, devices: DeviceRange, volume_index: u32) -> u32 {
        if self.config.shares_kernel() {
            return any_loop_minor();
        }
        CHOSEN_MINORS.start
            + devices.first % DEVICE_NUMBERS * VOLUMES_PER_TASK
            + volume_index % VOLUMES_PER_TASK
    }
}

/// Returns a minor number that the cluster gives to no volume, and that is most likely free
/// everywhere.
pub(crate) fn any_loop_minor() -> u32 {
    rand::random_range(CHOSEN_MINORS.start + DEVICE_NUMBERS * VOLUMES_PER_TASK..CHOSEN_MINORS.end)
}

/// Identifies the running kernel, which several nodes may share.
pub(crate) fn kernel_id() -> Result<String> {
    Ok(read(BOOT_ID_PATH)?.trim().to_owned())
}
