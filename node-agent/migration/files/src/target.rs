//! The receiving side of a directory tree transfer, which applies the source's rounds.
//!
//! The stream is untrusted. The receiver writes only beneath its directory, never follows a
//! symlink, and never replaces an entry implicitly: a path can refer to a different file only after
//! it has been removed. The receiver tracks what it has created (see [`TreeModel`]) and compares
//! that with the source's digest after each round.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use dray_linux::inodes::InodeGoal;
use rustix::fs::syncfs;

use crate::FileRoundStats;
use crate::allowed::TreePolicy;
use crate::apply::RoundApplier;
use crate::error::{TreeApplyError, invalid_stream};
use crate::frame::FrameReader;
use crate::inodes::Numbering;
use crate::record::{FORMAT, Start, TreeRecord, path_of};
use crate::root::{TreeRoot, names};
use crate::tree::TreeModel;

/// Receives a directory tree from another node into a local directory, in incremental rounds.
#[derive(Debug)]
pub struct TreeReceiver {
    root: TreeRoot,
    tree: TreeModel,
    numbering: Numbering,
    rounds: u32,
    poisoned: bool,
    keeps_inodes: bool,
    max_bytes: u64,
    policy: Option<TreePolicy>,
}

impl TreeReceiver {
    /// Prepares to receive a directory tree into `path`, which must be an empty directory. It gets
    /// the owner, mode and extended attributes of the sent tree's root directory.
    ///
    /// # Errors
    /// Returns `NotEmpty` if the directory has entries, and `Io` if it can't be opened or listed.
    pub fn open(path: &Path) -> Result<Self, TreeApplyError> {
        let failed = |what| move |cause| TreeApplyError::Io { what, path: path.to_owned(), cause };
        let root = TreeRoot::open(path).map_err(failed("open"))?;
        if names(root.fd()).map_err(failed("list"))?.next().is_some() {
            return Err(TreeApplyError::NotEmpty { path: path.to_owned() });
        }

        Ok(Self {
            root,
            tree: TreeModel::default(),
            numbering: Numbering::Any,
            rounds: 0,
            poisoned: false,
            keeps_inodes: false,
            max_bytes: u64::MAX,
            policy: None,
        })
    }

    /// Makes the files keep their inode numbers. The directory must be on an ext4 or a tmpfs of its
    /// own, in which nothing else creates files until [`TreeReceiver::finish`].
    ///
    /// # Errors
    /// Fails on another file system.
    pub fn keeping_inodes(self) -> Result<Self, TreeApplyError> {
        Ok(Self { numbering: Numbering::chosen(&self.root)?, keeps_inodes: true, ..self })
    }

    /// Gives the files in an ext4 the numbers that are listed for their paths.
    pub(super) fn with_inodes(
        self,
        inodes: BTreeMap<Vec<u8>, u64>,
    ) -> Result<Self, TreeApplyError> {
        let goal = InodeGoal::open(self.root.device).map_err(TreeApplyError::InodeGoal)?;
        Ok(Self { numbering: Numbering::Listed(goal, inodes), ..self })
    }

    /// Ends the transfer, and removes what was kept for further rounds.
    ///
    /// # Errors
    /// Returns `Io` if the staging directory in a tmpfs can't be removed, or the root's timestamps
    /// can't be restored. The transfer has ended even then.
    pub fn finish(&mut self) -> Result<(), TreeApplyError> {
        self.poisoned = true;
        std::mem::replace(&mut self.numbering, Numbering::Any).finish(&self.root)
    }

    /// Writes out what has been received, like [`sync`].
    ///
    /// # Errors
    /// Returns the error of syncfs(2), such as `EIO` or `ENOSPC` if writeback has failed.
    pub fn sync(&self) -> io::Result<()> {
        Ok(syncfs(self.root.fd())?)
    }

    /// Limits the total disk usage of the received files to `max_bytes`.
    #[must_use]
    pub fn with_max_bytes(self, max_bytes: u64) -> Self {
        Self { max_bytes, ..self }
    }

    /// Rejects received files whose type, owner or extended attributes violate the given policy.
    /// Required for every directory tree that comes from outside this node.
    #[must_use]
    pub fn with_policy(self, allowed: TreePolicy) -> Self {
        Self { policy: Some(allowed), ..self }
    }

    /// Computes content checksums of the whole received directory tree. `prefix` is prepended to
    /// each path.
    ///
    /// # Errors
    /// Fails at the first file or directory that can't be read.
    pub fn checksums(&self, prefix: &str) -> io::Result<dray_process::checksums::Checksums> {
        super::checksums::of_tree(&self.root, prefix, self.keeps_inodes)
    }

    /// Reads one file transfer round (the changes since the last one) from `source` and applies it
    /// to the directory.
    ///
    /// # Errors
    /// Fails if the stream is corrupt or malicious, if writing fails, or if the resulting tree
    /// differs from the source's. The receiver is unusable afterwards.
    pub fn apply(&mut self, source: impl Read) -> Result<FileRoundStats, TreeApplyError> {
        // Only success clears the flag, because an error leaves the round half applied.
        if self.poisoned {
            return Err(TreeApplyError::Poisoned);
        }
        self.poisoned = true;

        let mut frames = FrameReader::new(source);
        self.read_start_record(&mut frames)?;
        let mut applier =
            RoundApplier::new(&self.root, &mut self.tree, &mut self.numbering, self.max_bytes);
        let mut end = None;

        while let Some(payload) = frames.next()? {
            if end.is_some() {
                return invalid_stream("data after the end record");
            }

            let record = TreeRecord::decode(payload)?;
            if let Some(policy) = &self.policy {
                enforce_policy(policy, &record)?;
            }
            end = applier.apply_record(record)?;
        }

        let Some(end) = end else { return invalid_stream("missing end record") };
        let summary = applier.summary();
        if self.tree.digest() != end.digest {
            return Err(TreeApplyError::Diverged);
        }

        let stats = FileRoundStats { stream_bytes: frames.bytes(), ..summary };
        tracing::debug!(round = self.rounds, ?stats, "applied a round of files");

        self.rounds += 1;
        self.poisoned = false;
        Ok(stats)
    }

    fn read_start_record(&self, frames: &mut FrameReader<impl Read>) -> Result<(), TreeApplyError> {
        let Some(payload) = frames.next()? else { return invalid_stream("stream is empty") };
        match TreeRecord::decode(payload)? {
            TreeRecord::Start(Start { format, .. }) if format != FORMAT => {
                Err(TreeApplyError::Format { found: format })
            }
            TreeRecord::Start(Start { round, .. }) if round != self.rounds => {
                Err(TreeApplyError::Round { found: round, expected: self.rounds })
            }
            TreeRecord::Start(_) => Ok(()),
            _ => invalid_stream("missing start record"),
        }
    }
}

/// Fails if `record` would create or change a file in a way that `policy` forbids.
fn enforce_policy(policy: &TreePolicy, record: &TreeRecord<'_>) -> Result<(), TreeApplyError> {
    if let TreeRecord::Entry(entry) | TreeRecord::Reserve(entry) = record
        && let Some(reason) = policy.violation(entry)
    {
        return Err(TreeApplyError::Forbidden { path: path_of(&entry.path), reason });
    }
    Ok(())
}

/// Flushes a received directory tree to disk with `syncfs`, so that it survives a power failure.
/// This writes out all dirty data of the whole file system, so also call it between transfer rounds
/// to keep the final call short.
///
/// # Errors
/// Fails if `tree` can't be opened, or if writeback fails (`EIO`, `ENOSPC`; see syncfs(2)).
pub fn sync(tree: &Path) -> io::Result<()> {
    Ok(syncfs(File::open(tree)?)?)
}
