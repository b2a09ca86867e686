//! Why a read or write of the replicated cluster state failed.

use dray_scheduler_core::codec::{DecodeError, EncodeError};
use dray_scheduler_core::consensus::{LeadershipLost, StartError, SubmitError};
use dray_scheduler_core::{ClusterVersion, Refusal};

/// The reason why a write to the cluster state was not applied, or why its outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// The Raft state machine rejected the command.
    #[error(transparent)]
    Refused(Box<Refusal>),
    /// The write requires the Raft leader, which this scheduler isn't, and had no effect. Holds the
    /// leader's address, if known.
    #[error("this scheduler is not the Raft leader")]
    NotLeader(Option<String>),
    /// There is no Raft leader, or the leader is unreachable.
    #[error(
        "no leader is elected, so nothing was changed; retry when a quorum of the schedulers is \
         available"
    )]
    NoLeader,
    /// This scheduler belongs to no cluster.
    #[error("{}", ReadError::Uninitialized)]
    Uninitialized,
    /// The Raft leader was lost before it responded, so the write may or may not have been applied.
    #[error(
        "the leader was lost before it responded, so the change may or may not have been applied; \
         retry with the same request_id, which applies it at most once"
    )]
    Unknown,
    /// The write needs a newer cluster version than some schedulers or agents support.
    #[error(
        "this operation requires cluster version {needs}, but the cluster is at version \
         {current}: {}; upgrade all schedulers and agents and retry (`clusterctl cluster status` \
         shows their versions)",
        if behind.is_empty() { "a node agent is too old" } else { behind }
    )]
    ClusterVersionTooOld {
        /// The cluster version that the write requires.
        needs: ClusterVersion,
        /// The current cluster version.
        current: ClusterVersion,
        /// A description of the schedulers that keep the cluster version from being raised, because
        /// they are too old or unreachable.
        behind: String,
    },
    /// The Raft leader has too many pending proposals.
    #[error(
        "the leading scheduler has too many pending changes, so nothing was changed; retry later"
    )]
    Overloaded,
    /// A command or result failed to encode or decode, due to a bug or mismatched scheduler
    /// versions.
    #[error(
        "failed to pass a change between schedulers: {0}; check that all schedulers run the same \
         release"
    )]
    Malformed(String),
}

/// The reason why a linearizable read failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The read requires the Raft leader, which this scheduler isn't. Holds the leader's address,
    /// if known.
    #[error("this scheduler is not the Raft leader")]
    NotLeader(Option<String>),
    /// No Raft leader confirmed the linearizable read (ReadIndex) in time.
    #[error("no leader is elected; retry when a quorum of the schedulers is available")]
    NoLeader,
    /// This scheduler belongs to no cluster.
    #[error(
        "this scheduler's data directory is empty. If it had data before, see docs/recovery.md: \
         `clusterctl cluster restore` must run on its machine. Otherwise, `clusterctl node add` \
         adds it to a cluster, and `clusterctl cluster bootstrap` creates one"
    )]
    Uninitialized,
    #[error("this scheduler was removed from the cluster; use another one")]
    Removed,
}

/// The reason why an empty scheduler didn't found or join a cluster.
#[derive(Debug, thiserror::Error)]
pub enum InitializeError {
    #[error(transparent)]
    Refused(#[from] StartError),
    #[error("the scheduler is shutting down")]
    Stopped,
}

impl From<SubmitError> for ProposeError {
    fn from(error: SubmitError) -> Self {
        match error {
            SubmitError::NotLeader { .. } | SubmitError::NotReady => ProposeError::NotLeader(None),
            SubmitError::Busy => ProposeError::Overloaded,
            SubmitError::VersionTooLow { needs, current } => {
                ProposeError::ClusterVersionTooOld { needs, current, behind: String::new() }
            }
            SubmitError::Encode(error) => error.into(),
        }
    }
}

impl From<LeadershipLost> for ProposeError {
    fn from(error: LeadershipLost) -> Self {
        match error {
            LeadershipLost::Dropped => ProposeError::NotLeader(None),
            LeadershipLost::Unknown => ProposeError::Unknown,
        }
    }
}

impl From<EncodeError> for ProposeError {
    fn from(error: EncodeError) -> Self {
        ProposeError::Malformed(error.to_string())
    }
}

impl From<DecodeError> for ProposeError {
    fn from(error: DecodeError) -> Self {
        ProposeError::Malformed(error.to_string())
    }
}
