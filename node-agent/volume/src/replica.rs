//! A volume replica: a copy of a volume that is in use on another node, updated one snapshot at a time.
//!
//! A snapshot is the content of the source volume while it is frozen. It arrives in rounds of changed blocks,
//! of which only the last requires the freeze. The replica switches to the snapshot once all rounds are on
//! disk and the snapshots of all of the task's volumes (its consistency group) are committed together.

use std::io::Read;
use std::path::{Path, PathBuf};

use thiserror::Error;

use crate::VolumeRoundStats;
use crate::checksums::checksum_list;
use crate::error::VolumeIoError;
use crate::loop_device::LoopDevice;
use crate::replica_files::{ReplicaFiles, open, remove, write_commit_record};
use crate::target::{ApplyError, BlockReceiver};

/// An error while opening a volume replica or applying a round of changed blocks to it.
#[derive(Debug, Error)]
pub enum VolumeReplicaError {
    /// The volume replica's directory is locked, because the replica is already open.
    #[error("the volume replica in {dir} is already open in this or another process; close it first")]
    Busy { dir: PathBuf },
    /// The volume replica's disk image is mounted as a volume.
    #[error("cannot update volume replica {image} while it is mounted; unmount it first")]
    Mounted { image: PathBuf },
    /// A round of changed blocks arrived without a prior [`LocalReplica::start_resync`], so the sender may
    /// have skipped blocks that the volume replica lacks.
    #[error("volume replica {image} cannot accept changed blocks: the sender must first resynchronize it")]
    NotStarted { image: PathBuf },
    /// A round of changed blocks could not be applied to the volume replica.
    #[error(transparent)]
    Round(#[from] ApplyError),
    /// An I/O operation failed, for example because the disk is full.
    #[error(transparent)]
    Failed(#[from] VolumeIoError),
}

/// The result of receiving one round of changed blocks into a volume replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceivedRound {
    pub summary: VolumeRoundStats,
    /// Whether this round of blocks completed a volume snapshot, which [`LocalReplica::commit`] can now
    /// commit.
    pub completes_snapshot: bool,
}

/// A volume replica in its own directory. It holds one complete snapshot of the volume, or none yet.
///
/// The replica stays locked while this value lives.
#[derive(Debug)]
pub struct LocalReplica {
    files: ReplicaFiles,
    max_bytes: u64,
    /// Whether the replica's disk image holds a complete snapshot of the volume.
    has_snapshot: bool,
    /// Number of the next round of blocks expected from the volume's sender, or `None` until
    /// [`LocalReplica::start_resync`] is called.
    next_round: Option<u64>,
    /// Receives the blocks of the volume snapshot that is being transferred.
    arriving: Option<BlockReceiver>,
}

impl LocalReplica {
    /// Opens the volume replica in the existing directory `dir`. Completes a snapshot commit that a crash
    /// interrupted, and discards a partially received snapshot.
    ///
    /// `max_bytes` is the maximum volume size. While a snapshot is being received, the replica can use twice
    /// that much disk space.
    ///
    /// # Errors
    /// Fails if the replica is already open, if a commit must be completed while the image is mounted, or on
    /// I/O errors.
    pub fn open(dir: &Path, max_bytes: u64) -> Result<Self, VolumeReplicaError> {
        let files =
            ReplicaFiles::lock(dir)?.ok_or_else(|| VolumeReplicaError::Busy { dir: dir.to_owned() })?;
        let mut copy = Self { files, max_bytes, has_snapshot: false, next_round: None, arriving: None };
        copy.recover()?;
        Ok(copy)
    }

    /// Starts resynchronizing the volume replica with a new sender, and discards any incomplete snapshot.
    /// Returns the checksums that the sender needs for [`BlockSender::resync`]: at most 2 MiB, and empty if
    /// there is no snapshot yet. Reads the whole disk image.
    ///
    /// Call this before each sender's first round, and after any error.
    ///
    /// # Errors
    /// Fails if the image is mounted, or on I/O errors.
    ///
    /// [`BlockSender::resync`]: crate::BlockSender::resync
    pub fn start_resync(&mut self) -> Result<Vec<u64>, VolumeReplicaError> {
        (self.next_round, self.arriving) = (None, None);
        self.refuse_mounted()?;
        self.recover()?;
        let sums = if self.has_snapshot {
            let (image, size_bytes) = open(&self.files.image)?;
            checksum_list(&image, &self.files.image, size_bytes)?
        } else {
            Vec::new()
        };
        self.next_round = Some(0);
        Ok(sums)
    }

    /// Receives one round of changed volume blocks without reading past its end. The round from
    /// [`BlockSender::send_final`] completes a volume snapshot.
    ///
    /// # Errors
    /// Fails if the stream is corrupt or invalid, or the disk is full. The replica is then unchanged.
    ///
    /// [`BlockSender::send_final`]: crate::BlockSender::send_final
    pub fn receive(&mut self, round: impl Read) -> Result<ReceivedRound, VolumeReplicaError> {
        // Take both fields, so that a failure discards the snapshot and rejects further rounds.
        let (arriving, number) = (self.arriving.take(), self.next_round.take());
        let number =
            number.ok_or_else(|| VolumeReplicaError::NotStarted { image: self.files.image.clone() })?;
        let taken = self.receive_round(arriving, number, round);
        if taken.is_ok() {
            self.next_round = Some(number + 1);
        } else {
            // Free the staging file's disk space. If this fails, the next resync removes the file.
            let _ = remove(&self.files.arriving);
        }
        taken
    }

    /// Commits the received snapshots of a group of volume replicas atomically: even after a crash, either
    /// all replicas are updated or none. The replicas must be on the same file system.
    ///
    /// # Errors
    /// Fails if a snapshot is incomplete or the disk is full; all replicas are then unchanged. After an I/O
    /// error past the commit point, a replica has no [`LocalReplica::image`] until [`LocalReplica::start_resync`] or
    /// [`LocalReplica::open`] completes the commit.
    pub fn commit(group: &mut [LocalReplica]) -> Result<(), VolumeReplicaError> {
        let Some(first) = group.first() else { return Ok(()) };
        let record = first.files.new_commit_record_path()?;
        let prepared = group.iter_mut().try_for_each(|replica| replica.prepare(&record));
        let decided = prepared.and_then(|()| Ok(write_commit_record(&record)?));
        // Recovery rolls forward if the record exists, and back if it doesn't.
        let recovered: Vec<_> = group.iter_mut().map(Self::finish_commit).collect();
        let recovered: Result<(), VolumeReplicaError> = recovered.into_iter().collect();
        if decided.is_err() || recovered.is_err() {
            group.iter_mut().for_each(|replica| (replica.next_round, replica.arriving) = (None, None));
        }
        decided.and(recovered)?;
        Ok(remove(&record)?)
    }

    /// Returns the path of the volume replica's disk image, if it holds a complete snapshot. Drop the replica
    /// before mounting or renaming the image.
    #[must_use]
    pub fn image(&self) -> Option<PathBuf> {
        self.has_snapshot.then(|| self.files.image.clone())
    }

    fn receive_round(
        &mut self,
        arriving: Option<BlockReceiver>,
        number: u64,
        round: impl Read,
    ) -> Result<ReceivedRound, VolumeReplicaError> {
        let mut arriving = match arriving {
            Some(arriving) => arriving,
            None => self.start_snapshot(number)?,
        };
        let summary = arriving.apply(round)?;
        let completes_snapshot = arriving.is_complete();
        self.arriving = Some(arriving);
        Ok(ReceivedRound { summary, completes_snapshot })
    }

    fn start_snapshot(&self, round: u64) -> Result<BlockReceiver, VolumeReplicaError> {
        let size_bytes = if self.has_snapshot { open(&self.files.image)?.1 } else { 0 };
        Ok(BlockReceiver::open_at_round(&self.files.arriving, self.max_bytes, size_bytes, round)?)
    }

    fn prepare(&mut self, record: &Path) -> Result<(), VolumeReplicaError> {
        let incomplete = || ApplyError::Incomplete { image: self.files.image.clone() };
        let mut arriving = self.arriving.take().ok_or_else(incomplete)?;
        arriving.finish()?;
        Ok(self.files.prepare(self.has_snapshot.then(|| arriving.received()), record)?)
    }

    /// Fails if the image is gone, since the sender would go on sending only changes.
    fn finish_commit(&mut self) -> Result<(), VolumeReplicaError> {
        self.recover()?;
        open(&self.files.image)?;
        Ok(())
    }

    fn recover(&mut self) -> Result<(), VolumeReplicaError> {
        self.has_snapshot = false;
        // Check only if there is something to write, because a volume that was just unmounted may still be
        // attached.
        if self.files.has_pending_commit()? {
            self.refuse_mounted()?;
        }
        self.has_snapshot = self.files.recover()?;
        Ok(())
    }

    fn refuse_mounted(&self) -> Result<(), VolumeReplicaError> {
        let image = &self.files.image;
        if image.exists() && LoopDevice::find(image)?.is_some() {
            return Err(VolumeReplicaError::Mounted { image: image.clone() });
        }
        Ok(())
    }
}
