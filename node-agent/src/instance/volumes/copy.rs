//! Opens the two ends of a volume's transfer, for replication and migrations alike.

use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, Result, anyhow};
use dray_volume::{BlockSender, LocalReplica, LoopDevice, data_bytes};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::LocalVolume;
use super::space::spare_bytes;
use crate::files::remove_file;
use crate::handle::NodeHandle;
use crate::machine::volume_links::SenderGuard;
use crate::machine::{Machine, private_dir};

impl LocalVolume {
    /// Starts tracking writes to the mounted volume in order to copy it.
    pub(crate) fn track(&self, machine: &Machine, node: &NodeHandle) -> Result<BlockSender> {
        let spare_bytes = spare_bytes(&machine.limits.reserve);
        if let Err(error) = dray_volume::trim(&self.image(), &self.mount_point(), spare_bytes) {
            tracing::debug!(dir = ?self.dir, "failed to trim a volume: {:#}", anyhow!(error));
        }

        Ok(self.reporting_gaps(BlockSender::open(&self.image(), &self.mount_point())?, node))
    }

    /// Waits for the sender that knows what the mounted volume's replica lacks.
    pub(crate) fn replica_sender(
        &self,
        machine: &Machine,
        node: &NodeHandle,
        cancel: &CancellationToken,
    ) -> Result<SenderGuard> {
        if let Some(shared) = machine.volume_links.sender(&self.dir) {
            let sender = Handle::current()
                .block_on(cancel.run_until_cancelled(shared.lock_owned()))
                .context("transfer canceled")?;
            if sender.is_current() {
                return Ok(sender);
            }
        }
        Ok(machine.volume_links.share(&self.dir, self.track(machine, node)?))
    }

    /// Makes `sender` the result of [`Self::replica_sender`].
    pub(crate) fn set_replica_sender(&self, machine: &Machine, sender: BlockSender) {
        machine.volume_links.share(&self.dir, sender);
    }

    pub(crate) fn reporting_gaps(&self, sender: BlockSender, node: &NodeHandle) -> BlockSender {
        let node = node.clone();
        let name = self.dir.file_name().unwrap_or_default().display().to_string();
        sender.on_gap(move |gap| {
            let message = format!(
                "write tracking failed for volume {name}, falling back to slow checksum \
                 comparison: {gap}"
            );
            node.warn(None, "VolumeTrackingGap", message);
        })
    }

    /// Opens this copy for updates, creating it if necessary.
    pub(crate) fn open_replica(&self, machine: &Machine, size_bytes: u64) -> Result<LocalReplica> {
        private_dir(&self.dir)?;
        if machine.config.hand_over_mounts {
            // A handover leaves another name for the primary's file, and no copy.
            for file in [self.image(), self.incoming_image()] {
                if file.metadata().is_ok_and(|file| file.nlink() > 1) {
                    remove_file(&file)?;
                }
            }
        }

        let link = machine.volume_links.replica(&self.dir);
        Ok(LocalReplica::open(&self.dir, size_bytes.next_multiple_of(4096), link)?)
    }

    /// Unmounts the volume, and remembers how it differs from its replica, with which it may have
    /// swapped roles.
    pub(super) fn unmount(&self, machine: &Machine) -> Result<()> {
        let links = &machine.volume_links;
        let device = links.sender(&self.dir).and_then(|_| LoopDevice::find(&self.image()).ok()?);
        dray_volume::unmount(&self.mount_point())?;

        if let Some(shared) = links.take_sender(&self.dir)
            && let Some(device) = device
        {
            match shared.try_lock() {
                Ok(mut sender) => sender.demote(&device, &links.replica(&self.dir)),
                Err(_) => tracing::info!(
                    dir = ?self.dir,
                    "dropped a volume's link to its replica, because a transfer still uses it"
                ),
            }
        }
        Ok(())
    }

    /// How much data the copy has, complete or not.
    pub(crate) fn stored_bytes(&self) -> u64 {
        data_bytes(&self.image()).or_else(|_| data_bytes(&self.incoming_image())).unwrap_or(0)
    }
}
