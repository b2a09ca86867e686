//! The sending side of a volume transfer: sends a volume in rounds while it is being written to.
//!
//! A block that changes while it is read arrives torn or stale. That is harmless: the write
//! completes after the read and is tracked then, so the next round sends the block again. During
//! the final round the volume is frozen.
//!
//! If the tracked writes don't match the loop device's I/O counters, the volume's disk image is
//! compared with the checksums of what was sent, and whatever differs is sent.
//!
//! The image is read through the page cache of the underlying file system, which the loop device
//! bypasses (direct I/O). Reads are still correct, because each round first takes the list of
//! written blocks, then drops the file's cached pages, and only then reads. It thus gets data at
//! least as new as the list. Without direct I/O the device shares the page cache with the reader,
//! and dirty pages stay cached.

use std::fmt;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use thiserror::Error;

use crate::VolumeRoundStats;
use crate::baseline::BaselineReader;
use crate::blocks::BlockSet;
use crate::checksums::SentChecksums;
use crate::counters::Sectors;
use crate::error::{VolumeIoError, failed};
use crate::extents::Extents;
use crate::image_reader::{ImageReader, drop_page_cache, open};
use crate::link::{FileStamp, LinkId, LinkState, ReplicaLink};
use crate::loop_device::{LoopDevice, attachment_number};
use crate::mount::{MountError, VolumeFreezeGuard, pin_volume, sync};
use crate::stream::{RecordWriter, StreamRecord};
use crate::tracker::{Activity, TRACE_BUFFER_KIB, TrackError, TrackingGap, WriteTracker};

/// An error while sending a volume.
#[derive(Debug, Error)]
pub enum SendError {
    /// The mounted volume could not be opened or synced.
    #[error(transparent)]
    Mount(#[from] MountError),
    /// The volume mounted at `dir` is not backed by the disk image `image`.
    #[error("the volume mounted at {dir} is not, or is no longer, backed by {image}")]
    OtherVolume { image: PathBuf, dir: PathBuf },
    /// [`BlockSender::send_final`] was called with the freeze guard of a different volume.
    #[error("cannot send the last changes of the volume at {dir}: its file system is not frozen")]
    NotFrozen { dir: PathBuf },
    #[error("failed to track writes to the volume")]
    Track(#[from] TrackError),
    #[error("writes to the volume were missed, so it must be compared with its replica; try again")]
    Gap,
    /// The volume's disk image could not be read.
    #[error(transparent)]
    Failed(#[from] VolumeIoError),
    /// Writing the volume's blocks to the output stream failed.
    #[error("failed to send the volume")]
    Send(#[source] io::Error),
    /// The volume's disk image was modified while it had to stay unchanged, so the receiver's copy
    /// may be inconsistent.
    #[error("volume image {image} was modified while it was being sent")]
    Modified { image: PathBuf },
    /// An earlier round of sending the volume's blocks failed, so the state of the receiver's copy
    /// is unknown.
    #[error("an earlier round of this volume transfer failed; restart the transfer")]
    Poisoned,
}

/// Sends a mounted volume's blocks in rounds, each with the blocks written since the previous one.
/// After a failed round it is unusable until [`BlockSender::resync`] is called. It doesn't keep the
/// volume from being unmounted.
#[derive(Debug)]
pub struct BlockSender {
    path: PathBuf,
    dir: PathBuf,
    image: File,
    /// Device number of the tracked loop device.
    device_number: u64,
    /// Changes when the loop device is attached again. Between two attachments, `e2fsck` may write
    /// to the image unseen.
    attachment_number: u64,
    tracker: WriteTracker,
    on_gap: GapHandler,
    /// The loop device's I/O counters when its written blocks were last collected.
    sectors_at_collection: Sectors,
    sent: SentChecksums,
    /// Blocks that are missing or outdated in the receiver's copy of the volume.
    dirty: BlockSet,
    /// Blocks that have been sent, but that the receiver may still undo.
    unconfirmed: BlockSet,
    link: Option<Link>,
    rounds: u64,
    poisoned: bool,
}

#[derive(Debug, Clone, Copy)]
struct Link {
    id: LinkId,
    /// A resize ends the link.
    size_bytes: u64,
    /// Whether the link comes from a replica, so that the sender has no checksums of its own.
    is_inherited: bool,
}

/// Why an unmounted image can't keep its link.
#[derive(Debug, Error)]
enum LinkLoss {
    #[error("the volume's loop device is not the tracked one")]
    OtherDevice,
    #[error("the volume is still in use, for example mounted in another namespace")]
    StillInUse,
    #[error("the volume was resized")]
    Resized,
    #[error("writes to the volume were missed: {0}")]
    Gap(TrackingGap),
    #[error(transparent)]
    Track(#[from] TrackError),
    #[error(transparent)]
    Failed(#[from] VolumeIoError),
}

struct GapHandler(Box<dyn Fn(TrackingGap) + Send>);

impl fmt::Debug for GapHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GapHandler")
    }
}

impl BlockSender {
    /// Starts tracking writes to the volume `image`, which is mounted at `dir`. Reads no data yet.
    ///
    /// # Errors
    /// Fails if `image` isn't mounted at `dir`, or the kernel doesn't support write tracking.
    pub fn open(image: &Path, dir: &Path) -> Result<Self, SendError> {
        Self::open_with_buffer(image, dir, TRACE_BUFFER_KIB)
    }

    fn open_with_buffer(path: &Path, dir: &Path, buffer_kib: u32) -> Result<Self, SendError> {
        let (_, device_number) = pin_volume(dir)?;
        if LoopDevice::find(path)?.is_none_or(|device| device.number != device_number) {
            return Err(SendError::OtherVolume { image: path.to_owned(), dir: dir.to_owned() });
        }
        Self::start(path, dir, device_number, buffer_kib)
    }

    /// `file` will have been renamed to `image` by the time that it is mounted.
    pub(crate) fn before_mount(
        file: &Path,
        image: &Path,
        dir: &Path,
        device: &LoopDevice,
    ) -> Result<Self, SendError> {
        Ok(Self {
            path: image.to_owned(),
            ..Self::start(file, dir, device.number, TRACE_BUFFER_KIB)?
        })
    }

    /// Starts tracking the writes to a loop device. All blocks start dirty, so that the first round
    /// sends the whole image.
    fn start(
        path: &Path,
        dir: &Path,
        device_number: u64,
        buffer_kib: u32,
    ) -> Result<Self, SendError> {
        let tracker = WriteTracker::start(device_number, buffer_kib)?;
        let (image, size_bytes) = open(path)?;
        Ok(Self {
            path: path.to_owned(),
            dir: dir.to_owned(),
            image,
            device_number,
            attachment_number: attachment_number(device_number)?,
            tracker,
            on_gap: GapHandler(Box::new(|_gap| {})),
            sectors_at_collection: Sectors::default(),
            sent: SentChecksums::default(),
            dirty: BlockSet::full(size_bytes),
            unconfirmed: BlockSet::default(),
            link: None,
            rounds: 0,
            poisoned: false,
        })
    }

    /// Sets a callback for when the volume's tracked writes don't match the loop device's I/O
    /// counters, so that some may have been missed. The receiver's copy is still correct then, but
    /// the whole disk image has to be read to find the differences, possibly while the volume is
    /// frozen.
    #[must_use]
    pub fn on_gap(self, handler: impl Fn(TrackingGap) + Send + 'static) -> Self {
        Self { on_gap: GapHandler(Box::new(handler)), ..self }
    }

    /// Whether the volume is still mounted from the tracked device.
    pub fn is_current(&self) -> bool {
        pin_volume(&self.dir).is_ok_and(|(_, number)| self.tracks(number))
    }

    /// Returns the link to offer to a replica, if no write has been missed. [`Self::resync`] must
    /// follow.
    pub fn link(&mut self) -> Option<LinkId> {
        self.poisoned = true;
        self.link = match self.take_changes(Activity::Live) {
            Ok((size_bytes, None)) => self.link.filter(|link| link.size_bytes == size_bytes),
            Ok((_, Some(gap))) => {
                (self.on_gap.0)(gap);
                None
            }
            Err(error) => {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "failed to list a volume's writes, so all its blocks will be compared"
                );
                None
            }
        };
        self.link.map(|link| link.id)
    }

    /// Restarts the transfer from the `baseline` of [`crate::LocalReplica::start_resync`], in which
    /// the replica says what it has. The next round is number 0, and has only the blocks that may
    /// differ.
    ///
    /// The two copies have a *link* if the writes to both have been tracked since they were last
    /// compared. The baseline then names that link and lists the blocks that have changed on the
    /// replica. Otherwise it has the ID of a new link, and a checksum of each block.
    ///
    /// # Errors
    /// Fails if the baseline is invalid, or on I/O errors.
    pub fn resync(&mut self, baseline: &mut impl Read) -> Result<(), SendError> {
        // Any early return leaves the sender unusable.
        self.poisoned = true;
        let path = self.path.clone();
        let (link_id, baseline) = BaselineReader::start(baseline, &path)?;

        if let Some(link) = self.link
            && link.id == link_id
        {
            // The link still holds. Besides the blocks that are already dirty, resend those that
            // have changed on the replica, and those that were sent but that it may have undone.
            self.dirty.merge(&baseline.diverged(link.size_bytes)?);
            self.dirty.merge(&self.unconfirmed);
        } else {
            // The replica is unknown, so compare the whole image with its checksums.
            tracing::debug!(image = ?path, "comparing all blocks of a volume with its replica");
            self.link = None;
            // As in a round, take the list of written blocks first and only then read the image
            // from disk. A gap in that list doesn't matter, because everything is compared.
            let (size_bytes, _gap) = self.take_changes(Activity::Live)?;
            self.sent.resize(size_bytes);
            self.dirty =
                baseline.compare(&self.image, size_bytes, |record| self.sent.update(record))?;
            self.unconfirmed = BlockSet::default();

            self.link = Some(Link { id: link_id, size_bytes, is_inherited: false });
        }

        // The replica may have anything in the dirty blocks, so the checksums of what was sent no
        // longer describe them.
        self.sent.forget(&self.dirty);
        self.rounds = 0;
        self.poisoned = false;
        Ok(())
    }

    /// Notes that the replica has committed all that has been sent.
    pub fn confirm(&mut self) {
        self.unconfirmed = BlockSet::default();
    }

    /// Passes the link on to the unmounted image, which may become a replica. `device` must have
    /// been kept open through the unmount.
    pub fn demote(&mut self, device: &LoopDevice, replica: &ReplicaLink) {
        self.poisoned = true;
        let Some(link) = self.link.take() else { return };

        match self.diverged_blocks(device, link) {
            Ok(diverged) => {
                *replica.lock() =
                    LinkState { id: Some(link.id), diverged, stamp: FileStamp::of(&self.path) };
            }
            Err(reason) => tracing::info!(
                image = ?self.path,
                reason = &reason as &dyn std::error::Error,
                "dropped a volume's link to its replica, so all its blocks will be compared"
            ),
        }
    }

    /// Returns the blocks in which the unmounted image may differ from the other end of `link`.
    fn diverged_blocks(&mut self, device: &LoopDevice, link: Link) -> Result<BlockSet, LinkLoss> {
        if !self.tracks(device.number) {
            return Err(LinkLoss::OtherDevice);
        }
        if !device.wait_until_unmounted() {
            return Err(LinkLoss::StillInUse);
        }
        if self.size_bytes()? != link.size_bytes {
            return Err(LinkLoss::Resized);
        }

        let changes = self.tracker.take(Activity::Frozen)?;
        if let Some(gap) = changes.gap {
            return Err(LinkLoss::Gap(gap));
        }

        let mut diverged = changes.blocks;
        diverged.merge(&self.dirty);
        diverged.merge(&self.unconfirmed);
        Ok(diverged)
    }

    /// Takes over the link of a replica that equals its other end.
    pub(crate) fn inherit(&mut self, link: Option<LinkId>) -> Result<(), SendError> {
        let size_bytes = self.size_bytes()?;
        self.link = link.map(|id| Link { id, size_bytes, is_inherited: true });
        self.sent.resize(size_bytes);
        self.dirty = BlockSet::default();
        self.poisoned = true;
        Ok(())
    }

    /// Syncs the volume and returns the bytes of block data that remain to be sent.
    ///
    /// # Errors
    /// Fails if the volume is no longer mounted, or on I/O errors.
    pub fn pending(&mut self) -> Result<u64, SendError> {
        sync(&self.dir)?;
        let size_bytes = self.collect_dirty_blocks(Activity::Live)?;
        let mut extents = Extents::new(&self.image, size_bytes);
        let mut bytes = 0;
        while let Some(extent) =
            extents.next(&self.dirty).map_err(failed("find holes in", &self.path))?
        {
            bytes += extent.data_bytes();
        }
        Ok(bytes)
    }

    /// Sends one round of the volume's changed blocks, stopping early when `should_continue`
    /// returns false; it is called before each record of at most 1 MiB. Unsent blocks carry over to
    /// the next round. Only writes that have reached the disk image are included, so call
    /// [`BlockSender::pending`] first.
    ///
    /// # Errors
    /// Fails if the image can't be read, or writing to `out` fails.
    pub fn send_while(
        &mut self,
        out: &mut impl Write,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<VolumeRoundStats, SendError> {
        self.send_any_round(out, should_continue, Activity::Live)
    }

    /// Sends the last changed blocks of a frozen volume, after which the receiver has exactly the
    /// same files. Free blocks may still differ, because ext4 can discard them later.
    ///
    /// # Errors
    /// As for [`BlockSender::send_while`], and if `frozen` belongs to another volume or this volume
    /// was thawed and written to.
    pub fn send_final(
        &mut self,
        out: &mut impl Write,
        frozen: &VolumeFreezeGuard,
    ) -> Result<VolumeRoundStats, SendError> {
        if frozen.dir != self.dir {
            return Err(SendError::NotFrozen { dir: self.dir.clone() });
        }
        self.send_any_round(out, &|| true, Activity::Frozen)
    }

    /// Whether the volume's disk image is still exactly what [`BlockSender::send_final`] sent,
    /// including free blocks, judging by the loop device's I/O counters alone.
    ///
    /// # Errors
    /// Returns `Track` if the loop device's I/O counters can't be read.
    pub fn is_unchanged(&self) -> Result<bool, SendError> {
        let now = self.tracker.counters()?;
        Ok(now.is_idle && now.sectors == self.sectors_at_collection)
    }

    /// For fault injection: forgets the volume writes that haven't been sent yet, in a way that the
    /// check against the device's I/O counters doesn't detect.
    ///
    /// # Errors
    /// As for [`BlockSender::pending`].
    pub fn lose_pending_writes(&mut self) -> Result<(), SendError> {
        self.pending()?;
        self.dirty = BlockSet::default();
        Ok(())
    }

    /// Sends one round of the blocks that have changed. A round of a frozen volume completes the
    /// copy.
    fn send_any_round(
        &mut self,
        out: &mut impl Write,
        should_continue: &dyn Fn() -> bool,
        activity: Activity,
    ) -> Result<VolumeRoundStats, SendError> {
        if self.poisoned {
            return Err(SendError::Poisoned);
        }

        let size_bytes = self.collect_dirty_blocks(activity)?;
        // A round that fails halfway leaves the copy in an unknown state, so any early return
        // leaves the sender unusable.
        self.poisoned = true;
        // Drop the cache only now, so that the data read is at least as new as the dirty list.
        drop_page_cache(&self.image, &self.path)?;

        let mut out = RecordWriter::new(out);
        let start = StreamRecord::Start { round: self.rounds, size_bytes };
        self.sent.update(start);
        out.write(start).map_err(SendError::Send)?;
        self.send_extents(size_bytes, &mut out, should_continue)?;

        let is_final = activity == Activity::Frozen;
        // Check that nothing was written during a final round. Any process can thaw the file
        // system, and the copy would then be torn.
        if is_final
            && self.tracker.counters()?.sectors.written != self.sectors_at_collection.written
        {
            return Err(SendError::Modified { image: self.path.clone() });
        }

        let summary = out.finish(is_final).map_err(SendError::Send)?;
        self.rounds += 1;
        self.poisoned = false;

        Ok(summary)
    }

    /// Adds the newly written blocks to the set of blocks to send, and returns the size of the
    /// volume's disk image.
    fn collect_dirty_blocks(&mut self, activity: Activity) -> Result<u64, SendError> {
        // The tracker reports each change only once, so an error here loses changes.
        let was_poisoned = std::mem::replace(&mut self.poisoned, true);
        let link = self.link.take();

        let (size_bytes, gap) = self.take_changes(activity)?;
        if let Some(gap) = gap {
            (self.on_gap.0)(gap);
            if link.is_some_and(|link| link.is_inherited) {
                return Err(SendError::Gap);
            }
            self.compare(size_bytes)?;
        }

        self.link = link;
        self.poisoned = was_poisoned;
        Ok(size_bytes)
    }

    /// Marks the blocks written since the last call for sending. Returns the disk image's size, and
    /// any gap in write tracking. Fails if the volume was remounted on a different loop device,
    /// which isn't tracked.
    fn take_changes(
        &mut self,
        activity: Activity,
    ) -> Result<(u64, Option<TrackingGap>), SendError> {
        if !self.tracks(pin_volume(&self.dir)?.1) {
            return Err(SendError::OtherVolume { image: self.path.clone(), dir: self.dir.clone() });
        }

        let changes = self.tracker.take(activity)?;
        self.dirty.merge(&changes.blocks);
        self.sectors_at_collection = changes.counters;

        // Read the size last: if the image has grown since, writes to the new part are reported
        // later.
        Ok((self.size_bytes()?, changes.gap))
    }

    fn tracks(&self, device: u64) -> bool {
        device == self.device_number
            && attachment_number(device).is_ok_and(|now| now == self.attachment_number)
    }

    fn size_bytes(&self) -> Result<u64, VolumeIoError> {
        Ok(self.image.metadata().map_err(failed("stat", &self.path))?.len())
    }

    /// Recomputes from checksums which blocks of the volume the receiver lacks. Reads the whole
    /// disk image.
    fn compare(&mut self, size_bytes: u64) -> Result<(), SendError> {
        let same = self.sent.matching_ranges(&self.image, &self.path, size_bytes)?;
        self.dirty.insert(0..size_bytes);
        for part in same {
            self.dirty.remove(part);
        }
        Ok(())
    }

    fn send_extents(
        &mut self,
        size_bytes: u64,
        out: &mut RecordWriter<impl Write>,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<(), SendError> {
        let mut reader = ImageReader::new(&self.image, &self.path, size_bytes);
        while should_continue()
            && let Some(record) = reader.next(&self.dirty)?
        {
            self.sent.update(record);
            self.unconfirmed.insert(record.range().unwrap_or_default());
            out.write(record).map_err(SendError::Send)?;
        }

        self.dirty.remove(0..reader.offset());
        Ok(())
    }
}

#[cfg(test)]
mod tests;
