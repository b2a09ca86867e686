//! The cluster's schedulers, which are the members of its Raft group.
//!
//! ```text
//! add --> learner --has caught up--> voter
//!            '--------- remove --------'--> removed: its ID is never used again
//! ```
//!
//! A member's promises to the others, its votes and acknowledgments, are in its data directory. A
//! scheduler that has lost its data can therefore come back only as a new member.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The current and the former schedulers, by Raft ID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    current: BTreeMap<u64, Member>,
    removed: BTreeSet<u64>,
}

/// One scheduler of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub address: SocketAddr,
    /// False for a learner, which receives the log but doesn't count toward the quorum.
    pub is_voter: bool,
    /// Identifies the process that was added. No other may start as this member with an empty data
    /// directory.
    pub nonce: u64,
}

/// A change to one member. Raft allows one change at a time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipChange {
    /// Adds a learner.
    Add {
        id: u64,
        address: SocketAddr,
        nonce: u64,
    },
    /// Makes a learner a voter. Proposed by [`crate::RaftReplica`] itself.
    Promote {
        id: u64,
    },
    SetAddress {
        id: u64,
        address: SocketAddr,
    },
    Remove {
        id: u64,
        /// The members that didn't work when the request was made.
        unavailable: BTreeSet<u64>,
    },
}

/// Why a change to the membership is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MembershipError {
    #[error("scheduler {id} not found; `clusterctl cluster status` lists the schedulers")]
    Unknown { id: u64 },
    #[error(
        "scheduler {id} was removed, and IDs are never reused; add the machine again with \
         `clusterctl node add --scheduler`, or give it an empty data directory and an unused ID, \
         such as {unused}"
    )]
    WasRemoved { id: u64, unused: u64 },
    #[error(
        "scheduler {id} is already a member, but has no data, so it could vote twice; if its disk \
         is lost, run `clusterctl scheduler remove {id}`, and give the machine an unused ID, such \
         as {unused}"
    )]
    LostData { id: u64, unused: u64 },
    #[error("scheduler {id} is the only voting scheduler; add another one before you remove it")]
    LastVoter { id: u64 },
    #[error(
        "removing scheduler {id} would lose the quorum: of the {voters} remaining schedulers, \
         {unavailable:?} would be unavailable; remove or repair those first"
    )]
    WouldLoseQuorum { id: u64, voters: usize, unavailable: Vec<u64> },
}

impl MembershipChange {
    /// The Raft ID of the member that changes.
    pub fn id(&self) -> u64 {
        use MembershipChange::{Add, Promote, Remove, SetAddress};
        let (Add { id, .. } | Promote { id } | SetAddress { id, .. } | Remove { id, .. }) = self;
        *id
    }
}

impl Members {
    /// The membership of a new cluster: one voter.
    pub(crate) fn founded_by(id: u64, address: SocketAddr, nonce: u64) -> Members {
        Members {
            current: [(id, Member { address, is_voter: true, nonce })].into(),
            removed: BTreeSet::new(),
        }
    }

    /// The membership after a restore or a recovery: one voter. All other members count as removed.
    pub(crate) fn replaced_by(&self, id: u64, address: SocketAddr, nonce: u64) -> Members {
        let others = self.current.keys().chain(&self.removed).filter(|other| **other != id);
        Members { removed: others.copied().collect(), ..Members::founded_by(id, address, nonce) }
    }

    pub fn current(&self) -> &BTreeMap<u64, Member> {
        &self.current
    }

    pub fn removed(&self) -> &BTreeSet<u64> {
        &self.removed
    }

    pub fn voters(&self) -> impl Iterator<Item = u64> {
        self.current.iter().filter(|(_, member)| member.is_voter).map(|(id, _)| *id)
    }

    pub fn learners(&self) -> impl Iterator<Item = u64> {
        self.current.iter().filter(|(_, member)| !member.is_voter).map(|(id, _)| *id)
    }

    /// Returns the membership after `change`. Repeating any change but a removal has no effect.
    pub(crate) fn with(&self, change: &MembershipChange) -> Result<Members, MembershipError> {
        let mut next = self.clone();
        let id = change.id();
        let unknown = MembershipError::Unknown { id };
        match change {
            MembershipChange::Add { address, nonce, .. } => {
                // The nonce identifies the scheduler's process. With the same nonce, this is a
                // retry. With another, the member has lost its data, and may not reuse its ID.
                self.check_id_available(id, *nonce)?;
                next.current.entry(id).or_insert(Member {
                    address: *address,
                    is_voter: false,
                    nonce: *nonce,
                });
            }
            MembershipChange::Promote { .. } => {
                next.current.get_mut(&id).ok_or(unknown)?.is_voter = true
            }
            MembershipChange::SetAddress { address, .. } => {
                self.check_not_removed(id)?;
                next.current.get_mut(&id).ok_or(unknown)?.address = *address;
            }
            MembershipChange::Remove { unavailable, .. } => {
                let member = next.current.remove(&id).ok_or(unknown)?;
                if member.is_voter {
                    next.check_quorum_without(id, unavailable)?;
                }
                next.removed.insert(id);
            }
        }

        Ok(next)
    }

    fn check_id_available(&self, id: u64, nonce: u64) -> Result<(), MembershipError> {
        if self.current.get(&id).is_some_and(|member| member.nonce != nonce) {
            return Err(MembershipError::LostData { id, unused: self.unused_id() });
        }
        self.check_not_removed(id)
    }

    fn check_not_removed(&self, id: u64) -> Result<(), MembershipError> {
        if self.removed.contains(&id) {
            return Err(MembershipError::WasRemoved { id, unused: self.unused_id() });
        }
        Ok(())
    }

    pub(crate) fn unused_id(&self) -> u64 {
        self.current
            .keys()
            .chain(&self.removed)
            .max()
            .map_or(1, |highest| highest.saturating_add(1))
    }

    /// Checks that the voters that remain after the removal of `id` have a quorum.
    fn check_quorum_without(
        &self,
        id: u64,
        unavailable: &BTreeSet<u64>,
    ) -> Result<(), MembershipError> {
        let unavailable: Vec<u64> =
            self.voters().filter(|voter| unavailable.contains(voter)).collect();
        match self.voters().count() {
            0 => Err(MembershipError::LastVoter { id }),
            voters if 2 * unavailable.len() >= voters => {
                Err(MembershipError::WouldLoseQuorum { id, voters, unavailable })
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(id: u64, nonce: u64) -> MembershipChange {
        MembershipChange::Add { id, address: ([10, 0, 0, 1], 7000).into(), nonce }
    }

    fn remove(id: u64, unavailable: &[u64]) -> MembershipChange {
        MembershipChange::Remove { id, unavailable: unavailable.iter().copied().collect() }
    }

    fn voters(count: u64) -> Members {
        let join = |members: Members, id| {
            members.with(&add(id, id))?.with(&MembershipChange::Promote { id })
        };
        (1..=count).try_fold(Members::default(), join).unwrap()
    }

    #[test]
    fn removal_keeps_a_quorum() {
        let is_allowed =
            |count, id, unavailable: &[u64]| voters(count).with(&remove(id, unavailable)).is_ok();
        assert!(
            is_allowed(3, 3, &[3])
                && is_allowed(3, 1, &[])
                && is_allowed(2, 2, &[])
                && is_allowed(4, 1, &[4])
        );
        assert!(!is_allowed(3, 1, &[3]) && !is_allowed(5, 1, &[4, 5]) && !is_allowed(3, 4, &[]));
        assert_eq!(voters(1).with(&remove(1, &[])), Err(MembershipError::LastVoter { id: 1 }));
    }

    #[test]
    fn concurrent_removals_are_checked_in_log_order() {
        let first = voters(4).with(&remove(1, &[4])).unwrap();
        let refusal = MembershipError::WouldLoseQuorum { id: 2, voters: 2, unavailable: vec![4] };
        assert_eq!(first.with(&remove(2, &[4])), Err(refusal));
    }

    #[test]
    fn learner_does_not_count() {
        let members = voters(1).with(&add(2, 2)).unwrap();
        assert_eq!(members.with(&remove(1, &[])), Err(MembershipError::LastVoter { id: 1 }));
        assert!(members.with(&remove(2, &[2])).is_ok());
    }

    #[test]
    fn id_belongs_to_one_process() {
        assert_eq!(voters(3).with(&add(2, 2)), Ok(voters(3)));
        assert_eq!(
            voters(3).with(&add(2, 20)),
            Err(MembershipError::LostData { id: 2, unused: 4 })
        );
        let removed = voters(3).with(&remove(3, &[])).unwrap();
        assert_eq!(removed.with(&add(3, 3)), Err(MembershipError::WasRemoved { id: 3, unused: 4 }));
    }
}
