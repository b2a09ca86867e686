//! The on-disk files of a volume replica, and the crash-safe commit of a received snapshot into its disk
//! image.
//!
//! An incoming snapshot is staged next to the image, in a sparse file that has each block at its final
//! offset. Once that file is synced, renaming it commits the snapshot. For the first snapshot there is no
//! earlier image to protect, so the staging file becomes the image.
//!
//! ```text
//! rounds -> arriving --rename--> image                                              first snapshot
//!           arriving --rename--> arrived (block bitmap in `blocks`) --> image       later snapshots
//! ```
//!
//! After a crash, the file `arrived` is replayed into the image from the start. The replay is idempotent.
//!
//! The replicas of a consistency group change together, with a two-phase commit. First each is *prepared*:
//! its snapshot is synced, and a symlink named `decision` points to the group's commit record, which doesn't
//! exist yet. Creating that one file commits all replicas. Recovery therefore works on each replica alone: it
//! renames the staging file if the symlink resolves, and removes it otherwise.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::blocks::BlockSet;
use crate::error::{VolumeIoError, failed};
use crate::extents::{Extent, Extents};
use crate::image::sync_parent;
use crate::image_reader::{ImageReader, drop_page_cache};
use crate::image_writer::ImageWriter;
use crate::stream::StreamRecord;

/// The files in a volume replica's directory, which stays locked while this value lives.
#[derive(Debug)]
pub(crate) struct ReplicaFiles {
    lock: File,
    /// The volume replica's disk image. It holds one complete snapshot of the volume, except while a newer,
    /// committed snapshot is being written into it.
    pub(crate) image: PathBuf,
    /// Staging file for the blocks of the next volume snapshot that have been received so far.
    pub(crate) arriving: PathBuf,
    /// File with the changed blocks of a committed volume snapshot that is not fully written to the replica's
    /// disk image yet.
    arrived: PathBuf,
    /// File with a bitmap of the blocks that the committed volume snapshot changes, to data or to holes.
    blocks: PathBuf,
    /// Symlink to the commit record, a file shared by all volume replicas that are committed together. The
    /// staged volume snapshot counts as committed once that file exists.
    decision: PathBuf,
}

impl ReplicaFiles {
    /// Locks a volume replica's directory. Returns `None` if it is already locked.
    pub(crate) fn lock(dir: &Path) -> Result<Option<Self>, VolumeIoError> {
        let lock = File::open(dir).map_err(failed("open", dir))?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => return Ok(None),
            result => result.map_err(failed("lock", dir))?,
        }
        let [image, arriving, arrived, blocks, decision] =
            ["image", "arriving", "arrived", "blocks", "decision"].map(|name| dir.join(name));
        Ok(Some(Self { lock, image, arriving, arrived, blocks, decision }))
    }

    /// Whether a committed volume snapshot still has to be written to the replica's disk image.
    pub(crate) fn has_pending_commit(&self) -> Result<bool, VolumeIoError> {
        Ok(exists(&self.arrived)? || exists(&self.decision)?)
    }

    /// Finishes applying a committed volume snapshot, or discards an uncommitted one. Returns whether the
    /// replica has a disk image.
    pub(crate) fn recover(&self) -> Result<bool, VolumeIoError> {
        if exists(&self.decision)? && exists(&self.arriving)? {
            // Changed blocks alone must not take the place of an image that somebody has deleted.
            rename(&self.arriving, if exists(&self.blocks)? { &self.arrived } else { &self.image })?;
        }
        if self.decision.is_symlink() {
            // Remove the symlink durably, so that it can't commit the next staged snapshot.
            remove(&self.decision)?;
            sync_parent(&self.decision)?;
        }
        if !exists(&self.image)? {
            remove(&self.arrived)?;
        } else if exists(&self.arrived)? {
            self.replay_committed()?;
        }
        remove(&self.arriving)?;
        exists(&self.image)
    }

    /// First phase of the two-phase commit of a staged volume snapshot, which must be synced. It consists of
    /// `changed_blocks`, or is the first one. The snapshot is committed as soon as the file `record` exists. The
    /// contents of the replica's disk image are not changed.
    pub(crate) fn prepare(
        &self,
        changed_blocks: Option<&BlockSet>,
        record: &Path,
    ) -> Result<(), VolumeIoError> {
        if let Some(blocks) = changed_blocks {
            self.reserve(blocks)?;
            fs::write(&self.blocks, blocks.to_bytes()).map_err(failed("write", &self.blocks))?;
            File::open(&self.blocks)
                .and_then(|file| file.sync_all())
                .map_err(failed("sync", &self.blocks))?;
        } else {
            remove(&self.blocks)?;
        }

        symlink(record, &self.decision).map_err(failed("create", &self.decision))?;
        sync_parent(&self.decision)
    }

    /// Returns a unique path in the volume replica's directory for a commit record, the file whose creation
    /// commits a group's snapshots. No replica left from an earlier commit can already point to it.
    pub(crate) fn new_commit_record_path(&self) -> Result<PathBuf, VolumeIoError> {
        let unique = RandomState::new().hash_one(std::process::id());
        let record = self.image.with_file_name(format!("commit-{unique:016x}"));
        std::path::absolute(&record).map_err(failed("resolve", &record))
    }

    /// Reserves the space that the replica's disk image will need for a staged volume snapshot, so that a
    /// full disk is detected while the snapshot can still be rejected.
    fn reserve(&self, blocks: &BlockSet) -> Result<(), VolumeIoError> {
        let mut image = ImageWriter::open(&self.image)?;
        let (arriving, size_bytes) = open(&self.arriving)?;
        let mut extents = Extents::new(&arriving, size_bytes);
        while let Some(extent) = extents.next(blocks).map_err(failed("find holes in", &self.arriving))? {
            if let Extent::Data(range) = extent
                && let Err(full) = image.reserve(range)
            {
                self.release_reserved(&mut image, blocks)?;
                return Err(full);
            }
        }
        Ok(())
    }

    /// Releases the disk space reserved for those of `blocks` that are holes in the volume replica's disk
    /// image.
    fn release_reserved(&self, image: &mut ImageWriter, blocks: &BlockSet) -> Result<(), VolumeIoError> {
        let (file, size_bytes) = open(&self.image)?;
        // Reserved space is reported as a hole only if its zero pages aren't in the page cache.
        drop_page_cache(&file, &self.image, None)?;
        let mut extents = Extents::new(&file, size_bytes);
        while let Some(extent) = extents.next(blocks).map_err(failed("find holes in", &self.image))? {
            if let Extent::Hole(range) = extent {
                image.write(StreamRecord::Hole { offset: range.start, bytes: range.end - range.start })?;
            }
        }
        // Truncating to the current size frees space reserved beyond the end of the file.
        image.set_len(size_bytes)
    }

    /// Writes the committed volume snapshot into the replica's disk image.
    fn replay_committed(&self) -> Result<(), VolumeIoError> {
        let blocks = fs::read(&self.blocks).map_err(failed("read", &self.blocks))?;
        let blocks = BlockSet::from_bytes(&blocks);
        let (arrived, size_bytes) = open(&self.arrived)?;
        let mut image = ImageWriter::open(&self.image)?;
        image.set_len(size_bytes)?;
        let mut reader = ImageReader::new(&arrived, &self.arrived, size_bytes);
        while let Some(record) = reader.next(&blocks)? {
            image.write(record)?;
        }
        image.sync()?;
        remove(&self.arrived)?;
        // The removal must be durable before the next snapshot overwrites the block bitmap.
        sync_parent(&self.arrived)
    }
}

impl Drop for ReplicaFiles {
    fn drop(&mut self) {
        // Unlock explicitly: a child process between fork and exec may share the descriptor. This can't fail.
        let _ = flock(&self.lock, FlockOperation::Unlock);
    }
}

/// Creates the commit record: an empty file whose existence commits the staged snapshot of every volume
/// replica that was prepared with its path.
pub(crate) fn write_commit_record(record: &Path) -> Result<(), VolumeIoError> {
    File::create_new(record).and_then(|file| file.sync_all()).map_err(failed("create", record))?;
    sync_parent(record)
}

/// Opens a volume's disk image for reading and returns it with its size in bytes.
pub(crate) fn open(path: &Path) -> Result<(File, u64), VolumeIoError> {
    let file = File::open(path).map_err(failed("open", path))?;
    let size_bytes = file.metadata().map_err(failed("stat", path))?.len();
    Ok((file, size_bytes))
}

fn exists(path: &Path) -> Result<bool, VolumeIoError> {
    path.try_exists().map_err(failed("stat", path))
}

/// Removes a file. Succeeds if it doesn't exist.
pub(crate) fn remove(path: &Path) -> Result<(), VolumeIoError> {
    match fs::remove_file(path) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(failed("remove", path)),
    }
}

/// Renames a file and syncs its directory, so that the rename is durable.
fn rename(from: &Path, to: &Path) -> Result<(), VolumeIoError> {
    fs::rename(from, to).map_err(failed("rename", from))?;
    sync_parent(to)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::BlockReceiver;
    use crate::stream::RecordWriter;

    const MIB: u64 = 1 << 20;

    /// The stage that a snapshot has reached when the machine crashes.
    #[derive(Debug, Clone, Copy)]
    enum CrashPoint {
        Arriving,
        Prepared,
        /// The group's commit record exists, perhaps in another replica's directory.
        Decided,
        /// This many records of the snapshot have been written to the image.
        Committed(usize),
        Written,
    }

    /// Encodes a complete snapshot as a stream.
    fn snapshot_stream(size_bytes: u64, records: &[StreamRecord<'_>]) -> Vec<u8> {
        let mut stream = Vec::new();
        let mut writer = RecordWriter::new(&mut stream);
        writer.write(StreamRecord::Start { round: 0, size_bytes }).unwrap();
        records.iter().for_each(|record| writer.write(*record).unwrap());
        writer.finish(true).unwrap();
        stream
    }

    fn content(size_bytes: u64, parts: &[(u64, u8)]) -> Vec<u8> {
        let file = tempfile::tempfile().unwrap();
        file.set_len(size_bytes).unwrap();
        parts.iter().for_each(|(offset, byte)| file.write_all_at(&[*byte; 8192], *offset).unwrap());
        let mut content = vec![0; usize::try_from(size_bytes).unwrap()];
        file.read_exact_at(&mut content, 0).unwrap();
        content
    }

    /// Crashes a replica while it commits its second snapshot, and returns its image after recovery.
    fn image_after_crash(crash: CrashPoint) -> Vec<u8> {
        let place = tempfile::tempdir().unwrap();
        let files = ReplicaFiles::lock(place.path()).unwrap().unwrap();
        let data = |offset, data| StreamRecord::Data { offset, data };
        let first = snapshot_stream(
            4 * MIB,
            &[data(0, &[1; 8192]), data(MIB, &[1; 8192]), data(3 * MIB, &[1; 8192])],
        );
        BlockReceiver::open(&files.arriving, 8 * MIB).unwrap().apply(&first[..]).unwrap();
        rename(&files.arriving, &files.image).unwrap();

        let mut target = BlockReceiver::open_at_round(&files.arriving, 8 * MIB, 4 * MIB, 0).unwrap();
        let hole = StreamRecord::Hole { offset: MIB, bytes: 8192 };
        let second = snapshot_stream(5 * MIB, &[data(0, &[2; 8192]), hole, data(4 * MIB, &[2; 8192])]);
        target.apply(&second[..]).unwrap();
        target.finish().unwrap();
        let record = files.new_commit_record_path().unwrap();
        let prepare = || files.prepare(Some(target.received()), &record).unwrap();
        let decide = || {
            prepare();
            write_commit_record(&record).unwrap();
        };
        match crash {
            CrashPoint::Arriving => {}
            CrashPoint::Prepared => prepare(),
            CrashPoint::Decided => decide(),
            CrashPoint::Committed(parts) => {
                decide();
                rename(&files.arriving, &files.arrived).unwrap();
                let (arrived, size_bytes) = open(&files.arrived).unwrap();
                let mut reader = ImageReader::new(&arrived, &files.arrived, size_bytes);
                let mut image = ImageWriter::open(&files.image).unwrap();
                image.set_len(size_bytes).unwrap();
                for _ in 0..parts {
                    let record = reader.next(target.received()).unwrap().unwrap();
                    image.write(record).unwrap().unwrap();
                }
            }
            CrashPoint::Written => {
                decide();
                files.recover().unwrap();
            }
        }
        drop(files);
        let files = ReplicaFiles::lock(place.path()).unwrap().unwrap();
        assert!(files.recover().unwrap());
        assert!(!files.arriving.exists() && !files.arrived.exists() && !files.decision.is_symlink());
        fs::read(&files.image).unwrap()
    }

    #[test]
    fn crash_leaves_one_complete_snapshot() {
        let first = content(4 * MIB, &[(0, 1), (MIB, 1), (3 * MIB, 1)]);
        let second = content(5 * MIB, &[(0, 2), (3 * MIB, 1), (4 * MIB, 2)]);
        for crash in [CrashPoint::Arriving, CrashPoint::Prepared] {
            assert!(image_after_crash(crash) == first, "{crash:?}");
        }
        for crash in (0..=3).map(CrashPoint::Committed).chain([CrashPoint::Decided, CrashPoint::Written]) {
            assert!(image_after_crash(crash) == second, "{crash:?}");
        }
    }

    #[test]
    fn changes_do_not_replace_an_image_that_is_deleted_during_the_commit() {
        let dir = tempfile::tempdir().unwrap();
        let files = ReplicaFiles::lock(dir.path()).unwrap().unwrap();
        let decide = |changed_blocks| {
            let record = files.new_commit_record_path().unwrap();
            fs::write(&files.arriving, [1; 4096]).unwrap();
            files.prepare(changed_blocks, &record).unwrap();
            write_commit_record(&record).unwrap();
        };
        fs::write(&files.image, [2; 4096]).unwrap();

        let blocks = BlockSet::from_bytes(&[]);
        decide(Some(&blocks));
        fs::remove_file(&files.image).unwrap();
        assert!(!files.recover().unwrap());

        decide(None);
        assert!(files.recover().unwrap());
    }

    #[test]
    fn replica_lock_is_exclusive() {
        let place = tempfile::tempdir().unwrap();
        let files = ReplicaFiles::lock(place.path()).unwrap();
        assert!(files.is_some() && ReplicaFiles::lock(place.path()).unwrap().is_none());
        drop(files);
        assert!(ReplicaFiles::lock(place.path()).unwrap().is_some());
    }
}
