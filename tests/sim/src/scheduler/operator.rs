//! Operator actions on a simulated scheduler: bootstrap, backup and disk replacement.

use super::{Disk, Scheduler};
use crate::check::InvariantViolation;
use crate::fabric::Fabric;
use scheduler_core::replica::BootstrapMembers;

impl Scheduler {
    /// Returns the running process's bootstrap nonce, if its data directory is empty.
    pub fn bootstrap_nonce(&self) -> Option<u64> {
        let replica = self.replica.as_ref()?;
        replica.state().identity().cluster().is_none().then(|| replica.config().nonce)
    }

    /// Bootstraps this scheduler as a founding member of a new cluster. Fails if the replica rejects the
    /// request.
    pub fn bootstrap(
        &mut self,
        founding: &BootstrapMembers,
        fabric: &mut Fabric,
    ) -> Result<(), InvariantViolation> {
        if let Some(Err(error)) = self.replica.as_mut().map(|replica| replica.bootstrap(founding)) {
            return Err(InvariantViolation::SchedulerFailed { id: self.id, why: error.to_string() });
        }
        self.pump(fabric)
    }

    /// Returns a copy of the data directory, including any write in progress.
    pub fn copy_disk(&self) -> Disk {
        let mut copy = self.disk.clone();
        self.writing.iter().for_each(|effects| copy.persist(&effects.persist));
        copy
    }

    /// Stops the process, replaces its data directory, and restarts it after `away_ms`.
    pub fn replace_disk(&mut self, disk: Disk, away_ms: u64, fabric: &mut Fabric) {
        self.crash(Some(away_ms), fabric);
        self.disk = disk;
    }
}
