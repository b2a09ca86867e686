//! An in-memory model of a transferred directory tree as it is on the target node: its paths, the
//! inodes (`Node`s) they refer to, and a digest of both.
//!
//! The source keeps its own copy of the model to know what to send. Both sides update theirs
//! identically, record by record, and compare digests at the end of each round. The digest is a sum
//! over paths and nodes, so a round's cost depends on the size of the changes and not of the tree.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::mem::take;
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::Range;
use std::thread;
use std::time::Duration;

use prost::Message;
use ring::digest::{Context, SHA256};

use crate::blocks::BlockChecksums;
use crate::record::{Entry, EntryKind};
use crate::root::{joined, parent};

/// Maximum number of paths in a transferred directory tree. Each takes about 300 bytes of memory.
/// So a hostile tree takes at most about 2.5 GB.
pub(super) const NAMES_MAX: usize = 8 << 20;

/// Maximum total length of all paths in a transferred directory tree. During a scan, the sender
/// holds several copies of some paths in memory. This allows 32 bytes for each of [`NAMES_MAX`]
/// paths.
pub(super) const PATHS_BYTES_MAX: usize = 256 << 20;

/// The number and total length of a directory tree's paths, for enforcing limits.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PathUsage {
    names: usize,
    path_bytes: usize,
}

impl PathUsage {
    /// Whether `path` can be added without exceeding the limits on a directory tree's path count
    /// and total path length.
    pub(super) fn has_capacity(self, path: &[u8]) -> bool {
        self.names < NAMES_MAX && self.path_bytes + path.len() <= PATHS_BYTES_MAX
    }

    pub(super) fn add(&mut self, path: &[u8]) {
        self.names += 1;
        self.path_bytes += path.len();
    }

    fn remove(&mut self, path: &[u8]) {
        self.names -= 1;
        self.path_bytes -= path.len();
    }
}

/// Identifies a transferred file or directory independently of its paths, like an inode number.
/// Assigned sequentially from 0, so sender and receiver agree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct NodeId(u64);

/// A file, directory or other inode that one or more paths refer to.
#[derive(Debug, Clone)]
pub(super) struct Node {
    pub(super) kind: EntryKind,
    /// See [`Entry::inode`].
    pub(super) inode: u64,
    /// Digest of the file properties that can't change in place: its inode number, a symlink's
    /// target and a device number.
    immutable_digest: u128,
    link_count: u32,
    /// Digest of the inode's metadata, excluding its paths.
    metadata_digest: u128,
    pub(super) blocks: BlockChecksums,
    /// Disk usage of the file's content. Tracked only by the receiver.
    stored_bytes: u64,
}

/// A path's reference to an inode in the in-memory model of a directory tree.
#[derive(Debug, Clone, Copy)]
pub(super) struct Link {
    pub(super) node: NodeId,
    /// Sequence number of the last directory scan that saw this path. Used only by the sender.
    pub(super) seen: u32,
}

#[derive(Debug, Default)]
pub(super) struct TreeModel {
    names: BTreeMap<Vec<u8>, Link>,
    load: PathUsage,
    nodes: HashMap<NodeId, Node>,
    /// The inode numbers that the nodes keep.
    inodes: HashSet<u64>,
    next_id: u64,
    digest_sum: u128,
    /// Total disk usage of all files.
    stored_bytes: u64,
}

impl TreeModel {
    pub(super) fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    /// Records a file's current disk usage.
    pub(super) fn set_stored_bytes(&mut self, id: NodeId, bytes: u64) {
        if let Some(node) = self.nodes.get_mut(&id) {
            let before = std::mem::replace(&mut node.stored_bytes, bytes);
            self.stored_bytes = self.stored_bytes - before + bytes;
        }
    }

    pub(super) fn has_capacity(&self, path: &[u8]) -> bool {
        self.load.has_capacity(path)
    }

    /// Whether a file keeps this inode number, which must not be zero.
    pub(super) fn has_inode(&self, inode: u64) -> bool {
        self.inodes.contains(&inode)
    }

    pub(super) fn node(&self, path: &[u8]) -> Option<(NodeId, &Node)> {
        let id = self.names.get(path)?.node;
        Some((id, self.nodes.get(&id)?))
    }

    /// Records that the directory scan with sequence number `generation` saw `path`.
    pub(super) fn mark_seen(&mut self, path: &[u8], generation: u32) {
        if let Some(name) = self.names.get_mut(path) {
            name.seen = generation;
        }
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = (&[u8], NodeId)> {
        self.names.iter().map(|(path, name)| (path.as_slice(), name.node))
    }

    /// Returns the known entries of a directory that the scan with sequence number `generation`
    /// didn't see.
    pub(super) fn unseen_children(&self, directory: &[u8], generation: u32) -> Vec<Vec<u8>> {
        let prefix = joined(directory, "".as_ref());
        let mut names = self.names.range::<[u8], _>((Excluded(&*prefix), Unbounded));

        let mut unseen = Vec::new();
        while let Some((path, name)) = names.next().filter(|(path, _)| path.starts_with(&prefix)) {
            if parent(path) != directory {
                names = self.names.range(beneath(parent(path)).end..);
            } else if name.seen != generation {
                unseen.push(path.clone());
            }
        }
        unseen
    }

    /// Returns the known paths beneath a directory other than the root.
    pub(super) fn descendants(&self, directory: &[u8]) -> impl Iterator<Item = &Vec<u8>> {
        self.names.range(beneath(directory)).map(|(path, _)| path)
    }

    /// Creates or updates the modeled inode for the file `entry`. `blocks` are the checksums of its
    /// resulting content.
    pub(super) fn insert_or_update(&mut self, entry: &Entry, blocks: BlockChecksums) -> NodeId {
        let id = match self.names.get(&entry.path) {
            Some(name) => name.node,
            None => self.create_node(entry),
        };
        if let Some(node) = self.nodes.get_mut(&id) {
            self.digest_sum = self.digest_sum.wrapping_sub(node_digest(id, node));
            node.metadata_digest = entry_metadata_digest(entry);
            node.blocks = blocks;
            self.digest_sum = self.digest_sum.wrapping_add(node_digest(id, node));
        }
        id
    }

    /// Adds an inode with `entry.path` as its only link. The caller sets its metadata and blocks.
    fn create_node(&mut self, entry: &Entry) -> NodeId {
        let id = NodeId(self.next_id);
        self.next_id += 1;
        let kind = entry.kind();
        let immutable_digest = entry_immutable_digest(entry);

        let node = Node {
            kind,
            inode: entry.inode,
            immutable_digest,
            link_count: 0,
            metadata_digest: 0,
            blocks: BlockChecksums::default(),
            stored_bytes: 0,
        };
        self.digest_sum = self.digest_sum.wrapping_add(node_digest(id, &node));
        self.inodes.insert(entry.inode);
        self.nodes.insert(id, node);
        self.add_link(&entry.path, id);

        id
    }

    /// Adds a path (hard link) to a modeled inode.
    pub(super) fn add_link(&mut self, path: &[u8], id: NodeId) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.link_count += 1;
            self.digest_sum = self.digest_sum.wrapping_add(name_digest(path, id));
            self.names.insert(path.to_vec(), Link { node: id, seen: 0 });
            self.load.add(path);
        }
    }

    /// Removes a path from the directory tree model and returns its file type. If that was the last
    /// hard link, also removes the inode and returns its ID.
    pub(super) fn remove(&mut self, path: &[u8]) -> Option<(EntryKind, Option<NodeId>)> {
        let id = self.names.remove(path)?.node;
        self.load.remove(path);
        self.digest_sum = self.digest_sum.wrapping_sub(name_digest(path, id));

        let node = self.nodes.get_mut(&id)?;
        node.link_count -= 1;
        let kind = node.kind;
        if node.link_count > 0 {
            return Some((kind, None));
        }

        self.digest_sum = self.digest_sum.wrapping_sub(node_digest(id, node));
        self.stored_bytes -= node.stored_bytes;
        self.inodes.remove(&node.inode);
        self.nodes.remove(&id);

        Some((kind, Some(id)))
    }

    /// Returns the block checksums of a file.
    pub(super) fn blocks(&self, id: NodeId) -> Option<&BlockChecksums> {
        self.nodes.get(&id).map(|node| &node.blocks)
    }

    /// Whether the modeled inode already has the metadata in `entry`.
    pub(super) fn has_metadata(&self, id: NodeId, entry: &Entry) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.metadata_digest == entry_metadata_digest(entry))
    }

    /// Takes a file's block checksums out of the directory tree model, to be updated and put back
    /// with [`TreeModel::insert_or_update`].
    pub(super) fn take_blocks(&mut self, path: &[u8]) -> Option<BlockChecksums> {
        let id = self.names.get(path)?.node;
        let node = self.nodes.get_mut(&id)?;
        self.digest_sum = self.digest_sum.wrapping_sub(node_digest(id, node));
        let blocks = take(&mut node.blocks);
        self.digest_sum = self.digest_sum.wrapping_add(node_digest(id, node));
        Some(blocks)
    }

    /// The digest of the whole directory tree, which sender and receiver compare after each
    /// transfer round.
    pub(super) fn digest(&self) -> Vec<u8> {
        [self.digest_sum.to_le_bytes(), u128::from(self.next_id).to_le_bytes()].concat()
    }
}

impl Drop for TreeModel {
    /// A transfer ends in the freeze, where freeing a large model would take a CPU for too long.
    fn drop(&mut self) {
        /// Freeing fewer names costs about as little as starting a thread.
        const LARGE: usize = 1000;
        /// Longer than most freezes.
        const DELAY: Duration = Duration::from_secs(1);

        if self.names.len() > LARGE {
            let contents = (take(&mut self.names), take(&mut self.nodes));
            let _detached = thread::Builder::new().name("drop".into()).spawn(move || {
                thread::sleep(DELAY);
                drop(contents);
            });
        }
    }
}

impl Node {
    /// Whether the metadata in `entry` can be applied to this inode in place. Otherwise the file
    /// must be recreated.
    pub(super) fn is_compatible(&self, entry: &Entry) -> bool {
        self.kind == entry.kind() && self.immutable_digest == entry_immutable_digest(entry)
    }
}

fn beneath(directory: &[u8]) -> Range<Vec<u8>> {
    [directory, b"/"].concat()..[directory, &[b'/' + 1]].concat()
}

fn entry_metadata_digest(entry: &Entry) -> u128 {
    let nameless = Entry { path: Vec::new(), ..entry.clone() };
    digest([&nameless.encode_to_vec()])
}

fn entry_immutable_digest(entry: &Entry) -> u128 {
    let numbers = [entry.major.to_le_bytes(), entry.minor.to_le_bytes()].concat();
    if entry.target.is_empty() && entry.major == 0 && entry.minor == 0 {
        return entry.inode.into();
    }
    digest([&numbers, &entry.inode.to_le_bytes(), &entry.target])
}

fn node_digest(id: NodeId, node: &Node) -> u128 {
    let kind = i32::from(node.kind).to_le_bytes();
    digest([
        &id.0.to_le_bytes(),
        kind.as_slice(),
        &node.metadata_digest.to_le_bytes(),
        &node.blocks.bytes(),
    ])
}

fn name_digest(path: &[u8], id: NodeId) -> u128 {
    digest([&id.0.to_le_bytes(), path])
}

fn digest<const N: usize>(parts: [&[u8]; N]) -> u128 {
    let mut hasher = Context::new(&SHA256);
    for part in parts.iter() {
        hasher.update(part);
    }
    hasher.finish().as_ref()[..16].iter().fold(0, |sum, byte| sum << 8 | u128::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str, mode: u32) -> Entry {
        Entry { path: path.into(), kind: EntryKind::File as i32, mode, ..Entry::default() }
    }

    #[test]
    fn equal_trees_have_equal_digests() {
        let grown = |steps: &[(&str, u32)]| {
            let mut tree = TreeModel::default();
            for (path, mode) in steps {
                tree.insert_or_update(&file(path, *mode), BlockChecksums::for_file_size(0));
            }
            tree.digest()
        };
        assert_eq!(grown(&[("a", 1), ("b", 1)]), grown(&[("a", 2), ("b", 1), ("a", 1)]));
        assert_ne!(grown(&[("a", 1), ("b", 1)]), grown(&[("a", 1), ("b", 2)]));
        assert_ne!(grown(&[("a", 1)]), grown(&[("b", 1)]));
    }

    #[test]
    fn hard_links_differ_from_copies() {
        let mut linked = TreeModel::default();
        let id = linked.insert_or_update(&file("a", 1), BlockChecksums::for_file_size(0));
        linked.add_link(b"b", id);

        let mut apart = TreeModel::default();
        apart.insert_or_update(&file("a", 1), BlockChecksums::for_file_size(0));
        apart.insert_or_update(&file("b", 1), BlockChecksums::for_file_size(0));
        assert_ne!(linked.digest(), apart.digest());
        assert_eq!(linked.remove(b"a"), Some((EntryKind::File, None)));
        assert_eq!(linked.remove(b"b"), Some((EntryKind::File, Some(id))));
        assert_eq!(linked.remove(b"b"), None);

        assert_eq!(linked.digest_sum, 0);
    }

    #[test]
    fn long_paths_reach_the_limit_sooner() {
        let path = [b'x'; 4096];
        let mut load = PathUsage::default();
        let fit = std::iter::repeat_n(&path, NAMES_MAX).take_while(|path| {
            let fits = load.has_capacity(path.as_slice());
            load.add(path.as_slice());
            fits
        });
        assert_eq!(fit.count(), PATHS_BYTES_MAX / path.len());
    }

    #[test]
    fn removal_frees_capacity() {
        let mut tree = TreeModel::default();
        tree.insert_or_update(&file("a", 1), BlockChecksums::for_file_size(0));
        tree.insert_or_update(&file("a", 2), BlockChecksums::for_file_size(0));
        tree.remove(b"a");
        assert_eq!((tree.load.names, tree.load.path_bytes), (0, 0));
    }

    #[test]
    fn content_affects_digest() {
        let mut tree = TreeModel::default();
        tree.insert_or_update(&file("a", 1), BlockChecksums::for_file_size(0));
        let empty = tree.digest();
        let mut blocks = tree.take_blocks(b"a").unwrap();
        blocks.add(0, b"x");
        tree.insert_or_update(&file("a", 1), blocks);
        assert_ne!(tree.digest(), empty);
    }
}
