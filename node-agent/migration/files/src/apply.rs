//! Validates and applies, on the migration's target node, the records of one file transfer round
//! (one incremental pass over a directory tree).
//!
//! The *model* (`tree`) is an in-memory record of the files received so far. Each change is made
//! both on disk and in the model.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::fd::OwnedFd;

use rustix::fs::{AtFlags, FallocateFlags, fallocate, fstat, ftruncate, linkat};
use rustix::io::{Errno, pwrite};

use crate::FileRoundStats;
use crate::blocks::BlockChecksums;
use crate::create::{remove_node, reopen, set_metadata, set_times};
use crate::error::{TreeApplyError, failed, invalid_stream};
use crate::inodes::Numbering;
use crate::record::{
    BLOCK_BYTES, Block, End, Entry, EntryKind, Hole, Remove, TreeRecord, entry_name, path_of,
    split_checked,
};
use crate::root::{ParentCache, TreeRoot, parent};
use crate::tree::TreeModel;

/// The unit of `st_blocks` (stat(2)).
const STAT_BLOCK_BYTES: u64 = 512;

/// Applies the records of one file transfer round to the target node's file system, and mirrors
/// every change in the in-memory model `tree`.
pub(super) struct RoundApplier<'a> {
    root: &'a TreeRoot,
    tree: &'a mut TreeModel,
    numbering: &'a mut Numbering,
    parent: ParentCache,
    open: Option<OpenFile>,
    /// Directories whose modification times are set only at the end of the file transfer round,
    /// because changing a child would overwrite them.
    directories: BTreeMap<Vec<u8>, Entry>,
    /// Limit on the total disk usage of all received files.
    max_bytes: u64,
    summary: FileRoundStats,
}

/// A file whose content is still being received.
struct OpenFile {
    fd: OwnedFd,
    entry: Entry,
    blocks: BlockChecksums,
    /// File offset at which the last received data block or hole ends.
    end: u64,
    /// File blocks below this index were touched in this transfer round, so their old checksums
    /// have been discarded.
    touched_blocks: u64,
    /// Bytes written to the file in this transfer round.
    written_bytes: u64,
}

impl<'a> RoundApplier<'a> {
    pub(super) fn new(
        root: &'a TreeRoot,
        tree: &'a mut TreeModel,
        numbering: &'a mut Numbering,
        max_bytes: u64,
    ) -> Self {
        let directories = BTreeMap::new();
        let summary = FileRoundStats::default();
        Self {
            root,
            tree,
            numbering,
            parent: ParentCache::default(),
            open: None,
            directories,
            max_bytes,
            summary,
        }
    }

    pub(super) fn summary(self) -> FileRoundStats {
        self.summary
    }

    /// Applies one file transfer record. If it is the round's final record, which holds the
    /// expected digest of the directory tree, returns it.
    pub(super) fn apply_record(
        &mut self,
        record: TreeRecord<'_>,
    ) -> Result<Option<End>, TreeApplyError> {
        match record {
            TreeRecord::Start(_) => return invalid_stream("duplicate start record"),
            TreeRecord::Reserve(entry) => self.numbering.reserve(&entry, self.max_bytes)?,
            TreeRecord::Remove(remove) => self.apply_remove(&remove)?,
            TreeRecord::Entry(entry) => self.apply_entry(entry)?,
            TreeRecord::Block(block) => self.apply_block(&block)?,
            TreeRecord::Hole(hole) => self.apply_hole(hole)?,
            TreeRecord::End(end) => {
                self.finish()?;
                return Ok(Some(end));
            }
        }

        Ok(None)
    }

    /// Applies a `Remove` record, which names a file or an empty directory.
    fn apply_remove(&mut self, remove: &Remove) -> Result<(), TreeApplyError> {
        self.close_file()?;
        let (_, name) = split_checked(&remove.path)?;
        let Some((kind, removed_inode)) = self.tree.remove(&remove.path) else {
            return invalid_stream("removal of a path that does not exist");
        };

        let parent = open_parent(&mut self.parent, self.root, &remove.path)?;
        // The removal may be half of a rename, whose new path must get the same inode number.
        let was_last_path = removed_inode.is_some();
        let removed = if was_last_path {
            self.numbering.remove_keeping_inode_number(parent, name)
        } else {
            remove_node(parent, name)
        };
        removed.map_err(|cause| failed("remove", &remove.path, cause))?;

        // A removed directory must not have its modification time set at the end of the round. Also
        // drop the cached descriptor of the last parent, which may be this directory.
        if kind == EntryKind::Directory {
            self.directories.remove(&remove.path);
            self.parent = ParentCache::default();
        }
        Ok(())
    }

    /// Applies an `Entry` record: creates its path, or updates the file that is already there. A
    /// regular file stays open for the `Block` and `Hole` records that follow.
    fn apply_entry(&mut self, entry: Entry) -> Result<(), TreeApplyError> {
        self.close_file()?;
        self.summary.entries += 1;
        validate_metadata(&entry)?;

        // The empty path is the tree's root, which always exists.
        if entry.path.is_empty() {
            if entry.kind() != EntryKind::Directory {
                return invalid_stream("the root is not a directory");
            }
            return self.apply_metadata(entry);
        }

        // This rejects a path that could lead out of the tree.
        split_checked(&entry.path)?;
        // On a tmpfs, inodes that have no path yet wait in a staging directory, which exists on
        // disk but not in the model. Require a parent that the model knows, so that the sender
        // can't create files in the staging directory.
        if matches!(self.numbering, Numbering::Tmpfs { .. })
            && self.tree.node(parent(&entry.path)).is_none()
        {
            return invalid_stream("entry in a directory that does not exist");
        }

        match self.tree.node(&entry.path) {
            None => self.create_entry(entry),
            Some((_, node)) if node.is_compatible(&entry) => self.update_entry(entry),
            Some(_) => invalid_stream("entry conflicts with an existing one that was not removed"),
        }
    }

    fn create_entry(&mut self, entry: Entry) -> Result<(), TreeApplyError> {
        match entry.kind() {
            EntryKind::Unknown => invalid_stream("unknown entry type"),
            _ if !self.tree.has_capacity(&entry.path) => Err(TreeApplyError::TooMany),
            EntryKind::HardLink => self.create_hard_link(&entry),
            EntryKind::File => self.create_file(entry),
            _ => {
                self.create_node(&entry)?;
                self.apply_metadata(entry)
            }
        }
    }

    fn update_entry(&mut self, entry: Entry) -> Result<(), TreeApplyError> {
        match entry.kind() {
            EntryKind::Unknown => invalid_stream("unknown entry type"),
            EntryKind::HardLink => invalid_stream("hard link path already exists"),
            EntryKind::File => self.reopen_file(entry),
            _ => self.apply_metadata(entry),
        }
    }

    /// Applies the metadata of a received directory entry without changing its content. A
    /// directory's modification time is deferred to the end of the transfer round.
    fn apply_metadata(&mut self, entry: Entry) -> Result<(), TreeApplyError> {
        let (parent, name) = self.parent_and_name(&entry.path)?;
        set_metadata(parent, name, &entry)?;
        if entry.kind() == EntryKind::Directory {
            let times = Entry { attributes: Vec::new(), ..entry.clone() };
            self.directories.insert(entry.path.clone(), times);
        } else {
            set_times(parent, name, &entry)?;
        }

        self.tree.insert_or_update(&entry, BlockChecksums::default());
        Ok(())
    }

    /// Creates `entry.path` as a hard link to `entry.target`, a file that was received earlier.
    fn create_hard_link(&mut self, entry: &Entry) -> Result<(), TreeApplyError> {
        let (_, target_name) = split_checked(&entry.target)?;
        let Some((id, node)) = self.tree.node(&entry.target) else {
            return invalid_stream("hard link target does not exist");
        };
        if node.kind == EntryKind::Directory {
            return invalid_stream("hard link to a directory");
        }

        let target_directory = self.root.directory(&path_of(parent(&entry.target)));
        let target_directory = target_directory
            .map_err(|cause| failed("open directory", parent(&entry.target), cause))?;
        let (parent, name) = self.parent_and_name(&entry.path)?;

        // Without AT_SYMLINK_FOLLOW, this links to a symlink itself and not to its target.
        linkat(&target_directory, target_name, parent, name, AtFlags::empty())
            .map_err(|cause| failed("link", &entry.path, cause))?;
        self.tree.add_link(&entry.path, id);

        Ok(())
    }

    fn create_file(&mut self, entry: Entry) -> Result<(), TreeApplyError> {
        let Some(blocks) = BlockChecksums::with_block_size(entry.block_bytes) else {
            return invalid_stream("invalid block size");
        };
        self.create_node(&entry)?;
        let (parent, name) = self.parent_and_name(&entry.path)?;
        let fd = reopen(parent, name, &entry)?;
        self.open(fd, entry, blocks)
    }

    fn create_node(&mut self, entry: &Entry) -> Result<(), TreeApplyError> {
        let (_, name) = split_checked(&entry.path)?;
        self.numbering.create(open_parent(&mut self.parent, self.root, &entry.path)?, name, entry)
    }

    fn reopen_file(&mut self, entry: Entry) -> Result<(), TreeApplyError> {
        let (parent, name) = self.parent_and_name(&entry.path)?;
        let fd = reopen(parent, name, &entry)?;
        let blocks = self.tree.take_blocks(&entry.path).unwrap_or_default();
        if blocks.block_size() != entry.block_bytes {
            return invalid_stream("block size of an existing file changed");
        }
        self.open(fd, entry, blocks)
    }

    fn open(
        &mut self,
        fd: OwnedFd,
        entry: Entry,
        mut blocks: BlockChecksums,
    ) -> Result<(), TreeApplyError> {
        ftruncate(&fd, entry.size)
            .map_err(|cause| failed("set the size of", &entry.path, cause))?;
        blocks.truncate(entry.size);
        self.open =
            Some(OpenFile { fd, entry, blocks, end: 0, touched_blocks: 0, written_bytes: 0 });
        Ok(())
    }

    fn apply_block(&mut self, block: &Block<'_>) -> Result<(), TreeApplyError> {
        let Some(file) = &mut self.open else {
            return invalid_stream("file data without a preceding file entry");
        };
        if block.data.len() > BLOCK_BYTES {
            return invalid_stream("data block exceeds the maximum size");
        }

        file.advance(block.offset, block.data.len() as u64)?;
        file.written_bytes += block.data.len() as u64;

        // Overwritten bytes count twice until the file is closed and its disk usage is measured.
        if self.tree.stored_bytes().saturating_add(file.written_bytes) > self.max_bytes {
            return Err(TreeApplyError::TooLarge { max_bytes: self.max_bytes });
        }

        file.write(block).map_err(|cause| failed("write", &file.entry.path, cause))?;
        self.summary.data_bytes += block.data.len() as u64;
        Ok(())
    }

    fn apply_hole(&mut self, hole: Hole) -> Result<(), TreeApplyError> {
        let Some(file) = &mut self.open else {
            return invalid_stream("file data without a preceding file entry");
        };

        file.advance(hole.offset, hole.length)?;
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;

        // Punch whole blocks, even at the end of the file: the kernel keeps a page that is only
        // partly punched.
        let end = file.blocks.range(file.touched_blocks - 1).end;
        let length = if file.end == file.entry.size { end - hole.offset } else { hole.length };
        fallocate(&file.fd, flags, hole.offset, length)
            .map_err(|cause| failed("punch a hole in", &file.entry.path, cause))
    }

    /// Finishes the file being received, if any: applies its metadata and records its disk usage.
    fn close_file(&mut self) -> Result<(), TreeApplyError> {
        let Some(OpenFile { fd, entry, blocks, .. }) = self.open.take() else { return Ok(()) };
        let (parent, name) = self.parent_and_name(&entry.path)?;
        set_metadata(parent, name, &entry)?;
        set_times(parent, name, &entry)?;

        let stat = fstat(&fd).map_err(|cause| failed("stat", &entry.path, cause))?;
        let id = self.tree.insert_or_update(&entry, blocks);
        self.tree
            .set_stored_bytes(id, u64::try_from(stat.st_blocks).unwrap_or(0) * STAT_BLOCK_BYTES);

        Ok(())
    }

    fn finish(&mut self) -> Result<(), TreeApplyError> {
        self.close_file()?;
        if self.tree.node(b"").is_none() {
            return invalid_stream("missing root directory");
        }

        for (path, entry) in std::mem::take(&mut self.directories) {
            let (parent, name) = self.parent_and_name(&path)?;
            set_times(parent, name, &entry)?;
        }

        Ok(())
    }

    /// Returns the open parent directory of `path`, and the last path component.
    fn parent_and_name<'p>(
        &mut self,
        path: &'p [u8],
    ) -> Result<(&OwnedFd, &'p OsStr), TreeApplyError> {
        let name = entry_name(path)?;
        Ok((open_parent(&mut self.parent, self.root, path)?, name))
    }
}

fn open_parent<'c>(
    cache: &'c mut ParentCache,
    root: &TreeRoot,
    path: &[u8],
) -> Result<&'c OwnedFd, TreeApplyError> {
    cache.open(root, path).map_err(|cause| failed("open directory", parent(path), cause))
}

impl OpenFile {
    /// Checks that the next received data block or hole is in order and within the file, and
    /// advances past it. Discards the old checksums of blocks that it touches for the first time in
    /// this transfer round.
    fn advance(&mut self, offset: u64, length: u64) -> Result<(), TreeApplyError> {
        let end = offset.checked_add(length).filter(|end| *end <= self.entry.size);
        let Some(end) = end else { return invalid_stream("file data beyond the end of the file") };
        if offset < self.end || length == 0 {
            return invalid_stream("file data out of order");
        }

        let mentioned = self.blocks.index_of(end - 1) + 1;
        self.blocks.clear(self.touched_blocks.max(self.blocks.index_of(offset))..mentioned);
        self.end = end;
        self.touched_blocks = mentioned;

        Ok(())
    }

    /// Writes received data to the file, and adds it to the file's block checksums.
    fn write(&mut self, block: &Block<'_>) -> Result<(), Errno> {
        let mut data = block.data;
        let mut at = block.offset;
        while !data.is_empty() {
            let written = pwrite(&self.fd, data, at)?;
            data = &data[written..];
            at += written as u64;
        }

        self.add_to_checksums(block);
        Ok(())
    }

    fn add_to_checksums(&mut self, block: &Block<'_>) {
        let mut data = block.data;
        let mut at = block.offset;
        while !data.is_empty() {
            // Each checksum covers one block of the file, so split the data at block boundaries.
            let remaining = self.blocks.range(self.blocks.index_of(at)).end - at;
            let (piece, rest) =
                data.split_at(data.len().min(usize::try_from(remaining).unwrap_or(usize::MAX)));
            self.blocks.add(at, piece);
            data = rest;
            at += piece.len() as u64;
        }
    }
}

/// Validates the metadata common to all received file types: extended attributes, mode, mtime and
/// owner.
fn validate_metadata(entry: &Entry) -> Result<(), TreeApplyError> {
    let mut names = BTreeSet::new();
    if !entry.attributes.iter().all(|attribute| names.insert(&attribute.name)) {
        return invalid_stream("duplicate extended attribute");
    }
    if entry.mtime_nanoseconds >= 1_000_000_000 || entry.mode > 0o7777 {
        return invalid_stream("invalid mode or modification time");
    }
    if entry.uid == u32::MAX || entry.gid == u32::MAX {
        return invalid_stream("invalid UID or GID");
    }
    Ok(())
}
