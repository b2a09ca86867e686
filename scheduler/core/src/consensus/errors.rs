//! Errors of the Raft replica.

use dray_model::{ClusterCidr, ClusterId};

use crate::codec::{DecodeError, EncodeError};
use crate::version::ClusterVersion;

/// An error starting or bootstrapping a scheduler's Raft replica.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Persisted Raft data can't be decoded.
    #[error("failed to decode the stored Raft {what}")]
    Stored {
        /// The kind of Raft data that failed to decode: snapshot, log entry or hard state.
        what: &'static str,
        #[source]
        cause: prost_raft::DecodeError,
    },
    #[error("failed to decode the cluster state in the stored Raft snapshot")]
    State(#[from] DecodeError),
    /// The cluster version is newer than this scheduler supports.
    #[error(transparent)]
    Version(#[from] UnsupportedClusterVersion),
    /// The configured IP address range (`cluster_cidr`) differs from the one in the Raft log.
    #[error(
        "cluster {cluster} uses the address range {stored}, but cluster_cidr is {configured}; the \
         range can't be changed"
    )]
    #[expect(missing_docs, reason = "the message explains each field")]
    CidrMismatch { cluster: ClusterId, stored: ClusterCidr, configured: ClusterCidr },
    /// This scheduler isn't empty.
    #[error("this scheduler already belongs to cluster {0}")]
    HasCluster(ClusterId),
    /// There is no log to recover.
    #[error("this scheduler has no data; restore a backup instead")]
    Empty,
    /// The quorum isn't lost.
    #[error("the cluster has a leader, so there is nothing to recover")]
    HasLeader,
    /// The cluster has added another process than this one.
    #[error("this scheduler has restarted since it was added; remove it, and add it with a new ID")]
    NotAdded,
    /// Encoding the empty cluster state as the first Raft snapshot failed, which indicates a bug.
    #[error("failed to encode the initial Raft snapshot")]
    Encode(#[from] EncodeError),
    /// raft-rs rejected the configuration.
    #[error("failed to initialize Raft")]
    Raft(#[from] raft::Error),
}

/// The cluster version is newer than this scheduler supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this scheduler is too old: the cluster is at version {current}, but it supports only \
     versions up to {supported}; install the release that the other schedulers run"
)]
pub struct UnsupportedClusterVersion {
    /// The cluster's current version.
    pub current: ClusterVersion,
    /// The highest cluster version that this scheduler supports.
    pub supported: ClusterVersion,
}

/// An error that must stop the scheduler, because continuing could make the schedulers' copies of
/// the cluster state diverge.
#[derive(Debug, thiserror::Error)]
pub enum FatalError {
    #[error("failed to decode Raft log entry {index}")]
    Entry {
        index: u64,
        #[source]
        cause: DecodeError,
    },
    /// The cluster version is newer than this scheduler supports.
    #[error(transparent)]
    Version(#[from] UnsupportedClusterVersion),
    /// raft-rs rejected a membership change that the state machine has applied, which indicates a
    /// bug.
    #[error("failed to change the Raft membership")]
    Membership(#[source] raft::Error),
    /// A Raft snapshot from the leader can't be decoded.
    #[error("failed to restore the leader's Raft snapshot")]
    Snapshot(#[from] DecodeError),
    /// Encoding the cluster state failed, which indicates a bug.
    #[error("failed to encode the cluster state")]
    Encode(#[from] EncodeError),
    /// This scheduler computed a different cluster state than the leader from the same Raft log.
    #[error(
        "state diverged at log entry {index}: this scheduler has hash {own:016x}, but the leader \
         has {leaders:016x}"
    )]
    #[expect(missing_docs, reason = "the message explains each field")]
    Diverged { index: u64, own: u64, leaders: u64 },
    /// This voter's Raft log lacks entries that it has acknowledged to the leader.
    #[error(
        "this scheduler acknowledged log entry {acknowledged} to scheduler {leader}, but its log \
         ends at entry {last}: its data directory is an outdated copy"
    )]
    #[expect(missing_docs, reason = "the message explains each field")]
    LostEntries { leader: u64, acknowledged: u64, last: u64 },
    /// The Raft log has forked: two schedulers committed different entries at the same index.
    #[error(
        "this scheduler and scheduler {leader} committed different log entries at or before index \
         {index}: a scheduler's data directory was restored from an old backup, and this \
         scheduler may have the only complete log"
    )]
    #[expect(missing_docs, reason = "the message explains each field")]
    Forked { leader: u64, index: u64 },
}

impl FatalError {
    /// Whether this error means that the scheduler must not rejoin Raft with the same data
    /// directory. If it simply restarted, it could vote with its faulty log before it detects the
    /// fault again.
    pub fn needs_quarantine(&self) -> bool {
        match self {
            FatalError::Diverged { .. }
            | FatalError::LostEntries { .. }
            | FatalError::Forked { .. } => true,
            FatalError::Entry { .. }
            | FatalError::Version(_)
            | FatalError::Membership(_)
            | FatalError::Snapshot(_)
            | FatalError::Encode(_) => false,
        }
    }
}

/// An error processing a Raft message from another voter.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    #[error("failed to decode a Raft message")]
    Decode(#[from] prost_raft::DecodeError),
    /// The Raft message is too short to contain the header with the sender's log position.
    #[error("invalid Raft message: header is missing")]
    NoHeader,
    /// The sender belongs to another cluster, or this scheduler hasn't been bootstrapped.
    #[error(
        "ignoring Raft messages from cluster {theirs}: this scheduler {}",
        .own.map_or("has an empty data directory".into(), |own| format!("belongs to cluster {own}"))
    )]
    #[expect(missing_docs, reason = "the message explains each field")]
    OtherCluster { theirs: ClusterId, own: Option<ClusterId> },
    #[error("received a Raft message addressed to scheduler {to}")]
    Misdirected { to: u64 },
    #[error("ignoring a Raft message from scheduler {from}, which was removed")]
    Removed { from: u64 },
    /// raft-rs rejected the message.
    #[error("failed to process a Raft message")]
    Raft(#[from] raft::Error),
}

/// Why a scheduler's Raft replica rejected a proposal or a linearizable read.
#[derive(Debug, thiserror::Error)]
pub enum SubmitError {
    /// Another voter is the leader, or there is no leader.
    #[error("this scheduler is not the Raft leader")]
    NotLeader {
        /// The Raft id of the leader, if it is known.
        leader: Option<u64>,
    },
    /// The leader hasn't applied the entries of earlier terms or an earlier membership change yet,
    /// or is handing over its leadership.
    #[error("the leader is not ready; retry shortly")]
    NotReady,
    /// The operation requires a higher cluster version.
    #[error(
        "this operation requires cluster version {needs}, but the cluster is at version {current}"
    )]
    VersionTooLow {
        /// The cluster version that the proposed operation requires.
        needs: ClusterVersion,
        /// The cluster's current version.
        current: ClusterVersion,
    },
    #[error("too many pending Raft proposals; retry shortly")]
    Busy,
    /// Encoding the command as a Raft log entry failed, which indicates a bug.
    #[error("failed to encode the command for the Raft log")]
    Encode(#[from] EncodeError),
}
