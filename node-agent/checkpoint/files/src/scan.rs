//! Looks at a tree without reading files, and finds what the target doesn't have.

use crate::record::{Kind, checked, path_of};
use std::collections::{BTreeSet, HashMap};
use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{AtFlags, FileType, Stat, statat};
use rustix::io::Errno;

use crate::error::SendError;
use crate::mapped::Mapped;
use crate::root::{Root, joined, names, parent};
use crate::tree::{Load, NodeId, Tree};

/// What a node looked like when it was sent.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stamp {
    pub(super) inode: u64,
    changed: (i64, u64),
    modified: (i64, u64),
    size: u64,
    /// Whether its next change will show in its times.
    pub(super) settled: bool,
    /// When it was sent.
    pub(super) round: u32,
    /// How much content went the last time that not all went.
    pub(super) again_bytes: Option<u64>,
    /// How much content wasn't compared.
    pub(super) left_bytes: u64,
}

impl Stamp {
    pub(super) fn of(stat: &Stat, settled: bool, round: u32) -> Self {
        let (inode, size) = (stat.st_ino, size(stat));
        let (changed, modified) = (changed(stat), (stat.st_mtime, unsigned(stat.st_mtime_nsec)));
        Self { inode, changed, modified, size, settled, round, again_bytes: None, left_bytes: 0 }
    }

    /// Whether a node looks as it did.
    pub(super) fn fits(&self, stat: &Stat) -> bool {
        let now = Self::of(stat, true, 0);
        (self.inode, self.changed, self.modified, self.size)
            == (now.inode, now.changed, now.modified, now.size)
    }
}

pub(super) fn size(stat: &Stat) -> u64 {
    u64::try_from(stat.st_size).unwrap_or(0)
}

/// When its content or description changed last, in seconds and nanoseconds.
pub(super) fn changed(stat: &Stat) -> (i64, u64) {
    (stat.st_ctime, unsigned(stat.st_ctime_nsec))
}

/// Nanoseconds have another type on each architecture.
pub(super) fn unsigned(nanoseconds: impl TryInto<u64>) -> u64 {
    nanoseconds.try_into().unwrap_or(0)
}

/// What counts as changed beside what looks different.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Suspect {
    /// Nothing: it has held still since the last round.
    Nothing,
    /// What had not settled.
    Unsettled,
    /// All files.
    Files,
}

/// What is to be sent.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Names to take away; children come after their directories.
    pub(super) remove: BTreeSet<Vec<u8>>,
    /// Names to make or describe; directories come before their children.
    pub(super) send: BTreeSet<Vec<u8>>,
    /// A name that stays of each file that has several, by inode number.
    pub(super) leaders: HashMap<u64, (NodeId, Vec<u8>)>,
    /// Content of files to be read.
    pub(super) read_bytes: u64,
    /// Content that probably changed.
    pub(super) send_bytes: u64,
}

/// One look at a tree.
pub(super) struct Scan<'a> {
    pub(super) root: &'a Root,
    pub(super) tree: &'a mut Tree,
    pub(super) stamps: &'a HashMap<NodeId, Stamp>,
    pub(super) suspect: Suspect,
    pub(super) mapped: &'a Mapped,
    /// Whether the tree may change meanwhile: then what vanishes is left out.
    pub(super) live: bool,
    /// Which look this is.
    pub(super) when: u32,
    pub(super) plan: Plan,
    /// What there is: as much as the tree will have, and the plan at the most.
    pub(super) seen: Load,
}

enum Finding {
    New,
    Same,
    Changed,
    /// The name means another file than before.
    Replaced,
}

impl Scan<'_> {
    pub(super) fn run(mut self) -> Result<Plan, SendError> {
        let stat = self.root.stat().map_err(|cause| read("look at", b"", cause))?;
        self.entry(Vec::new(), &stat);
        let mut pending = vec![Vec::new()];
        while let Some(path) = pending.pop() {
            match self.directory(&path) {
                Ok(children) => pending.extend(children),
                Err(SendError::Read { .. }) if self.live && !path.is_empty() => {}
                Err(error) => return Err(error),
            }
        }
        self.plan.remove.extend(self.tree.unseen(self.when).cloned());
        self.touch_directories();
        Ok(self.plan)
    }

    /// Looks at the entries of a directory; says which are directories.
    fn directory(&mut self, path: &[u8]) -> Result<Vec<Vec<u8>>, SendError> {
        let failed = |cause| read("open directory", path, cause);
        let directory = self.root.directory(Path::new(OsStr::from_bytes(path))).map_err(failed)?;
        let mut children = Vec::new();
        for name in names(&directory).map_err(failed)? {
            let name = name.map_err(failed)?;
            let name = OsStr::from_bytes(name.as_bytes());
            let path = joined(path, name);
            let Some(stat) = self.look(&directory, name, &path)? else { continue };
            if !self.seen.has_room(&path) {
                return Err(SendError::TooMany);
            }
            self.seen.add(&path);
            if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
                children.push(path.clone());
            }
            self.entry(path, &stat);
        }
        Ok(children)
    }

    fn look(&self, directory: &OwnedFd, name: &OsStr, path: &[u8]) -> Result<Option<Stat>, SendError> {
        checked(path)?;
        match statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) if stat.st_dev != self.root.device => {
                Err(SendError::OtherFileSystem { path: path_of(path) })
            }
            Ok(stat) => Ok(Some(stat)),
            Err(Errno::NOENT) if self.live => Ok(None),
            Err(cause) => Err(read("look at", path, cause)),
        }
    }

    fn entry(&mut self, path: Vec<u8>, stat: &Stat) {
        self.tree.see(&path, self.when);
        match self.find(&path, stat) {
            Finding::Same => return,
            Finding::Changed => {}
            Finding::New => self.weigh(stat, None),
            Finding::Replaced => {
                self.weigh(stat, None);
                self.plan.remove.insert(path.clone());
            }
        }
        self.plan.send.insert(path);
    }

    fn find(&mut self, path: &[u8], stat: &Stat) -> Finding {
        let Some((id, node)) = self.tree.node(path) else { return Finding::New };
        let Some(stamp) = self.stamps.get(&id).copied() else { return Finding::New };
        let kind = kind_of(FileType::from_raw_mode(stat.st_mode));
        if kind != node.kind {
            return Finding::Replaced;
        }
        if kind != Kind::Directory {
            let leaders = &mut self.plan.leaders;
            let several = stat.st_nlink > 1;
            if stamp.inode != stat.st_ino
                || several && leaders.entry(stat.st_ino).or_insert_with(|| (id, path.to_vec())).0 != id
            {
                return Finding::Replaced;
            }
        }
        let fits = stamp.fits(stat);
        let suspect = match self.suspect {
            Suspect::Nothing => false,
            Suspect::Unsettled => !stamp.settled || self.is_mapped(path, stat),
            Suspect::Files => !stamp.settled || kind == Kind::File,
        };
        if fits && !suspect {
            return Finding::Same;
        }
        let again = if fits { 0 } else { stamp.again_bytes.unwrap_or(u64::MAX) };
        self.weigh(stat, Some(again.saturating_add(stamp.left_bytes)));
        Finding::Changed
    }

    fn is_mapped(&self, path: &[u8], stat: &Stat) -> bool {
        self.mapped.contains(stat, path)
    }

    /// Adds to the estimate; `expected` is how much of a file's content may have changed.
    fn weigh(&mut self, stat: &Stat, expected: Option<u64>) {
        if FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile {
            let size = size(stat);
            // A file that is a hole can be as long as a number.
            self.plan.read_bytes = self.plan.read_bytes.saturating_add(size);
            self.plan.send_bytes = self.plan.send_bytes.saturating_add(expected.unwrap_or(size).min(size));
        }
    }

    /// At the target a directory's time changes with its names, so it is described after that.
    fn touch_directories(&mut self) {
        let new = self.plan.send.iter().filter(|path| self.tree.node(path).is_none());
        let named = self.plan.remove.iter().chain(new).filter(|path| !path.is_empty());
        // Many are in the same one.
        let touched: BTreeSet<&[u8]> = named.map(|path| parent(path)).collect();
        let touched = touched.into_iter().filter(|path| !self.plan.remove.contains(*path));
        let touched: Vec<_> = touched.map(<[u8]>::to_vec).collect();
        self.plan.send.extend(touched);
    }
}

pub(super) fn kind_of(found: FileType) -> Kind {
    match found {
        FileType::Directory => Kind::Directory,
        FileType::RegularFile => Kind::File,
        FileType::Symlink => Kind::Symlink,
        FileType::CharacterDevice => Kind::CharacterDevice,
        FileType::BlockDevice => Kind::BlockDevice,
        FileType::Fifo => Kind::Fifo,
        FileType::Socket => Kind::Socket,
        FileType::Unknown => Kind::Unknown,
    }
}

pub(super) fn read(what: &'static str, path: &[u8], cause: Errno) -> SendError {
    SendError::Read { what, path: path_of(path), cause }
}
