//! Resource usage, as agents report it to the leader, and the leader to followers. It is never
//! written to the Raft log. The receiver caps the values at the node's capacity.

use std::collections::BTreeMap;

use dray_model::usage::{NodeUsage, UsageHistories, UsageHistory};
use dray_model::{NodeName, TaskId};
use serde::{Deserialize, Serialize};

/// A node's resource usage since its last report.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct UsageReport {
    pub current: NodeUsage,
    /// An agent sends these in the first report of a session, because a new leader lacks them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub histories: Option<ExportedHistories>,
}

/// One node's part of the leader's response to a follower's request for resource usage.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeUsageReport {
    pub node: NodeName,
    pub usage: UsageReport,
}

/// [`UsageHistories`] without their times, which are on the sender's clock.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ExportedHistories {
    tasks: BTreeMap<TaskId, ExportedHistory>,
    other: Option<ExportedHistory>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct ExportedHistory {
    /// See [`UsageHistory::slots`].
    cpu_millis: Vec<u32>,
    span_ms: u64,
    peak_bytes: u64,
    growth_bytes_per_s: u64,
}

impl UsageReport {
    pub fn without_histories(current: NodeUsage) -> UsageReport {
        UsageReport { current, histories: None }
    }

    /// Reports each task's latest sample, and its history.
    pub fn with_histories(histories: &UsageHistories) -> UsageReport {
        UsageReport {
            current: histories.last(),
            histories: Some(ExportedHistories::new(histories)),
        }
    }

    /// The number of tasks in the samples or in the histories, whichever is larger.
    pub fn task_count(&self) -> usize {
        let histories = self.histories.as_ref().map_or(0, |histories| histories.tasks.len());
        self.current.tasks.len().max(histories)
    }

    /// Splits a report that was received at `now_ms` into the current usage and the histories.
    pub fn into_parts(self, now_ms: u64) -> (NodeUsage, UsageHistories) {
        let histories = self.histories.map(|histories| histories.import(now_ms));
        (self.current, histories.unwrap_or_default())
    }
}

impl ExportedHistories {
    pub fn new(histories: &UsageHistories) -> ExportedHistories {
        let mut tasks = BTreeMap::new();
        for (task, history) in &histories.tasks {
            tasks.insert(task.clone(), ExportedHistory::new(history));
        }

        ExportedHistories { tasks, other: histories.other.as_ref().map(ExportedHistory::new) }
    }

    /// Returns histories that end at `now_ms`, when they were received.
    pub fn import(self, now_ms: u64) -> UsageHistories {
        let tasks = self.tasks.into_iter().map(|(task, history)| (task, history.import(now_ms)));
        UsageHistories {
            tasks: tasks.collect(),
            other: self.other.map(|history| history.import(now_ms)),
        }
    }
}

impl ExportedHistory {
    fn new(history: &UsageHistory) -> ExportedHistory {
        ExportedHistory {
            cpu_millis: history.slots(),
            span_ms: history.span_ms,
            peak_bytes: history.peak_bytes,
            growth_bytes_per_s: history.growth_bytes_per_s,
        }
    }

    fn import(self, now_ms: u64) -> UsageHistory {
        let mut history =
            UsageHistory::from_slots(&self.cpu_millis, self.span_ms, self.peak_bytes, now_ms);
        history.growth_bytes_per_s = self.growth_bytes_per_s;
        history
    }
}
