//! Sends one file transfer round (one incremental pass over a directory tree) from the source node,
//! file by file, as planned by a prior metadata scan.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io::{self, Write};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::time::{Duration, Instant};

use dray_process::kernel::KernelThread;
use nix::unistd::gettid;
use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, SeekFrom, Stat, fstat, openat, readlinkat, seek, statat,
};
use rustix::io::Errno;

use crate::blocks::BlockChecksums;
use crate::content::{CompareOutcome, ContentError, FileDiff};
use crate::error::TreeSendError;
use crate::frame::{FrameError, FrameWriter};
use crate::mapped::MappedFiles;
use crate::record::{Entry, EntryKind, Remove, TreeRecord, entry_name, path_of};
use crate::reserve::Reservations;
use crate::root::{ParentCache, TreeRoot, parent};
use crate::scan::{entry_from_stat, read_error};
use crate::stamp::{FileStamp, Stamps, ctime_of};
use crate::tree::{NodeId, TreeModel};
use crate::{FileReadStats, FileRoundStats, attributes};

/// Sends one file transfer round, and mirrors everything it sends in `tree`, the in-memory model of
/// the target node's copy.
pub(super) struct RoundSender<'a, W> {
    pub(super) root: &'a TreeRoot,
    pub(super) tree: &'a mut TreeModel,
    pub(super) stamps: &'a mut Stamps,
    pub(super) number: u32,
    /// Whether the container may still change the directory tree. If so, unreadable files are
    /// deferred to the next transfer round.
    pub(super) is_container_running: bool,
    /// Files with a ctime at or after this time changed so recently that they may change again
    /// without their timestamps changing.
    pub(super) settled_before: (i64, u64),
    pub(super) mapped: &'a MappedFiles,
    /// The thread that sends the round, once a file has needed it.
    pub(super) own_thread: Option<KernelThread>,
    /// `None` if the files needn't keep their inode numbers. Only a tmpfs reserves any.
    pub(super) reservations: Option<&'a Reservations>,
    /// For each hard-linked inode, a path already sent to the target node, which further hard links
    /// can refer to.
    pub(super) link_targets: HashMap<u64, (NodeId, Vec<u8>)>,
    pub(super) out: FrameWriter<W>,
    pub(super) parent_cache: ParentCache,
    pub(super) buffer: Vec<u8>,
    pub(super) summary: FileRoundStats,
    pub(super) read_stats: &'a mut FileReadStats,
    /// Returns false when the file transfer round has run out of time.
    pub(super) should_continue: &'a dyn Fn() -> bool,
}

/// A path on the file transfer's source node, with its current metadata.
struct SourceEntry<'a> {
    path: &'a [u8],
    stat: Stat,
    /// The open file, for regular files.
    file: Option<OwnedFd>,
    entry: Entry,
}

/// When a file's metadata record is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SendMetadata {
    Always,
    /// The target node has the metadata already, but changed content must follow such a record.
    IfContentChanged,
}

impl<W: Write> RoundSender<'_, W> {
    /// Sends a record that removes `path` from the target node's copy of the directory tree.
    pub(super) fn remove(&mut self, path: Vec<u8>) -> Result<(), TreeSendError> {
        if let Some((_, Some(gone))) = self.tree.remove(&path) {
            self.stamps.swap_remove(&gone);
        }

        if let Some(directory) =
            self.tree.node(parent(&path)).and_then(|(id, _)| self.stamps.get_mut(&id))
        {
            directory.needs_listing = true;
        }

        Ok(self.out.record(&TreeRecord::Remove(Remove { path }))?)
    }

    /// Sends the file or directory at `path`, unless the transfer round has run out of time. The
    /// root directory is always sent, because everything else depends on it.
    pub(super) fn send(&mut self, path: &[u8]) -> Result<(), TreeSendError> {
        if !(self.should_continue)() && !path.is_empty() {
            self.summary.skipped += 1;
            return Ok(());
        }

        match self.try_send(path) {
            Err(
                TreeSendError::Read { .. }
                | TreeSendError::Changed { .. }
                | TreeSendError::LateInode { .. },
            ) if self.is_container_running => {
                self.summary.skipped += 1;
                Ok(())
            }
            sent => sent,
        }
    }

    /// Brings the target node's copy of `path` up to date: updates it in place, replaces it or
    /// creates it. Fails with `Changed` if the tree has changed too much since the scan for that.
    fn try_send(&mut self, path: &[u8]) -> Result<(), TreeSendError> {
        if self.was_sent_through_other_link(path) {
            return Ok(());
        }

        let changed = || TreeSendError::Changed { path: path_of(path) };
        // The parent must already exist on the target node, but may have been skipped in this
        // round.
        let parent = self.tree.node(parent(path));
        if !path.is_empty() && parent.is_none_or(|(_, node)| node.kind != EntryKind::Directory) {
            return Err(changed());
        }

        let found = self.read_entry(path)?;
        if let Some((id, node)) = self.tree.node(path) {
            let is_same_file =
                node.kind == EntryKind::Directory || self.is_same_inode(id, &found.stat);
            if is_same_file && node.is_compatible(&found.entry) {
                return self.send_changes(found, id);
            }

            if node.kind == EntryKind::Directory {
                // The directory's children must be removed first. The next scan finds them.
                return Err(changed());
            }

            // Another file has taken the path. Remove the old one, and link nothing more to it.
            self.link_targets.retain(|_, (linked_id, _)| *linked_id != id);
            self.remove(path.to_vec())?;
        }

        self.send_new(found)
    }

    /// Whether another hard link to the same file was already sent in this transfer round.
    fn was_sent_through_other_link(&self, path: &[u8]) -> bool {
        let node = self.tree.node(path).filter(|(_, node)| node.kind != EntryKind::Directory);
        let stamp = node.and_then(|(id, _)| self.stamps.get(&id));
        stamp.is_some_and(|stamp| stamp.round == self.number)
    }

    fn is_same_inode(&self, id: NodeId, stat: &Stat) -> bool {
        self.stamps.get(&id).is_some_and(|stamp| stamp.inode == stat.st_ino)
    }

    /// Reads the current metadata of `path`, and opens it if it is a regular file.
    fn read_entry<'p>(&mut self, path: &'p [u8]) -> Result<SourceEntry<'p>, TreeSendError> {
        let name = entry_name(path)?;
        let failed = |what| move |cause| read_error(what, path, cause);
        let directory = self
            .parent_cache
            .open(self.root, path)
            .map_err(|cause| read_error("open directory", parent(path), cause))?;
        let (stat, file) = stat_and_open(directory, name, path)?;

        let mut entry = entry_from_stat(path, &stat);
        // `reservations` is set if the files must keep their inode numbers. Otherwise `entry.inode`
        // stays zero, which lets the target choose. The root (the empty path) exists on the target
        // already, so it can't be given a number.
        if self.reservations.is_some() && !path.is_empty() {
            entry.inode = stat.st_ino;
        }

        if entry.kind() == EntryKind::Symlink {
            let text = readlinkat(directory, name, Vec::new()).map_err(failed("read symlink"))?;
            entry.target = text.into_bytes();
        }

        let attributes =
            attributes::read(directory, name).map_err(failed("read the extended attributes of"))?;
        entry.attributes =
            attributes.ok_or_else(|| TreeSendError::AttributesTooLarge { path: path_of(path) })?;

        if file.is_none() {
            // Anything but a regular file isn't open, and its path may have been replaced since the
            // stat. Check that it hasn't, or a symlink could be sent with the replacement's
            // attributes.
            let now = statat(directory, name, AtFlags::SYMLINK_NOFOLLOW).map_err(failed("stat"))?;
            if now.st_ino != stat.st_ino {
                return Err(TreeSendError::Changed { path: path_of(path) });
            }
        }

        Ok(SourceEntry { path, stat, file, entry })
    }

    /// Sends a file or directory that doesn't exist on the target node yet.
    fn send_new(&mut self, mut found: SourceEntry<'_>) -> Result<(), TreeSendError> {
        if !self.tree.has_capacity(found.path) {
            return Err(TreeSendError::TooMany);
        }

        // If another path of the same inode has been sent, send only a hard link to it.
        let is_hard_linked = found.stat.st_nlink > 1 && found.entry.kind() != EntryKind::Directory;
        if is_hard_linked
            && let Some((id, existing_path)) = self.link_targets.get(&found.stat.st_ino)
        {
            let link = Entry {
                path: found.path.to_vec(),
                kind: EntryKind::HardLink as i32,
                target: existing_path.clone(),
                ..Entry::default()
            };
            self.tree.add_link(found.path, *id);
            return self.send_metadata(&link);
        }

        self.check_inode_is_free(&found.entry)?;
        let blocks = BlockChecksums::for_file_size(found.entry.size);
        if found.file.is_some() {
            found.entry.block_bytes = blocks.block_size();
        }

        let inode = found.stat.st_ino;
        let path = found.path;
        let id = self.send_entry(found, blocks, SendMetadata::Always)?;
        if is_hard_linked {
            self.link_targets.insert(inode, (id, path.to_vec()));
        }

        Ok(())
    }

    /// Fails if the target can't give a new file its inode number in this round.
    fn check_inode_is_free(&self, entry: &Entry) -> Result<(), TreeSendError> {
        let Some(reservations) = self.reservations else { return Ok(()) };
        let path = path_of(&entry.path);

        if entry.path.is_empty() {
            Ok(())
        } else if self.tree.has_inode(entry.inode) {
            // The number's former path has vanished since the scan. The next round removes it.
            Err(TreeSendError::Changed { path })
        } else if self.root.tmpfs && !reservations.contains(entry.inode) {
            Err(TreeSendError::LateInode { path })
        } else {
            Ok(())
        }
    }

    /// Sends the changes to a file or directory that already exists on the target node.
    fn send_changes(
        &mut self,
        mut found: SourceEntry<'_>,
        id: NodeId,
    ) -> Result<(), TreeSendError> {
        let blocks = self.tree.blocks(id).cloned().unwrap_or_default();
        found.entry.block_bytes = blocks.block_size();
        // Changing children has updated the directory's mtime on the target, so always resend it.
        let is_directory = found.entry.kind() == EntryKind::Directory;
        let metadata = if is_directory || !self.tree.has_metadata(id, &found.entry) {
            SendMetadata::Always
        } else {
            SendMetadata::IfContentChanged
        };
        self.send_entry(found, blocks, metadata)?;
        Ok(())
    }

    /// Sends a file's metadata and changed content, and records the new state of the target node's
    /// copy.
    fn send_entry(
        &mut self,
        found: SourceEntry<'_>,
        mut blocks: BlockChecksums,
        metadata: SendMetadata,
    ) -> Result<NodeId, TreeSendError> {
        let data_bytes_before = self.summary.data_bytes;
        let exists_on_target = self.tree.node(found.path).is_some();
        let is_metadata_sent = match metadata {
            SendMetadata::Always => {
                self.send_metadata(&found.entry)?;
                true
            }
            SendMetadata::IfContentChanged => false,
        };
        let is_quiet = self.is_quiet(&found);
        let outcome = self.send_content(&found, &mut blocks, is_metadata_sent);

        // Record what was sent even if reading failed midway, so that the model still matches the
        // target node's copy. The error is returned afterwards.
        let id = self.tree.insert_or_update(&found.entry, blocks);
        // The next scan compares the file with this stamp to detect changes. From `resent_bytes`,
        // it estimates how much of a changed file will have to be sent.
        let mut stamp = self.stamp_after_send(&found, is_quiet, &outcome);
        if exists_on_target {
            stamp.resent_bytes = Some(self.summary.data_bytes - data_bytes_before);
        }
        self.stamps.insert(id, stamp);

        match outcome {
            Ok(_) => {}
            Err(ContentError::Read(cause)) => return Err(read_error("read", found.path, cause)),
            Err(ContentError::Send(cause)) => return Err(cause.into()),
        }
        self.check_unchanged_if_frozen(&found)?;
        Ok(id)
    }

    /// Whether any change to a file from now on is sure to show in its timestamps.
    fn is_quiet(&mut self, found: &SourceEntry<'_>) -> bool {
        if ctime_of(&found.stat) >= self.settled_before
            || self.mapped.contains(&found.stat, found.path)
        {
            return false;
        }

        // A direct write sets the timestamps when it starts, and `open_file` doesn't wait for it.
        match &found.file {
            Some(file) if self.is_container_running && !self.root.tmpfs => {
                matches!(self.has_direct_io(file), Ok(false))
            }
            _ => true,
        }
    }

    fn has_direct_io(&mut self, file: &OwnedFd) -> io::Result<bool> {
        let thread = match self.own_thread {
            Some(thread) => thread,
            None => *self.own_thread.insert(KernelThread::get(gettid().as_raw())?),
        };
        thread.has_direct_io(file.as_raw_fd())
    }

    /// Builds the stamp with which the next scan detects changes to a file that was just sent.
    fn stamp_after_send(
        &self,
        found: &SourceEntry<'_>,
        is_quiet: bool,
        outcome: &Result<CompareOutcome, ContentError>,
    ) -> FileStamp {
        // The next round rereads the files that aren't settled.
        let is_settled = is_quiet && matches!(outcome, Ok(CompareOutcome::Complete));

        let mut stamp = FileStamp::of(&found.stat, is_settled, self.number);
        if let Ok(CompareOutcome::Partial { left_bytes }) = outcome {
            stamp.left_bytes = *left_bytes;
        }
        stamp
    }

    fn send_metadata(&mut self, entry: &Entry) -> Result<(), TreeSendError> {
        self.summary.entries += 1;
        Ok(self.out.record(&TreeRecord::Entry(entry.clone()))?)
    }

    /// Sends a file's changed content, if any, preceded by its metadata record unless that was
    /// already sent.
    fn send_content(
        &mut self,
        found: &SourceEntry<'_>,
        blocks: &mut BlockChecksums,
        is_metadata_sent: bool,
    ) -> Result<CompareOutcome, ContentError> {
        let Some(file) = &found.file else { return Ok(CompareOutcome::Complete) };
        let mut sender = ContentSender {
            out: &mut self.out,
            summary: &mut self.summary,
            unsent_entry: if is_metadata_sent { None } else { Some(&found.entry) },
            send_time: Duration::ZERO,
        };
        let started = Instant::now();

        let size = found.entry.size;
        let buffer = &mut self.buffer;
        let mut diff =
            FileDiff { file, size, blocks, buffer, should_continue: self.should_continue };
        let outcome = diff.send(&mut |record: &TreeRecord<'_>| sender.send(record));
        if matches!(outcome, Ok(CompareOutcome::Complete)) {
            self.read_stats.bytes = self.read_stats.bytes.saturating_add(size);
            // `read_stats` measures only how fast files are read, so the time spent sending is
            // subtracted.
            self.read_stats.took += started.elapsed().saturating_sub(sender.send_time);
        }

        outcome
    }

    /// If the container is frozen, fails if the file changed while it was being sent.
    fn check_unchanged_if_frozen(&self, found: &SourceEntry<'_>) -> Result<(), TreeSendError> {
        if self.is_container_running {
            return Ok(());
        }

        let Some(file) = &found.file else { return Ok(()) };
        let mut stat = fstat(file).map_err(|cause| read_error("stat", found.path, cause))?;
        // CRIU may have added a link, which the next round sends.
        if ctime_of(&stat) != ctime_of(&found.stat) && has_new_link(file, &found.stat) {
            stat.st_ctime = found.stat.st_ctime;
            stat.st_ctime_nsec = found.stat.st_ctime_nsec;
        }

        if FileStamp::of(&found.stat, true, 0).matches(&stat) {
            return Ok(());
        }

        Err(TreeSendError::Changed { path: path_of(found.path) })
    }
}

/// Sends the data blocks and holes of one file.
struct ContentSender<'a, W> {
    out: &'a mut FrameWriter<W>,
    summary: &'a mut FileRoundStats,
    /// The file's metadata, if it has yet to be sent. It must precede the content.
    unsent_entry: Option<&'a Entry>,
    send_time: Duration,
}

impl<W: Write> ContentSender<'_, W> {
    fn send(&mut self, record: &TreeRecord<'_>) -> Result<(), FrameError> {
        let started = Instant::now();
        if let Some(entry) = self.unsent_entry.take() {
            self.summary.entries += 1;
            self.out.record(&TreeRecord::Entry(entry.clone()))?;
        }

        if let TreeRecord::Block(block) = record {
            self.summary.data_bytes += block.data.len() as u64;
        }

        let sent = self.out.record(record);
        self.send_time += started.elapsed();
        sent
    }
}

/// Returns the metadata of the entry `name`, and the open file if it is a regular one. `path` is
/// for errors.
fn stat_and_open(
    directory: &OwnedFd,
    name: &OsStr,
    path: &[u8],
) -> Result<(Stat, Option<OwnedFd>), TreeSendError> {
    let stat = statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)
        .map_err(|cause| read_error("stat", path, cause))?;
    if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
        return Ok((stat, None));
    }

    let file = open_file(directory, name).map_err(|cause| read_error("open", path, cause))?;
    // Stat again, so that the metadata is that of the opened file.
    let stat = fstat(&file).map_err(|cause| read_error("stat", path, cause))?;
    Ok((stat, Some(file)))
}

/// Opens a regular file without updating its atime, and waits for any buffered write in progress:
/// that write has already set the timestamps, so the rest of its data could go unnoticed. The wait
/// works where `lseek` takes the inode lock (ext4, tmpfs, btrfs).
fn open_file(directory: &OwnedFd, name: &OsStr) -> Result<OwnedFd, Errno> {
    let flags =
        OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOATIME | OFlags::CLOEXEC;
    let file = openat(directory, name, flags, Mode::empty())?;
    match seek(&file, SeekFrom::Data(0)) {
        // ENXIO means that the file has no data.
        Ok(_) | Err(Errno::NXIO) => Ok(file),
        Err(cause) => Err(cause),
    }
}

fn has_new_link(file: &OwnedFd, before: &Stat) -> bool {
    // link(2) sets the ctime before the link count. Seeking waits for the inode lock that it holds.
    let _position = seek(file, SeekFrom::Data(0));
    fstat(file).is_ok_and(|now| now.st_nlink > before.st_nlink)
}
