//! The names of simulated nodes and workloads.

use dray_model::ids::{NodeName, WorkloadName};

/// Name of the job workload, whose containers exit successfully on their own.
pub const JOB: &str = "sums";

/// The workload that has a task on every node.
pub(crate) const DAEMON: &str = "logger";

/// Returns the name for a node number, such as `node-3`.
pub fn name(id: u64) -> NodeName {
    format!("node-{id}").parse().expect("a valid name")
}

/// Parses the node number from a name such as `node-3`.
pub fn number_of(name: &NodeName) -> Option<u64> {
    name.as_str().strip_prefix("node-")?.parse().ok()
}

pub(crate) fn workload(name: &str) -> WorkloadName {
    name.parse().expect("a valid name")
}
