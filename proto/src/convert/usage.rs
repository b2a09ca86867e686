//! Protobuf conversions for agents' resource usage reports. They never fail: entries with an
//! invalid task id are skipped, and the receiver caps the values at the node's capacity.

use dray_model::usage::{NodeUsage, TaskUsage, UsageHistories, UsageHistory};
use dray_model::{NodeName, TaskId};

use crate::{internal, v1 as wire};

/// Converts what `node` has measured at a time in Unix milliseconds. Zero omits the time.
pub fn usage_sample(at_ms: u64, node: &NodeName, usage: TaskUsage) -> wire::UsageSample {
    let TaskUsage { cpu_millis, working_set_bytes, .. } = usage;
    wire::UsageSample {
        at: crate::time::from_ms(at_ms),
        node: node.to_string(),
        cpu_millis,
        working_set_bytes,
    }
}

impl From<TaskUsage> for wire::TaskUsage {
    fn from(usage: TaskUsage) -> Self {
        wire::TaskUsage {
            cpu_millis: usage.cpu_millis,
            cpu_pressure_permille: usage.cpu_pressure_permille,
            memory_pressure_permille: usage.memory_pressure_permille,
            at_limit: usage.is_at_limit,
            working_set_bytes: usage.working_set_bytes,
            unreclaimable_bytes: usage.unreclaimable_bytes,
            volume_bytes: usage.volume_bytes,
        }
    }
}

impl From<wire::TaskUsage> for TaskUsage {
    fn from(usage: wire::TaskUsage) -> Self {
        TaskUsage {
            cpu_millis: usage.cpu_millis,
            cpu_pressure_permille: usage.cpu_pressure_permille.map(|share| share.min(1000)),
            memory_pressure_permille: usage.memory_pressure_permille.map(|share| share.min(1000)),
            is_at_limit: usage.at_limit,
            working_set_bytes: usage.working_set_bytes,
            unreclaimable_bytes: usage.unreclaimable_bytes,
            volume_bytes: usage.volume_bytes,
        }
    }
}

impl From<&NodeUsage> for internal::UsageReport {
    fn from(usage: &NodeUsage) -> Self {
        let tasks = usage.tasks.iter().map(|(task, usage)| (task.to_string(), (*usage).into()));
        internal::UsageReport {
            tasks: tasks.collect(),
            other: Some(usage.other.into()),
            histories: None,
        }
    }
}

impl From<&internal::UsageReport> for NodeUsage {
    fn from(report: &internal::UsageReport) -> Self {
        let tasks = report
            .tasks
            .iter()
            .filter_map(|(task, usage)| Some((task.parse().ok()?, (*usage).into())));
        NodeUsage { tasks: tasks.collect(), other: report.other.unwrap_or_default().into() }
    }
}

/// Converts usage histories to their protobuf message.
pub fn histories_to_wire(histories: &UsageHistories) -> internal::UsageHistories {
    let one = |history: &UsageHistory| internal::UsageHistory {
        cpu_millis: history.slots(),
        span_ms: history.span_ms,
        peak_bytes: history.peak_bytes,
        growth_bytes_per_s: history.growth_bytes_per_s,
    };
    let tasks = histories.tasks.iter().map(|(task, history)| (task.to_string(), one(history)));
    internal::UsageHistories { tasks: tasks.collect(), other: histories.other.as_ref().map(one) }
}

/// Converts usage histories from a protobuf message that was received at `now_ms`.
pub fn histories_from_wire(histories: &internal::UsageHistories, now_ms: u64) -> UsageHistories {
    let one = |one: &internal::UsageHistory| {
        let mut history =
            UsageHistory::from_slots(&one.cpu_millis, one.span_ms, one.peak_bytes, now_ms);
        history.growth_bytes_per_s = one.growth_bytes_per_s;
        history
    };
    let named = |(task, history): (&String, _)| Some((task.parse::<TaskId>().ok()?, one(history)));
    UsageHistories {
        tasks: histories.tasks.iter().filter_map(named).collect(),
        other: histories.other.as_ref().map(one),
    }
}

/// Builds a node's resource usage report from each task's latest sample, with the full usage
/// histories attached.
pub fn report_with_histories(histories: &UsageHistories) -> internal::UsageReport {
    internal::UsageReport {
        histories: Some(histories_to_wire(histories)),
        ..(&histories.last()).into()
    }
}

/// Splits a usage report that was received at `now_ms` into the current usage and the attached
/// histories.
pub fn report_from_wire(
    report: &internal::UsageReport,
    now_ms: u64,
) -> (NodeUsage, UsageHistories) {
    (
        report.into(),
        report.histories.as_ref().map(|all| histories_from_wire(all, now_ms)).unwrap_or_default(),
    )
}
