//! The receiving side of a directory tree transfer, which applies the source's rounds.
//!
//! The stream is untrusted. The receiver writes only beneath its directory, never follows a symlink, and
//! never replaces an entry implicitly: a path can refer to a different file only after it has been removed.
//! The receiver tracks what it has created (see [`Tree`]) and compares that with the source's digest after
//! each round.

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

/// Receives a directory tree into a local directory, round by round.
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
    /// Prepares to receive a tree into `path`, which must be an empty directory. The directory gets the
    /// owner, mode and extended attributes of the source's root.
    pub fn open(path: &Path) -> Result<Self, ApplyError> {
        let failed = |what| move |cause| ApplyError::Make { what, path: path.to_owned(), cause };
        let root = Root::open(path).map_err(failed("open"))?;
        if names(root.fd()).map_err(failed("list"))?.next().is_some() {
            return Err(ApplyError::NotEmpty { path: path.to_owned() });
        }
        Ok(Self { root, tree: Tree::default(), rounds: 0, spent: false, most_bytes: u64::MAX, allowed: None })
    }

    /// Limits the total disk usage of the received files to `most_bytes`.
    #[must_use]
    pub fn limited(self, most_bytes: u64) -> Self {
        Self { most_bytes, ..self }
    }

    /// Rejects entries that violate the given policy. Required for every tree that comes from outside this
    /// node.
    #[must_use]
    pub fn only(self, allowed: Allowed) -> Self {
        Self { allowed: Some(allowed), ..self }
    }

    /// Computes content checksums of the whole tree. `prefix` is prepended to each path.
    pub fn checksums(&self, prefix: &str) -> io::Result<checkpoint_process::checksums::Checksums> {
        super::checksums::of_tree(&self.root, prefix)
    }

    /// Reads one round from `source` and applies it to the directory.
    ///
    /// # Errors
    /// Fails if the stream is corrupt or malicious, if writing fails, or if the resulting tree differs from
    /// the source's. The receiver is unusable afterwards.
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
                return disorder("data after the end record");
            }
            let record = Record::decode(payload)?;
            if let (Record::Entry(entry), Some(allowed)) = (&record, &self.allowed)
                && let Some(objection) = allowed.objection(entry)
            {
                return Err(ApplyError::Forbidden { path: path_of(&entry.path), objection });
            }
            end = arrival.record(record)?;
        }
        let Some(end) = end else { return disorder("missing end record") };
        let summary = arrival.summary();
        if self.tree.digest() != end.digest {
            return Err(ApplyError::Diverged);
        }
        self.rounds += 1;
        self.spent = false;
        Ok(Summary { stream_bytes: frames.bytes(), ..summary })
    }

    fn start(&self, frames: &mut FrameReader<impl Read>) -> Result<(), ApplyError> {
        let Some(payload) = frames.next()? else { return disorder("stream is empty") };
        match Record::decode(payload)? {
            Record::Start(Start { format, .. }) if format != FORMAT => {
                Err(ApplyError::Format { found: format })
            }
            Record::Start(Start { round, .. }) if round != self.rounds => {
                Err(ApplyError::Round { found: round, expected: self.rounds })
            }
            Record::Start(_) => Ok(()),
            Record::Remove(_) | Record::Entry(_) | Record::Block(_) | Record::Hole(_) | Record::End(_) => {
                disorder("missing start record")
            }
        }
    }
}

/// Flushes a received tree to disk with `syncfs`, so that it survives a power failure. This writes out all
/// dirty data of the whole file system, so also call it between rounds to keep the final call short.
pub fn sync(tree: &Path) -> io::Result<()> {
    Ok(syncfs(File::open(tree)?)?)
}
