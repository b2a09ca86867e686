//! A second copy of a volume that stays in use. It gets one state after the other.
//!
//! A state is what the source has while it is frozen. It comes in rounds, of which only the last one needs the volume frozen,
//! and the copy becomes this state when all of them are on its disk and its consistency group is committed.

use std::io::Read;
use std::path::{Path, PathBuf};

use thiserror::Error;

use crate::Summary;
use crate::copy_files::{CopyFiles, open, remove, write_record};
use crate::failure::Failure;
use crate::loop_device::LoopDevice;
use crate::sums::list_sums;
use crate::target::{ApplyError, Target};

/// A second copy can't be opened, or can't take a round.
#[derive(Debug, Error)]
pub enum CopyError {
    /// Somebody else has it.
    #[error("the copy in {dir} is open already, in this process or another one; close it there first")]
    Busy {
        /// Where the copy is.
        dir: PathBuf,
    },
    /// It is a volume now.
    #[error("{image} is mounted as a volume, and can't become another state; unmount it first")]
    Mounted {
        /// The image of the copy.
        image: PathBuf,
    },
    /// Nobody knows whether the source has left out the right blocks.
    #[error(
        "a round comes for {image}, but no source has begun with this copy since it was opened or has failed"
    )]
    NotBegun {
        /// The image of the copy.
        image: PathBuf,
    },
    /// The round can't be used.
    #[error(transparent)]
    Round(#[from] ApplyError),
    /// The disk fails or is full.
    #[error(transparent)]
    Failed(#[from] Failure),
}

/// What came in a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Taken {
    /// How much it was.
    pub summary: Summary,
    /// The round was the last one of a state, which [`SecondCopy::commit`] can now make the copy.
    pub is_new_state: bool,
}

/// A second copy of a volume, in a directory of its own: one whole state of the volume, or none yet.
///
/// Nobody else can open the copy as long as this value lives.
#[derive(Debug)]
pub struct SecondCopy {
    files: CopyFiles,
    most_bytes: u64,
    /// Whether the image is one whole state.
    has_state: bool,
    /// Which round comes next; none until a source begins.
    next_round: Option<u64>,
    /// What has come of the next state.
    arriving: Option<Target>,
}

impl SecondCopy {
    /// Opens the copy in a directory, which exists. If an earlier process died while it wrote a state into the image that had
    /// arrived completely, that is done now. What had arrived in part is forgotten.
    ///
    /// The volume may have a size of `most_bytes`. While a state arrives, the copy can take twice as much of the disk.
    ///
    /// # Errors
    /// When the copy is open already, the disk fails, or a state has to be written into an image that is mounted.
    pub fn open(dir: &Path, most_bytes: u64) -> Result<Self, CopyError> {
        let files = CopyFiles::lock(dir)?.ok_or_else(|| CopyError::Busy { dir: dir.to_owned() })?;
        let mut copy = Self { files, most_bytes, has_state: false, next_round: None, arriving: None };
        copy.recover()?;
        Ok(copy)
    }

    /// Begins with a new source, and forgets what has come of an unfinished state. Returns the sums that the source needs for
    /// [`Source::skip`]: at most 2 MiB, and none if there is no state yet. This reads the whole image.
    ///
    /// Call it before the first round of each source, and after each error.
    ///
    /// # Errors
    /// When the image is mounted, or the disk fails.
    ///
    /// [`Source::skip`]: crate::Source::skip
    pub fn begin(&mut self) -> Result<Vec<u64>, CopyError> {
        (self.next_round, self.arriving) = (None, None);
        self.refuse_mounted()?;
        self.recover()?;
        let sums = if self.has_state {
            let (image, size_bytes) = open(&self.files.image)?;
            list_sums(&image, &self.files.image, size_bytes)?
        } else {
            Vec::new()
        };
        self.next_round = Some(0);
        Ok(sums)
    }

    /// Takes one round, and reads nothing beyond it. The last round of a state is that of [`Source::send_rest`].
    ///
    /// # Errors
    /// When the stream is damaged or hostile, or the disk is full. The copy is what it was.
    ///
    /// [`Source::send_rest`]: crate::Source::send_rest
    pub fn take(&mut self, round: impl Read) -> Result<Taken, CopyError> {
        // Nothing is arriving any more, and no round comes next, if this fails.
        let (arriving, number) = (self.arriving.take(), self.next_round.take());
        let number = number.ok_or_else(|| CopyError::NotBegun { image: self.files.image.clone() })?;
        let taken = self.take_round(arriving, number, round);
        if taken.is_ok() {
            self.next_round = Some(number + 1);
        } else {
            // This gives back its room on the disk. If it fails, the next beginning does it.
            let _ = remove(&self.files.arriving);
        }
        taken
    }

    /// Makes the snapshot that each replica of a group has received its contents: of all replicas or of none, whatever crashes.
    /// All replicas are in the same file system.
    ///
    /// # Errors
    /// When a snapshot is incomplete or the disk is full; then all replicas are what they were. If the disk fails after the commit,
    /// a replica has no [`SecondCopy::image`] until [`SecondCopy::begin`] or [`SecondCopy::open`] has completed the commit.
    pub fn commit(group: &mut [SecondCopy]) -> Result<(), CopyError> {
        let Some(first) = group.first() else { return Ok(()) };
        let record = first.files.new_record()?;
        let prepared = group.iter_mut().try_for_each(|replica| replica.prepare(&record));
        let decided = prepared.and_then(|()| Ok(write_record(&record)?));
        // Recovery rolls forward if the record exists, and back if it doesn't.
        let recovered: Vec<_> = group.iter_mut().map(Self::recover).collect();
        let recovered: Result<(), CopyError> = recovered.into_iter().collect();
        if decided.is_err() || recovered.is_err() {
            group.iter_mut().for_each(|replica| (replica.next_round, replica.arriving) = (None, None));
        }
        decided.and(recovered)?;
        Ok(remove(&record)?)
    }

    /// The image, if it is a whole state. Drop this value before you mount or rename it.
    #[must_use]
    pub fn image(&self) -> Option<PathBuf> {
        self.has_state.then(|| self.files.image.clone())
    }

    fn take_round(
        &mut self,
        arriving: Option<Target>,
        number: u64,
        round: impl Read,
    ) -> Result<Taken, CopyError> {
        let mut arriving = match arriving {
            Some(arriving) => arriving,
            None => self.begin_state(number)?,
        };
        let summary = arriving.apply(round)?;
        let is_new_state = arriving.is_complete();
        self.arriving = Some(arriving);
        Ok(Taken { summary, is_new_state })
    }

    fn begin_state(&self, round: u64) -> Result<Target, CopyError> {
        let size_bytes = if self.has_state { open(&self.files.image)?.1 } else { 0 };
        Ok(Target::open_between(&self.files.arriving, self.most_bytes, size_bytes, round)?)
    }

    fn prepare(&mut self, record: &Path) -> Result<(), CopyError> {
        let incomplete = || ApplyError::Incomplete { image: self.files.image.clone() };
        let mut arriving = self.arriving.take().ok_or_else(incomplete)?;
        arriving.finish()?;
        Ok(self.files.prepare(arriving.arrived(), record)?)
    }

    fn recover(&mut self) -> Result<(), CopyError> {
        self.has_state = false;
        // Only then, because a volume that was unmounted a moment ago may still be attached.
        if self.files.has_arrived()? {
            self.refuse_mounted()?;
        }
        self.has_state = self.files.recover()?;
        Ok(())
    }

    fn refuse_mounted(&self) -> Result<(), CopyError> {
        let image = &self.files.image;
        if image.exists() && LoopDevice::find(image)?.is_some() {
            return Err(CopyError::Mounted { image: image.clone() });
        }
        Ok(())
    }
}
