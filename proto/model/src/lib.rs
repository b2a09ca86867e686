//! Dray's domain model: ids, specs, resources, and the states of tasks, nodes and migrations with
//! their legal transitions.
//!
//! This crate does no I/O and reads no clock; every other crate may use it.

#![forbid(unsafe_code)]

pub use ipnet::Ipv4Net;

pub mod address;
mod advisory_checks;
pub mod assignment;
pub mod backoff;
pub mod balancer;
pub mod catalog;
pub mod checkpoint;
pub mod cluster;
pub mod condition;
pub mod cpu;
pub mod devices;
pub mod duration;
pub mod endpoints;
pub mod event;
pub mod floating_ip;
pub mod health;
pub mod ids;
pub mod image;
pub mod image_volumes;
pub mod ingress;
pub mod installed;
pub mod job;
pub mod limits;
pub mod maintenance;
pub mod migration;
pub mod multi_container;
pub mod namespace;
pub mod node;
pub mod node_probe;
pub mod object;
pub mod peer;
pub mod placement;
pub mod policy;
pub mod replication;
pub mod resources;
pub mod sandbox;
pub mod schedule;
pub mod secret;
pub mod selector;
pub mod signal;
pub mod spec;
pub mod stored;
pub mod task;
mod text;
pub mod time_zone;
pub mod update;
pub mod usage;
pub mod validate;
mod variants;
pub mod volume;
pub mod workload;

pub use address::{ClusterCidr, Mac};
pub use backoff::Backoff;
pub use checkpoint::{Checkpoint, CheckpointPhase};
pub use cluster::{ClusterId, LogMismatch, LogPosition};
pub use condition::Condition;
pub use cpu::{CpuBaseline, CpuFeatures};
pub use health::Probe;
pub use ids::{
    CheckpointName, Epoch, GroupId, InstanceId, MigrationId, NodeName, TaskId, WorkloadName,
};
pub use migration::{Migration, MigrationPhase, MigrationReason};
pub use node::{Liveness, Node};
pub use resources::{CpuMillis, MemoryBytes, Quantities};
pub use spec::{Template, WorkloadSpec};
pub use task::{DesiredState, Task, TaskPhase, TaskStatus};
pub use volume::{Volume, VolumeDir, VolumeId, VolumeReplica};
pub use workload::Workload;

/// Whether a value equals its default. For serde's `skip_serializing_if`.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
