//! Writes data and hole records into a volume's disk image.

use std::fs::{File, OpenOptions};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crate::allocation::erase;
use crate::blocks::{BLOCK_BYTES, BlockSet};
use crate::error::{VolumeIoError, failed};
use crate::host_filesystem::disable_copy_on_write;
use crate::image_reader::drop_page_cache;
use crate::stream::StreamRecord;

/// Amount of dirty data in the page cache at which writeback is started. More would write more
/// efficiently, but lengthen the final sync and take memory.
const CACHED_BYTES_MAX: u64 = 16 << 20;

/// A volume's disk image, open for writing the data and holes received from another node.
#[derive(Debug)]
pub(crate) struct ImageWriter {
    path: PathBuf,
    image: File,
    size_bytes: u64,
    cached: u64,
}

impl ImageWriter {
    /// Creates an empty disk image for a volume. Fails if the file already exists.
    pub(crate) fn create(path: &Path) -> Result<Self, VolumeIoError> {
        let open =
            OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path);
        let image = open.map_err(failed("create", path))?;
        disable_copy_on_write(&image);
        Ok(Self::new(path, image, 0))
    }

    /// Opens a volume's existing disk image for writing.
    pub(crate) fn open(path: &Path) -> Result<Self, VolumeIoError> {
        let open = OpenOptions::new().read(true).write(true).open(path);
        let image = open.map_err(failed("open", path))?;
        let size_bytes = image.metadata().map_err(failed("stat", path))?.len();
        Ok(Self::new(path, image, size_bytes))
    }

    fn new(path: &Path, image: File, size_bytes: u64) -> Self {
        Self { path: path.to_owned(), image, size_bytes, cached: 0 }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Returns how much has been written since the last [`Self::write_back`].
    pub(crate) fn cached_bytes(&self) -> u64 {
        self.cached
    }

    /// Truncates the volume's disk image, or extends it with a hole.
    pub(crate) fn set_len(&mut self, size_bytes: u64) -> Result<(), VolumeIoError> {
        if size_bytes != self.size_bytes {
            self.image.set_len(size_bytes).map_err(failed("resize", &self.path))?;
        }
        self.size_bytes = size_bytes;
        Ok(())
    }

    pub(crate) fn file(&self) -> &File {
        &self.image
    }

    /// Whether an untrusted record covers whole blocks of the image.
    pub(crate) fn fits(&self, record: StreamRecord<'_>) -> bool {
        record.range().is_some_and(|range| is_within(&range, self.size_bytes))
    }

    /// Writes a record's data or punches its hole.
    pub(crate) fn write(&mut self, record: StreamRecord<'_>) -> Result<(), VolumeIoError> {
        if let StreamRecord::Data { offset, data } = record {
            self.image.write_all_at(data, offset).map_err(failed("write to", &self.path))?;
            self.cached += data.len() as u64;
        } else if let StreamRecord::Hole { offset, bytes } = record {
            erase(&self.image, offset..offset + bytes)
                .map_err(failed("punch a hole in", &self.path))?;
        }

        if self.cached > CACHED_BYTES_MAX {
            self.write_back()?;
        }

        Ok(())
    }

    pub(crate) fn punch(&mut self, holes: &BlockSet) -> Result<(), VolumeIoError> {
        for run in holes.runs() {
            self.write(StreamRecord::Hole { offset: run.start, bytes: run.end - run.start })?;
        }
        Ok(())
    }

    /// Flushes the data of the volume's image file to disk.
    pub(crate) fn sync(&self) -> Result<(), VolumeIoError> {
        self.image.sync_data().map_err(failed("sync", &self.path))
    }

    /// Starts writeback of the disk image's dirty pages and drops its clean ones from the page
    /// cache.
    pub(crate) fn write_back(&mut self) -> Result<(), VolumeIoError> {
        self.cached = 0;
        drop_page_cache(&self.image, &self.path)
    }
}

/// Whether `range` is non-empty, block-aligned and within a disk image of `size_bytes`.
fn is_within(range: &Range<u64>, size_bytes: u64) -> bool {
    let whole = range.start.is_multiple_of(BLOCK_BYTES) && range.end.is_multiple_of(BLOCK_BYTES);
    !range.is_empty() && whole && range.end <= size_bytes
}
