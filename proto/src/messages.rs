//! The messages between daemons that consist of model values, above all those of an agent's session
//! with the leader. They are sent as JSON ([`crate::json`]).
//!
//! The names of fields and variants are the protocol, also in the model types that these contain.
//! A receiver ignores a field that it doesn't know, so a release may add one with
//! `#[serde(default)]`. A new variant may be sent only under the next protocol version
//! ([`crate::version`]).

mod usage;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use dray_model::assignment::{
    Assignment, AssignmentDiff, CheckpointReport, ImageReport, MigrationReport, ReplicaReport,
    TaskReport,
};
use dray_model::checkpoint::{CheckpointFile, CheckpointStats, CheckpointSubject};
use dray_model::event::AgentWarning;
use dray_model::migration::TransferStatus;
use dray_model::node::{Capabilities, NodeInfo};
use dray_model::volume::StoredVolume;
use dray_model::{ClusterCidr, LogPosition, MigrationId, NodeName, VolumeDir};
use serde::{Deserialize, Serialize};
pub use usage::{ExportedHistories, NodeUsageReport, UsageReport};

use crate::internal::Renewal;
use crate::version::{self, AGENT_PROTOCOL, OLDEST_AGENT_PROTOCOL};

/// What an agent sends to the leader in its session.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum AgentMessage {
    Hello(Box<Hello>),
    Heartbeat(Heartbeat),
    Report(Report),
    /// The migrations that the node sends data for. Sent about twice a second while there are any.
    Progress(TransferProgress),
    Usage(UsageReport),
    CatalogApplied(CatalogApplied),
}

/// What the leader sends to an agent in its session.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum SchedulerMessage {
    Welcome(Welcome),
    Full(Assignment),
    /// An agent that isn't at the diff's base reconnects, to get the full assignment.
    Diff(AssignmentDiff),
    HeartbeatAck(HeartbeatAck),
    /// The resource usage history of tasks that have just migrated to this node.
    Histories(ExportedHistories),
    /// Follows the first heartbeat, each change of trust, and a third of the certificate's
    /// lifetime.
    Renewal(Renewal),
    /// The lowest [`CatalogApplied::index`] of all nodes that are neither silent nor lost.
    CatalogConfirmed(u64),
}

/// An agent's first message in every session. Schedulers of other releases must be able to read it,
/// because it tells them the agent's protocol versions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Hello {
    pub name: NodeName,
    pub info: NodeInfo,
    /// The agent supports all protocol versions from `oldest_protocol` to `protocol`.
    pub protocol: u32,
    pub oldest_protocol: u32,
    /// The latest Raft log position that the agent has acted on. `None` on a node that has never
    /// joined a cluster. A scheduler whose log lacks this position rejects the session.
    pub seen: Option<LogPosition>,
    /// Every complete volume on the node. The leader records those that its Raft log doesn't know.
    pub volumes: BTreeMap<VolumeDir, StoredVolume>,
    /// The node's latest assignment. Sent only to a cluster that is on hold, which adopts it when
    /// it resumes.
    pub assignment: Option<Assignment>,
}

impl Hello {
    /// Introduces a node that has never joined a cluster, with this daemon's protocol versions.
    pub fn new(name: NodeName, info: NodeInfo) -> Hello {
        Hello {
            name,
            info,
            protocol: version::newest(AGENT_PROTOCOL),
            oldest_protocol: OLDEST_AGENT_PROTOCOL,
            seen: None,
            volumes: BTreeMap::new(),
            assignment: None,
        }
    }
}

/// The leader's first message in every session.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Welcome {
    pub cluster_cidr: ClusterCidr,
    pub overlay_ip: Ipv4Addr,
    pub heartbeat_ms: u64,
    /// How long after the last acknowledged heartbeat the agent may run tasks that restart
    /// elsewhere on node loss.
    pub lease_ms: u64,
    /// The leader's Raft log position. The agent closes the session if it belongs to another
    /// cluster or is behind [`Hello::seen`].
    pub position: Option<LogPosition>,
}

/// Asks the leader to renew the node's lease.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Heartbeat {
    pub sequence: u64,
    /// The generation of the assignment that the agent has.
    pub generation: u64,
    /// Whether an earlier heartbeat is still unacknowledged, so that the agent may not be hearing
    /// the leader.
    pub is_unanswered: bool,
}

/// Acknowledges a heartbeat. A scheduler sends it only while it is the leader and has a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct HeartbeatAck {
    pub sequence: u64,
}

/// Says that the node's DNS, service IPs and published ports follow the catalog up to a Raft log
/// index.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct CatalogApplied {
    pub index: u64,
    /// Asks for [`SchedulerMessage::CatalogConfirmed`], because a task on the node waits to be
    /// signaled.
    pub wants_confirmation: bool,
}

/// Changes in the state that an agent observes on its node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// Each becomes an event. They are not sent again if the agent reconnects.
    pub warnings: Vec<AgentWarning>,
    pub tasks: Vec<TaskReport>,
    pub migrations: Vec<MigrationReport>,
    pub images: Vec<ImageReport>,
    pub checkpoints: Vec<CheckpointReport>,
    /// Whether `checkpoints` lists every checkpoint file on the node. Set in the first report of a
    /// session, because reports of an earlier session may have been lost.
    pub all_checkpoints: bool,
    /// The volumes that the node was told to delete and no longer has.
    pub discarded_volumes: Vec<VolumeDir>,
    pub replicas: Vec<ReplicaReport>,
    /// Whether the node's disk is nearly full. `None` means unchanged.
    pub disk_pressure: Option<bool>,
    /// The message of each [`dray_model::node_probe::NodeProbe`] that fails. The keys are text, so
    /// that a scheduler can skip the probes of a newer agent. `None` means unchanged.
    pub failures: Option<BTreeMap<String, String>>,
}

/// The live progress of migrations. It is never written to the Raft log.
pub type TransferProgress = BTreeMap<MigrationId, TransferStatus>;

/// Describes a checkpoint file that a node has imported.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StoredCheckpoint {
    pub subject: CheckpointSubject,
    pub file: CheckpointFile,
    pub stats: CheckpointStats,
    /// Those of the node that took the checkpoint. A node needs at least these to restore it.
    pub capabilities: Capabilities,
}
