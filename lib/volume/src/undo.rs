//! The undo log, which lets a replica be updated in place without giving up its last snapshot.
//!
//! A block's old content is on disk in the log before the block is first overwritten. So a commit
//! only deletes the log, however much has changed, and fits into a migration's freeze. Holes are
//! punched after the commit instead, or deleting a large file would need that much space for the
//! log.
//!
//! The log has the format of one round of [`crate::stream`]: a `Start` record followed by the saved
//! blocks, but no record that ends the round.

use std::fs::File;
use std::io::{BufReader, BufWriter};
use std::mem::take;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use crate::blocks::BlockSet;
use crate::error::{VolumeIoError, failed};
use crate::image::sync_parent;
use crate::image_reader::{ImageReader, drop_page_cache};
use crate::image_writer::ImageWriter;
use crate::stream::{RecordReader, RecordWriter, StreamError, StreamRecord};

/// How much new data waits in memory for one sync of the log. Balances that memory against the
/// number of syncs.
const BATCH_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub(crate) struct UndoLog {
    path: PathBuf,
    file: File,
    /// The size of the last snapshot.
    size_bytes: u64,
    saved: BlockSet,
    /// New data that hasn't been written yet, by offset.
    batch: Vec<(u64, Vec<u8>)>,
    batch_bytes: usize,
    /// New holes that haven't been punched yet.
    pub(crate) holes: BlockSet,
}

/// Restores the snapshot that `image` held when the log was created. Idempotent.
pub(crate) fn roll_back(log: &Path, image: &Path) -> Result<(), VolumeIoError> {
    let mut image = ImageWriter::open(image)?;
    let mut records =
        RecordReader::new(BufReader::new(File::open(log).map_err(failed("open", log))?));
    loop {
        match records.next() {
            Ok(StreamRecord::Start { size_bytes, .. }) => image.set_len(size_bytes)?,
            Ok(record) => image.write(record)?,
            Err(StreamError::Read(cause)) => return Err(failed("read", log)(cause)),
            // The rest was never synced, so its blocks weren't overwritten.
            Err(_) => return image.sync(),
        }
    }
}

impl UndoLog {
    /// Creates an empty undo log for `image`, which durably records the image's current size.
    pub(crate) fn create(path: &Path, image: &ImageWriter) -> Result<Self, VolumeIoError> {
        // The log saves old blocks by reading them from the image. A loop device may have written
        // to the image without going through the page cache, so drop the cached pages, which may be
        // stale.
        drop_page_cache(image.file(), image.path())?;

        let file = File::options().append(true).create_new(true).mode(0o600).open(path);
        let file = file.map_err(failed("create", path))?;
        let size_bytes = image.size_bytes();
        RecordWriter::new(&file)
            .write(StreamRecord::Start { round: 0, size_bytes })
            .and_then(|()| file.sync_data())
            .map_err(failed("write to", path))?;
        sync_parent(path)?;

        Ok(Self {
            path: path.to_owned(),
            file,
            size_bytes,
            saved: BlockSet::default(),
            batch: Vec::new(),
            batch_bytes: 0,
            holes: BlockSet::default(),
        })
    }

    /// Takes a valid record. Its data is in the image after the next [`Self::flush`].
    pub(crate) fn write(
        &mut self,
        image: &mut ImageWriter,
        record: StreamRecord<'_>,
    ) -> Result<(), VolumeIoError> {
        let range = record.range().unwrap_or_default();
        if let StreamRecord::Data { offset, data } = record {
            self.holes.remove(range);
            self.batch.push((offset, data.to_vec()));
            self.batch_bytes += data.len();
        } else {
            self.holes.insert(range);
        }

        if self.batch_bytes >= BATCH_BYTES { self.flush(image) } else { Ok(()) }
    }

    pub(crate) fn flush(&mut self, image: &mut ImageWriter) -> Result<(), VolumeIoError> {
        let batch = take(&mut self.batch);
        self.batch_bytes = 0;

        self.save(
            image,
            batch.iter().map(|(offset, data)| *offset..offset + data.len() as u64).collect(),
        )?;
        for (offset, data) in batch {
            image.write(StreamRecord::Data { offset, data: &data })?;
        }
        Ok(())
    }

    /// Makes it safe to change `blocks`.
    pub(crate) fn save(
        &mut self,
        image: &ImageWriter,
        mut blocks: BlockSet,
    ) -> Result<(), VolumeIoError> {
        blocks.subtract(&self.saved);
        if blocks.is_empty() {
            return Ok(());
        }

        let mut log = RecordWriter::new(BufWriter::new(&self.file));
        let mut reader = ImageReader::new(image.file(), image.path(), self.size_bytes);
        while let Some(record) = reader.next(&blocks)? {
            log.write(record).map_err(failed("write to", &self.path))?;
        }
        log.flush().and_then(|()| self.file.sync_data()).map_err(failed("sync", &self.path))?;

        self.saved.merge(&blocks);
        drop_page_cache(&self.file, &self.path)
    }
}
