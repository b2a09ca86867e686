//! Narrows a scan of a large tree down to the paths that may have changed.

use std::collections::{BTreeMap, BTreeSet};

use crate::inode_table::InodeTable;
use crate::mapped::MappedFiles;
use crate::root::parent;
use crate::stamp::Stamps;
use crate::tree::TreeModel;

/// The known paths that a scan must visit, and their ancestors, by directory.
#[derive(Debug, Default)]
pub(super) struct Suspects(BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>);

impl Suspects {
    /// Finds the paths that may have changed since they were sent, by comparing their recorded
    /// change times with those in ext4's inode table. Files that are mapped with `MAP_SHARED` are
    /// always included. Returns `None` if the table can't be read.
    pub(super) fn find(
        table: &InodeTable,
        tree: &TreeModel,
        stamps: &Stamps,
        mapped: &MappedFiles,
    ) -> Option<Self> {
        let mut suspect_nodes = Vec::new();
        table.read(|ext4| {
            for (id, stamp) in stamps {
                // An equal change time proves something only if the stamp is `settled`, meaning
                // that any later change must update the time. A directory that `needs_listing` is
                // visited anyway, because the target may not have exactly its entries yet.
                let is_unchanged = stamp.settled
                    && !stamp.needs_listing
                    && ext4.change_time(stamp.inode) == Some(stamp.ctime);
                if !is_unchanged || mapped.has_inode(stamp.inode) {
                    suspect_nodes.push(*id);
                }
            }
        })?;

        suspect_nodes.sort_unstable();

        let mut suspects = Self::default();
        // Avoid walking every path of a large tree when none can match.
        if suspect_nodes.is_empty() && !mapped.has_names() {
            return Some(suspects);
        }

        // A file that is mapped through another device, such as the container's overlay, is known
        // only by its base name, so every path with that name is a suspect.
        for (path, id) in tree.paths() {
            if suspect_nodes.binary_search(&id).is_ok() || mapped.has_name(path) {
                suspects.add(path);
            }
        }

        Some(suspects)
    }

    pub(super) fn take_children(&mut self, directory: &[u8]) -> BTreeSet<Vec<u8>> {
        self.0.remove(directory).unwrap_or_default()
    }

    fn add(&mut self, mut path: &[u8]) {
        while !path.is_empty()
            && self.0.entry(parent(path).to_vec()).or_default().insert(path.to_vec())
        {
            path = parent(path);
        }
    }
}
