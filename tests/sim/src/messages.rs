//! What simulated schedulers, agents and the user send each other.

use dray_model::assignment::{
    Assignment, AssignmentDiff, CheckpointReport, MigrationReport, ReplicaReport, TaskReport,
};
use dray_model::ids::{CheckpointName, MigrationId, NodeName};
use dray_model::node::NodeInfo;
use dray_model::{LogPosition, VolumeDir};
use dray_scheduler_core::state::HeldNode;
use dray_scheduler_core::{Command, Refusal, Reply};

use crate::kernel::{SavedCheckpoint, VolumeContents};

/// A message on the simulated network.
#[derive(Debug, Clone)]
pub enum Packet {
    /// An encoded Raft message between schedulers.
    Raft(Vec<u8>),
    /// A message from an agent to a scheduler, with its session ID.
    Up(u64, Box<FromNode>),
    /// A message from a scheduler to an agent, with its session ID.
    Down(u64, Box<ToNode>),
    /// A message between two agents.
    Peer(Box<PeerMessage>),
    /// An API request from the user to a scheduler.
    Request(Box<UserRequest>),
    /// A scheduler's response to the user.
    Response(UserResponse),
}

/// A session message from an agent to a scheduler.
#[derive(Debug, Clone)]
pub enum FromNode {
    /// The first message of every session, which registers the node.
    Hello {
        node: NodeName,
        /// The node's capacity, addresses and capabilities.
        about: Box<NodeInfo>,
        /// The latest log position that the agent has acted on.
        seen: Option<LogPosition>,
        /// Sent once a scheduler has said that the cluster is on hold.
        report: Option<Box<HeldNode>>,
    },
    Heartbeat {
        /// Sequence number within the session, starting at 1.
        sequence: u64,
        /// Generation of the assignment that the agent is following.
        generation: u64,
        is_unanswered: bool,
    },
    /// Changes in the node's observed state.
    Report {
        tasks: Vec<TaskReport>,
        migrations: Vec<MigrationReport>,
        checkpoints: Vec<CheckpointReport>,
        /// Whether `checkpoints` lists every checkpoint file on the node.
        all_checkpoints: bool,
        /// Volumes that the agent removed as its assignment requested.
        discarded_volumes: Vec<VolumeDir>,
        /// Volume replicas that were updated to a newer snapshot.
        copies: Vec<ReplicaReport>,
    },
}

/// A session message from a scheduler to an agent.
#[derive(Debug, Clone)]
pub enum ToNode {
    /// This scheduler can't accept the session; the agent should try the leader.
    Redirect {
        /// The leader's ID, if known.
        leader: Option<u64>,
    },
    /// The scheduler has closed the session.
    Closed,
    /// The scheduler refuses the session, because the cluster is on hold.
    OnHold,
    /// The scheduler has accepted the session.
    Welcome {
        /// Heartbeat interval.
        heartbeat_ms: u64,
        /// Lease duration.
        lease_ms: u64,
    },
    /// The node's complete assignment.
    Full(Box<Assignment>),
    /// Changes since the previous assignment.
    Diff(Box<AssignmentDiff>),
    /// Confirms that a heartbeat arrived while this scheduler was the leader.
    Ack {
        /// The heartbeat's sequence number.
        sequence: u64,
    },
}

/// A message between two node agents.
#[derive(Debug, Clone)]
pub enum PeerMessage {
    /// Asks how long ago the peer last had contact with a leader.
    LeaderQuery {
        /// Query ID, echoed in the response.
        query: u64,
    },
    /// Reports how long ago the sender last had contact with a leader.
    LeaderAge {
        /// ID of the query being answered.
        query: u64,
        silence_ms: u64,
    },
    /// A pre-copy round: the pages dirtied since the previous round.
    Pages(TransferRound),
    /// The final transfer of a migration: the remaining dirty pages and the frozen task's state.
    Checkpoint { round: TransferRound, frozen: FrozenTask },
    /// Post-copy request from the target for missing pages.
    PageRequest {
        migration: MigrationId,
        /// Bitmask of the missing pages.
        pages: u16,
    },
    /// The source's response to a post-copy page request.
    PageResponse {
        migration: MigrationId,
        /// Page indexes with their contents, or `None` if the source no longer has the memory.
        pages: Option<Vec<(usize, u64)>>,
    },
    /// Requests a checkpoint file from a node that holds it.
    FileRequest { name: CheckpointName },
    /// Delivers a requested checkpoint file.
    File { name: CheckpointName, saved: SavedCheckpoint },
    /// A snapshot of a volume consistency group, sent to the node that holds its replica.
    VolumeSnapshot {
        /// Wall-clock time at which the snapshot was taken.
        at_ms: u64,
        /// One part per volume.
        parts: Vec<SnapshotPart>,
    },
    /// The target's acknowledgment or rejection of a transfer round.
    Received {
        /// ID of the transfer stream.
        stream: u64,
        round: u32,
        accepted: bool,
    },
}

/// The memory pages sent in one round of a migration.
#[derive(Debug, Clone)]
pub struct TransferRound {
    pub migration: MigrationId,
    /// Identifies the sending job. A different stream ID means that the transfer started over.
    pub stream: u64,
    /// Round number, starting at 1.
    pub number: u32,
    /// Page indexes with their contents.
    pub pages: Vec<(usize, u64)>,
}

/// The state of a frozen task, excluding its memory pages, which are sent in rounds.
#[derive(Debug, Clone, Copy, Default)]
pub struct FrozenTask {
    pub execution_id: u64,
    /// The execution's progress when it was frozen.
    pub counter: u64,
    /// Bitmask of the pages left for post-copy.
    pub missing: u16,
    /// Contents of the task's volumes, if it has any.
    pub written: Option<VolumeContents>,
}

/// One volume's part of a consistency group snapshot.
#[derive(Debug, Clone)]
pub struct SnapshotPart {
    pub(crate) replica: VolumeDir,
    pub(crate) written: VolumeContents,
    pub(crate) idle_generation: Option<u64>,
}

/// An API request from the simulated user.
#[derive(Debug, Clone)]
pub struct UserRequest {
    /// Request number, echoed in the response.
    pub number: u64,
    /// The command to write, or `None` to read the counter.
    pub command: Option<Command>,
}

/// A scheduler's response to the simulated user.
#[derive(Debug, Clone)]
pub enum UserResponse {
    /// The scheduler didn't accept the request; retry later or on another scheduler.
    Unavailable { request: u64 },
    /// The outcome of a write.
    Written {
        request: u64,
        /// The state machine's reply or refusal; `None` if the outcome is unknown.
        result: Option<Result<Reply, Refusal>>,
    },
    /// The outcome of reading the counter.
    Read {
        request: u64,
        /// The counter's value; `None` if the scheduler couldn't confirm its leadership.
        value: Option<u64>,
    },
}
