//! The files of a second copy, and how a state that has arrived becomes its image.
//!
//! What comes of a state is kept beside the image, in a sparse file in which each block has the place that it will have in the
//! image. When all of it is on the disk, a new name for that file makes the state count. The first state has nothing to
//! protect: its file becomes the image.
//!
//! ```text
//! rounds -> arriving --rename--> image                                            the first state
//!           arriving --rename--> arrived (its blocks are in `blocks`) --> image   each later one
//! ```
//!
//! After a crash, `arrived` is written into the image once more, from its beginning. That may be repeated as often as needed.
//!
//! The replicas of a consistency group change together, by a two-phase commit. Each is *prepared*: its snapshot is on the disk,
//! and a symbolic link `decision` points to the group's commit record, which doesn't exist yet. Creating that one file commits
//! all of them. So recovery needs to look at one replica only: it renames `arriving` if the link resolves, and else removes it.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::blocks::Blocks;
use crate::failure::{Failure, failed};
use crate::image::sync_parent;
use crate::image_reader::{ImageReader, forget_cached};
use crate::image_writer::ImageWriter;
use crate::pieces::{Piece, Pieces};
use crate::stream::Record;

/// The files in the directory of a copy, which is locked as long as this value lives.
#[derive(Debug)]
pub(crate) struct CopyFiles {
    lock: File,
    /// One whole state, unless `arrived` exists.
    pub(crate) image: PathBuf,
    /// What has come of the next state.
    pub(crate) arriving: PathBuf,
    /// All that the next state changes.
    arrived: PathBuf,
    /// Which blocks of `arrived` count, as content or as holes.
    blocks: PathBuf,
    /// A link to the commit record that decides about `arriving`.
    decision: PathBuf,
}

impl CopyFiles {
    /// Locks a directory. There is no answer if somebody else has locked it.
    pub(crate) fn lock(dir: &Path) -> Result<Option<Self>, Failure> {
        let lock = File::open(dir).map_err(failed("open", dir))?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => return Ok(None),
            result => result.map_err(failed("lock", dir))?,
        }
        let [image, arriving, arrived, blocks, decision] =
            ["image", "arriving", "arrived", "blocks", "decision"].map(|name| dir.join(name));
        Ok(Some(Self { lock, image, arriving, arrived, blocks, decision }))
    }

    /// Whether a state that counts isn't in the image yet, or not completely.
    pub(crate) fn has_arrived(&self) -> Result<bool, Failure> {
        Ok(exists(&self.arrived)? || exists(&self.decision)?)
    }

    /// Brings the files into the order that they have between two states, and says whether there is an image.
    pub(crate) fn recover(&self) -> Result<bool, Failure> {
        if exists(&self.decision)? && exists(&self.arriving)? {
            rename(&self.arriving, if exists(&self.image)? { &self.arrived } else { &self.image })?;
        }
        if self.decision.is_symlink() {
            // Durably: the link must not decide about the next `arriving`.
            remove(&self.decision)?;
            sync_parent(&self.decision)?;
        }
        if exists(&self.arrived)? {
            self.write_arrived()?;
        }
        remove(&self.arriving)?;
        exists(&self.image)
    }

    /// Prepares the snapshot in `arriving`, which is on the disk and consists of these blocks. It counts as soon as the file
    /// `record` exists. The image stays what it was.
    pub(crate) fn prepare(&self, blocks: &Blocks, record: &Path) -> Result<(), Failure> {
        if exists(&self.image)? {
            self.reserve(blocks)?;
            fs::write(&self.blocks, blocks.to_bytes()).map_err(failed("write", &self.blocks))?;
            File::open(&self.blocks)
                .and_then(|file| file.sync_all())
                .map_err(failed("bring to the disk", &self.blocks))?;
        }
        symlink(record, &self.decision).map_err(failed("create", &self.decision))?;
        sync_parent(&self.decision)
    }

    /// A path for a commit record in this directory. No replica is still waiting for a record of that name.
    pub(crate) fn new_record(&self) -> Result<PathBuf, Failure> {
        let unique = RandomState::new().hash_one(std::process::id());
        let record = self.image.with_file_name(format!("commit-{unique:016x}"));
        std::path::absolute(&record).map_err(failed("resolve", &record))
    }

    /// Takes the room that the image will need, so that a full disk is noticed while the new state can still be refused.
    fn reserve(&self, blocks: &Blocks) -> Result<(), Failure> {
        let mut image = ImageWriter::open(&self.image)?;
        let (arriving, size_bytes) = open(&self.arriving)?;
        let mut pieces = Pieces::new(&arriving, size_bytes);
        while let Some(piece) = pieces.next(blocks).map_err(failed("find the holes of", &self.arriving))? {
            if let Piece::Data(range) = piece
                && let Err(full) = image.reserve(range)
            {
                self.give_back(&mut image, blocks)?;
                return Err(full);
            }
        }
        Ok(())
    }

    /// Gives back the room of these blocks where the image has no content.
    fn give_back(&self, image: &mut ImageWriter, blocks: &Blocks) -> Result<(), Failure> {
        let (file, size_bytes) = open(&self.image)?;
        // Reserved room counts as a hole only where the page cache has no zeroes of it.
        forget_cached(&file, &self.image, None)?;
        let mut pieces = Pieces::new(&file, size_bytes);
        while let Some(piece) = pieces.next(blocks).map_err(failed("find the holes of", &self.image))? {
            if let Piece::Hole(range) = piece {
                image.write(Record::Hole { offset: range.start, bytes: range.end - range.start })?;
            }
        }
        // This frees what is reserved beyond the end.
        image.lengthen(size_bytes)
    }

    /// Writes the state that counts into the image.
    fn write_arrived(&self) -> Result<(), Failure> {
        let blocks = fs::read(&self.blocks).map_err(failed("read", &self.blocks))?;
        let blocks = Blocks::from_bytes(&blocks);
        let (arrived, size_bytes) = open(&self.arrived)?;
        let mut image = ImageWriter::open(&self.image)?;
        image.lengthen(size_bytes)?;
        let mut reader = ImageReader::new(&arrived, &self.arrived, size_bytes);
        while let Some(record) = reader.next(&blocks)? {
            image.write(record)?;
        }
        image.sync()?;
        remove(&self.arrived)?;
        // Before the next state writes its own `blocks`.
        sync_parent(&self.arrived)
    }
}

impl Drop for CopyFiles {
    fn drop(&mut self) {
        // A program that is being started may have the descriptor too, for a moment. This can't fail.
        let _ = flock(&self.lock, FlockOperation::Unlock);
    }
}

/// Commits every replica that was prepared with this record.
pub(crate) fn write_record(record: &Path) -> Result<(), Failure> {
    File::create_new(record).and_then(|file| file.sync_all()).map_err(failed("create", record))?;
    sync_parent(record)
}

/// Opens an image to read it, and says how long it is.
pub(crate) fn open(path: &Path) -> Result<(File, u64), Failure> {
    let file = File::open(path).map_err(failed("open", path))?;
    let size_bytes = file.metadata().map_err(failed("look at", path))?.len();
    Ok((file, size_bytes))
}

fn exists(path: &Path) -> Result<bool, Failure> {
    path.try_exists().map_err(failed("look for", path))
}

/// Removes a file, if there is one.
pub(crate) fn remove(path: &Path) -> Result<(), Failure> {
    match fs::remove_file(path) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(failed("remove", path)),
    }
}

/// Gives a file another name, for good.
fn rename(from: &Path, to: &Path) -> Result<(), Failure> {
    fs::rename(from, to).map_err(failed("rename", from))?;
    sync_parent(to)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::Target;
    use crate::stream::RecordWriter;

    const MIB: u64 = 1 << 20;

    /// How far a state comes until the machine crashes.
    #[derive(Debug, Clone, Copy)]
    enum Crash {
        Arriving,
        Prepared,
        /// The group's commit record exists, perhaps in another replica's directory.
        Decided,
        /// So many parts of it have been written into the image.
        Committed(usize),
        Written,
    }

    /// The stream of one whole state.
    fn state(size_bytes: u64, records: &[Record<'_>]) -> Vec<u8> {
        let mut stream = Vec::new();
        let mut writer = RecordWriter::new(&mut stream);
        writer.write(Record::Start { round: 0, size_bytes }).unwrap();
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

    /// Brings a copy from one state almost to the next, and says what it has after a new start.
    fn after(crash: Crash) -> Vec<u8> {
        let place = tempfile::tempdir().unwrap();
        let files = CopyFiles::lock(place.path()).unwrap().unwrap();
        let data = |offset, data| Record::Data { offset, data };
        let first = state(4 * MIB, &[data(0, &[1; 8192]), data(MIB, &[1; 8192]), data(3 * MIB, &[1; 8192])]);
        Target::open(&files.arriving, 8 * MIB).unwrap().apply(&first[..]).unwrap();
        rename(&files.arriving, &files.image).unwrap();

        let mut target = Target::open_between(&files.arriving, 8 * MIB, 4 * MIB, 0).unwrap();
        let hole = Record::Hole { offset: MIB, bytes: 8192 };
        let second = state(5 * MIB, &[data(0, &[2; 8192]), hole, data(4 * MIB, &[2; 8192])]);
        target.apply(&second[..]).unwrap();
        target.finish().unwrap();
        let record = files.new_record().unwrap();
        let prepare = || files.prepare(target.arrived(), &record).unwrap();
        let decide = || {
            prepare();
            write_record(&record).unwrap();
        };
        match crash {
            Crash::Arriving => {}
            Crash::Prepared => prepare(),
            Crash::Decided => decide(),
            Crash::Committed(parts) => {
                decide();
                rename(&files.arriving, &files.arrived).unwrap();
                let (arrived, size_bytes) = open(&files.arrived).unwrap();
                let mut reader = ImageReader::new(&arrived, &files.arrived, size_bytes);
                let mut image = ImageWriter::open(&files.image).unwrap();
                image.lengthen(size_bytes).unwrap();
                for _ in 0..parts {
                    let record = reader.next(target.arrived()).unwrap().unwrap();
                    image.write(record).unwrap().unwrap();
                }
            }
            Crash::Written => {
                decide();
                files.recover().unwrap();
            }
        }
        drop(files);
        let files = CopyFiles::lock(place.path()).unwrap().unwrap();
        assert!(files.recover().unwrap());
        assert!(!files.arriving.exists() && !files.arrived.exists() && !files.decision.is_symlink());
        fs::read(&files.image).unwrap()
    }

    #[test]
    fn after_a_crash_there_is_one_whole_state() {
        let first = content(4 * MIB, &[(0, 1), (MIB, 1), (3 * MIB, 1)]);
        let second = content(5 * MIB, &[(0, 2), (3 * MIB, 1), (4 * MIB, 2)]);
        for crash in [Crash::Arriving, Crash::Prepared] {
            assert!(after(crash) == first, "{crash:?}");
        }
        for crash in (0..=3).map(Crash::Committed).chain([Crash::Decided, Crash::Written]) {
            assert!(after(crash) == second, "{crash:?}");
        }
    }

    #[test]
    fn a_copy_belongs_to_one_at_a_time() {
        let place = tempfile::tempdir().unwrap();
        let files = CopyFiles::lock(place.path()).unwrap();
        assert!(files.is_some() && CopyFiles::lock(place.path()).unwrap().is_none());
        drop(files);
        assert!(CopyFiles::lock(place.path()).unwrap().is_some());
    }
}
