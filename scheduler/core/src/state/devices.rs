//! Gives out the device numbers of tasks' file systems, and finds the tasks that share one.

use std::sync::Arc;

use dray_model::Task;
use dray_model::devices::{DEVICE_NUMBERS, DeviceRange};
use dray_model::ids::{NodeName, TaskId};
use imbl::OrdMap;

use super::State;

/// How many ranges a placement compares at most, which bounds its time in a large cluster. With
/// fewer, tasks would share numbers more often.
const CANDIDATES: u32 = 128;
/// The distance between those ranges. They then cover all numbers, and leave no odd gaps between
/// ordinary tasks, which have two numbers.
const STRIDE: u32 = DEVICE_NUMBERS / CANDIDATES + 2;

/// The tasks that have each device number. Derived from the cluster state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct DeviceIndex {
    /// Sorted slices, because a number has too few holders to fill the node of a tree.
    holders: OrdMap<u32, Arc<[TaskId]>>,
    /// The sum of the sizes of `holders`.
    uses: usize,
}

impl DeviceIndex {
    /// Records that a task's numbers have changed.
    pub(super) fn update(&mut self, task: &TaskId, old: DeviceRange, new: DeviceRange) {
        if old == new {
            return;
        }

        for number in old.numbers() {
            let mut holders = self.holders_of(number).to_vec();
            holders.retain(|holder| holder != task);
            if holders.is_empty() {
                self.holders.remove(&number);
            } else {
                self.holders.insert(number, holders.into());
            }
            self.uses -= 1;
        }

        for number in new.numbers() {
            let mut holders = self.holders_of(number).to_vec();
            if let Err(position) = holders.binary_search(task) {
                holders.insert(position, task.clone());
            }
            self.holders.insert(number, holders.into());
            self.uses += 1;
        }
    }

    fn holders_of(&self, number: u32) -> &[TaskId] {
        self.holders.get(&number).map_or(&[], |holders| holders)
    }

    fn holders(&self, range: DeviceRange) -> impl Iterator<Item = &[TaskId]> {
        range.numbers().map(|number| self.holders_of(number))
    }

    /// Finds a range of `count` device numbers that few tasks have and that `is_free` accepts,
    /// searching from `start`. A range counts as used as often as its most shared number.
    ///
    /// The search ends at a range that is used no more than average. If `is_free` accepts none of
    /// the [`CANDIDATES`], the range at `start` is returned anyway. The task can still start: its
    /// node gives it other numbers instead of those that are taken.
    fn least_used(
        &self,
        start: u32,
        count: u32,
        is_free: impl Fn(DeviceRange) -> bool,
    ) -> DeviceRange {
        let average_uses = self.uses / DEVICE_NUMBERS as usize;
        let mut best = DeviceRange { first: start % DEVICE_NUMBERS, count };
        let mut fewest_uses = usize::MAX;

        for step in 0..CANDIDATES {
            let range =
                DeviceRange { first: start.wrapping_add(step * STRIDE) % DEVICE_NUMBERS, count };
            let uses = self.holders(range).map(<[TaskId]>::len).max().unwrap_or(0);
            if uses < fewest_uses && is_free(range) {
                best = range;
                fewest_uses = uses;
            }

            if fewest_uses <= average_uses {
                break;
            }
        }

        best
    }
}

impl State {
    /// Chooses `count` device numbers for a task that is placed on `node`. The task keeps those
    /// that it has if it can, because its checkpoints need them.
    pub(crate) fn choose_devices(&self, task: &Task, count: u32, node: &NodeName) -> DeviceRange {
        let is_free =
            |range| self.device_clashes(&task.id, range).all(|(taken_on, _)| taken_on != node);
        if task.devices.count == count && is_free(task.devices) {
            return task.devices;
        }

        // Tasks with consecutive addresses get consecutive ranges at the first attempt.
        let start = task.ip.to_bits().wrapping_mul(2);
        self.usage.devices.least_used(start, count, is_free)
    }

    /// Lists the tasks other than `task` that have a number in `range`, each with the node where it
    /// runs, and with the one to which it is migrating.
    pub(crate) fn device_clashes(
        &self,
        task: &TaskId,
        range: DeviceRange,
    ) -> impl Iterator<Item = (&NodeName, &TaskId)> {
        let others =
            self.usage.devices.holders(range).flatten().filter(move |other| *other != task);

        others.filter_map(|other| self.task(other)).flat_map(|other| {
            let migration = other.migration.and_then(|id| self.migration(id));
            let nodes = other.node.iter().chain(migration.map(|migration| &migration.target));
            nodes.map(|node| (node, &other.id))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Gives numbers to `tasks` tasks of mixed sizes, and returns how many share the most used one.
    fn most_holders(tasks: u32) -> usize {
        let mut index = DeviceIndex::default();
        for slot in 0..tasks {
            let count = if slot % 10 == 0 { 5 } else { 2 };
            let range = index.least_used(slot * 2, count, |_| true);
            index.update(&format!("web-{slot}").parse().unwrap(), DeviceRange::default(), range);
        }

        index.holders.values().map(|holders| holders.len()).max().unwrap()
    }

    #[test]
    fn numbers_are_shared_only_when_they_run_out() {
        assert_eq!(most_holders(1500), 1);
        assert!(most_holders(4000) <= 3);
    }

    #[test]
    fn range_that_is_taken_on_the_node_is_skipped() {
        let range = DeviceIndex::default().least_used(8, 2, |range| range.first != 8);
        assert_eq!(range, DeviceRange { first: 8 + STRIDE, count: 2 });
    }
}
