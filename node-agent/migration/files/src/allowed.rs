//! Policy for the entries of a directory tree received from another node. The agent creates them as
//! root, so it must not create anything that the container itself couldn't have.

use std::ops::Range;

use crate::attributes::{ORIGIN, ORIGIN_BYTES, is_local};
use crate::record::{Attribute, Entry, EntryKind};

/// Restrictions on the file types, owners and extended attributes in a directory tree received from
/// another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TreePolicy {
    pub purpose: TreePurpose,
    /// The permitted UID and GID ranges.
    pub owners: Vec<Range<u32>>,
}

/// How a transferred directory tree is used, which determines the file types and attributes it may
/// contain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TreePurpose {
    /// A container's writable layer: an overlayfs upper directory.
    Layer,
    /// A directory that is mounted into the container as is.
    Data,
    /// Regular files that the node reads, such as logs and CRIU's images.
    PlainFiles,
}

impl TreePolicy {
    /// Returns the reason why a received file's type, owner or extended attributes are forbidden,
    /// if they are.
    pub(super) fn violation(&self, entry: &Entry) -> Option<String> {
        if self.purpose == TreePurpose::PlainFiles && !is_plain_file(entry) {
            return Some("must be a regular file without setuid or setgid bits".to_owned());
        }

        match entry.kind() {
            // The link target was already checked, and a hard link entry has no metadata of its
            // own.
            EntryKind::HardLink => return None,
            // An overlayfs whiteout. Any user may create one, and it can't be opened.
            EntryKind::CharacterDevice if (entry.major, entry.minor) == (0, 0) => {}
            EntryKind::CharacterDevice | EntryKind::BlockDevice => {
                return Some(format!("is a device node ({}:{})", entry.major, entry.minor));
            }
            EntryKind::Directory
            | EntryKind::File
            | EntryKind::Symlink
            | EntryKind::Fifo
            | EntryKind::Socket
            | EntryKind::Unknown => {}
        }

        if let Some(id) = self.forbidden_owner(entry) {
            return Some(format!(
                "is owned by ID {id}, which is outside the container's ID ranges"
            ));
        }

        let forbidden =
            entry.attributes.iter().find(|attribute| !self.allows_attribute(entry, attribute));
        forbidden.map(|attribute| {
            format!("has the forbidden extended attribute {}", attribute.name.escape_ascii())
        })
    }

    /// Returns the entry's UID or GID if it is outside the permitted ranges.
    fn forbidden_owner(&self, entry: &Entry) -> Option<u32> {
        let is_permitted = |id: u32| self.owners.iter().any(|range| range.contains(&id));
        if !is_permitted(entry.uid) {
            return Some(entry.uid);
        }

        // The group of a plain file isn't checked, because a log or CRIU image may have inherited
        // it from a directory on the source node.
        if self.purpose != TreePurpose::PlainFiles && !is_permitted(entry.gid) {
            return Some(entry.gid);
        }
        None
    }

    fn allows_attribute(&self, entry: &Entry, Attribute { name, value }: &Attribute) -> bool {
        let is_overlaid =
            self.purpose == TreePurpose::Layer && entry.kind() == EntryKind::Directory;
        match name.as_slice() {
            b"trusted.overlay.opaque" | b"trusted.overlay.impure" => is_overlaid,
            // Overlayfs looks for the origin only in the layers of the container's own image.
            ORIGIN => self.purpose == TreePurpose::Layer && matches!(value.len(), 0 | ORIGIN_BYTES),
            // Overlayfs resolves this path within the layers of the container's own image.
            b"trusted.overlay.redirect" => {
                is_overlaid && value.split(|byte| *byte == b'/').all(|name| name != b"..")
            }
            b"security.capability" => self.purpose != TreePurpose::PlainFiles,
            // Node-local attributes are harmless, because they are never written.
            name => {
                name.starts_with(b"user.")
                    || name.starts_with(b"system.posix_acl_")
                    || is_local(name)
            }
        }
    }
}

fn is_plain_file(entry: &Entry) -> bool {
    entry.path.is_empty()
        || (entry.kind() == EntryKind::File && entry.mode & (libc::S_ISUID | libc::S_ISGID) == 0)
}
