//! A volume replica: a copy of a volume that is in use on another node, updated one snapshot at a
//! time.
//!
//! A snapshot is the content of the source volume while it is frozen. It arrives in rounds of
//! changed blocks, of which only the last requires the freeze. The replica switches to the snapshot
//! once all rounds are on disk and the snapshots of all of the task's volumes (its consistency
//! group) are committed together.
//!
//! A *session* is the transfer from one sender. The replica and a sender share a *link* if both
//! have tracked their writes since they last compared their blocks, so that they can find their
//! differences without reading the volume ([`crate::link`]).

use std::io::{Read, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use thiserror::Error;

use crate::allocation::allocate;
use crate::blocks::{BLOCK_BYTES, BlockSet};
use crate::error::{VolumeIoError, failed};
use crate::image::remove_if_present;
use crate::image_writer::ImageWriter;
use crate::link::{FileStamp, LinkId, ReplicaLink};
use crate::loop_device::LoopDevice;
use crate::replica_files::{ReplicaFiles, exists, rename, write_commit_record};
use crate::source::{BlockSender, SendError};
use crate::target::{ApplyError, BlockReceiver};
use crate::undo::UndoLog;
use crate::{VolumeRoundStats, baseline};

/// An error while opening a volume replica or applying a round of changed blocks to it.
#[derive(Debug, Error)]
pub enum VolumeReplicaError {
    /// The volume replica's directory is locked, because the replica is already open.
    #[error(
        "the volume replica in {dir} is already open in this or another process; close it first"
    )]
    Busy { dir: PathBuf },
    /// The volume replica's disk image is mounted as a volume.
    #[error("cannot update volume replica {image} while it is mounted; unmount it first")]
    Mounted { image: PathBuf },
    /// A round of changed blocks arrived without a prior [`LocalReplica::start_resync`], so the
    /// sender may have skipped blocks that the volume replica lacks.
    #[error(
        "volume replica {image} cannot accept changed blocks: the sender must first resynchronize \
         it"
    )]
    NotStarted { image: PathBuf },
    #[error("another program has modified or deleted volume replica {image}")]
    Modified { image: PathBuf },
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
    /// Whether this round of blocks completed a volume snapshot, which [`LocalReplica::commit`] can
    /// now commit.
    pub completes_snapshot: bool,
}

/// A volume replica in its own directory. It holds one complete snapshot of the volume, or none
/// yet.
///
/// The replica stays locked while this value lives.
#[derive(Debug)]
pub struct LocalReplica {
    files: ReplicaFiles,
    max_bytes: u64,
    /// Whether the replica's disk image holds a complete snapshot of the volume.
    has_snapshot: bool,
    link: ReplicaLink,
    /// `None` until [`LocalReplica::start_resync`], and after an error.
    session: Option<Session>,
    is_paced: bool,
}

/// The transfer from one sender.
#[derive(Debug)]
struct Session {
    /// Takes effect with the first commit.
    link: LinkId,
    next_round: u64,
    /// Set while a snapshot is arriving.
    receiver: Option<BlockReceiver>,
}

/// Completes or undoes an interrupted snapshot of a former replica, so that its image can be used.
///
/// # Errors
/// Fails if the replica is open, or on I/O errors.
pub fn recover_replica(dir: &Path) -> Result<(), VolumeReplicaError> {
    let files = lock(dir)?;
    // A volume that was just unmounted may still be attached.
    if files.needs_recovery()? {
        refuse_attached(&files.image)?;
    }
    files.recover()?;
    Ok(())
}

impl LocalReplica {
    /// Opens the replica in the existing directory `dir`, and recovers from an interrupted
    /// snapshot. The received part of a first snapshot is kept.
    ///
    /// `max_bytes` is the maximum volume size. While a snapshot is being received, the replica can
    /// use twice that much disk space.
    ///
    /// # Errors
    /// Fails if the replica is already open or mounted, or on I/O errors.
    pub fn open(dir: &Path, max_bytes: u64, link: ReplicaLink) -> Result<Self, VolumeReplicaError> {
        let files = lock(dir)?;
        refuse_attached(&files.image)?;
        refuse_attached(&files.arriving)?;

        let has_snapshot = exists(&files.image)?;
        let mut replica =
            Self { files, max_bytes, has_snapshot, link, session: None, is_paced: false };
        replica.reset()?;
        Ok(replica)
    }

    /// Makes the replica's image thick, as [`allocate`] does.
    ///
    /// # Errors
    /// As for [`allocate`]. The replica stays usable.
    pub fn allocate(&self, size_bytes: u64, spare_bytes: u64) -> Result<(), VolumeIoError> {
        let was_modified = self.is_modified_by_others();
        let allocated = allocate(self.path(), size_bytes, spare_bytes);
        if !was_modified {
            self.restamp();
        }
        allocated
    }

    /// Treats the image as a mere base for the next snapshot, which then needs no undo log.
    ///
    /// # Errors
    /// Fails if an incomplete snapshot can't be undone, or the image can't be renamed or reopened.
    /// Call [`Self::start_resync`] before any further use.
    pub fn forget_snapshot(&mut self) -> Result<(), VolumeReplicaError> {
        if self.has_snapshot {
            self.reset()?;
            rename(&self.files.image, &self.files.arriving)?;
            self.reset()?;
        }
        Ok(())
    }

    /// Undoes any incomplete snapshot, and starts a session. Writes to `out` the baseline, which
    /// tells [`BlockSender::resync`] what this replica already has. Writing the baseline reads the
    /// whole image, unless this replica shares the sender's [`BlockSender::link`].
    ///
    /// Call this before each sender's first round, and after any error.
    ///
    /// # Errors
    /// Fails if the undo fails, the image can't be read, or writing to `out` fails. The replica
    /// then accepts no rounds until a later call succeeds.
    pub fn start_resync(
        &mut self,
        sender_link: Option<LinkId>,
        out: &mut impl Write,
    ) -> Result<(), VolumeReplicaError> {
        self.reset()?;

        // With a shared link, the sender needs only the list of blocks that were written here since
        // the last commit. Otherwise it needs the checksums of all blocks, and that comparison
        // starts a new link.
        let replica_link = self.link.lock().id;
        let session_link = if let Some(link) = sender_link
            && replica_link == Some(link)
        {
            let diverged = self.link.lock().diverged.clone();
            baseline::write_diverged(out, link, &diverged)
                .map_err(failed("send the changes of", self.path()))?;
            link
        } else {
            self.link.lock().id = None;
            let link = LinkId::random();
            baseline::write_checksums(out, link, self.path())?;
            link
        };

        self.session = Some(Session { link: session_link, next_round: 0, receiver: None });
        Ok(())
    }

    /// Makes the following rounds sync often. That is slower, but tasks on the same disk would
    /// otherwise wait for many megabytes in each fsync(2).
    pub fn set_paced(&mut self, is_paced: bool) {
        self.is_paced = is_paced;
    }

    /// Receives one round of changed volume blocks without reading past its end. The round from
    /// [`BlockSender::send_final`] completes a volume snapshot.
    ///
    /// # Errors
    /// Fails if the stream is corrupt or invalid, or the disk is full. The replica keeps its last
    /// snapshot.
    pub fn receive(&mut self, round: impl Read) -> Result<ReceivedRound, VolumeReplicaError> {
        self.write_in_session(|replica, session| {
            let receiver = match &mut session.receiver {
                Some(receiver) => receiver,
                None => session.receiver.insert(replica.start_snapshot(session.next_round)?),
            };
            receiver.set_paced(replica.is_paced);

            let summary = receiver.apply(round)?;
            session.next_round += 1;
            Ok(ReceivedRound { summary, completes_snapshot: receiver.is_complete() })
        })
    }

    /// Returns the ranges of the file at [`Self::path`] that the commit will zero. The rest can be
    /// verified now. Unless a commit follows, the next sender compares checksums.
    pub fn prepare_verification(&self) -> Vec<Range<u64>> {
        self.link.lock().id = None;
        let receiver = self.session.as_ref().and_then(|session| session.receiver.as_ref());
        receiver.map(|receiver| receiver.holes().runs().collect()).unwrap_or_default()
    }

    /// Commits the received snapshots of a group of volume replicas atomically: even after a crash,
    /// no two have different snapshots. The replicas must be on the same file system.
    ///
    /// # Errors
    /// Fails if a snapshot is incomplete, or on I/O errors.
    pub fn commit(group: &mut [LocalReplica]) -> Result<(), VolumeReplicaError> {
        let committed = Self::try_commit(group);
        for replica in group {
            if committed.is_ok() {
                tracing::debug!(image = ?replica.files.image, "committed a replica's snapshot");
            } else {
                replica.reset_after_error();
            }
        }
        committed
    }

    /// Returns the path of the volume replica's disk image, if it has a snapshot.
    #[must_use]
    pub fn image(&self) -> Option<PathBuf> {
        self.has_snapshot.then(|| self.files.image.clone())
    }

    /// Returns the file that receives the blocks. A commit may rename it, but doesn't replace it.
    #[must_use]
    pub fn path(&self) -> &Path {
        if self.has_snapshot { &self.files.image } else { &self.files.arriving }
    }

    /// Starts tracking `device`, from which this replica will be mounted at `dir`.
    ///
    /// # Errors
    /// Returns `Track` if the kernel can't trace the device's writes, and `Failed` if the image
    /// can't be opened or the device can't be queried.
    pub fn prepare_sender(
        &self,
        device: &LoopDevice,
        dir: &Path,
    ) -> Result<BlockSender, SendError> {
        BlockSender::before_mount(self.path(), &self.files.image, dir, device)
    }

    /// Passes the link to the result of [`Self::prepare_sender`], between the commit and the mount.
    ///
    /// # Errors
    /// Fails if the image's size can't be read. The link is then lost, so the next resync compares
    /// checksums.
    pub fn promote(&self, sender: &mut BlockSender) -> Result<(), SendError> {
        sender.inherit(self.link.lock().id.take())
    }

    /// Syncs and commits the group's snapshots. On an error, the caller must reset the replicas.
    fn try_commit(group: &mut [LocalReplica]) -> Result<(), VolumeReplicaError> {
        // Holes are ranges that the new snapshot has zeroed. They are punched only by the commit.
        let pending_holes =
            group.iter_mut().map(Self::sync_snapshot).collect::<Result<Vec<_>, _>>()?;

        // A frozen task may be waiting, so avoid the syncs of a two-phase commit where possible. A
        // single replica with no holes to punch commits atomically, and replicas without an earlier
        // snapshot can't be left with a mix of old and new.
        let is_atomic = group.len() == 1 && pending_holes[0].is_empty();
        let is_first_snapshot = group.iter().all(|replica| !replica.has_snapshot);
        if is_atomic || is_first_snapshot {
            for replica in group.iter() {
                replica.files.roll_forward()?;
            }
            for replica in group.iter_mut() {
                replica.finish_commit()?;
            }
            return Ok(());
        }

        Self::commit_in_two_phases(group, &pending_holes)
    }

    /// Commits the group's synced snapshots so that a crash leaves all of them or none.
    ///
    /// Each replica is first pointed to a commit record, a file that doesn't exist yet. Crash
    /// recovery keeps a replica's new snapshot only if that file exists, so creating the file
    /// commits all replicas at once.
    fn commit_in_two_phases(
        group: &mut [LocalReplica],
        pending_holes: &[BlockSet],
    ) -> Result<(), VolumeReplicaError> {
        let record = group[0].files.new_commit_record_path()?;
        for (replica, holes) in group.iter().zip(pending_holes) {
            replica.files.prepare(holes, &record)?;
        }
        write_commit_record(&record)?;
        for replica in group {
            replica.finish_commit()?;
        }
        Ok(remove_if_present(&record)?)
    }

    /// Finishes receiving the snapshot, and returns the holes that are yet to be punched in it.
    fn sync_snapshot(&mut self) -> Result<BlockSet, VolumeReplicaError> {
        self.write_in_session(|replica, session| {
            let incomplete = || ApplyError::Incomplete { image: replica.files.image.clone() };
            let mut receiver = session.receiver.take().ok_or_else(incomplete)?;
            receiver.finish()?;
            Ok(receiver.holes())
        })
    }

    fn finish_commit(&mut self) -> Result<(), VolumeReplicaError> {
        self.has_snapshot = self.files.recover()?;
        if !self.has_snapshot {
            return Err(VolumeReplicaError::Modified { image: self.files.image.clone() });
        }
        self.restamp();

        let mut link = self.link.lock();
        link.id = self.session.as_ref().map(|session| session.link);
        link.diverged = BlockSet::default();
        Ok(())
    }

    fn start_snapshot(&self, round: u64) -> Result<BlockReceiver, VolumeIoError> {
        let image = ImageWriter::open(self.path())?;
        let undo =
            if self.has_snapshot { Some(UndoLog::create(&self.files.undo, &image)?) } else { None };
        Ok(BlockReceiver::at_round(image, undo, self.max_bytes, round))
    }

    /// Runs a step that may write to the image. A failure ends the session.
    fn write_in_session<T>(
        &mut self,
        step: impl FnOnce(&Self, &mut Session) -> Result<T, VolumeReplicaError>,
    ) -> Result<T, VolumeReplicaError> {
        let image = self.files.image.clone();
        let Some(mut session) = self.session.take() else {
            return Err(VolumeReplicaError::NotStarted { image });
        };

        // If another program has written to the image, our list of written blocks is incomplete.
        // Drop the link, so that the next session compares checksums.
        let result = if self.is_modified_by_others() {
            self.link.lock().id = None;
            Err(VolumeReplicaError::Modified { image })
        } else {
            step(self, &mut session)
        };
        // Record the image's new state, so that this step's writes don't count as foreign.
        self.restamp();

        if result.is_ok() {
            self.session = Some(session);
        } else {
            self.reset_after_error();
        }
        result
    }

    /// Only logs a failed reset, because `start_resync` repeats it before the next session.
    fn reset_after_error(&mut self) {
        if let Err(error) = self.reset() {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "failed to return a volume replica to its last snapshot"
            );
        }
    }

    /// Ends the session, and returns to the last committed snapshot.
    fn reset(&mut self) -> Result<(), VolumeIoError> {
        self.session = None;
        if self.is_modified_by_others() {
            self.link.lock().id = None;
        }
        self.has_snapshot = self.files.recover()?;

        let path = self.path();
        let mut image =
            if exists(path)? { ImageWriter::open(path)? } else { ImageWriter::create(path)? };
        image.set_len(image.size_bytes().next_multiple_of(BLOCK_BYTES))?;
        self.link.lock().stamp = FileStamp::of(path);
        Ok(())
    }

    fn is_modified_by_others(&self) -> bool {
        FileStamp::of(self.path()).is_none_or(|now| self.link.lock().stamp != Some(now))
    }

    /// Accepts the changes that this replica has just made.
    fn restamp(&self) {
        let now = FileStamp::of(self.path());
        let mut link = self.link.lock();
        // The writes have missed a file that has replaced the image meanwhile.
        link.stamp = now.filter(|now| link.stamp.is_some_and(|before| before.inode == now.inode));
    }
}

fn lock(dir: &Path) -> Result<ReplicaFiles, VolumeReplicaError> {
    ReplicaFiles::lock(dir)?.ok_or_else(|| VolumeReplicaError::Busy { dir: dir.to_owned() })
}

fn refuse_attached(image: &Path) -> Result<(), VolumeReplicaError> {
    if image.exists() && LoopDevice::find(image)?.is_some() {
        return Err(VolumeReplicaError::Mounted { image: image.to_owned() });
    }
    Ok(())
}
