//! The receiving side of a volume transfer: builds a copy of the volume, round by round.
//!
//! The stream is untrusted: the image never exceeds its size limit, and nothing is written beyond its end.
//! The image must not be mounted before the transfer is finished.

use std::io::Read;
use std::path::{Path, PathBuf};

use thiserror::Error;

use crate::Summary;
use crate::blocks::{BLOCK_BYTES, Blocks};
use crate::failure::Failure;
use crate::image::sync_parent;
use crate::image_writer::ImageWriter;
use crate::stream::{Record, RecordReader, StreamError};

/// An error while applying a round. The copy is unusable afterwards and must be deleted.
#[derive(Debug, Error)]
pub enum ApplyError {
    /// The stream could not be read or is corrupt.
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// The records violate the stream protocol.
    #[error("invalid volume stream: {reason}")]
    Disorder {
        reason: &'static str,
    },
    /// A round is missing or repeated.
    #[error("unexpected round {found} in the volume stream, expected round {expected}")]
    Round {
        found: u64,
        expected: u64,
    },
    #[error("volume size of {size_bytes} bytes exceeds the limit of {most_bytes} bytes")]
    TooLarge {
        size_bytes: u64,
        most_bytes: u64,
    },
    /// The final round has not been received.
    #[error("volume image {image} is incomplete: the source has not sent the final round")]
    Incomplete {
        image: PathBuf,
    },
    /// The copy could not be written.
    #[error(transparent)]
    Failed(#[from] Failure),
    /// An earlier round failed, so the copy's state is unknown.
    #[error("an earlier round of this volume transfer failed; restart the transfer")]
    Spent,
}

/// Receives the rounds of a volume transfer into an image file.
#[derive(Debug)]
pub struct Target {
    image: ImageWriter,
    /// Blocks received so far, as data or as holes.
    arrived: Blocks,
    most_bytes: u64,
    rounds: u64,
    complete: bool,
    spent: bool,
}

impl Target {
    /// Starts receiving a volume of at most `most_bytes` into a new file. The file is not a valid volume
    /// until [`Target::finish`] returns, so delete it after a failure or a crash.
    ///
    /// # Errors
    /// Fails if the file already exists or can't be created.
    pub fn open(image: &Path, most_bytes: u64) -> Result<Self, ApplyError> {
        Self::open_between(image, most_bytes, 0, 0)
    }

    /// Starts receiving at round number `rounds` of an ongoing transfer whose volume has `size_bytes`. The
    /// new file contains only the blocks received from then on.
    pub(crate) fn open_between(
        image: &Path,
        most_bytes: u64,
        size_bytes: u64,
        rounds: u64,
    ) -> Result<Self, ApplyError> {
        let mut writer = ImageWriter::create(image)?;
        writer.lengthen(size_bytes)?;
        // Sync the directory now rather than while the container is frozen.
        sync_parent(image)?;
        let (image, arrived) = (writer, Blocks::default());
        Ok(Self { image, arrived, most_bytes, rounds, complete: false, spent: false })
    }

    /// Applies one round to the image, without reading past the round's end.
    ///
    /// # Errors
    /// Fails if the stream is corrupt or invalid, or the image can't be written. The copy is then unusable.
    pub fn apply(&mut self, round: impl Read) -> Result<Summary, ApplyError> {
        if std::mem::replace(&mut self.spent, true) {
            return Err(ApplyError::Spent);
        }
        let mut records = RecordReader::new(round);
        self.start(records.next()?)?;
        self.complete = loop {
            match records.next()? {
                Record::Start { .. } => return disorder("duplicate start record"),
                Record::End { complete } => break complete,
                record @ (Record::Data { .. } | Record::Hole { .. }) => match self.image.write(record)? {
                    Some(range) => self.arrived.insert(range),
                    None => return disorder("block range is empty, unaligned or out of bounds"),
                },
            }
        };
        self.settle()?;
        self.rounds += 1;
        self.spent = false;
        Ok(records.summary)
    }

    /// Syncs the copy to disk, after which it can be mounted.
    ///
    /// # Errors
    /// Fails if the final round hasn't been received, or on I/O errors.
    pub fn finish(&mut self) -> Result<(), ApplyError> {
        if !self.is_complete() {
            return Err(ApplyError::Incomplete { image: self.image.path().to_owned() });
        }
        Ok(self.image.sync()?)
    }

    /// Whether the last round applied was the final round of a frozen volume.
    pub(crate) fn is_complete(&self) -> bool {
        self.complete && !self.spent
    }

    /// Returns the blocks received so far, as data or as holes.
    pub(crate) fn arrived(&self) -> &Blocks {
        &self.arrived
    }

    fn start(&mut self, record: Record<'_>) -> Result<(), ApplyError> {
        let Record::Start { round, size_bytes } = record else { return disorder("missing start record") };
        let (expected, most_bytes) = (self.rounds, self.most_bytes);
        if round != expected {
            return Err(ApplyError::Round { found: round, expected });
        }
        if size_bytes > most_bytes {
            return Err(ApplyError::TooLarge { size_bytes, most_bytes });
        }
        if size_bytes < self.image.size_bytes() || !size_bytes.is_multiple_of(BLOCK_BYTES) {
            return disorder("volume size is unaligned or has shrunk");
        }
        Ok(self.image.lengthen(size_bytes)?)
    }

    /// Syncs the received data after every round but the final one, so that little is left to sync while the
    /// container is frozen.
    fn settle(&mut self) -> Result<(), Failure> {
        if self.complete {
            return Ok(());
        }
        self.image.sync()?;
        self.image.write_back()
    }
}

fn disorder<T>(reason: &'static str) -> Result<T, ApplyError> {
    Err(ApplyError::Disorder { reason })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stream::RecordWriter;

    const SIZE: u64 = 1 << 20;
    const START: Record<'static> = Record::Start { round: 0, size_bytes: SIZE };
    const BLOCK: &[u8] = &[1; 4096];

    /// Applies records to a new receiver with a 2 MiB limit. Returns the result and the copy's length.
    fn answer(records: &[Record<'_>]) -> (Result<Summary, ApplyError>, u64) {
        let place = tempfile::tempdir().unwrap();
        let path = place.path().join("copy");
        let mut target = Target::open(&path, 2 * SIZE).unwrap();
        let mut stream = Vec::new();
        let mut writer = RecordWriter::new(&mut stream);
        records.iter().for_each(|record| writer.write(*record).unwrap());
        writer.finish(true).unwrap();
        (target.apply(&stream[..]), path.metadata().unwrap().len())
    }

    #[test]
    fn what_is_in_order_is_taken() {
        let data = Record::Data { offset: SIZE - 4096, data: BLOCK };
        let (summary, length) = answer(&[START, data, Record::Hole { offset: 0, bytes: SIZE }]);
        let summary = summary.unwrap();
        assert_eq!((summary.data_bytes, summary.hole_bytes, length), (4096, SIZE, SIZE));
    }

    #[test]
    fn hostile_records_are_refused() {
        let start = |round, size_bytes| vec![Record::Start { round, size_bytes }];
        let data = |offset, data| vec![START, Record::Data { offset, data }];
        let hole = |offset, bytes| vec![START, Record::Hole { offset, bytes }];
        for (records, expected) in [
            (vec![], "missing start record"),
            (vec![START, START], "duplicate start record"),
            (start(1, SIZE), "round 1"),
            (start(0, 4 * SIZE), "exceeds the limit"),
            (start(0, u64::MAX), "exceeds the limit"),
            (start(0, 5000), "volume size is unaligned"),
            (data(SIZE, BLOCK), "block range"),
            (data(u64::MAX - 4095, BLOCK), "block range"),
            (data(1, BLOCK), "block range"),
            (data(0, &BLOCK[1..]), "block range"),
            (data(0, &[]), "block range"),
            (hole(SIZE - 4096, 8192), "block range"),
            (hole(4096, u64::MAX - 4095), "block range"),
            (hole(0, 0), "block range"),
        ] {
            let (result, length) = answer(&records);
            let message = result.unwrap_err().to_string();
            assert!(message.contains(expected), "{records:?}: {message}");
            assert!(length <= SIZE, "{records:?}: the copy has {length} bytes");
        }
    }

    #[test]
    fn a_copy_is_finished_after_the_rest_only() {
        let place = tempfile::tempdir().unwrap();
        let mut target = Target::open(&place.path().join("copy"), SIZE).unwrap();
        for complete in [false, true] {
            assert!(matches!(target.finish(), Err(ApplyError::Incomplete { .. })));
            let mut stream = Vec::new();
            let mut writer = RecordWriter::new(&mut stream);
            writer.write(Record::Start { round: u64::from(complete), size_bytes: SIZE }).unwrap();
            writer.finish(complete).unwrap();
            target.apply(&stream[..]).unwrap();
        }
        target.finish().unwrap();
        assert!(matches!(target.apply(&[][..]), Err(ApplyError::Stream(_))));
        assert!(matches!(target.apply(&[][..]), Err(ApplyError::Spent)));
        assert!(matches!(target.finish(), Err(ApplyError::Incomplete { .. })));
    }
}
