//! Sends a volume that no task uses.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use crate::VolumeRoundStats;
use crate::baseline::BaselineReader;
use crate::blocks::BlockSet;
use crate::error::{VolumeIoError, failed};
use crate::image_reader::{ImageReader, drop_page_cache, open};
use crate::source::SendError;
use crate::stream::{RecordWriter, StreamRecord};

/// Sends an unmounted volume in a single round.
#[derive(Debug)]
pub struct ImageAtRest {
    path: PathBuf,
    image: File,
    size_bytes: u64,
    modified: SystemTime,
    dirty: BlockSet,
}

impl ImageAtRest {
    /// Opens an image, which must stay unmodified from now on.
    ///
    /// # Errors
    /// Returns `Failed` if the image is missing or can't be opened for reading.
    pub fn open(path: &Path) -> Result<Self, SendError> {
        let modified = modified(path)?;
        let (image, size_bytes) = open(path)?;
        // Unwritten blocks look like data while they are in the page cache.
        drop_page_cache(&image, path)?;
        Ok(Self {
            path: path.to_owned(),
            image,
            size_bytes,
            modified,
            dirty: BlockSet::full(size_bytes),
        })
    }

    /// Skips the blocks that a replica has, like [`crate::BlockSender::resync`] without a link.
    ///
    /// # Errors
    /// Fails if the baseline is invalid or truncated, or the image can't be read. The set of blocks
    /// to send is then unchanged.
    pub fn resync(&mut self, baseline: &mut impl Read) -> Result<(), SendError> {
        let (_, baseline) = BaselineReader::start(baseline, &self.path)?;
        self.dirty = baseline.compare(&self.image, self.size_bytes, |_| ())?;
        Ok(())
    }

    /// Writes the round.
    ///
    /// # Errors
    /// Fails if the image has been modified, for example by mounting it, or on I/O errors.
    pub fn send(&self, out: &mut impl Write) -> Result<VolumeRoundStats, SendError> {
        let mut out = RecordWriter::new(out);
        out.write(StreamRecord::Start { round: 0, size_bytes: self.size_bytes })
            .map_err(SendError::Send)?;

        let mut reader = ImageReader::new(&self.image, &self.path, self.size_bytes);
        while let Some(record) = reader.next(&self.dirty)? {
            out.write(record).map_err(SendError::Send)?;
        }

        self.check_unmodified()?;
        out.finish(true).map_err(SendError::Send)
    }

    /// Checks that the image hasn't been modified since it was opened.
    ///
    /// # Errors
    /// Returns `Modified` if the modification time has changed, and `Failed` if the image is gone.
    pub fn check_unmodified(&self) -> Result<(), SendError> {
        if modified(&self.path)? != self.modified {
            return Err(SendError::Modified { image: self.path.clone() });
        }
        Ok(())
    }
}

fn modified(path: &Path) -> Result<SystemTime, VolumeIoError> {
    path.metadata().and_then(|image| image.modified()).map_err(failed("stat", path))
}
