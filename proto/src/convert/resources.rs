//! Converts the parts of tasks and nodes that agents report, for the public API.

use dray_model::node::Capabilities;
use dray_model::resources::ResourceAmounts;
use dray_model::task::{ContainerStatus, Exit, TransferPhase};

use super::same_fields;
use crate::time::from_ms;
use crate::v1 as wire;

impl From<TransferPhase> for wire::TransferPhase {
    fn from(phase: TransferPhase) -> Self {
        match phase {
            TransferPhase::Idle => wire::TransferPhase::Unspecified,
            TransferPhase::Copying => wire::TransferPhase::Copying,
            TransferPhase::Frozen => wire::TransferPhase::Frozen,
        }
    }
}

same_fields!(ResourceAmounts { cpu_millis, memory_bytes, pids, disk_bytes });

impl From<Exit> for wire::Exit {
    fn from(Exit { code, signal, oom_killed, node_oom, at_ms }: Exit) -> Self {
        wire::Exit { code, signal, oom_killed, node_oom, at: from_ms(at_ms) }
    }
}

impl From<ContainerStatus> for wire::ContainerStatus {
    fn from(c: ContainerStatus) -> Self {
        wire::ContainerStatus {
            name: c.name,
            running: c.running,
            ready: c.ready,
            last_exit: c.last_exit.map(Into::into),
            ..Self::default()
        }
    }
}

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
