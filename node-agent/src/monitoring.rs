//! Observes the node and its tasks.
//!
//! - [`conditions`]: probes the node's disk, network and shared paths
//! - [`usage`]: measures the tasks' resource usage for the load balancer
//! - [`metrics`]: `/metrics` for Prometheus

pub(crate) mod conditions;
pub(crate) mod host;
pub(crate) mod metrics;
pub(crate) mod usage;
