//! Target: makes the tree that a source sends, round by round.
//!
//! Nothing that comes is trusted. It writes only below its directory, never through a symlink, and never over anything:
//! what isn't there is made under a new name, what is there is described, and a name can mean something else only after
//! it has been removed. What it has made it remembers (see [`Tree`]), and compares with the source after each round.

use crate::error::{ApplyError, disorder};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use rustix::fs::syncfs;

use crate::Summary;
use crate::allowed::Allowed;
use crate::arrival::Arrival;
use crate::frame::FrameReader;
use crate::record::{FORMAT, Record, Start, path_of};
use crate::root::{Root, names};
use crate::tree::Tree;

/// A directory in which a source's tree is made.
#[derive(Debug)]
pub struct Target {
    root: Root,
    tree: Tree,
    rounds: u32,
    spent: bool,
    most_bytes: u64,
    allowed: Option<Allowed>,
}

impl Target {
    /// Begins a tree in an empty directory, which will get the owner, mode and attributes of the source's.
    ///
    /// # Errors
    /// When it can't be opened or isn't empty.
    pub fn open(path: &Path) -> Result<Self, ApplyError> {
        let failed = |what| move |cause| ApplyError::Make { what, path: path.to_owned(), cause };
        let root = Root::open(path).map_err(failed("open"))?;
        if names(root.fd()).map_err(failed("list"))?.next().is_some() {
            return Err(ApplyError::NotEmpty { path: path.to_owned() });
        }
        Ok(Self { root, tree: Tree::default(), rounds: 0, spent: false, most_bytes: u64::MAX, allowed: None })
    }

    /// The same, for files that occupy no more than that.
    #[must_use]
    pub fn limited(self, most_bytes: u64) -> Self {
        Self { most_bytes, ..self }
    }

    /// Refuses all entries but the allowed ones. Every tree that comes from outside of this node needs this.
    #[must_use]
    pub fn only(self, allowed: Allowed) -> Self {
        Self { allowed: Some(allowed), ..self }
    }

    /// Reads the whole tree. `prefix` is put before each path.
    ///
    /// # Errors
    /// When a file can't be read.
    pub fn checksums(&self, prefix: &str) -> io::Result<checkpoint_process::checksums::Checksums> {
        super::checksums::of_tree(&self.root, prefix)
    }

    /// Takes one round.
    ///
    /// # Errors
    /// When the stream is damaged, hostile or can't be written, or when the tree comes out different from the source's.
    /// The target is of no use then.
    pub fn apply(&mut self, source: impl Read) -> Result<Summary, ApplyError> {
        if std::mem::replace(&mut self.spent, true) {
            return Err(ApplyError::Spent);
        }
        let mut frames = FrameReader::new(source);
        self.start(&mut frames)?;
        let mut arrival = Arrival::new(&self.root, &mut self.tree, self.most_bytes);
        let mut end = None;
        while let Some(payload) = frames.next()? {
            if end.is_some() {
                return disorder("it goes on after its end");
            }
            let record = Record::decode(payload)?;
            if let (Record::Entry(entry), Some(allowed)) = (&record, &self.allowed)
                && let Some(objection) = allowed.objection(entry)
            {
                return Err(ApplyError::Forbidden { path: path_of(&entry.path), objection });
            }
            end = arrival.record(record)?;
        }
        let Some(end) = end else { return disorder("it has no end") };
        let summary = arrival.summary();
        if self.tree.digest() != end.digest {
            return Err(ApplyError::Diverged);
        }
        self.rounds += 1;
        self.spent = false;
        Ok(Summary { stream_bytes: frames.bytes(), ..summary })
    }

    fn start(&self, frames: &mut FrameReader<impl Read>) -> Result<(), ApplyError> {
        let Some(payload) = frames.next()? else { return disorder("it is empty") };
        match Record::decode(payload)? {
            Record::Start(Start { format, .. }) if format != FORMAT => {
                Err(ApplyError::Format { found: format })
            }
            Record::Start(Start { round, .. }) if round != self.rounds => {
                Err(ApplyError::Round { found: round, expected: self.rounds })
            }
            Record::Start(_) => Ok(()),
            Record::Remove(_) | Record::Entry(_) | Record::Block(_) | Record::Hole(_) | Record::End(_) => {
                disorder("it does not begin at the beginning")
            }
        }
    }
}

/// Brings to the disk what a tree has, so that it outlives a failure of power. It takes as long as writing all that is not
/// on the disk yet, by anybody; so call it between rounds as well.
///
/// # Errors
/// When the tree can't be opened, or the disk fails.
pub fn sync(tree: &Path) -> io::Result<()> {
    Ok(syncfs(File::open(tree)?)?)
}
