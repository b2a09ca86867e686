//! Sends a migrating task's volumes, which are disk images, as the blocks written since the last
//! scan.
//!
//! ```text
//! running: skip what the target has -> scan (flush, count) -> send dirty blocks -> scan ...
//! frozen:  flush and send -> CRIU finishes its writes -> freeze the filesystem -> send the rest
//! ```

use std::io::Write as _;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use dray_migration::Checksums;
use dray_migration::watches::watched_devices;
use dray_model::assignment::VolumeAction;
use dray_proto::internal::MigrateVolume;
use dray_proto::internal::migrate_request::Message;
use dray_volume::{VolumeFreezeGuard, compared_bytes, freeze, list_cached};
use tokio::task::JoinHandle;

use super::outgoing::OutgoingTransfer;
use super::stream::MigrationStream;
use crate::instance::{notices_opens, volumes};
use crate::machine::spawn_blocking;
use crate::machine::volume_links::{SenderGuard, for_single_transfer};
use crate::rpc::chunk_reader;
use crate::transfer::{
    Archive, Outbox, OutboxItem, PAGE_CACHE_BYTES_MAX, PageCache, TreeChecksums,
};

/// How long to wait for a frozen volume's filesystem to stop discarding (trimming) blocks before
/// checksumming its disk image fails. Generous, because discarding a large deleted file is slow.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(60);
/// Short, because the task is frozen meanwhile.
const DISCARD_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Bounds the search for cached files. More would warm up more of a volume with many files, but
/// delay the migration.
const CACHE_LISTING_TIMEOUT: Duration = Duration::from_secs(2);

/// Volumes that are being frozen in the background. Dropping this thaws them.
pub(super) type FreezingVolumes = JoinHandle<Result<Vec<VolumeFreezeGuard>>>;

/// Sends the volumes of a task that is being migrated or checkpointed, block by block.
#[derive(Debug, Default)]
pub(super) struct VolumeSender(Vec<Volume>);

#[derive(Debug)]
struct Volume {
    archive: Archive,
    sender: SenderGuard,
    /// The volume's name, until the target has said what it has.
    name_to_resync: Option<String>,
    image: PathBuf,
    /// The volume's mount point.
    mount_point: PathBuf,
}

impl VolumeSender {
    /// Starts tracking writes to the volumes without sending anything.
    pub(super) fn open(transfer: &OutgoingTransfer<'_>) -> Result<VolumeSender> {
        let super::MigrationSource { machine, node, .. } = transfer.source;
        let assignment = node.assignment();

        let mut tracked = Vec::new();
        for (name, local) in volumes(machine, transfer.id)? {
            // A volume that has no disk image has no blocks to send.
            if !local.image().try_exists()? {
                continue;
            }

            // If the volume is being replicated to the migration's target, use replication's
            // sender, which already knows which blocks the replica lacks. Otherwise create a sender
            // for this transfer alone, which starts tracking now.
            let sender = match local.dir_name().and_then(|dir| assignment.volumes.get(&dir)) {
                Some(VolumeAction::Send { replica_dir, .. })
                    if assignment.migrates_into(replica_dir) =>
                {
                    local.replica_sender(machine, node, transfer.cancel)
                }
                _ => local.track(machine, node).map(for_single_transfer),
            };

            tracked.push(Volume {
                sender: sender
                    .with_context(|| format!("failed to track writes to volume {name}"))?,
                // A checkpoint has no target to compare with.
                name_to_resync: transfer.request.migration.is_some().then(|| name.clone()),
                archive: Archive::Blocks(name),
                image: local.image(),
                mount_point: local.mount_point(),
            });
        }

        Ok(VolumeSender(tracked))
    }

    /// Asks a migration's target what it already has of each volume (its baseline), so that those
    /// blocks are skipped. Each volume is asked about only once.
    pub(super) fn skip_blocks_on_target(&mut self, stream: &MigrationStream) -> Result<()> {
        for Volume { sender, image, name_to_resync, .. } in &mut self.0 {
            let Some(name) = name_to_resync.take() else { continue };

            // This copy and the target's have a *link* if the writes to both have been tracked
            // since they were last compared. If the target recognizes the link's ID, it only lists
            // the blocks that have changed, instead of sending a checksum of every block.
            let link = sender.link().map(|link| link.0);
            stream
                .outbox
                .put(OutboxItem::Control(Message::Volume(MigrateVolume { name, link })))?;

            // Comparing a large volume takes long and sends nothing, so count the compared bytes as
            // progress, or the migration would time out as stalled. Count at most the image's size,
            // so that a target can't keep the migration alive with an endless baseline.
            let mut uncounted_bytes = image.metadata()?.len();
            sender.resync(&mut chunk_reader(|| {
                let chunk = stream.outbox.block_on(stream.baseline())??;
                let bytes = compared_bytes(chunk.len()).min(uncounted_bytes);
                uncounted_bytes -= bytes;
                stream.outbox.count_compared(bytes);
                Ok(chunk)
            }))?;
        }

        Ok(())
    }

    /// Notes that the target has committed all blocks.
    pub(super) fn confirm(&mut self) {
        for volume in &mut self.0 {
            volume.sender.confirm();
        }
    }

    /// Flushes the volumes, and returns the bytes that the next pre-copy round would send.
    pub(super) fn flush_and_scan(&mut self) -> Result<u64> {
        self.0.iter_mut().try_fold(0_u64, |sum, volume| {
            let pending = volume.sender.pending();
            let pending =
                pending.with_context(|| format!("failed to scan archive `{}`", volume.archive))?;
            Ok(sum.saturating_add(pending))
        })
    }

    /// Sends the volume blocks written since the last pre-copy round, while `should_continue`
    /// returns true.
    pub(super) fn send_while(
        &mut self,
        outbox: &Outbox,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<()> {
        for Volume { archive, sender, .. } in self.0.iter_mut() {
            if !should_continue() {
                break;
            }

            let mut writer = outbox.archive(archive.to_string());
            sender
                .send_while(&mut writer, should_continue)
                .with_context(|| format!("failed to send archive `{archive}`"))?;
            writer.finish()?;
        }
        Ok(())
    }

    /// Tells the target which parts of the volumes' files are in the page cache, so that it can
    /// read them in after the commit. Listing them opens the files, so a volume is left out if the
    /// task's processes (`pids`) would notice that, through an inotify watch or a lease.
    pub(super) fn send_page_cache(
        &self,
        outbox: &Outbox,
        pids: &[i32],
        should_continue: &dyn Fn() -> bool,
    ) -> Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }

        let started = Instant::now();
        let has_time = || should_continue() && started.elapsed() < CACHE_LISTING_TIMEOUT;
        let mut cache = PageCache::new();
        for volume in &self.0 {
            if let Archive::Blocks(name) = &volume.archive
                && !notices_opens(pids, &volume.mount_point)
            {
                cache.insert(
                    name.clone(),
                    list_cached(&volume.mount_point, &has_time).unwrap_or_default(),
                );
            }
        }

        let json = serde_json::to_vec(&cache)?;
        // The target would reject a longer list, and the migration works without one.
        if json.len() as u64 >= PAGE_CACHE_BYTES_MAX {
            return Ok(());
        }
        let mut writer = outbox.archive(Archive::PageCache.to_string());
        writer.write_all(&json)?;
        writer.finish()
    }

    /// Returns whether any of the given processes has an inotify watch in a volume.
    pub(super) fn are_watched_by(&self, pids: &[i32]) -> bool {
        if self.0.is_empty() {
            return false;
        }
        let watched = watched_devices(pids);
        let mut roots = self.0.iter().filter_map(|volume| volume.mount_point.metadata().ok());
        roots.any(|root| watched.contains(&root.dev()))
    }

    /// Does the slow part of [`Self::finish`] ahead of it, if there are volumes.
    pub(super) fn begin_freezing(&self) -> Option<FreezingVolumes> {
        if self.0.is_empty() {
            return None;
        }
        let dirs: Vec<_> = self.0.iter().map(|volume| volume.mount_point.clone()).collect();
        Some(spawn_blocking(move || dirs.iter().map(|dir| Ok(freeze(dir)?)).collect()))
    }

    /// Freezes the volumes, which must have no more writers, and sends their remaining blocks. They
    /// stay frozen until the returned guards are dropped.
    pub(super) fn finish(&mut self, outbox: &Outbox) -> Result<Vec<VolumeFreezeGuard>> {
        let finish = |volume: &mut Volume| {
            let frozen = freeze(&volume.mount_point)?;
            volume.send_rest(outbox, &frozen).map(|()| frozen)
        };
        self.0.iter_mut().map(finish).collect()
    }

    /// Computes the checksums of the volumes' disk images. `frozen` is the result of
    /// [`VolumeSender::finish`].
    pub(super) fn checksums(
        &mut self,
        outbox: &Outbox,
        frozen: &[VolumeFreezeGuard],
    ) -> Result<TreeChecksums> {
        let of = |(volume, frozen): (&mut Volume, _)| {
            Ok((volume.archive.to_string(), volume.checksums(outbox, frozen)?))
        };
        self.0.iter_mut().zip(frozen).map(of).collect()
    }

    /// Fault injection: omits the latest volume writes from the migration. See
    /// [`dray_volume::BlockSender::lose_pending_writes`].
    pub(super) fn lose_pending_writes(&mut self) -> Result<()> {
        for volume in &mut self.0 {
            volume.sender.lose_pending_writes()?;
        }
        Ok(())
    }
}

impl Volume {
    fn send_rest(&mut self, outbox: &Outbox, frozen: &VolumeFreezeGuard) -> Result<()> {
        let mut writer = outbox.archive(self.archive.to_string());
        let sent = self.sender.send_final(&mut writer, frozen);
        sent.with_context(|| {
            format!("failed to send the remaining blocks of archive `{}`", self.archive)
        })?;
        writer.finish()
    }

    /// Checksums the volume's disk image once it stops changing. ext4 discards freed blocks even
    /// while the filesystem is frozen, so these discards are sent to the migration's target until
    /// they stop.
    fn checksums(&mut self, outbox: &Outbox, frozen: &VolumeFreezeGuard) -> Result<Checksums> {
        let label = self.archive.label();
        let started = Instant::now();
        loop {
            if self.sender.is_unchanged()? {
                let sums = Checksums::of_image(&label, &self.image, &[]);
                if self.sender.is_unchanged()? {
                    return sums.with_context(|| format!("failed to compute checksums of {label}"));
                }
            }

            if started.elapsed() > DISCARD_TIMEOUT {
                bail!("{label} is still changing {DISCARD_TIMEOUT:?} after it was frozen");
            }

            std::thread::sleep(DISCARD_POLL_INTERVAL);
            self.send_rest(outbox, frozen)?;
        }
    }
}
