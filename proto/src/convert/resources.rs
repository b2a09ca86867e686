//! Conversions for tasks, nodes, images and events.

use super::{ValidationError, enumeration, parsed, same_fields};
use crate::v1 as wire;
use dray_model::CpuFeatures;
use dray_model::event::{Event, EventLevel};
use dray_model::ids::NodeName;
use dray_model::image::Image;
use dray_model::node::{Capabilities, Liveness, Node, NodeInfo};
use dray_model::resources::ResourceAmounts;
use dray_model::task::{DesiredState, Exit, Task, TaskPhase, TransferPhase};
use dray_model::validate::{CPU_MAX, MEMORY_MAX};

enumeration!(DesiredState, required "desired", { Run, Stop });
enumeration!(Liveness, required "liveness", { Ready, Lost });
enumeration!(EventLevel, required "level", { Info, Warning });
enumeration!(TaskPhase, required "phase", {
    Pending, Preparing, Running, Stopping, Exited, Failed, Stopped, Unknown; BackOff = Backoff
});
impl From<TransferPhase> for wire::TransferPhase {
    fn from(phase: TransferPhase) -> Self {
        match phase {
            TransferPhase::Idle => wire::TransferPhase::Unspecified,
            TransferPhase::Copying => wire::TransferPhase::Copying,
            TransferPhase::Frozen => wire::TransferPhase::Frozen,
        }
    }
}

impl From<wire::TransferPhase> for TransferPhase {
    fn from(phase: wire::TransferPhase) -> Self {
        match phase {
            wire::TransferPhase::Unspecified => TransferPhase::Idle,
            wire::TransferPhase::Copying => TransferPhase::Copying,
            wire::TransferPhase::Frozen => TransferPhase::Frozen,
        }
    }
}

impl From<ResourceAmounts> for wire::Quantities {
    fn from(a: ResourceAmounts) -> Self {
        wire::Quantities {
            cpu_millis: Some(a.cpu_millis),
            memory_bytes: Some(a.memory_bytes),
            pids: Some(a.pids),
            disk_bytes: Some(a.disk_bytes),
        }
    }
}

impl From<wire::Quantities> for ResourceAmounts {
    fn from(q: wire::Quantities) -> Self {
        let disk_bytes = q.disk_bytes.unwrap_or_default();
        ResourceAmounts { disk_bytes, ..dray_model::Quantities::from(q).into() }
    }
}

same_fields!(Exit { code, signal, oom_killed, node_oom, at_ms });

/// Converts a task to protobuf. Leaves the fields that come from the workload or the node unset, such as
/// labels and container image. The caller fills them in.
impl From<Task> for wire::Task {
    fn from(task: Task) -> Self {
        wire::Task {
            mac: task.mac().to_string(),
            workload: task.id.workload.to_string(),
            slot: task.id.slot,
            id: task.id.to_string(),
            revision: task.revision,
            epoch: task.epoch.0,
            ip: task.ip.to_string(),
            node: task.node.map(String::from).unwrap_or_default(),
            desired: wire::DesiredState::from(task.desired).into(),
            phase: wire::TaskPhase::from(task.observed.phase).into(),
            message: task.observed.message,
            restarts: task.observed.restarts,
            last_exit: task.observed.last_exit.map(Into::into),
            created_ms: task.created_ms,
            since_ms: task.observed.since_ms,
            migration: task.migration.map(String::from).unwrap_or_default(),
            labels: Default::default(),
            image: String::new(),
            pause_requested: task.paused,
            paused: task.observed.paused,
            pinned: false,
            silent: false,
            transfer_phase: wire::TransferPhase::from(task.observed.transfer_phase).into(),
            retry_ms: task.observed.retry_ms,
            image_progress: None,
            restore: task.restore.map(String::from).unwrap_or_default(),
            suspended: task.suspended.map(String::from).unwrap_or_default(),
            unready: task.observed.unready,
            containers: task.observed.containers.into_iter().map(Into::into).collect(),
        }
    }
}

/// Converts a node to protobuf. Leaves its resource usage unset, because that is derived from the tasks. The
/// caller fills it in.
impl From<Node> for wire::Node {
    fn from(node: Node) -> Self {
        wire::Node {
            name: node.name.into(),
            labels: node.info.labels,
            capacity: Some(node.info.capacity.into()),
            used: None,
            liveness: wire::Liveness::from(node.liveness).into(),
            cordoned: node.cordoned,
            draining: node.draining,
            deleting: node.deleting,
            silent: node.silent,
            disk_pressure: node.disk_pressure,
            peer_address: node.info.peer_address.to_string(),
            underlay_ip: node.info.underlay_ip.to_string(),
            overlay_ip: node.overlay_ip.to_string(),
            capabilities: Some(node.info.capabilities.into()),
            registered_ms: node.registered_ms,
            since_ms: node.since_ms,
            tasks: 0,
            taints: node.taints.into_iter().collect(),
            counted_reserved: Default::default(),
            measured: None,
        }
    }
}

impl From<Capabilities> for wire::Capabilities {
    fn from(c: Capabilities) -> Self {
        wire::Capabilities {
            kernel: c.kernel,
            criu: c.criu,
            cgroup: c.cgroup,
            agent_version: c.agent_version,
            cpus: c.cpus,
            engines: c.engines.into_iter().map(|engine| wire::TrackingEngine::from(engine).into()).collect(),
            cpu_features: c.cpu_features.flags.into_iter().collect(),
            cpu_xsave_bytes: c.cpu_features.xsave_bytes,
            host_paths: c.host_paths,
            firewall: c.firewall,
            public_key: c.public_key,
            mtu: c.mtu,
            counted: c.counted,
        }
    }
}

/// Converts a node's capabilities from protobuf. Drops dirty page tracking engines that this binary does not
/// know, because it could not select them anyway.
impl From<wire::Capabilities> for Capabilities {
    fn from(c: wire::Capabilities) -> Self {
        Capabilities {
            engines: c.engines().filter_map(|engine| engine.try_into().ok()).collect(),
            kernel: c.kernel,
            criu: c.criu,
            cgroup: c.cgroup,
            agent_version: c.agent_version,
            cpus: c.cpus,
            host_paths: c.host_paths,
            firewall: c.firewall,
            public_key: c.public_key,
            mtu: c.mtu,
            counted: c.counted,
            cpu_features: CpuFeatures {
                flags: c.cpu_features.into_iter().collect(),
                xsave_bytes: c.cpu_xsave_bytes,
            },
        }
    }
}

/// Builds the first message that an agent sends when it connects.
impl From<(NodeName, NodeInfo)> for wire::Hello {
    fn from((name, info): (NodeName, NodeInfo)) -> Self {
        wire::Hello {
            name: name.into(),
            boot_id: info.boot_id,
            labels: info.labels,
            capacity: Some(info.capacity.into()),
            peer_address: info.peer_address.to_string(),
            underlay_ip: info.underlay_ip.to_string(),
            capabilities: Some(info.capabilities.into()),
            protocol: crate::version::newest(crate::version::AGENT_PROTOCOL),
            oldest_protocol: crate::version::AGENT_PROTOCOL,
            ..wire::Hello::default()
        }
    }
}

impl TryFrom<wire::Hello> for (NodeName, NodeInfo) {
    type Error = ValidationError;
    fn try_from(hello: wire::Hello) -> Result<Self, ValidationError> {
        let info = NodeInfo {
            boot_id: hello.boot_id,
            labels: hello.labels,
            capacity: super::required(hello.capacity, "capacity")?.into(),
            peer_address: parsed(&hello.peer_address, "peer_address")?,
            underlay_ip: parsed(&hello.underlay_ip, "underlay_ip")?,
            capabilities: hello.capabilities.unwrap_or_default().into(),
        };
        // Reported usage is clamped to the capacity, so the capacity must be bounded, too.
        if info.capacity.cpu_millis > 16 * CPU_MAX || info.capacity.memory_bytes > MEMORY_MAX {
            return Err(ValidationError::field("capacity", "exceeds the maximum supported node size"));
        }
        Ok((parsed(&hello.name, "name")?, info))
    }
}

impl From<Image> for wire::Image {
    fn from(image: Image) -> Self {
        wire::Image {
            reference: image.reference,
            digest: image.digest,
            size_bytes: image.size_bytes,
            nodes: image.holders.into_iter().map(String::from).collect(),
            imported_ms: image.imported_ms,
        }
    }
}

impl From<Event> for wire::Event {
    fn from(event: Event) -> Self {
        wire::Event {
            index: event.index,
            at_ms: event.at_ms,
            level: wire::EventLevel::from(event.level).into(),
            object: event.object,
            reason: event.reason,
            message: event.message,
            by: event.by,
            repeats: event.repeats,
            first_ms: event.first_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_node_is_rejected() {
        let hello = |cpu_millis| wire::Hello {
            name: "a".into(),
            capacity: Some(wire::Quantities { cpu_millis: Some(cpu_millis), ..Default::default() }),
            peer_address: "192.0.2.1:1".into(),
            underlay_ip: "192.0.2.1".into(),
            ..Default::default()
        };
        assert_eq!(
            [64_000, u64::MAX].map(|cpu| <(NodeName, NodeInfo)>::try_from(hello(cpu)).is_ok()),
            [true, false]
        );
    }
}
