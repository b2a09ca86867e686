//! Conversions for the parts of tasks and nodes that agents report.

use dray_model::CpuFeatures;
use dray_model::ids::NodeName;
use dray_model::node::{Capabilities, NodeInfo};
use dray_model::resources::ResourceAmounts;
use dray_model::task::{Exit, TransferPhase};
use dray_model::validate::{CPU_MAX, MEMORY_MAX};

use super::{ValidationError, parsed, same_fields};
use crate::time::{WireTime, from_ms};
use crate::{internal, v1 as wire};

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

same_fields!(ResourceAmounts { cpu_millis, memory_bytes, pids, disk_bytes });

impl From<Exit> for wire::Exit {
    fn from(Exit { code, signal, oom_killed, node_oom, at_ms }: Exit) -> Self {
        wire::Exit { code, signal, oom_killed, node_oom, at: from_ms(at_ms) }
    }
}

impl From<wire::Exit> for Exit {
    fn from(wire::Exit { code, signal, oom_killed, node_oom, at }: wire::Exit) -> Self {
        Exit { code, signal, oom_killed, node_oom, at_ms: at.ms() }
    }
}

/// Maximum number of a node's addresses that the cluster records.
const ADDRESSES_MAX: usize = 64;

impl From<Capabilities> for wire::NodeCapabilities {
    fn from(c: Capabilities) -> Self {
        wire::NodeCapabilities {
            kernel: c.kernel,
            criu: c.criu,
            cgroup: c.cgroup,
            agent_version: c.agent_version,
            cpus: c.cpus,
            dirty_tracking: c
                .dirty_tracking
                .into_iter()
                .map(|dirty_tracking| wire::DirtyTracking::from(dirty_tracking).into())
                .collect(),
            cpu_features: c.cpu_features.flags.into_iter().collect(),
            cpu_xsave_bytes: c.cpu_features.xsave_bytes,
            host_paths: c.host_paths,
            firewall: c.firewall,
            public_key: c.public_key,
            common_settings: c.common_settings,
            mtu: c.mtu,
            counted: c.counted,
            addresses: c.addresses.iter().map(ToString::to_string).collect(),
            allows_commands: c.allows_commands,
            shares: c.shares,
        }
    }
}

/// Converts a node's capabilities from protobuf. Drops dirty page tracking methods that this binary
/// does not know, because it could not select them anyway.
impl From<wire::NodeCapabilities> for Capabilities {
    fn from(c: wire::NodeCapabilities) -> Self {
        Capabilities {
            dirty_tracking: c
                .dirty_tracking()
                .filter_map(|dirty_tracking| dirty_tracking.try_into().ok())
                .collect(),
            kernel: c.kernel,
            criu: c.criu,
            cgroup: c.cgroup,
            agent_version: c.agent_version,
            cpus: c.cpus,
            host_paths: c.host_paths,
            firewall: c.firewall,
            public_key: c.public_key,
            common_settings: c.common_settings,
            mtu: c.mtu,
            counted: c.counted,
            addresses: c
                .addresses
                .iter()
                .filter_map(|text| text.parse().ok())
                .take(ADDRESSES_MAX)
                .collect(),
            allows_commands: c.allows_commands,
            shares: c.shares,
            cpu_features: CpuFeatures {
                flags: c.cpu_features.into_iter().collect(),
                xsave_bytes: c.cpu_xsave_bytes,
            },
        }
    }
}

/// Builds the first message that an agent sends when it connects.
impl From<(NodeName, NodeInfo)> for internal::Hello {
    fn from((name, info): (NodeName, NodeInfo)) -> Self {
        internal::Hello {
            name: name.into(),
            boot_id: info.boot_id,
            labels: info.labels,
            capacity: Some(info.capacity.into()),
            peer_address: info.peer_address.to_string(),
            underlay_ip: info.underlay_ip.to_string(),
            capabilities: Some(info.capabilities.into()),
            protocol: crate::version::newest(crate::version::AGENT_PROTOCOL),
            oldest_protocol: crate::version::AGENT_PROTOCOL,
            ..internal::Hello::default()
        }
    }
}

impl TryFrom<internal::Hello> for (NodeName, NodeInfo) {
    type Error = ValidationError;
    fn try_from(hello: internal::Hello) -> Result<Self, ValidationError> {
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
            return Err(ValidationError::field(
                "capacity",
                "exceeds the maximum supported node size",
            ));
        }

        Ok((parsed(&hello.name, "name")?, info))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversized_node_is_rejected() {
        let hello = |cpu_millis| internal::Hello {
            name: "a".into(),
            capacity: Some(wire::ResourceAmounts { cpu_millis, ..Default::default() }),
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
