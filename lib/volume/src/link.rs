//! Links, by which two copies of a volume find their differences without reading them.
//!
//! A sender and a replica that have compared checksums agree on a random [`LinkId`]. From then on,
//! each keeps a set of blocks, and **the copies are equal outside of these two sets**. That still
//! holds after a broken connection, an aborted migration, or a swap of their roles. Whoever can't
//! vouch for its set forgets the ID. Links exist only in memory.

use std::hash::{BuildHasher as _, RandomState};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::blocks::BlockSet;

/// Identifies a pair of copies whose writes have been tracked since they were compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkId(pub u64);

/// A replica's end of a link, which outlives the open replica. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct ReplicaLink(Arc<Mutex<LinkState>>);

#[derive(Debug, Default)]
pub(crate) struct LinkState {
    pub(crate) id: Option<LinkId>,
    /// What was written while this copy was mounted, and hasn't been reconciled with the other.
    pub(crate) diverged: BlockSet,
    /// The image after its last known change.
    pub(crate) stamp: Option<FileStamp>,
}

/// Changes if a file is written to or replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileStamp {
    pub(crate) inode: u64,
    size_bytes: u64,
    changed: (i64, i64),
}

impl LinkId {
    pub(crate) fn random() -> Self {
        Self(RandomState::new().hash_one(0))
    }
}

impl ReplicaLink {
    pub(crate) fn lock(&self) -> MutexGuard<'_, LinkState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FileStamp {
    pub(crate) fn of(path: &Path) -> Option<Self> {
        path.metadata().ok().map(|file| Self {
            inode: file.ino(),
            size_bytes: file.len(),
            changed: (file.ctime(), file.ctime_nsec()),
        })
    }
}
