//! Source: a volume goes out in rounds while it is written to.
//!
//! A block that changes while it is read arrives torn or old. That does no harm: its write is done after the read, is heard
//! of then, and so the block goes again with the next round. In the last round nobody writes.
//!
//! If the tracker fails its audit, the image is compared with the checksums of what was sent, and whatever differs is sent.
//!
//! The image is read through the page cache of the file system below, while the loop device writes to it past that cache
//! (direct I/O). What is read is right all the same: each round takes the list of written blocks first, then empties the
//! cache of this file, and only then reads; so it gets from the disk what was there when the list was taken, or something
//! newer. Where the device has no direct I/O it uses the same cache as we do, and what isn't on the disk yet stays in there.

use std::fmt;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use thiserror::Error;

use crate::Summary;
use crate::blocks::Blocks;
use crate::counters::Sectors;
use crate::failure::{Failure, failed};
use crate::image_reader::{ImageReader, forget_cached};
use crate::loop_device::LoopDevice;
use crate::mount::{Frozen, MountError, open_volume, sync};
use crate::pieces::Pieces;
use crate::stream::{Record, RecordWriter};
use crate::sums::{SentSums, find_same};
use crate::tracker::{Activity, BUFFER_KIB, TrackError, Tracker, TrackingGap};

/// A volume can't be sent.
#[derive(Debug, Error)]
pub enum SendError {
    /// It can't be worked with.
    #[error(transparent)]
    Mount(#[from] MountError),
    /// Another volume is there.
    #[error("{image} is not the volume that is mounted at {dir}, or not any more")]
    OtherVolume {
        /// What should be there.
        image: PathBuf,
        /// Where it should be mounted.
        dir: PathBuf,
    },
    /// Somebody could write while the rest is sent.
    #[error("the volume at {dir} is not frozen")]
    NotFrozen {
        /// Where it is mounted.
        dir: PathBuf,
    },
    /// It isn't known which blocks are written.
    #[error("track the writes to a volume")]
    Track(#[from] TrackError),
    /// The image can't be read.
    #[error(transparent)]
    Failed(#[from] Failure),
    /// The stream failed.
    #[error("send a volume")]
    Send(#[source] io::Error),
    /// Nobody knows which of its blocks are old.
    #[error("{image} was written to while it was sent")]
    Written {
        /// The volume.
        image: PathBuf,
    },
    /// An earlier round has failed: nobody knows what the target has.
    #[error("an earlier round of this volume has failed; begin the copy anew")]
    Spent,
}

/// Sends a volume that isn't mounted as one round, without what a copy with these `sums` has already (see [`Source::skip`]).
///
/// # Errors
/// When the image can't be read or was written to meanwhile, for instance because it was mounted, or when `out` fails.
pub fn send_at_rest(path: &Path, sums: &[u64], out: &mut impl Write) -> Result<Summary, SendError> {
    let image = File::open(path).map_err(failed("open", path))?;
    let written = || image.metadata().and_then(|image| image.modified()).map_err(failed("look at", path));
    let before = written()?;
    let size_bytes = image.metadata().map_err(failed("look at", path))?.len();
    let mut all = Blocks::default();
    all.insert(0..size_bytes);
    find_same(&image, path, size_bytes, sums)?.into_iter().for_each(|part| all.remove(part));
    let mut out = RecordWriter::new(out);
    out.write(Record::Start { round: 0, size_bytes }).map_err(SendError::Send)?;
    let mut reader = ImageReader::new(&image, path, size_bytes);
    while let Some(record) = reader.next(&all)? {
        out.write(record).map_err(SendError::Send)?;
    }
    if written()? != before {
        return Err(SendError::Written { image: path.to_owned() });
    }
    out.finish(true).map_err(SendError::Send)
}

/// A volume that is sent in rounds. After an error in one it is of no use until [`Source::skip`]. It doesn't keep the volume
/// from being unmounted.
#[derive(Debug)]
pub struct Source {
    path: PathBuf,
    dir: PathBuf,
    image: File,
    /// The loop device that we listen to.
    number: u64,
    tracker: Tracker,
    on_gap: GapHandler,
    /// The device's counters when its changes were last collected.
    collected_at: Sectors,
    sent: SentSums,
    /// Which blocks the target doesn't have as they are.
    left: Blocks,
    rounds: u64,
    spent: bool,
}

struct GapHandler(Box<dyn Fn(TrackingGap) + Send>);

impl fmt::Debug for GapHandler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GapHandler")
    }
}

impl Source {
    /// Begins to listen which blocks of a mounted volume are written. Nothing has been read of it.
    ///
    /// # Errors
    /// When this volume isn't mounted there, or the kernel doesn't say which blocks are written.
    pub fn open(image: &Path, dir: &Path) -> Result<Self, SendError> {
        Self::open_with_buffer(image, dir, BUFFER_KIB)
    }

    fn open_with_buffer(path: &Path, dir: &Path, buffer_kib: u32) -> Result<Self, SendError> {
        let (_, number) = open_volume(dir)?;
        if LoopDevice::find(path)?.is_none_or(|device| device.number != number) {
            return Err(SendError::OtherVolume { image: path.to_owned(), dir: dir.to_owned() });
        }
        let image = File::open(path).map_err(failed("open", path))?;
        let tracker = Tracker::start(number, buffer_kib)?;
        let mut left = Blocks::default();
        left.insert(0..image.metadata().map_err(failed("look at", path))?.len());
        Ok(Self {
            path: path.to_owned(),
            dir: dir.to_owned(),
            image,
            number,
            tracker,
            on_gap: GapHandler(Box::new(drop)),
            collected_at: Sectors::default(),
            sent: SentSums::default(),
            left,
            rounds: 0,
            spent: false,
        })
    }

    /// Sets who is told when the tracked writes don't match the device's counters. The copy is still correct then, but the
    /// whole image has to be read, possibly while the volume is frozen.
    #[must_use]
    pub fn on_gap(self, handler: impl Fn(TrackingGap) + Send + 'static) -> Self {
        Self { on_gap: GapHandler(Box::new(handler)), ..self }
    }

    /// Begins anew, with a copy that has these sums already (of [`SecondCopy::begin`]): the next round has number 0, and sends
    /// only what differs. What is written from now on is sent in any case.
    ///
    /// # Errors
    /// When the image can't be read.
    ///
    /// [`SecondCopy::begin`]: crate::SecondCopy::begin
    pub fn skip(&mut self, sums: &[u64]) -> Result<(), SendError> {
        self.spent = true;
        // As in a round: the list of written blocks is taken first, and then the image is read from the disk.
        let (size_bytes, _) = self.take_changes(Activity::Live)?;
        self.sent = SentSums::of_list(sums);
        self.compare(size_bytes)?;
        (self.rounds, self.spent) = (0, false);
        Ok(())
    }

    /// How much content the next round would send. What programs have written goes to the image first.
    ///
    /// # Errors
    /// When the volume isn't mounted any more, or the disk fails.
    pub fn pending(&mut self) -> Result<u64, SendError> {
        sync(&self.dir)?;
        let size_bytes = self.collect(Activity::Live)?;
        let (mut pieces, mut bytes) = (Pieces::new(&self.image, size_bytes), 0);
        while let Some(piece) = pieces.next(&self.left).map_err(failed("find the holes of", &self.path))? {
            bytes += piece.data_bytes();
        }
        Ok(bytes)
    }

    /// Sends a round, as long as `goes_on` says so; it is asked before each piece of at most 1 MiB. What is left out is left to
    /// the next round. What programs have written goes with it if it has reached the image: call [`Source::pending`] before.
    ///
    /// # Errors
    /// When the image can't be read, or `out` fails.
    pub fn send_while(
        &mut self,
        out: &mut impl Write,
        goes_on: &dyn Fn() -> bool,
    ) -> Result<Summary, SendError> {
        self.round(out, goes_on, Activity::Live)
    }

    /// Sends everything that is left of a frozen volume. Then the target has exactly the same files. (Of blocks that are free
    /// it may have old content: ext4 may discard them later.)
    ///
    /// # Errors
    /// As those of [`Source::send_while`], when another volume is frozen, and when somebody has thawed this one.
    pub fn send_rest(&mut self, out: &mut impl Write, frozen: &Frozen) -> Result<Summary, SendError> {
        if frozen.dir != self.dir {
            return Err(SendError::NotFrozen { dir: self.dir.clone() });
        }
        self.round(out, &|| true, Activity::Frozen)
    }

    /// Whether the image is exactly what [`Source::send_rest`] has sent, free blocks included. This is decided by the device's
    /// counters alone.
    ///
    /// # Errors
    /// When the counters can't be read.
    pub fn is_unchanged(&self) -> Result<bool, SendError> {
        let now = self.tracker.counters()?;
        Ok(now.is_idle && now.sectors == self.collected_at)
    }

    /// For fault injection: forgets the writes that haven't been sent yet, in a way that no audit notices.
    ///
    /// # Errors
    /// As those of [`Source::pending`].
    pub fn lose_pending_writes(&mut self) -> Result<(), SendError> {
        self.pending()?;
        self.left = Blocks::default();
        Ok(())
    }

    fn round(
        &mut self,
        out: &mut impl Write,
        goes_on: &dyn Fn() -> bool,
        activity: Activity,
    ) -> Result<Summary, SendError> {
        if self.spent {
            return Err(SendError::Spent);
        }
        let size_bytes = self.collect(activity)?;
        self.spent = true;
        forget_cached(&self.image, &self.path, None)?;
        let (mut out, start) = (RecordWriter::new(out), Record::Start { round: self.rounds, size_bytes });
        self.sent.note(start);
        out.write(start).map_err(SendError::Send)?;
        self.send_pieces(size_bytes, &mut out, goes_on)?;
        let complete = activity == Activity::Frozen;
        // Any process can thaw a file system, and the copy would then be torn.
        if complete && self.tracker.counters()?.sectors.written != self.collected_at.written {
            return Err(SendError::Written { image: self.path.clone() });
        }
        let summary = out.finish(complete).map_err(SendError::Send)?;
        self.rounds += 1;
        self.spent = false;
        Ok(summary)
    }

    /// Adds what was written to what is left, and returns the size of the image.
    fn collect(&mut self, activity: Activity) -> Result<u64, SendError> {
        // The tracker reports each change only once, so an error here loses changes.
        let was_spent = std::mem::replace(&mut self.spent, true);
        let (size_bytes, gap) = self.take_changes(activity)?;
        if let Some(gap) = gap {
            (self.on_gap.0)(gap);
            self.compare(size_bytes)?;
        }
        self.spent = was_spent;
        Ok(size_bytes)
    }

    /// If the volume has been unmounted and mounted again, it may be on another device, which isn't tracked.
    fn take_changes(&mut self, activity: Activity) -> Result<(u64, Option<TrackingGap>), SendError> {
        if open_volume(&self.dir)?.1 != self.number {
            return Err(SendError::OtherVolume { image: self.path.clone(), dir: self.dir.clone() });
        }
        let changes = self.tracker.take(activity)?;
        self.left.merge(&changes.blocks);
        self.collected_at = changes.counters;
        // After that: if it has grown since, what was written there is heard of later.
        Ok((self.image.metadata().map_err(failed("look at", &self.path))?.len(), changes.gap))
    }

    /// Finds out by checksums what the target lacks. This reads the whole image.
    fn compare(&mut self, size_bytes: u64) -> Result<(), SendError> {
        let same = find_same(&self.image, &self.path, size_bytes, &self.sent.list())?;
        self.left.insert(0..size_bytes);
        same.into_iter().for_each(|part| self.left.remove(part));
        Ok(())
    }

    fn send_pieces(
        &mut self,
        size_bytes: u64,
        out: &mut RecordWriter<impl Write>,
        goes_on: &dyn Fn() -> bool,
    ) -> Result<(), SendError> {
        let mut reader = ImageReader::new(&self.image, &self.path, size_bytes);
        while goes_on()
            && let Some(record) = reader.next(&self.left)?
        {
            self.sent.note(record);
            out.write(record).map_err(SendError::Send)?;
        }
        self.left.remove(0..reader.at());
        Ok(())
    }
}

#[cfg(test)]
mod tests;
