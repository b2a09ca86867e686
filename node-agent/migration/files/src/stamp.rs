//! What the sender remembers of each file.

use indexmap::IndexMap;
use rustix::fs::{FileType, Stat};

use crate::tree::NodeId;

/// Contiguous, because the freeze goes through all of them.
pub(super) type Stamps = IndexMap<NodeId, FileStamp>;

/// The `stat` fields of a file when it was last sent, used to detect changes.
#[derive(Debug, Clone, Copy)]
pub(super) struct FileStamp {
    pub(super) inode: u64,
    pub(super) ctime: (i64, u64),
    mtime: (i64, u64),
    size: u64,
    /// Whether the file's next change is guaranteed to update its timestamps.
    pub(super) settled: bool,
    /// Set for a directory, until a scan has found that the target has exactly its entries.
    pub(super) needs_listing: bool,
    /// The file transfer round in which the file was last sent.
    pub(super) round: u32,
    /// Bytes sent in the file's last incremental update. `None` if it has only been sent in full.
    pub(super) resent_bytes: Option<u64>,
    /// Bytes of the file that weren't compared with the target node's copy because the comparison
    /// stopped early.
    pub(super) left_bytes: u64,
}

impl FileStamp {
    pub(super) fn of(stat: &Stat, settled: bool, round: u32) -> Self {
        let inode = stat.st_ino;
        let size = size(stat);
        let ctime = ctime_of(stat);
        let mtime = (stat.st_mtime, stat.st_mtime_nsec);
        let needs_listing = FileType::from_raw_mode(stat.st_mode).is_dir();

        Self {
            inode,
            ctime,
            mtime,
            size,
            settled,
            needs_listing,
            round,
            resent_bytes: None,
            left_bytes: 0,
        }
    }

    /// Whether `stat` has the same inode, timestamps and size as the file had when it was last
    /// sent.
    pub(super) fn matches(&self, stat: &Stat) -> bool {
        let now = Self::of(stat, true, 0);
        (self.inode, self.ctime, self.mtime, self.size)
            == (now.inode, now.ctime, now.mtime, now.size)
    }
}

pub(super) fn size(stat: &Stat) -> u64 {
    u64::try_from(stat.st_size).unwrap_or(0)
}

/// Returns the ctime as seconds and nanoseconds.
pub(super) fn ctime_of(stat: &Stat) -> (i64, u64) {
    (stat.st_ctime, stat.st_ctime_nsec)
}
