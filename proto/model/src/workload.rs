//! Workloads as they are stored in the replicated state.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::ids::{NodeName, WorkloadName};
use crate::job::JobRun;
use crate::selector::Labels;
use crate::spec::{WorkloadKind, WorkloadSpec};
use crate::update::{Revision, Rollout, UpdateOrder};

/// A workload's spec, together with its rollout and job status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    pub name: WorkloadName,
    pub labels: Labels,
    /// The desired state, with all defaults filled in.
    pub spec: WorkloadSpec,
    /// The workload's current revision number. Starts at 1, and is incremented by each template
    /// change, rolling restart and job run.
    pub revision: u64,
    /// A version tag that changes with every write to the workload. Used for optimistic
    /// concurrency.
    pub etag: String,
    /// When the workload was first applied, in Unix milliseconds.
    pub created_ms: u64,
    /// Whether the workload is being deleted. It is removed once its tasks have stopped.
    pub deleting: bool,
    /// Whether the workload's volumes are deleted with it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discards_volumes: bool,
    /// The rolling update in progress, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<Rollout>,
    /// The most recent revisions, by number. Empty before the first update.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub revisions: BTreeMap<u64, Revision>,
    /// For a daemon workload: the node that each task ordinal (slot) is pinned to.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub daemon_slots: BTreeMap<u32, NodeName>,
    /// The most recent runs of a job, by revision.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub runs: BTreeMap<u64, JobRun>,
    /// The time up to which the cron schedule has been processed, in Unix milliseconds. Every run
    /// due by then was started or skipped.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub scheduled_ms: u64,
    /// The service IP, which load-balances over the ready tasks. Jobs have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_ip: Option<Ipv4Addr>,
}

/// What a node remembers of a workload besides its tasks, so that a restored cluster can adopt the
/// workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadSettings {
    pub labels: Labels,
    pub spec: WorkloadSpec<()>,
    pub revision: u64,
    pub created_ms: u64,
    pub deleting: bool,
    pub rollout: Option<Rollout>,
    /// A job's latest run.
    pub run: Option<JobRun>,
    pub service_ip: Option<Ipv4Addr>,
}

impl Workload {
    pub fn settings(&self) -> WorkloadSettings {
        WorkloadSettings {
            labels: self.labels.clone(),
            spec: self.spec.with_template(()),
            revision: self.revision,
            created_ms: self.created_ms,
            deleting: self.deleting,
            rollout: self.rollout,
            run: self.latest_run().cloned(),
            service_ip: self.service_ip,
        }
    }

    /// The task ordinals (slots) that the workload should fill, in order. Empty while the workload
    /// is being deleted.
    pub fn slots(&self) -> Vec<u32> {
        match self.spec.kind {
            WorkloadKind::Daemon if self.deleting => Vec::new(),
            WorkloadKind::Daemon => self.daemon_slots.keys().copied().collect(),
            WorkloadKind::Service | WorkloadKind::Job | WorkloadKind::Cron => {
                (0..self.wanted()).collect()
            }
        }
    }

    /// The desired number of tasks.
    pub fn wanted(&self) -> u32 {
        if self.deleting {
            return 0;
        }

        match self.spec.kind {
            WorkloadKind::Service => self.spec.replicas.saturating_add(self.surge()),
            WorkloadKind::Daemon => u32::try_from(self.daemon_slots.len()).unwrap_or(u32::MAX),
            WorkloadKind::Job | WorkloadKind::Cron if self.has_active_run() => self.spec.replicas,
            WorkloadKind::Job | WorkloadKind::Cron => 0,
        }
    }

    /// The number of slots that the workload may fill without another change by a user.
    pub fn most_slots(&self) -> u32 {
        if self.deleting {
            return 0;
        }

        let spec = &self.spec;
        match spec.kind {
            WorkloadKind::Service => {
                // Zero replicas disable autoscaling.
                let replicas = match spec.autoscaling {
                    Some(policy) if spec.replicas > 0 => spec.replicas.max(policy.max_replicas),
                    Some(_) | None => spec.replicas,
                };

                // A start-first update runs extra (surge) tasks. Count those of a future update or
                // of the current one, whichever has more.
                let future_surge = if spec.update.order == UpdateOrder::StartFirst {
                    spec.update.parallelism.min(replicas)
                } else {
                    0
                };
                replicas + future_surge.max(self.surge())
            }
            WorkloadKind::Daemon | WorkloadKind::Job => self.wanted(),
            // A cron job needs no user to start its next run, so it counts even between runs.
            WorkloadKind::Cron => spec.replicas,
        }
    }

    /// Whether the workload should have a task with the ordinal `slot`.
    pub fn wants(&self, slot: u32) -> bool {
        match self.spec.kind {
            WorkloadKind::Daemon => !self.deleting && self.daemon_slots.contains_key(&slot),
            WorkloadKind::Service | WorkloadKind::Job | WorkloadKind::Cron => slot < self.wanted(),
        }
    }

    /// Number of surge tasks that run in addition to the replicas during a rolling update.
    pub fn surge(&self) -> u32 {
        if self.spec.replicas == 0 {
            return 0;
        }
        self.rollout.map_or(0, |rollout| rollout.surge)
    }

    /// The latest run of a job. A `cron` workload may not have run yet.
    pub fn latest_run(&self) -> Option<&JobRun> {
        self.runs.get(&self.revision)
    }

    /// Whether the workload is a job with an unfinished run.
    pub fn has_active_run(&self) -> bool {
        self.latest_run().is_some_and(|run| run.ended_ms.is_none())
    }

    /// Whether the workload is a job whose last run has finished. Its exited tasks are kept for
    /// their logs.
    pub fn is_finished(&self) -> bool {
        self.spec.kind.is_job() && !self.deleting && !self.has_active_run()
    }
}
