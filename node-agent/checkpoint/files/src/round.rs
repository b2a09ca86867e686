//! Sends one file transfer round from the source, entry by entry, according to the scan's plan.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, SeekFrom, Stat, fstat, major, minor, openat, readlinkat, seek, statat,
};
use rustix::io::Errno;

use crate::blocks::Blocks;
use crate::content::{Content, ContentError, Ending};
use crate::error::SendError;
use crate::frame::FrameWriter;
use crate::mapped::Mapped;
use crate::record::{Entry, Kind, Record, Remove, checked, path_of};
use crate::root::{Root, parent};
use crate::scan::{Stamp, changed, kind_of, read, size, unsigned};
use crate::tree::{NodeId, Tree};
use crate::{Reading, Summary, attributes};

/// Sends one round, and mirrors everything it sends in `tree`.
pub(super) struct Round<'a, W> {
    pub(super) root: &'a Root,
    pub(super) tree: &'a mut Tree,
    pub(super) stamps: &'a mut HashMap<NodeId, Stamp>,
    pub(super) number: u32,
    /// Whether the tree may still change. If so, unreadable entries are deferred to the next round.
    pub(super) live: bool,
    /// Files with a ctime at or after this time may change again without their timestamps changing.
    pub(super) settled_before: (i64, u64),
    pub(super) mapped: &'a Mapped,
    /// For each hard-linked inode, a path on the target that further links can refer to.
    pub(super) leaders: HashMap<u64, (NodeId, Vec<u8>)>,
    pub(super) out: FrameWriter<W>,
    /// The most recently used directory, cached because consecutive entries are usually siblings.
    pub(super) parent: Option<(Vec<u8>, OwnedFd)>,
    pub(super) buffer: Vec<u8>,
    pub(super) summary: Summary,
    pub(super) reading: &'a mut Reading,
    /// Returns false when the round has run out of time.
    pub(super) goes_on: &'a dyn Fn() -> bool,
}

/// A path on the source with its current metadata.
struct Found<'a> {
    path: &'a [u8],
    stat: Stat,
    /// The open file, for regular files.
    file: Option<OwnedFd>,
    entry: Entry,
}

impl<W: Write> Round<'_, W> {
    /// Sends a record that removes `path` from the target.
    pub(super) fn remove(&mut self, path: Vec<u8>) -> Result<(), SendError> {
        if let Some((_, Some(gone))) = self.tree.remove(&path) {
            self.stamps.remove(&gone);
        }
        Ok(self.out.record(&Record::Remove(Remove { path }))?)
    }

    /// Sends the entry at `path`, unless the round has run out of time. The root is always sent, because all
    /// other entries depend on it.
    pub(super) fn send(&mut self, path: &[u8]) -> Result<(), SendError> {
        if !(self.goes_on)() && !path.is_empty() {
            self.summary.skipped += 1;
            return Ok(());
        }
        match self.try_send(path) {
            Err(SendError::Read { .. } | SendError::Changed { .. }) if self.live => {
                self.summary.skipped += 1;
                Ok(())
            }
            sent => sent,
        }
    }

    fn try_send(&mut self, path: &[u8]) -> Result<(), SendError> {
        if self.is_done(path) {
            return Ok(());
        }
        let changed = || SendError::Changed { path: path_of(path) };
        let parent = self.tree.node(parent(path));
        if !path.is_empty() && parent.is_none_or(|(_, node)| node.kind != Kind::Directory) {
            return Err(changed());
        }
        let found = self.look(path)?;
        if let Some((id, node)) = self.tree.node(path) {
            let same = node.kind == Kind::Directory || self.is_same(id, &found.stat);
            if same && node.may_become(&found.entry) {
                return self.describe(found, id);
            }
            if node.kind == Kind::Directory {
                // The directory's children must be removed first. The next scan finds them.
                return Err(changed());
            }
            self.leaders.retain(|_, (leader, _)| *leader != id);
            self.remove(path.to_vec())?;
        }
        self.make(found)
    }

    /// Whether another hard link to the same file was already sent in this round.
    fn is_done(&self, path: &[u8]) -> bool {
        let node = self.tree.node(path).filter(|(_, node)| node.kind != Kind::Directory);
        let stamp = node.and_then(|(id, _)| self.stamps.get(&id));
        stamp.is_some_and(|stamp| stamp.round == self.number)
    }

    fn is_same(&self, id: NodeId, stat: &Stat) -> bool {
        self.stamps.get(&id).is_some_and(|stamp| stamp.inode == stat.st_ino)
    }

    fn look<'p>(&mut self, path: &'p [u8]) -> Result<Found<'p>, SendError> {
        let name = if path.is_empty() { OsStr::new(".") } else { checked(path)?.1 };
        let failed = |what| move |cause| read(what, path, cause);
        let directory = enter(self.root, &mut self.parent, path)?;
        let mut stat = statat(directory, name, AtFlags::SYMLINK_NOFOLLOW).map_err(failed("stat"))?;
        let mut file = None;
        if FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile {
            let opened = opened(directory, name).map_err(failed("open"))?;
            stat = fstat(&opened).map_err(failed("stat"))?;
            file = Some(opened);
        }
        let mut entry = described(path, &stat);
        if entry.kind() == Kind::Symlink {
            let text = readlinkat(directory, name, Vec::new()).map_err(failed("read symlink"))?;
            entry.target = text.into_bytes();
        }
        let attributes = attributes::read(directory, name).map_err(failed("read the extended attributes of"))?;
        entry.attributes = attributes.ok_or_else(|| SendError::Attributes { path: path_of(path) })?;
        if file.is_none() {
            // The path may have been replaced since the stat. A symlink must not get the replacement's
            // attributes.
            let now = statat(directory, name, AtFlags::SYMLINK_NOFOLLOW).map_err(failed("stat"))?;
            if now.st_ino != stat.st_ino {
                return Err(SendError::Changed { path: path_of(path) });
            }
        }
        Ok(Found { path, stat, file, entry })
    }

    /// Sends an entry that doesn't exist on the target yet.
    fn make(&mut self, mut found: Found<'_>) -> Result<(), SendError> {
        if !self.tree.has_room(found.path) {
            return Err(SendError::TooMany);
        }
        let several = found.stat.st_nlink > 1 && found.entry.kind() != Kind::Directory;
        if several && let Some((id, leader)) = self.leaders.get(&found.stat.st_ino) {
            let (id, target) = (*id, leader.clone());
            let link =
                Entry { path: found.path.to_vec(), kind: Kind::HardLink as i32, target, ..Entry::default() };
            self.tree.name(found.path, id);
            self.summary.entries += 1;
            return Ok(self.out.record(&Record::Entry(link))?);
        }
        let blocks = Blocks::of_size(found.entry.size);
        if found.file.is_some() {
            found.entry.block_bytes = blocks.length();
        }
        let (inode, path) = (found.stat.st_ino, found.path);
        let id = self.sent(found, blocks, true)?;
        if several {
            self.leaders.insert(inode, (id, path.to_vec()));
        }
        Ok(())
    }

    /// Sends the changes to an entry that already exists on the target.
    fn describe(&mut self, mut found: Found<'_>, id: NodeId) -> Result<(), SendError> {
        let blocks = self.tree.blocks(id).cloned().unwrap_or_default();
        found.entry.block_bytes = blocks.length();
        // Changing children has updated the directory's mtime on the target, so always resend it.
        let always = found.entry.kind() == Kind::Directory || !self.tree.is_described(id, &found.entry);
        self.sent(found, blocks, always)?;
        Ok(())
    }

    /// Sends an entry and its changed content, and records the target's new state. Unless `always`, the entry
    /// record is sent only if content changed.
    fn sent(&mut self, found: Found<'_>, mut blocks: Blocks, always: bool) -> Result<NodeId, SendError> {
        let before = self.summary.data_bytes;
        let was_there = self.tree.node(found.path).is_some();
        let mut announced = false;
        if always {
            self.announce(&found.entry)?;
            announced = true;
        }
        let ending = self.content(&found, &mut blocks, announced);
        let id = self.tree.put(&found.entry, blocks);
        let mapped = self.mapped.contains(&found.stat, found.path);
        let settled =
            changed(&found.stat) < self.settled_before && !mapped && matches!(ending, Ok(Ending::Whole));
        let mut stamp = Stamp::of(&found.stat, settled, self.number);
        if let Ok(Ending::Cut { left_bytes }) = ending {
            stamp.left_bytes = left_bytes;
        }
        stamp.again_bytes = was_there.then(|| self.summary.data_bytes - before);
        self.stamps.insert(id, stamp);
        match ending {
            Ok(_) => {}
            Err(ContentError::Read(cause)) => return Err(read("read", found.path, cause)),
            Err(ContentError::Send(cause)) => return Err(cause.into()),
        }
        self.check_still(&found)?;
        Ok(id)
    }

    fn announce(&mut self, entry: &Entry) -> Result<(), SendError> {
        self.summary.entries += 1;
        Ok(self.out.record(&Record::Entry(entry.clone()))?)
    }

    /// Sends a file's changed content, preceded by its entry record unless that was already sent
    /// (`announced`).
    fn content(
        &mut self,
        found: &Found<'_>,
        blocks: &mut Blocks,
        mut announced: bool,
    ) -> Result<Ending, ContentError> {
        let Some(file) = &found.file else { return Ok(Ending::Whole) };
        let (out, summary) = (&mut self.out, &mut self.summary);
        let (began, mut sending) = (Instant::now(), Duration::ZERO);
        let mut emit = |record: &Record<'_>| {
            let began = Instant::now();
            if !std::mem::replace(&mut announced, true) {
                summary.entries += 1;
                out.record(&Record::Entry(found.entry.clone()))?;
            }
            if let Record::Block(block) = record {
                summary.data_bytes += block.data.len() as u64;
            }
            let sent = out.record(record);
            sending += began.elapsed();
            sent
        };
        let (size, buffer) = (found.entry.size, &mut self.buffer);
        let ending = Content { file, size, blocks, buffer, goes_on: self.goes_on }.send(&mut emit);
        if matches!(ending, Ok(Ending::Whole)) {
            self.reading.bytes = self.reading.bytes.saturating_add(size);
            self.reading.took += began.elapsed().saturating_sub(sending);
        }
        ending
    }

    /// In a frozen round, fails if the file changed while it was being sent.
    fn check_still(&self, found: &Found<'_>) -> Result<(), SendError> {
        let Some(file) = found.file.as_ref().filter(|_| !self.live) else { return Ok(()) };
        let stat = fstat(file).map_err(|cause| read("stat", found.path, cause))?;
        if Stamp::of(&found.stat, true, 0).fits(&stat) {
            return Ok(());
        }
        Err(SendError::Changed { path: path_of(found.path) })
    }
}

/// Opens the parent directory of `path`, using `last` as a cache.
fn enter<'d>(
    root: &Root,
    last: &'d mut Option<(Vec<u8>, OwnedFd)>,
    path: &[u8],
) -> Result<&'d OwnedFd, SendError> {
    let directory = parent(path);
    if last.as_ref().is_none_or(|(path, _)| path != directory) {
        let opened = root.directory(&path_of(directory));
        let opened = opened.map_err(|cause| read("open directory", directory, cause))?;
        *last = Some((directory.to_vec(), opened));
    }
    match last {
        Some((_, directory)) => Ok(directory),
        None => Err(read("open directory", directory, Errno::NOENT)),
    }
}

/// Opens a regular file without updating its atime, and waits for any write in progress, since that write has
/// already set the timestamps. The wait works where `lseek` takes the inode lock (ext4, tmpfs, btrfs).
fn opened(directory: &OwnedFd, name: &OsStr) -> Result<OwnedFd, Errno> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOATIME | OFlags::CLOEXEC;
    let file = openat(directory, name, flags, Mode::empty())?;
    match seek(&file, SeekFrom::Data(0)) {
        // ENXIO means that the file has no data.
        Ok(_) | Err(Errno::NXIO) => Ok(file),
        Err(cause) => Err(cause),
    }
}

/// Builds an entry record from `stat`.
fn described(path: &[u8], stat: &Stat) -> Entry {
    let kind = kind_of(FileType::from_raw_mode(stat.st_mode));
    let is_device = matches!(kind, Kind::CharacterDevice | Kind::BlockDevice);
    let device = if is_device { stat.st_rdev } else { 0 };
    Entry {
        path: path.to_vec(),
        kind: kind as i32,
        mode: stat.st_mode & 0o7777,
        uid: stat.st_uid,
        gid: stat.st_gid,
        mtime_seconds: stat.st_mtime,
        mtime_nanoseconds: u32::try_from(unsigned(stat.st_mtime_nsec)).unwrap_or(0),
        size: if kind == Kind::File { size(stat) } else { 0 },
        major: major(device),
        minor: minor(device),
        ..Entry::default()
    }
}
