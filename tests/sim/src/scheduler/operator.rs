//! Operator actions on a simulated scheduler: bootstrap, membership changes, backup and disk
//! replacement.

use std::net::{Ipv4Addr, SocketAddr};

use dray_scheduler_core::consensus::{Backup, SnapshotDraft, StartError};
use dray_scheduler_core::membership::MembershipChange;
use dray_scheduler_core::{ClusterVersion, Op, RaftReplica};

use super::{Disk, Proposer, Scheduler};
use crate::fabric::Fabric;
use crate::violation::InvariantViolation;

/// Returns the machine that runs the member with a Raft ID. Each reinstallation adds 3 to a
/// machine's ID.
pub fn machine_of(member_id: u64) -> u64 {
    (member_id - 1) % 3 + 1
}

impl Scheduler {
    pub fn address(&self) -> SocketAddr {
        (Ipv4Addr::new(10, 77, 0, u8::try_from(self.id).unwrap_or(0)), 7000).into()
    }

    /// Returns the replica, unless the process is down, paused or writing to its disk.
    pub fn durable_replica(&self) -> Option<&RaftReplica> {
        self.replica.as_ref().filter(|_| self.is_free())
    }

    /// Returns the running process's nonce, if its data directory is empty.
    pub fn empty_nonce(&self) -> Option<u64> {
        let replica = self.durable_replica()?;
        replica.state().identity().cluster().is_none().then(|| replica.config().nonce)
    }

    /// Founds a new cluster on this scheduler. Fails if the replica rejects the request.
    pub fn bootstrap(&mut self, fabric: &mut Fabric) -> Result<(), InvariantViolation> {
        fabric.note(|| format!("operator bootstraps scheduler-{}", self.id));
        let address = self.address();
        self.fill(|replica| replica.bootstrap(address), fabric)
    }

    /// Starts this scheduler from the state of the cluster that has added it. Fails if the replica
    /// rejects it.
    pub fn initialize(
        &mut self,
        draft: SnapshotDraft,
        fabric: &mut Fabric,
    ) -> Result<(), InvariantViolation> {
        fabric.note(|| format!("scheduler-{} joins as member {}", self.id, self.member_id));
        self.fill(|replica| replica.initialize(draft.finish()?.bytes.to_vec()), fabric)
    }

    /// Restores a backup on this scheduler, or recovers the cluster from its log. Fails if the
    /// replica rejects it.
    pub fn take_over(
        &mut self,
        backup: Option<&[u8]>,
        fabric: &mut Fabric,
    ) -> Result<(), InvariantViolation> {
        fabric.note(|| {
            format!(
                "operator {} scheduler-{}",
                if backup.is_some() { "restores" } else { "recovers" },
                self.id
            )
        });

        let address = self.address();
        let now_ms = self.now_ms(fabric);
        let take_over = |replica: &mut RaftReplica| match backup {
            Some(bytes) => {
                replica.restore_backup(Backup::decode(bytes, replica.config())?, address, now_ms)
            }
            None => replica.recover(address, now_ms),
        };
        self.fill(take_over, fabric)
    }

    /// Proposes an operator's request. It is lost unless this scheduler leads.
    pub fn request(&mut self, op: Op, fabric: &mut Fabric) {
        fabric.note(|| format!("operator asks scheduler-{} for {op:?}", self.id));
        self.propose(op, Proposer::Nobody, fabric);
    }

    fn fill(
        &mut self,
        fill: impl FnOnce(&mut RaftReplica) -> Result<(), StartError>,
        fabric: &mut Fabric,
    ) -> Result<(), InvariantViolation> {
        match self.replica.as_mut().map_or(Ok(()), fill) {
            Ok(()) => {}
            Err(StartError::Version(_)) => self.upgrade(fabric),
            Err(error) => {
                return Err(InvariantViolation::SchedulerFailed {
                    id: self.id,
                    why: error.to_string(),
                });
            }
        }
        self.pump(fabric)
    }

    pub fn change_membership(&mut self, change: MembershipChange, fabric: &mut Fabric) {
        self.request(Op::ChangeMembership(change), fabric);
    }

    /// Restarts the machine with an empty disk and a new Raft ID.
    pub fn reinstall(&mut self, fabric: &mut Fabric) {
        self.replace_disk(Disk::default(), fabric.rng.range(100..3_000), fabric);
        self.member_id += 3;
        self.is_retiring = false;
        self.supported_version = ClusterVersion::TEST_NEXT;
    }

    /// Returns a copy of the data directory, including any write in progress.
    pub fn copy_disk(&self) -> Disk {
        let mut copy = self.disk.clone();
        for effects in self.writing.iter() {
            copy.persist(&effects.persist);
        }
        copy
    }

    /// Stops the process, replaces its data directory, and restarts it after `away_ms`.
    pub fn replace_disk(&mut self, disk: Disk, away_ms: u64, fabric: &mut Fabric) {
        self.crash(Some(away_ms), fabric);
        self.disk = disk;
    }
}
