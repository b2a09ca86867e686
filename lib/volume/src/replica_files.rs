//! The files of a volume replica, and the crash-safe commit of a snapshot.
//!
//! ```text
//! first snapshot     rounds -> arriving                       commit: rename it to image
//! later snapshots    rounds -> image, old blocks -> undo      commit: punch the holes, delete undo
//! ```
//!
//! A commit of several steps, or of several replicas, has two phases. First each replica is
//! *prepared*: its snapshot is synced, and a symlink named `decision` points to the group's commit
//! record, which doesn't exist yet. Creating that one file commits all replicas. Recovery therefore
//! works on each replica alone: it rolls forward if the symlink resolves, and back otherwise.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::blocks::BlockSet;
use crate::error::{VolumeIoError, failed};
use crate::image::{remove_if_present, sync_parent};
use crate::image_writer::ImageWriter;
use crate::undo;

/// The files in a volume replica's directory, which stays locked while this value lives.
#[derive(Debug)]
pub(crate) struct ReplicaFiles {
    lock: File,
    /// Holds one complete snapshot of the volume, together with `undo` if that exists.
    pub(crate) image: PathBuf,
    /// Takes the place of `image` until there is a snapshot. It may contain anything.
    pub(crate) arriving: PathBuf,
    pub(crate) undo: PathBuf,
    /// A bitmap of the blocks that the prepared snapshot frees.
    holes: PathBuf,
    /// Symlink to the commit record, a file shared by all volume replicas that are committed
    /// together. The staged volume snapshot counts as committed once that file exists.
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

        let [image, arriving, undo, holes, decision] =
            ["image", "arriving", "undo", "holes", "decision"].map(|name| dir.join(name));
        Ok(Some(Self { lock, image, arriving, undo, holes, decision }))
    }

    /// Whether [`Self::recover`] would write to the image.
    pub(crate) fn needs_recovery(&self) -> Result<bool, VolumeIoError> {
        Ok(exists(&self.undo)? || exists(&self.holes)?)
    }

    /// Completes a committed snapshot, or undoes an uncommitted one. Returns whether the replica
    /// has one.
    pub(crate) fn recover(&self) -> Result<bool, VolumeIoError> {
        if exists(&self.decision)? {
            self.roll_forward()?;
        } else if self.needs_recovery()? {
            self.roll_back()?;
        }

        if self.decision.is_symlink() {
            // Remove the symlink durably, so that it can't commit the next snapshot.
            remove_if_present(&self.decision)?;
            sync_parent(&self.decision)?;
        }

        let has_snapshot = exists(&self.image)?;
        if has_snapshot {
            remove_if_present(&self.arriving)?;
        }
        Ok(has_snapshot)
    }

    /// Commits a synced snapshot. Without holes, that is atomic.
    pub(crate) fn roll_forward(&self) -> Result<(), VolumeIoError> {
        if exists(&self.arriving)? {
            return rename(&self.arriving, &self.image);
        }

        if exists(&self.holes)? && exists(&self.image)? {
            let holes = fs::read(&self.holes).map_err(failed("read", &self.holes))?;
            let mut image = ImageWriter::open(&self.image)?;
            image.punch(&BlockSet::from_bytes(&holes))?;
            image.sync()?;
        }
        self.remove_logs()
    }

    fn roll_back(&self) -> Result<(), VolumeIoError> {
        if exists(&self.undo)? && exists(&self.image)? {
            undo::roll_back(&self.undo, &self.image)?;
        }
        self.remove_logs()
    }

    /// Must be durable before the image changes again.
    fn remove_logs(&self) -> Result<(), VolumeIoError> {
        remove_if_present(&self.holes)?;
        remove_if_present(&self.undo)?;
        sync_parent(&self.undo)
    }

    /// Makes a synced snapshot count as committed as soon as the file `record` exists.
    pub(crate) fn prepare(&self, holes: &BlockSet, record: &Path) -> Result<(), VolumeIoError> {
        if !holes.is_empty() {
            fs::write(&self.holes, holes.to_bytes()).map_err(failed("write", &self.holes))?;
            File::open(&self.holes)
                .and_then(|file| file.sync_all())
                .map_err(failed("sync", &self.holes))?;
        }

        symlink(record, &self.decision).map_err(failed("create", &self.decision))?;
        sync_parent(&self.decision)
    }

    /// Returns a unique path in the volume replica's directory for a commit record, the file whose
    /// creation commits a group's snapshots. No replica left from an earlier commit can already
    /// point to it.
    pub(crate) fn new_commit_record_path(&self) -> Result<PathBuf, VolumeIoError> {
        let unique = RandomState::new().hash_one(std::process::id());
        let record = self.image.with_file_name(format!("commit-{unique:016x}"));
        std::path::absolute(&record).map_err(failed("resolve", &record))
    }
}

impl Drop for ReplicaFiles {
    fn drop(&mut self) {
        // Unlock explicitly: a child process between fork and exec may share the descriptor. This
        // can't fail.
        let _ = flock(&self.lock, FlockOperation::Unlock);
    }
}

/// Creates the commit record: an empty file whose existence commits the staged snapshot of every
/// volume replica that was prepared with its path.
pub(crate) fn write_commit_record(record: &Path) -> Result<(), VolumeIoError> {
    File::create_new(record).and_then(|file| file.sync_all()).map_err(failed("create", record))?;
    sync_parent(record)
}

pub(crate) fn exists(path: &Path) -> Result<bool, VolumeIoError> {
    path.try_exists().map_err(failed("stat", path))
}

/// Renames a file and syncs its directory, so that the rename is durable.
pub(crate) fn rename(from: &Path, to: &Path) -> Result<(), VolumeIoError> {
    fs::rename(from, to).map_err(failed("rename", from))?;
    sync_parent(to)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::BlockReceiver;
    use crate::stream::{RecordWriter, StreamRecord};

    const MIB: u64 = 1 << 20;

    /// The stage that a snapshot has reached when the machine crashes.
    #[derive(Debug, Clone, Copy)]
    enum CrashPoint {
        Arriving,
        /// The undo log ends with half a record.
        Logging,
        Prepared,
        /// The group's commit record exists, perhaps in another replica's directory.
        Decided,
        RolledForward,
    }

    /// Encodes a complete snapshot as a stream.
    fn snapshot_stream(size_bytes: u64, records: &[StreamRecord<'_>]) -> Vec<u8> {
        let mut stream = Vec::new();
        let mut writer = RecordWriter::new(&mut stream);
        writer.write(StreamRecord::Start { round: 0, size_bytes }).unwrap();
        for record in records.iter() {
            writer.write(*record).unwrap();
        }

        writer.finish(true).unwrap();
        stream
    }

    fn content(size_bytes: u64, parts: &[(u64, u8)]) -> Vec<u8> {
        let file = tempfile::tempfile().unwrap();
        file.set_len(size_bytes).unwrap();
        for (offset, byte) in parts.iter() {
            file.write_all_at(&[*byte; 8192], *offset).unwrap();
        }

        let mut content = vec![0; usize::try_from(size_bytes).unwrap()];
        file.read_exact_at(&mut content, 0).unwrap();
        content
    }

    /// Crashes a replica while it commits its second snapshot, and returns its image after
    /// recovery.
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

        let image = ImageWriter::open(&files.image).unwrap();
        let undo = undo::UndoLog::create(&files.undo, &image).unwrap();
        let mut target = BlockReceiver::at_round(image, Some(undo), 8 * MIB, 0);
        let hole = StreamRecord::Hole { offset: MIB, bytes: 8192 };
        let second =
            snapshot_stream(5 * MIB, &[data(0, &[2; 8192]), hole, data(4 * MIB, &[2; 8192])]);
        target.apply(&second[..]).unwrap();
        target.finish().unwrap();

        let record = files.new_commit_record_path().unwrap();
        let holes = target.holes();
        let prepare = || files.prepare(&holes, &record).unwrap();
        let decide = || {
            prepare();
            write_commit_record(&record).unwrap();
        };

        match crash {
            CrashPoint::Arriving => {}
            CrashPoint::Prepared => prepare(),
            CrashPoint::Decided => decide(),
            CrashPoint::Logging => {
                let log = fs::read(&files.undo).unwrap();
                fs::write(&files.undo, [&log, &second[32..5000]].concat()).unwrap();
            }
            CrashPoint::RolledForward => {
                decide();
                files.roll_forward().unwrap();
            }
        }

        drop(files);
        let files = ReplicaFiles::lock(place.path()).unwrap().unwrap();
        assert!(files.recover().unwrap());
        assert!(
            !files.arriving.exists()
                && !files.needs_recovery().unwrap()
                && !files.decision.is_symlink()
        );

        fs::read(&files.image).unwrap()
    }

    #[test]
    fn crash_leaves_one_complete_snapshot() {
        let first = content(4 * MIB, &[(0, 1), (MIB, 1), (3 * MIB, 1)]);
        let second = content(5 * MIB, &[(0, 2), (3 * MIB, 1), (4 * MIB, 2)]);
        for crash in [CrashPoint::Arriving, CrashPoint::Logging, CrashPoint::Prepared] {
            assert!(image_after_crash(crash) == first, "{crash:?}");
        }

        for crash in [CrashPoint::Decided, CrashPoint::RolledForward] {
            assert!(image_after_crash(crash) == second, "{crash:?}");
        }
    }

    #[test]
    fn changes_do_not_replace_an_image_that_is_deleted_during_the_commit() {
        let dir = tempfile::tempdir().unwrap();
        let files = ReplicaFiles::lock(dir.path()).unwrap().unwrap();
        let record = files.new_commit_record_path().unwrap();
        undo::UndoLog::create(&files.undo, &ImageWriter::create(&files.image).unwrap()).unwrap();
        files.prepare(&BlockSet::full(4096), &record).unwrap();
        write_commit_record(&record).unwrap();

        fs::remove_file(&files.image).unwrap();

        assert!(!files.recover().unwrap());
        assert!(!files.needs_recovery().unwrap());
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
