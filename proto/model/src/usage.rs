//! Resource usage of tasks as agents measure it, with three hours of history per task. Usage is
//! never written to the Raft log.
//!
//! The leader and the agent both keep a task's [`UsageHistory`], so that a new leader can recover
//! it from the agent.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::TaskId;
use crate::resources::ResourceAmounts;

/// Interval between an agent's usage reports, in milliseconds. Agents report more often while
/// memory is low. A judgment, between how soon the balancer sees a change and the number of reports
/// that the leader handles.
pub const REPORT_INTERVAL_MS: u64 = 10_000;

/// Number of ten-second buckets in a task's CPU usage history: one minute, plus the current bucket.
const FINE_SLOTS: usize = 7;
const FINE_SLOT_MS: u64 = REPORT_INTERVAL_MS;
/// Three hours in buckets of five minutes, which is the resolution of the traces that the balancer
/// was tuned on (docs/internals/balancer.md).
const COARSE_SLOTS: usize = 36;
/// The resolution of the traces that the balancer was tuned on.
const COARSE_SLOT_MS: u64 = 300_000;
const HISTORY_MS: u64 = COARSE_SLOTS as u64 * COARSE_SLOT_MS;

/// The number of samples in a [`DemandSeries`].
pub const SAMPLES: usize = 2 + COARSE_SLOTS;

/// A task's CPU demand over time in cores, newest first: two 30-second samples, then three hours in
/// steps of five minutes.
pub type DemandSeries = [f32; SAMPLES];

/// The CPU utilization at which a node counts as saturated, so its tasks may demand more than they
/// get. Just below 1, because an average over a report's interval rarely reaches it.
pub const SATURATION_THRESHOLD: f32 = 0.95;
/// The CPU pressure (PSI), in per mille, at which a task counts as waiting for CPU. On a saturated
/// node, even a mostly idle task waits a little.
const WAITING_PERMILLE: u32 = 100;
/// Estimated ratio of demand to usage for a task that waits for CPU on a saturated node. The real
/// demand can't be measured. With a larger factor, noise near saturation would trigger migrations.
pub const UNMET_DEMAND_FACTOR: f32 = 1.05;

/// One task's resource usage since its node's last report.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskUsage {
    /// CPU usage in millicores.
    pub cpu_millis: u64,
    /// Share of time in which the task was stalled on CPU (PSI "some"). `None` if the kernel does
    /// not report it.
    pub cpu_pressure_permille: Option<u32>,
    /// Share of time in which the task was stalled on memory.
    pub memory_pressure_permille: Option<u32>,
    /// Whether the task runs at its own CPU limit, so that migrating it to another node would not
    /// give it more CPU.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub is_at_limit: bool,
    /// Memory usage excluding inactive page cache, as `kubectl top` shows it.
    pub working_set_bytes: u64,
    /// Memory usage excluding all page cache. The kernel can free this memory only by killing
    /// processes.
    pub unreclaimable_bytes: u64,
    /// The space in use on the task's volumes.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub volume_bytes: u64,
    /// The space in use in the writable layers of the task's containers.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub layer_bytes: u64,
}

/// Resource usage of a node's tasks and other processes since its last report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeUsage {
    /// The usage of each task that has run for the whole reporting interval.
    pub tasks: BTreeMap<TaskId, TaskUsage>,
    /// How much of the node's capacity is used by processes outside of tasks.
    pub other: TaskUsage,
}

impl NodeUsage {
    /// Scales the usage down proportionally where its total exceeds the node's capacity.
    pub fn clamp(&mut self, capacity: ResourceAmounts) {
        self.clamp_field(capacity.cpu_millis, |usage| &mut usage.cpu_millis);
        self.clamp_field(capacity.memory_bytes, |usage| &mut usage.working_set_bytes);
        self.clamp_field(capacity.memory_bytes, |usage| &mut usage.unreclaimable_bytes);
    }

    fn clamp_field(&mut self, most: u64, field: fn(&mut TaskUsage) -> &mut u64) {
        let mut all: Vec<&mut u64> =
            self.tasks.values_mut().chain([&mut self.other]).map(field).collect();
        let sum: u128 = all.iter().map(|value| u128::from(**value)).sum();
        if sum <= u128::from(most) {
            return;
        }

        for value in &mut all {
            **value = u64::try_from(u128::from(**value) * u128::from(most) / sum).unwrap_or(most);
        }
    }

    /// Total CPU and memory usage of the node.
    pub fn total(&self) -> TaskUsage {
        let mut total = self.other;
        for task in self.tasks.values() {
            total.cpu_millis = total.cpu_millis.saturating_add(task.cpu_millis);
            total.working_set_bytes =
                total.working_set_bytes.saturating_add(task.working_set_bytes);
            total.unreclaimable_bytes =
                total.unreclaimable_bytes.saturating_add(task.unreclaimable_bytes);
        }
        total
    }

    /// Whether the node's CPUs are fully used.
    pub fn is_saturated(&self, capacity: ResourceAmounts) -> bool {
        self.total().cpu_millis as f32 >= SATURATION_THRESHOLD * capacity.cpu_millis as f32
    }
}

/// The usage histories of one node's tasks and of its other processes.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct UsageHistories {
    pub tasks: BTreeMap<TaskId, UsageHistory>,
    /// The usage history of the node's processes outside of tasks ([`NodeUsage::other`]).
    pub other: Option<UsageHistory>,
}

impl UsageHistories {
    /// The latest sample of each task's usage history, as a node usage report.
    pub fn last(&self) -> NodeUsage {
        let tasks = self.tasks.iter().map(|(task, history)| (task.clone(), history.last));
        NodeUsage {
            tasks: tasks.collect(),
            other: self.other.as_ref().map(|other| other.last).unwrap_or_default(),
        }
    }

    /// Adds a node's usage report to the per-task usage histories.
    pub fn record(&mut self, usage: &NodeUsage, capacity: ResourceAmounts, now_ms: u64) {
        let is_saturated = usage.is_saturated(capacity);
        for (task, used) in &usage.tasks {
            let history =
                self.tasks.entry(task.clone()).or_insert_with(|| UsageHistory::before(now_ms));
            history.record(*used, is_saturated, now_ms);
        }

        self.other.get_or_insert_with(|| UsageHistory::before(now_ms)).record(
            usage.other,
            false,
            now_ms,
        );
    }
}

/// One task's CPU and memory usage over the last three hours.
#[derive(Debug, Clone, PartialEq)]
pub struct UsageHistory {
    /// The task's CPU demand in cores per ten-second bucket, newest first. Buckets are aligned to
    /// the wall clock, so that those of different tasks can be summed.
    fine: [f32; FINE_SLOTS],
    coarse: [f32; COARSE_SLOTS],
    /// The time of the last usage sample, in Unix milliseconds.
    at_ms: u64,
    /// How much time the usage history covers, in milliseconds.
    pub span_ms: u64,
    /// The most recent usage sample.
    pub last: TaskUsage,
    /// How fast the task's unreclaimable memory grew between the last two usage samples.
    pub growth_bytes_per_s: u64,
    /// The task's largest memory working set in about the last three hours.
    pub peak_bytes: u64,
    peak_at_ms: u64,
}

impl UsageHistory {
    /// Creates an empty usage history whose first sample will be recorded at `now_ms`.
    pub fn before(now_ms: u64) -> UsageHistory {
        UsageHistory::from_slots(&[], 0, 0, now_ms.saturating_sub(REPORT_INTERVAL_MS))
    }

    /// Rebuilds a task's usage history from the CPU demand buckets that another daemon exported
    /// with [`UsageHistory::slots`]. Missing buckets are zero.
    pub fn from_slots(
        cpu_millis: &[u32],
        span_ms: u64,
        peak_bytes: u64,
        at_ms: u64,
    ) -> UsageHistory {
        let cores = |at: usize| cpu_millis.get(at).map_or(0.0, |millis| *millis as f32 / 1000.0);
        UsageHistory {
            fine: std::array::from_fn(cores),
            coarse: std::array::from_fn(|at| cores(FINE_SLOTS + at)),
            at_ms,
            span_ms: span_ms.min(HISTORY_MS),
            last: TaskUsage::default(),
            growth_bytes_per_s: 0,
            peak_bytes,
            peak_at_ms: at_ms,
        }
    }

    /// The CPU demand in all time buckets of the usage history, in millicores.
    pub fn slots(&self) -> Vec<u32> {
        let millis = |cores: &f32| u32::try_from(millis(*cores)).unwrap_or(u32::MAX);
        self.fine.iter().chain(&self.coarse).map(millis).collect()
    }

    /// Caps the usage history at what a task can plausibly demand on a node with this capacity.
    pub fn clamp(&mut self, capacity: ResourceAmounts) {
        let most = UNMET_DEMAND_FACTOR * capacity.cpu_millis as f32 / 1000.0;
        for cores in self.fine.iter_mut().chain(&mut self.coarse) {
            *cores = cores.min(most);
        }
        self.peak_bytes = self.peak_bytes.min(capacity.memory_bytes);
    }

    /// Records the task's usage since the last sample. `is_saturated` says whether the node's CPUs
    /// are fully used ([`NodeUsage::is_saturated`]).
    pub fn record(&mut self, usage: TaskUsage, is_saturated: bool, now_ms: u64) {
        let cores = demanded_cores(&usage, is_saturated);
        record_in_buckets(&mut self.fine, FINE_SLOT_MS, self.at_ms..now_ms, cores);
        record_in_buckets(&mut self.coarse, COARSE_SLOT_MS, self.at_ms..now_ms, cores);

        let elapsed_ms = now_ms.saturating_sub(self.at_ms);
        // Zero means that there is no earlier measurement to compare with. The growth is taken over
        // at least one second, so that two close samples don't exaggerate it.
        if self.last.unreclaimable_bytes > 0 {
            let grown = usage.unreclaimable_bytes.saturating_sub(self.last.unreclaimable_bytes);
            self.growth_bytes_per_s = grown.saturating_mul(1000) / elapsed_ms.max(1000);
        }

        let has_peak_expired = now_ms.saturating_sub(self.peak_at_ms) > HISTORY_MS;
        if usage.working_set_bytes >= self.peak_bytes || has_peak_expired {
            self.peak_bytes = usage.working_set_bytes;
            self.peak_at_ms = now_ms;
        }

        self.at_ms = now_ms;
        self.span_ms = (self.span_ms + elapsed_ms).min(HISTORY_MS);
        self.last = usage;
    }

    /// The task's CPU demand over time, as of `now_ms`. Samples from before the usage history
    /// starts are filled with the mean.
    pub fn series(&self, now_ms: u64) -> DemandSeries {
        let known = self.known_slots();
        let mean_cores = mean(known);
        let missed = slots_between(self.at_ms.saturating_sub(1), now_ms);
        let mut series = [mean_cores; SAMPLES];
        let count = known.len().min(COARSE_SLOTS - missed);
        series[0] = self.half_minute(0);
        series[1] = self.half_minute(1);
        series[2..][..missed].fill(known[0]);
        series[2 + missed..][..count].copy_from_slice(&known[..count]);
        series
    }

    /// Mean CPU demand in the half minute before the last sample (`nth` = 0), or in the half minute
    /// before that (`nth` = 1).
    fn half_minute(&self, nth: usize) -> f32 {
        // The remainder of the current bucket is filled in from the previous bucket; see
        // `record_in_buckets`.
        let ahead =
            (self.at_ms.next_multiple_of(FINE_SLOT_MS) - self.at_ms) as f32 / FINE_SLOT_MS as f32;
        let slots = &self.fine[3 * nth..];
        let overlap = self.fine[if nth == 0 { 1 } else { 3 }];
        ((slots[0] + slots[1] + slots[2] + ahead * (slots[3] - overlap)) / 3.0).max(0.0)
    }

    /// The 90th percentile of CPU demand over the five-minute buckets, in millicores.
    pub fn p90_cpu_millis(&self) -> u64 {
        let mut known = self.known_slots().to_vec();
        // The oldest bucket is incomplete.
        known.truncate(known.len().max(2) - 1);
        known.sort_by(f32::total_cmp);
        millis(known[known.len() * 9 / 10])
    }

    fn known_slots(&self) -> &[f32] {
        let count = slots_between(self.at_ms.saturating_sub(self.span_ms), self.at_ms) + 1;
        &self.coarse[..count.min(COARSE_SLOTS)]
    }
}

/// Converts cores to millicores.
#[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
pub fn millis(cores: f32) -> u64 {
    (cores * 1000.0).round() as u64
}

/// Number of five-minute buckets that start after `from_ms` and before `to_ms`.
fn slots_between(from_ms: u64, to_ms: u64) -> usize {
    let count = (to_ms.saturating_sub(1) / COARSE_SLOT_MS).saturating_sub(from_ms / COARSE_SLOT_MS);
    usize::try_from(count).unwrap_or(usize::MAX).min(COARSE_SLOTS)
}

fn mean(values: &[f32]) -> f32 {
    values.iter().sum::<f32>() / values.len() as f32
}

/// Estimates how many cores a task wants. One that waits for a saturated node's CPUs wants more
/// than it gets, unless its own limit holds it back.
fn demanded_cores(usage: &TaskUsage, is_saturated: bool) -> f32 {
    // If the task's CPU pressure is unknown, assume that it waits.
    let waits_for_cpu =
        usage.cpu_pressure_permille.is_none_or(|pressure| pressure >= WAITING_PERMILLE);
    let factor =
        if is_saturated && waits_for_cpu && !usage.is_at_limit { UNMET_DEMAND_FACTOR } else { 1.0 };
    factor * usage.cpu_millis as f32 / 1000.0
}

/// Records `value` in the time buckets of a usage history that `period` covers. A new bucket starts
/// as a copy of the previous one, and holds the exact mean once it is complete. A short spike
/// therefore weighs the same at the start of a bucket as at its end.
fn record_in_buckets(slots: &mut [f32], slot_ms: u64, period: std::ops::Range<u64>, value: f32) {
    let mut at_ms = period.start.max(period.end.saturating_sub(slot_ms * (slots.len() as u64 + 1)));
    while at_ms < period.end {
        if at_ms.is_multiple_of(slot_ms) {
            slots.copy_within(..slots.len() - 1, 1);
        }
        let end_ms = period.end.min((at_ms / slot_ms + 1) * slot_ms);
        slots[0] =
            (slots[0] + (value - slots[1]) * (end_ms - at_ms) as f32 / slot_ms as f32).max(0.0);
        at_ms = end_ms;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn using(cpu_millis: u64) -> TaskUsage {
        TaskUsage { cpu_millis, cpu_pressure_permille: Some(0), ..TaskUsage::default() }
    }

    fn newest(history: &UsageHistory, now_ms: u64) -> Vec<u64> {
        history.series(now_ms)[..5].iter().copied().map(millis).collect()
    }

    #[test]
    fn means_are_independent_of_sample_interval() {
        for interval_ms in [2_000, 10_000, 300_000] {
            let mut history = UsageHistory::before(0);
            for now_ms in (1..=600_000 / interval_ms).map(|nth| nth * interval_ms) {
                history.record(using(if now_ms <= 300_000 { 1000 } else { 3000 }), false, now_ms);
            }

            assert_eq!(newest(&history, 600_000), [3000, 3000, 3000, 1000, 2000]);
            assert_eq!(newest(&history, 600_001), [3000, 3000, 3000, 3000, 1000]);
            let copy = UsageHistory::from_slots(&history.slots(), history.span_ms, 0, 600_000);
            assert_eq!(newest(&copy, 600_000), newest(&history, 600_000));
        }
    }

    #[test]
    fn short_spike_is_averaged_out() {
        let mut history = UsageHistory::before(0);
        history.record(using(0), false, 300_000);
        history.record(using(3000), false, 310_000);
        assert_eq!(newest(&history, 310_000), [1000, 0, 100, 0, 50]);

        // Samples aren't aligned with the buckets.
        for (now_ms, cpu_millis) in [(401_000, 0), (411_000, 3000)] {
            history.record(using(cpu_millis), false, now_ms);
        }

        assert_eq!(newest(&history, 411_000)[..2], [1000, 0]);
    }

    #[test]
    fn pressure_raises_demand_only_when_saturated() {
        let waiting = TaskUsage { cpu_pressure_permille: Some(500), ..using(1000) };
        for (usage, is_saturated, demand) in [
            (waiting, true, 1050),
            (waiting, false, 1000),
            (using(1000), true, 1000),
            (TaskUsage { is_at_limit: true, ..waiting }, true, 1000),
        ] {
            let mut history = UsageHistory::before(0);
            history.record(usage, is_saturated, 300_000);
            assert_eq!(newest(&history, 300_000)[0], demand, "{usage:?}");
        }
    }

    #[test]
    fn usage_is_clamped_to_capacity() {
        let tasks = ["a-0", "b-0"].map(|task| (task.parse().unwrap(), using(u64::MAX)));
        let mut usage = NodeUsage { tasks: tasks.into(), other: using(0) };
        usage.clamp(ResourceAmounts { cpu_millis: 4000, ..ResourceAmounts::default() });
        assert!(usage.tasks.values().all(|task| task.cpu_millis == 2000));
    }
}
