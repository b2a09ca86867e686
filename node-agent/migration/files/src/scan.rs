//! Scans a directory tree's metadata, without reading file content, to plan what the next file
//! transfer round must send.
//!
//! The scan compares the files with two records of earlier rounds. The *model* (`self.tree`)
//! describes the tree as it is on the target, with one *node* for each inode. A node's *stamp* has
//! the `stat` fields that the file had when it was last sent. A stamp is *settled* if the file's
//! next change is guaranteed to update its timestamps.

use std::collections::{BTreeSet, HashMap};
use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{AtFlags, FileType, Stat, fstat, major, minor, statat};
use rustix::io::Errno;

use crate::error::TreeSendError;
use crate::mapped::MappedFiles;
use crate::record::{Entry, EntryKind, path_of, split_checked};
use crate::root::{TreeRoot, joined, names, parent};
use crate::stamp::{FileStamp, Stamps, size};
use crate::suspects::Suspects;
use crate::tree::{NodeId, PathUsage, TreeModel};

/// Which files a scan for changes treats as changed even if their `stat` is unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Recheck {
    /// Recheck no files: the container has been frozen since the last file transfer round.
    Nothing,
    /// Recheck files whose timestamps may not show a change: recently changed, mapped with
    /// `MAP_SHARED`, or only partly sent.
    Unsettled,
    /// Recheck all regular files. Necessary on tmpfs, where writes through a memory mapping don't
    /// update timestamps.
    Files,
}

/// The changes that a file transfer round must send.
#[derive(Debug, Default)]
pub(super) struct RoundPlan {
    /// Paths to remove on the target node. Children sort after their directories.
    pub(super) remove: BTreeSet<Vec<u8>>,
    /// Paths to create or update on the target node. Directories sort before their children.
    pub(super) send: BTreeSet<Vec<u8>>,
    /// For each hard-linked inode, a path already sent to the target node, which further hard links
    /// can refer to.
    pub(super) link_targets: HashMap<u64, (NodeId, Vec<u8>)>,
    /// Bytes of file content that must be read to find the changed blocks.
    pub(super) read_bytes: u64,
    /// Estimated bytes of changed file content to send.
    pub(super) send_bytes: u64,
    /// The highest inode number in the tree.
    pub(super) highest_inode: u64,
    /// Set if a new path is a hard link to a known file that the scan may not have visited.
    pub(super) lacks_link_target: bool,
    /// The hard-linked inodes that are mapped with `MAP_SHARED` under one of their names.
    pub(super) mapped_links: BTreeSet<u64>,
}

/// One metadata scan of a directory tree.
pub(super) struct TreeScan<'a> {
    pub(super) root: &'a TreeRoot,
    pub(super) tree: &'a mut TreeModel,
    pub(super) stamps: &'a mut Stamps,
    pub(super) recheck: Recheck,
    /// `None` visits every path.
    pub(super) suspects: Option<Suspects>,
    /// The inodes of new paths that have several links.
    pub(super) new_links: BTreeSet<u64>,
    pub(super) mapped: &'a MappedFiles,
    /// Whether the container may change the directory tree during the scan. If so, files that
    /// vanish are skipped.
    pub(super) is_container_running: bool,
    /// Sequence number of this directory scan. Each path found is marked with it, so that unmarked
    /// paths are known to be deleted.
    pub(super) generation: u32,
    pub(super) plan: RoundPlan,
    /// Count and total length of the paths that the scan has found. Limiting them bounds the memory
    /// that the file transfer uses.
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
    /// Walks the tree from its root (the empty path), and returns what the next round must send.
    pub(super) fn run(mut self) -> Result<RoundPlan, TreeSendError> {
        let stat = self.root.stat().map_err(|cause| read_error("stat", b"", cause))?;
        self.plan_entry(Vec::new(), &stat);

        let mut pending = vec![Vec::new()];
        while let Some(path) = pending.pop() {
            match self.scan_directory(&path, &mut pending) {
                Ok(()) => {}
                // A running container may have removed or replaced the directory. Treat the entries
                // that weren't seen as deleted.
                Err(TreeSendError::Read { .. })
                    if self.is_container_running && !path.is_empty() =>
                {
                    self.plan_removal_of_unseen(&path)
                }
                Err(error) => return Err(error),
            }
        }

        self.plan_changed_parents();
        // A scan may skip unchanged paths. If a new hard link refers to one of them, this flag
        // tells the caller to repeat the scan with every path.
        self.plan.lacks_link_target = self.has_skipped_link_target();
        Ok(self.plan)
    }

    /// Whether a scan of only the suspect paths has skipped a known file that a new hard link
    /// refers to. The caller must then repeat the scan with every path.
    fn has_skipped_link_target(&self) -> bool {
        let was_skipped = |inode: &u64| {
            self.tree.has_inode(*inode) && !self.plan.link_targets.contains_key(inode)
        };
        self.suspects.is_some() && self.new_links.iter().any(was_skipped)
    }

    /// Scans the entries of a directory, and adds its subdirectories to `pending`.
    fn scan_directory(
        &mut self,
        path: &[u8],
        pending: &mut Vec<Vec<u8>>,
    ) -> Result<(), TreeSendError> {
        let is_unchanged = !self.plan.send.contains(path)
            && self.stamp(path).is_some_and(|stamp| stamp.settled && !stamp.needs_listing);

        // If the directory still has the same entries, only its suspects (the children that may
        // have changed) need a visit.
        if is_unchanged && let Some(suspects) = &mut self.suspects {
            let children = suspects.take_children(path);
            self.scan_suspects(path, children, pending)
        } else {
            self.scan_all_children(path, pending)
        }
    }

    /// Scans only the given `children` of the directory at `path`.
    fn scan_suspects(
        &mut self,
        path: &[u8],
        children: BTreeSet<Vec<u8>>,
        pending: &mut Vec<Vec<u8>>,
    ) -> Result<(), TreeSendError> {
        if children.is_empty() {
            return Ok(());
        }

        let failed = |cause| read_error("open directory", path, cause);
        let directory = self.root.directory(Path::new(OsStr::from_bytes(path))).map_err(failed)?;
        for child in children {
            self.scan_child(&directory, child, pending)?;
        }
        Ok(())
    }

    /// Lists the directory at `path`, scans each entry, and plans to remove those that are gone.
    /// Adds its subdirectories to `pending`.
    fn scan_all_children(
        &mut self,
        path: &[u8],
        pending: &mut Vec<Vec<u8>>,
    ) -> Result<(), TreeSendError> {
        let failed = |cause| read_error("open directory", path, cause);
        let directory = self.root.directory(Path::new(OsStr::from_bytes(path))).map_err(failed)?;
        for name in names(&directory).map_err(failed)? {
            let name = name.map_err(failed)?;
            self.scan_child(&directory, joined(path, OsStr::from_bytes(name.as_bytes())), pending)?;
        }
        self.plan_removal_of_unseen(path);

        // If the directory still matches its stamp, the next scan may skip listing it. If entries
        // were added or removed, `plan_changed_parents` sets `needs_listing` again later.
        let stat = fstat(&directory).map_err(failed)?;
        if let Some(stamp) = self.stamp(path) {
            stamp.needs_listing = !stamp.matches(&stat);
        }
        Ok(())
    }

    fn scan_child(
        &mut self,
        directory: &OwnedFd,
        path: Vec<u8>,
        pending: &mut Vec<Vec<u8>>,
    ) -> Result<(), TreeSendError> {
        let Some(stat) = self.stat_entry(directory, &path)? else { return Ok(()) };
        if !self.seen.has_capacity(&path) {
            return Err(TreeSendError::TooMany);
        }
        self.seen.add(&path);

        if FileType::from_raw_mode(stat.st_mode).is_dir() {
            pending.push(path.clone());
        }
        self.plan_entry(path, &stat);
        Ok(())
    }

    fn stamp(&mut self, path: &[u8]) -> Option<&mut FileStamp> {
        self.stamps.get_mut(&self.tree.node(path)?.0)
    }

    fn plan_removal_of_unseen(&mut self, directory: &[u8]) {
        for path in self.tree.unseen_children(directory, self.generation) {
            self.remove(path);
        }
    }

    fn remove(&mut self, path: Vec<u8>) {
        if !self.plan.remove.contains(&path) {
            self.plan.remove.extend(self.tree.descendants(&path).cloned());
            self.plan.remove.insert(path);
        }
    }

    fn stat_entry(&self, directory: &OwnedFd, path: &[u8]) -> Result<Option<Stat>, TreeSendError> {
        let (_, name) = split_checked(path)?;
        match statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) if stat.st_dev != self.root.device => {
                Err(TreeSendError::OtherFileSystem { path: path_of(path) })
            }
            Ok(stat) => Ok(Some(stat)),
            Err(Errno::NOENT) if self.is_container_running => Ok(None),
            Err(cause) => Err(read_error("stat", path, cause)),
        }
    }

    fn plan_entry(&mut self, path: Vec<u8>, stat: &Stat) {
        self.tree.mark_seen(&path, self.generation);
        self.plan.highest_inode = self.plan.highest_inode.max(stat.st_ino);
        if stat.st_nlink > 1 && self.mapped.has_name(&path) {
            self.plan.mapped_links.insert(stat.st_ino);
        }

        match self.classify(&path, stat) {
            Finding::Same => return,
            Finding::Changed => {}
            Finding::New => self.add_new(stat),
            Finding::Replaced => {
                self.add_new(stat);
                self.remove(path.clone());
            }
        }

        self.plan.send.insert(path);
    }

    fn add_new(&mut self, stat: &Stat) {
        self.add_estimate(stat, None);
        if stat.st_nlink > 1 && !FileType::from_raw_mode(stat.st_mode).is_dir() {
            self.new_links.insert(stat.st_ino);
        }
    }

    /// Compares the file at `path` with its stamp, which is the `stat` that it had when it was last
    /// sent. For a changed file, also adds to the round's size estimates.
    fn classify(&mut self, path: &[u8], stat: &Stat) -> Finding {
        let Some((id, node)) = self.tree.node(path) else { return Finding::New };
        let Some(stamp) = self.stamps.get(&id).copied() else { return Finding::New };
        let kind = kind_of(FileType::from_raw_mode(stat.st_mode));

        // The target must create the entry again if its kind or its inode number has changed, or if
        // its directory will be removed and created again. A `node.inode` of zero means that the
        // transfer doesn't preserve the number.
        let is_renumbered = node.inode != 0 && node.inode != stat.st_ino;
        if kind != node.kind || is_renumbered || self.plan.remove.contains(parent(path)) {
            return Finding::Replaced;
        }

        if kind != EntryKind::Directory {
            // Another file has taken the name since the last round, for example through a rename.
            if stamp.inode != stat.st_ino {
                return Finding::Replaced;
            }

            // All hard links to an inode must share one node in the model. The first path that the
            // scan finds becomes the link target, and paths with another node are replaced.
            if stat.st_nlink > 1 {
                let link_target = self.plan.link_targets.entry(stat.st_ino);
                let (first_id, _) = link_target.or_insert_with(|| (id, path.to_vec()));
                if *first_id != id {
                    return Finding::Replaced;
                }
            }
        }

        let is_stat_unchanged = stamp.matches(stat);
        let needs_recheck = match self.recheck {
            Recheck::Nothing => false,
            Recheck::Unsettled => !stamp.settled || self.mapped.contains(stat, path),
            Recheck::Files => !stamp.settled || kind == EntryKind::File,
        };
        if is_stat_unchanged && !needs_recheck {
            return Finding::Same;
        }

        // Expect as much change as when the file was last resent. Without that history, expect the
        // whole file. Add the bytes that an earlier round has left uncompared (`left_bytes`).
        let changed_bytes =
            if is_stat_unchanged { 0 } else { stamp.resent_bytes.unwrap_or(size(stat)) };
        self.add_estimate(stat, Some(changed_bytes.saturating_add(stamp.left_bytes)));
        Finding::Changed
    }

    /// Adds a file to the estimates of how much the transfer round will read and send. `expected`
    /// is the number of bytes that may have changed, or `None` for all.
    fn add_estimate(&mut self, stat: &Stat, expected: Option<u64>) {
        if FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile {
            let size = size(stat);
            // A sparse file can be huge, so saturate.
            self.plan.read_bytes = self.plan.read_bytes.saturating_add(size);
            self.plan.send_bytes =
                self.plan.send_bytes.saturating_add(expected.unwrap_or(size).min(size));
        }
    }

    /// Plans to resend the parent directories of added and removed paths, because applying those
    /// changes overwrites their mtime on the target node.
    fn plan_changed_parents(&mut self) {
        let new = self.plan.send.iter().filter(|path| self.tree.node(path).is_none());
        let named = self.plan.remove.iter().chain(new).filter(|path| !path.is_empty());
        // Deduplicate: many paths share a parent.
        let touched: BTreeSet<&[u8]> = named.map(|path| parent(path)).collect();
        let touched: Vec<_> = touched.into_iter().map(<[u8]>::to_vec).collect();

        for path in touched {
            if let Some(stamp) = self.stamp(&path) {
                stamp.needs_listing = true;
            }
            if !self.plan.remove.contains(&path) {
                self.plan.send.insert(path);
            }
        }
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
