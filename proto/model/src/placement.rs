//! Placement rules and autoscaling settings. Manifests and the Raft log use the same field names
//! for these types.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::duration;
use crate::ids::WorkloadName;
use crate::resources::CpuMillis;
use crate::selector::Selector;

/// Amounts of named resources, such as `gpu`, that the scheduler only counts, like Kubernetes
/// extended resources.
pub type CountedResources = BTreeMap<String, u64>;

/// Node affinity, and affinity and anti-affinity to other workloads.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Affinity {
    /// Rules about the node's labels.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeAffinity>,
    /// Workload affinity: the chosen node must run a task of each of these workloads. Workloads
    /// that run nowhere are ignored.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub with: BTreeSet<WorkloadName>,
    /// Workload anti-affinity: the chosen node must run no task of these workloads. The rule is
    /// symmetric: their tasks also avoid this workload's nodes.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub away_from: BTreeSet<WorkloadName>,
}

/// One node affinity rule: a required or a preferred label selector. Exactly one field is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeAffinity {
    /// Tasks run only on nodes that match this selector.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub require: Option<Selector>,
    /// Nodes that match this selector are preferred while one of them has capacity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefer: Option<Selector>,
}

impl Affinity {
    /// Whether there is an affinity (`with`) or anti-affinity (`awayFrom`) rule that refers to
    /// workloads.
    pub fn names_workloads(&self) -> bool {
        !self.with.is_empty() || !self.away_from.is_empty()
    }

    /// The selectors that a node must match.
    pub fn required(&self) -> impl Iterator<Item = &Selector> {
        self.nodes.iter().filter_map(|rule| rule.require.as_ref())
    }

    /// The selectors of preferred nodes.
    pub fn preferred(&self) -> impl Iterator<Item = &Selector> {
        self.nodes.iter().filter_map(|rule| rule.prefer.as_ref())
    }
}

/// Spreads a workload's tasks evenly over the values of a node label.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopologySpread {
    /// The node label that defines the topology domains, such as `zone`.
    pub key: String,
    /// Whether a task stays pending if placing it would make the task counts of the topology
    /// domains differ by more than one.
    #[serde(default)]
    pub strict: bool,
}

/// Scales a workload's replica count by CPU usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Autoscaling {
    #[serde(default = "Autoscaling::default_min_replicas")]
    pub min_replicas: u32,
    pub max_replicas: u32,
    /// Target mean CPU usage per task.
    pub target_cpu: CpuMillis,
    /// How long CPU usage must stay low before the autoscaler removes replicas.
    #[serde(default = "Autoscaling::default_scale_down_delay", with = "duration")]
    pub scale_down_delay: Duration,
}

impl Autoscaling {
    fn default_min_replicas() -> u32 {
        1
    }

    /// The default scale-down delay: five minutes, as in Kubernetes.
    pub fn default_scale_down_delay() -> Duration {
        Duration::from_secs(300)
    }

    /// Clamps a replica count to the range from `min_replicas` to `max_replicas`.
    pub fn clamp(&self, replicas: u32) -> u32 {
        replicas.min(self.max_replicas).max(self.min_replicas)
    }
}
