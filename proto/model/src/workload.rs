//! Workloads as the cluster keeps them.

use crate::ids::{NodeName, WorkloadName};
use crate::job::Run;
use crate::selector::Labels;
use crate::spec::{WorkloadKind, WorkloadSpec};
use crate::update::{Revision, Rollout};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// What a user asked for, and where that request stands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// Its name.
    pub name: WorkloadName,
    /// For selecting.
    pub labels: Labels,
    /// What the user wants, with every default filled in.
    pub spec: WorkloadSpec,
    /// Grows by one with each change of the template, with each restart, and with each run of a job, from one.
    pub revision: u64,
    /// Changes with every write.
    pub etag: String,
    /// When it was first applied, in Unix milliseconds.
    pub created_ms: u64,
    /// Whether it goes away once its tasks have ended.
    pub deleting: bool,
    /// Whether its volumes go with it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discards_volumes: bool,
    /// The update that is under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollout: Option<Rollout>,
    /// The latest revisions, by number. Empty before the first update.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub revisions: BTreeMap<u64, Revision>,
    /// The node of each slot of a daemon.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub seats: BTreeMap<u32, NodeName>,
    /// The latest runs of a job, by revision.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub runs: BTreeMap<u64, Run>,
    /// Until when the schedule was seen to, in Unix milliseconds: every run that was due by then has begun, or was left out.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub scheduled_ms: u64,
    /// Stands for all of its tasks that are ready. Jobs have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_ip: Option<Ipv4Addr>,
}

impl Workload {
    /// The slots in which it wants a task, in their order. It wants none while it is being deleted.
    pub fn slots(&self) -> Vec<u32> {
        if self.deleting {
            return Vec::new();
        }
        match self.spec.kind {
            WorkloadKind::Service => (0..self.spec.replicas.saturating_add(self.extra())).collect(),
            WorkloadKind::Daemon => self.seats.keys().copied().collect(),
            WorkloadKind::Job | WorkloadKind::Cron if self.is_at_work() => (0..self.spec.replicas).collect(),
            WorkloadKind::Job | WorkloadKind::Cron => Vec::new(),
        }
    }

    /// How many tasks it wants.
    pub fn wanted(&self) -> u32 {
        if self.deleting {
            return 0;
        }
        match self.spec.kind {
            WorkloadKind::Service => self.spec.replicas.saturating_add(self.extra()),
            WorkloadKind::Daemon => u32::try_from(self.seats.len()).unwrap_or(u32::MAX),
            WorkloadKind::Job | WorkloadKind::Cron if self.is_at_work() => self.spec.replicas,
            WorkloadKind::Job | WorkloadKind::Cron => 0,
        }
    }

    /// Whether it wants a task in this slot.
    pub fn wants(&self, slot: u32) -> bool {
        match self.spec.kind {
            WorkloadKind::Daemon => !self.deleting && self.seats.contains_key(&slot),
            WorkloadKind::Service | WorkloadKind::Job | WorkloadKind::Cron => slot < self.wanted(),
        }
    }

    /// How many tasks it has beside its replicas as long as an update goes on.
    pub fn extra(&self) -> u32 {
        self.rollout.filter(|_| self.spec.replicas > 0).map_or(0, |rollout| rollout.extra)
    }

    /// The last run of a job. A `cron` workload may have had none.
    pub fn run(&self) -> Option<&Run> {
        self.runs.get(&self.revision)
    }

    /// Whether it is a job with a run that hasn't ended.
    pub fn is_at_work(&self) -> bool {
        self.run().is_some_and(|run| run.ended_ms.is_none())
    }

    /// Whether it is a job whose last run has ended. Its tasks that have ended are kept, for their logs.
    pub fn is_over(&self) -> bool {
        self.spec.kind.ends() && !self.deleting && !self.is_at_work()
    }
}
