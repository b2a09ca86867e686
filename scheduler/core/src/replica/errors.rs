//! What can go wrong with a replica.

use crate::codec::{DecodeError, EncodeError};
use crate::level::Level;
use dray_model::{ClusterCidr, ClusterId};

/// Why a replica can't begin.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Stored bytes of raft's can't be read.
    #[error("decode the stored {what}")]
    Stored {
        /// Which part.
        what: &'static str,
        /// Why.
        #[source]
        cause: prost_raft::DecodeError,
    },
    /// The stored snapshot's state can't be read.
    #[error("decode the stored snapshot's state")]
    State(#[from] DecodeError),
    /// The cluster has been upgraded further than this program.
    #[error("{0}")]
    Level(#[from] TooOld),
    /// The configuration names other voters than the log.
    #[error(
        "cluster {cluster} has the schedulers {stored:?}, but [peers] names {configured:?}: editing [peers] doesn't change a \
         cluster's members, so put the missing or extra lines right"
    )]
    #[expect(missing_docs, reason = "the message explains each field")]
    OtherVoters { cluster: ClusterId, stored: Vec<u64>, configured: Vec<u64> },
    /// The configuration names another address range than the log.
    #[error(
        "cluster {cluster} has the addresses {stored}, but cluster_cidr is {configured}: it can't be changed"
    )]
    #[expect(missing_docs, reason = "the message explains each field")]
    OtherCidr { cluster: ClusterId, stored: ClusterCidr, configured: ClusterCidr },
    /// This scheduler has a cluster already.
    #[error("this scheduler belongs to cluster {0}")]
    AlreadyFounded(ClusterId),
    /// The founding doesn't name this process.
    #[error("this scheduler has restarted since the bootstrap began, or has other [peers]")]
    NotAFounder,
    /// The empty state can't be written; a defect.
    #[error("encode the first snapshot")]
    Encode(#[from] EncodeError),
    /// Raft refuses the set-up.
    #[error("set up raft")]
    Raft(#[from] raft::Error),
}

/// This program doesn't know the rules by which the cluster goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster is at level {level}, and this scheduler knows levels up to {knows}: it is too old; install the version \
     that the other schedulers have"
)]
pub struct TooOld {
    /// The cluster's.
    pub level: Level,
    /// The highest that this program knows.
    pub knows: Level,
}

/// Why the process must stop: going on could make replicas differ.
#[derive(Debug, thiserror::Error)]
pub enum Fatal {
    /// An entry that this program can't read.
    #[error("entry {index} can't be applied")]
    Entry {
        /// Its index.
        index: u64,
        /// Why.
        #[source]
        cause: DecodeError,
    },
    /// The cluster has been upgraded further than this program.
    #[error("{0}")]
    Level(#[from] TooOld),
    /// An entry of a kind that is never proposed.
    #[error("entry {index} changes the membership, which is fixed")]
    Membership {
        /// Its index.
        index: u64,
    },
    /// A leader's snapshot that this program can't read.
    #[error("a snapshot can't be restored")]
    Snapshot(#[from] DecodeError),
    /// The state can't be written; a defect.
    #[error("the state can't be written")]
    Encode(#[from] EncodeError),
    /// This replica has made another state of the same log.
    #[error(
        "this scheduler's state at entry {index} has the hash {own:016x}, and the leader's has {leaders:016x}"
    )]
    #[expect(missing_docs, reason = "the message explains each field")]
    Diverged { index: u64, own: u64, leaders: u64 },
    /// This voter's log lacks entries that it has acknowledged.
    #[error(
        "this scheduler has acknowledged entry {acknowledged} to scheduler {leader}, but its log ends at entry {last}: its data \
         directory is an old copy"
    )]
    #[expect(missing_docs, reason = "the message explains each field")]
    LostEntries { leader: u64, acknowledged: u64, last: u64 },
    /// Two different entries were committed at the same index.
    #[error(
        "this scheduler and scheduler {leader} have committed different entries at index {index} or before: some scheduler's \
         data directory was restored from an old copy, and this one may have the only complete log"
    )]
    #[expect(missing_docs, reason = "the message explains each field")]
    Forked { leader: u64, index: u64 },
}

impl Fatal {
    /// Whether this voter must not take part again with the same data: restarted, it could vote before it noticed the fault.
    pub fn needs_quarantine(&self) -> bool {
        match self {
            Fatal::Diverged { .. } | Fatal::LostEntries { .. } | Fatal::Forked { .. } => true,
            Fatal::Entry { .. }
            | Fatal::Level(_)
            | Fatal::Membership { .. }
            | Fatal::Snapshot(_)
            | Fatal::Encode(_) => false,
        }
    }
}

/// A message from another voter that can't be used.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    /// Not a message.
    #[error("decode a raft message")]
    Decode(#[from] prost_raft::DecodeError),
    /// Too short to be a message.
    #[error("a raft message has no header")]
    NoHeader,
    /// From a scheduler of another cluster, or to one that has no cluster.
    #[error(
        "ignoring Raft messages of cluster {theirs}: this scheduler {}",
        .own.map_or("has an empty data directory".into(), |own| format!("belongs to cluster {own}"))
    )]
    #[expect(missing_docs, reason = "the message explains each field")]
    OtherCluster { theirs: ClusterId, own: Option<ClusterId> },
    /// For another voter.
    #[error("a raft message for voter {to}")]
    Misdirected {
        /// For whom.
        to: u64,
    },
    /// Of no use to raft.
    #[error("step a raft message")]
    Raft(#[from] raft::Error),
}

/// Why a proposal or a read isn't taken up.
#[derive(Debug, thiserror::Error)]
pub enum NotTaken {
    /// Another voter leads, or nobody does.
    #[error("not the leader")]
    NotLeader {
        /// The leader, if it is known.
        leader: Option<u64>,
    },
    /// Elected, but not yet sure of everything its predecessors committed.
    #[error("just elected; repeat in a moment")]
    NotReady,
    /// The cluster isn't at the level that this needs.
    #[error("this needs level {needs}, and the cluster is at level {level}")]
    Early {
        /// What it needs.
        needs: Level,
        /// The cluster's.
        level: Level,
    },
    /// Too much is under way.
    #[error("too many proposals are under way; repeat in a moment")]
    Busy,
    /// The command can't be written; a defect.
    #[error("encode the command")]
    Encode(#[from] EncodeError),
}
