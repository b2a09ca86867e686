//! Scans a directory tree's metadata, without reading file content, to plan what the next file transfer round
//! must send.

use crate::record::{Entry, EntryKind, path_of, split_checked};
use std::collections::{BTreeSet, HashMap};
use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{AtFlags, FileType, Stat, major, minor, statat};
use rustix::io::Errno;

use crate::error::TreeSendError;
use crate::mapped::MappedFiles;
use crate::root::{TreeRoot, joined, names, parent};
use crate::tree::{NodeId, PathUsage, TreeModel};

/// The `stat` fields of a file when it was last sent, used to detect changes.
#[derive(Debug, Clone, Copy)]
pub(super) struct FileStamp {
    pub(super) inode: u64,
    ctime: (i64, u64),
    mtime: (i64, u64),
    size: u64,
    /// Whether the file's next change is guaranteed to update its timestamps.
    pub(super) settled: bool,
    /// The file transfer round in which the file was last sent.
    pub(super) round: u32,
    /// Bytes sent in the file's last incremental update. `None` if it has only been sent in full.
    pub(super) resent_bytes: Option<u64>,
    /// Bytes of the file that weren't compared with the target node's copy because the comparison stopped
    /// early.
    pub(super) left_bytes: u64,
}

impl FileStamp {
    pub(super) fn of(stat: &Stat, settled: bool, round: u32) -> Self {
        let (inode, size) = (stat.st_ino, size(stat));
        let (ctime, mtime) = (ctime_of(stat), (stat.st_mtime, stat.st_mtime_nsec));
        Self { inode, ctime, mtime, size, settled, round, resent_bytes: None, left_bytes: 0 }
    }

    /// Whether `stat` has the same inode, timestamps and size as the file had when it was last sent.
    pub(super) fn matches(&self, stat: &Stat) -> bool {
        let now = Self::of(stat, true, 0);
        (self.inode, self.ctime, self.mtime, self.size) == (now.inode, now.ctime, now.mtime, now.size)
    }
}

pub(super) fn size(stat: &Stat) -> u64 {
    u64::try_from(stat.st_size).unwrap_or(0)
}

/// Returns the ctime as seconds and nanoseconds.
pub(super) fn ctime_of(stat: &Stat) -> (i64, u64) {
    (stat.st_ctime, stat.st_ctime_nsec)
}

/// Which files a scan for changes treats as changed even if their `stat` is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Recheck {
    /// Recheck no files: the container has been frozen since the last file transfer round.
    Nothing,
    /// Recheck files whose timestamps may not show a change: recently changed, mapped with `MAP_SHARED`, or
    /// only partly sent.
    Unsettled,
    /// Recheck all regular files. Necessary on tmpfs, where writes through a memory mapping don't update
    /// timestamps.
    Files,
}

/// The changes that a file transfer round must send.
#[derive(Debug, Default)]
pub(super) struct RoundPlan {
    /// Paths to remove on the target node. Children sort after their directories.
    pub(super) remove: BTreeSet<Vec<u8>>,
    /// Paths to create or update on the target node. Directories sort before their children.
    pub(super) send: BTreeSet<Vec<u8>>,
    /// For each hard-linked inode, a path already sent to the target node, which further hard links can refer
    /// to.
    pub(super) link_targets: HashMap<u64, (NodeId, Vec<u8>)>,
    /// Bytes of file content that must be read to find the changed blocks.
    pub(super) read_bytes: u64,
    /// Estimated bytes of changed file content to send.
    pub(super) send_bytes: u64,
    /// The highest inode number in the tree.
    pub(super) highest_inode: u64,
}

/// One metadata scan of a directory tree.
pub(super) struct TreeScan<'a> {
    pub(super) root: &'a TreeRoot,
    pub(super) tree: &'a mut TreeModel,
    pub(super) stamps: &'a HashMap<NodeId, FileStamp>,
    pub(super) suspect: Recheck,
    pub(super) mapped: &'a MappedFiles,
    /// Whether the container may change the directory tree during the scan. If so, files that vanish are
    /// skipped.
    pub(super) live: bool,
    /// Sequence number of this directory scan. Each path found is marked with it, so that unmarked paths are
    /// known to be deleted.
    pub(super) generation: u32,
    pub(super) plan: RoundPlan,
    /// Count and total length of the paths that the scan has found. Limiting them bounds the memory that the
    /// file transfer uses.
    pub(super) seen: PathUsage,
}

enum Finding {
    New,
    Same,
    Changed,
    /// The path now refers to a different file.
    Replaced,
}

impl TreeScan<'_> {
    pub(super) fn run(mut self) -> Result<RoundPlan, TreeSendError> {
        let stat = self.root.stat().map_err(|cause| read_error("stat", b"", cause))?;
        self.entry(Vec::new(), &stat);
        let mut pending = vec![Vec::new()];
        while let Some(path) = pending.pop() {
            match self.directory(&path) {
                Ok(children) => pending.extend(children),
                Err(TreeSendError::Read { .. }) if self.live && !path.is_empty() => {}
                Err(error) => return Err(error),
            }
        }
        self.plan.remove.extend(self.tree.unseen(self.generation).cloned());
        self.touch_directories();
        Ok(self.plan)
    }

    /// Scans the entries of a directory, and returns its subdirectories.
    fn directory(&mut self, path: &[u8]) -> Result<Vec<Vec<u8>>, TreeSendError> {
        let failed = |cause| read_error("open directory", path, cause);
        let directory = self.root.directory(Path::new(OsStr::from_bytes(path))).map_err(failed)?;
        let mut children = Vec::new();
        for name in names(&directory).map_err(failed)? {
            let name = name.map_err(failed)?;
            let name = OsStr::from_bytes(name.as_bytes());
            let path = joined(path, name);
            let Some(stat) = self.stat_entry(&directory, name, &path)? else { continue };
            if !self.seen.has_capacity(&path) {
                return Err(TreeSendError::TooMany);
            }
            self.seen.add(&path);
            if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
                children.push(path.clone());
            }
            self.entry(path, &stat);
        }
        Ok(children)
    }

    fn stat_entry(
        &self,
        directory: &OwnedFd,
        name: &OsStr,
        path: &[u8],
    ) -> Result<Option<Stat>, TreeSendError> {
        split_checked(path)?;
        match statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) if stat.st_dev != self.root.device => {
                Err(TreeSendError::OtherFileSystem { path: path_of(path) })
            }
            Ok(stat) => Ok(Some(stat)),
            Err(Errno::NOENT) if self.live => Ok(None),
            Err(cause) => Err(read_error("stat", path, cause)),
        }
    }

    fn entry(&mut self, path: Vec<u8>, stat: &Stat) {
        self.tree.mark_seen(&path, self.generation);
        self.plan.highest_inode = self.plan.highest_inode.max(stat.st_ino);
        match self.find(&path, stat) {
            Finding::Same => return,
            Finding::Changed => {}
            Finding::New => self.add_estimate(stat, None),
            Finding::Replaced => {
                self.add_estimate(stat, None);
                self.plan.remove.insert(path.clone());
            }
        }
        self.plan.send.insert(path);
    }

    fn find(&mut self, path: &[u8], stat: &Stat) -> Finding {
        let Some((id, node)) = self.tree.node(path) else { return Finding::New };
        let Some(stamp) = self.stamps.get(&id).copied() else { return Finding::New };
        let kind = kind_of(FileType::from_raw_mode(stat.st_mode));
        // A directory with another number must be created again, and so must everything in it.
        let is_renumbered = node.inode != 0 && node.inode != stat.st_ino;
        if kind != node.kind || is_renumbered || self.plan.remove.contains(parent(path)) {
            return Finding::Replaced;
        }
        if kind != EntryKind::Directory {
            let leaders = &mut self.plan.link_targets;
            let is_hard_linked = stat.st_nlink > 1;
            if stamp.inode != stat.st_ino
                || is_hard_linked && leaders.entry(stat.st_ino).or_insert_with(|| (id, path.to_vec())).0 != id
            {
                return Finding::Replaced;
            }
        }
        let fits = stamp.matches(stat);
        let suspect = match self.suspect {
            Recheck::Nothing => false,
            Recheck::Unsettled => !stamp.settled || self.mapped.contains(stat, path),
            Recheck::Files => !stamp.settled || kind == EntryKind::File,
        };
        if fits && !suspect {
            return Finding::Same;
        }
        let again = if fits { 0 } else { stamp.resent_bytes.unwrap_or(u64::MAX) };
        self.add_estimate(stat, Some(again.saturating_add(stamp.left_bytes)));
        Finding::Changed
    }

    /// Adds a file to the estimates of how much the transfer round will read and send. `expected` is the
    /// number of bytes that may have changed, or `None` for all.
    fn add_estimate(&mut self, stat: &Stat, expected: Option<u64>) {
        if FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile {
            let size = size(stat);
            // A sparse file can be huge, so saturate.
            self.plan.read_bytes = self.plan.read_bytes.saturating_add(size);
            self.plan.send_bytes = self.plan.send_bytes.saturating_add(expected.unwrap_or(size).min(size));
        }
    }

    /// Plans to resend the parent directories of added and removed paths, because applying those changes
    /// overwrites their mtime on the target node.
    fn touch_directories(&mut self) {
        let new = self.plan.send.iter().filter(|path| self.tree.node(path).is_none());
        let named = self.plan.remove.iter().chain(new).filter(|path| !path.is_empty());
        // Deduplicate: many paths share a parent.
        let touched: BTreeSet<&[u8]> = named.map(|path| parent(path)).collect();
        let touched = touched.into_iter().filter(|path| !self.plan.remove.contains(*path));
        let touched: Vec<_> = touched.map(<[u8]>::to_vec).collect();
        self.plan.send.extend(touched);
    }
}

pub(super) fn kind_of(found: FileType) -> EntryKind {
    match found {
        FileType::Directory => EntryKind::Directory,
        FileType::RegularFile => EntryKind::File,
        FileType::Symlink => EntryKind::Symlink,
        FileType::CharacterDevice => EntryKind::CharacterDevice,
        FileType::BlockDevice => EntryKind::BlockDevice,
        FileType::Fifo => EntryKind::Fifo,
        FileType::Socket => EntryKind::Socket,
        FileType::Unknown => EntryKind::Unknown,
    }
}

pub(super) fn read_error(what: &'static str, path: &[u8], cause: Errno) -> TreeSendError {
    TreeSendError::Read { what, path: path_of(path), cause }
}

/// Builds a file's metadata record for the file transfer stream from `stat`.
pub(super) fn entry_from_stat(path: &[u8], stat: &Stat) -> Entry {
    let kind = kind_of(FileType::from_raw_mode(stat.st_mode));
    let is_device = matches!(kind, EntryKind::CharacterDevice | EntryKind::BlockDevice);
    let device = if is_device { stat.st_rdev } else { 0 };
    Entry {
        path: path.to_vec(),
        kind: kind as i32,
        mode: stat.st_mode & 0o7777,
        uid: stat.st_uid,
        gid: stat.st_gid,
        mtime_seconds: stat.st_mtime,
        mtime_nanoseconds: u32::try_from(stat.st_mtime_nsec).unwrap_or(0),
        size: if kind == EntryKind::File { size(stat) } else { 0 },
        major: major(device),
        minor: minor(device),
        ..Entry::default()
    }
}
