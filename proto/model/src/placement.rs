//! Placement rules and autoscaling, as a manifest states them. Manifests and the log use the same names here.

use crate::duration;
use crate::ids::WorkloadName;
use crate::resources::CpuMillis;
use crate::selector::Selector;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Amounts of resources that the scheduler only counts, such as `gpu`.
pub type Counted = BTreeMap<String, u64>;

/// Which nodes, and which other workloads, a task is to run with.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Affinity {
    /// Rules about the node's labels.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeAffinity>,
    /// The node must run a task of each of these workloads. One that runs nowhere doesn't count.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub with: BTreeSet<WorkloadName>,
    /// The node must run no task of these workloads, and their tasks avoid this workload's nodes in turn.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub away_from: BTreeSet<WorkloadName>,
}

/// One rule about a node's labels. Exactly one field is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeAffinity {
    /// Only these nodes will do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub require: Option<Selector>,
    /// These nodes are chosen while one of them has capacity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefer: Option<Selector>,
}

impl Affinity {
    /// Whether there is a `with` or an `awayFrom` rule.
    pub fn names_workloads(&self) -> bool {
        !self.with.is_empty() || !self.away_from.is_empty()
    }

    /// The selectors that a node must meet.
    pub fn required(&self) -> impl Iterator<Item = &Selector> {
        self.nodes.iter().filter_map(|rule| rule.require.as_ref())
    }

    /// The selectors that a node should meet.
    pub fn preferred(&self) -> impl Iterator<Item = &Selector> {
        self.nodes.iter().filter_map(|rule| rule.prefer.as_ref())
    }
}

/// Spreads a workload's tasks evenly over the values of a node label.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopologySpread {
    /// The label, such as `zone`.
    pub key: String,
    /// Whether a task rather waits than lets the counts differ by more than one.
    #[serde(default)]
    pub strict: bool,
}

/// Lets CPU usage decide the number of replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Autoscaling {
    /// The fewest replicas.
    #[serde(default = "Autoscaling::default_min_replicas")]
    pub min_replicas: u32,
    /// The most replicas.
    pub max_replicas: u32,
    /// The mean usage per task to aim for.
    pub target_cpu: CpuMillis,
    /// How long usage must stay low before replicas are removed.
    #[serde(default = "Autoscaling::default_scale_down_delay", with = "duration")]
    pub scale_down_delay: Duration,
}

impl Autoscaling {
    fn default_min_replicas() -> u32 {
        1
    }

    /// The same as in Kubernetes.
    pub fn default_scale_down_delay() -> Duration {
        Duration::from_secs(300)
    }

    /// The nearest allowed number of replicas.
    pub fn clamp(&self, replicas: u32) -> u32 {
        replicas.min(self.max_replicas).max(self.min_replicas)
    }
}
