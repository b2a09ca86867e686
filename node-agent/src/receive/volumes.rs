//! An incoming task's volumes. Each is written to this node's *copy* of the volume, as one more
//! replication snapshot, so only the blocks that differ are sent.
//!
//! The copy is either a *failover replica*, which must stay usable in case the source is lost, or
//! only a *base* to compare blocks with. [`LocalReplica`] stands for both.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{io, thread};

use anyhow::{Result, ensure};
use dray_linux::mount::link_across_mounts;
use dray_model::assignment::{VolumeAction, VolumeAssignment};
use dray_volume::{BlockSender, LocalReplica, LoopDevice, VolumeReplicaError};

use super::MigrationTarget;
use super::unpack::IncomingTask;
use crate::files::remove_file;
use crate::instance::{LocalVolume, allocate_copy, attach_volume, local_volume};
use crate::machine::{Machine, any_loop_minor};

/// How long replication may take to close a replica. Generous, because it may have to sync to a
/// slow disk.
const BUSY_TIMEOUT: Duration = Duration::from_secs(60);
/// Short, because a migration is waiting, and a look costs little.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A volume that is attached, and waits for its blocks.
#[derive(Debug)]
pub(super) struct IncomingVolume {
    local: LocalVolume,
    pub(super) device: LoopDevice,
    /// Set if the source's copy becomes the replica. It has to see the mount's first write.
    sender_to_source: Option<BlockSender>,
}

/// What this node's copy of a volume was kept for, before the task arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CopyRole {
    /// A failover may rely on the copy's current snapshot.
    FailoverReplica,
    /// The copy only saves sending the blocks that it already has.
    Base,
}

impl IncomingVolume {
    /// Opens this node's copy of a volume, and attaches it to the loop device `minor`, if that is
    /// free. Also returns the copy, to which the incoming blocks are written.
    pub(super) fn open(
        target: &MigrationTarget,
        task: &IncomingTask,
        volume: &VolumeAssignment,
        minor: u32,
    ) -> Result<(Self, LocalReplica)> {
        let local = local_volume(&target.machine, &volume.dir);
        let (mut replica, role) = if task.is_from_checkpoint() {
            (local.open_replica(&target.machine, volume.size_bytes)?, CopyRole::Base)
        } else {
            open_for_migration(target, &local, volume)?
        };
        // No failover relies on a base's snapshot, so give it up. The incoming blocks can then
        // overwrite it without an undo log.
        if role == CopyRole::Base {
            replica.forget_snapshot()?;
        }

        allocate_copy(&target.machine, &replica, volume.size_bytes, volume.reserved_bytes)?;

        if task.is_from_checkpoint() {
            // The copy accepts blocks only after a resync has started, which reports the blocks
            // that it has. In a migration, the source requests that. A checkpoint has all blocks
            // and asks nothing, so start the resync here, and discard the report.
            replica.start_resync(None, &mut io::sink())?;
        }

        let device = attach_volume(replica.path(), minor)?;
        // If this node had the failover replica, the roles swap, and the source's copy becomes the
        // replica. The sender that will update it must track writes from the mount's first one.
        let sender_to_source = if role == CopyRole::FailoverReplica {
            let sender = replica.prepare_sender(&device, &local.mount_point())?;
            Some(local.reporting_gaps(sender, &target.node))
        } else {
            None
        };
        Ok((Self { local, device, sender_to_source }, replica))
    }

    /// Uses the `image` and the loop device of a source on this kernel, instead of any base.
    pub(super) fn take_over(local: LocalVolume, image: &Path) -> Result<Self> {
        local.finish_replication()?;
        remove_file(&local.image())?;
        remove_file(&local.incoming_image())?;
        link_across_mounts(image, &local.incoming_image())?;

        let device = attach_volume(&local.incoming_image(), any_loop_minor())?;
        Ok(Self { local, device, sender_to_source: None })
    }

    /// `replica` has been committed, or is `None` for a volume that was taken over.
    pub(super) fn mount(self, machine: &Machine, replica: Option<&LocalReplica>) -> Result<()> {
        match (replica, self.sender_to_source) {
            (Some(replica), Some(mut sender)) => {
                replica.promote(&mut sender)?;
                self.local.set_replica_sender(machine, sender);
            }
            (Some(_), None) => {}
            (None, _) => std::fs::rename(self.local.incoming_image(), self.local.image())?,
        }
        Ok(self.local.mount_on(&self.device)?)
    }
}

/// Opens this node's copy, waiting for replication to close it, and returns it with its role. The
/// role is read afterward, because replication can't complete the copy while it is open here.
fn open_for_migration(
    target: &MigrationTarget,
    local: &LocalVolume,
    volume: &VolumeAssignment,
) -> Result<(LocalReplica, CopyRole)> {
    let deadline = Instant::now() + BUSY_TIMEOUT;
    loop {
        let opened = local.open_replica(&target.machine, volume.size_bytes);
        let assignment = target.node.assignment();
        ensure!(assignment.migrates_into(&volume.dir), "migration canceled");

        if !opened.as_ref().is_err_and(is_busy) || Instant::now() > deadline {
            let role = match assignment.volumes.get(&volume.dir) {
                Some(VolumeAction::Base) => CopyRole::Base,
                Some(_) | None => CopyRole::FailoverReplica,
            };
            return Ok((opened?, role));
        }
        thread::sleep(BUSY_POLL_INTERVAL);
    }
}

fn is_busy(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref(),
        Some(VolumeReplicaError::Busy { .. } | VolumeReplicaError::Mounted { .. })
    )
}
