//! Says which entries a tree from another node may have. The agent makes them as root, so it must not make what the container
//! couldn't have made.

use std::ops::Range;

use crate::attributes::is_local;
use crate::record::{Attribute, Entry, Kind};

/// What a tree may have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Allowed {
    /// What the tree is for.
    pub purpose: Purpose,
    /// The ids that owners and groups may have.
    pub owners: Vec<Range<u32>>,
}

/// What a tree is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The upper directory of an overlay.
    Layer,
    /// A directory that the container sees as it is.
    Data,
    /// Regular files that the node reads, such as logs and CRIU's images.
    Records,
}

impl Allowed {
    /// What is wrong with an entry, if anything.
    pub(super) fn objection(&self, entry: &Entry) -> Option<String> {
        if self.purpose == Purpose::Records && !is_record(entry) {
            return Some("is not a regular file without privileges".to_owned());
        }
        match entry.kind() {
            // Its other name has been checked, and the entry describes nothing.
            Kind::HardLink => return None,
            // This is a whiteout. Every user may make one, and nobody can open it.
            Kind::CharacterDevice if (entry.major, entry.minor) == (0, 0) => {}
            Kind::CharacterDevice | Kind::BlockDevice => {
                return Some(format!("is the device {}:{}", entry.major, entry.minor));
            }
            Kind::Directory | Kind::File | Kind::Symlink | Kind::Fifo | Kind::Socket | Kind::Unknown => {}
        }
        // A record may have inherited its group from a directory of the source.
        let mut ids = [entry.uid].into_iter().chain((self.purpose != Purpose::Records).then_some(entry.gid));
        if let Some(id) = ids.find(|id| !self.owners.iter().any(|range| range.contains(id))) {
            return Some(format!("belongs to the id {id}, which the container lacks"));
        }
        let attribute = entry.attributes.iter().find(|attribute| !self.allows(entry, attribute))?;
        Some(format!("has the attribute {}", attribute.name.escape_ascii()))
    }

    fn allows(&self, entry: &Entry, Attribute { name, value }: &Attribute) -> bool {
        let is_overlaid = self.purpose == Purpose::Layer && entry.kind() == Kind::Directory;
        match name.as_slice() {
            b"trusted.overlay.opaque" => is_overlaid,
            // The overlay looks for this path in the layers of the container's own image.
            b"trusted.overlay.redirect" => {
                is_overlaid && value.split(|byte| *byte == b'/').all(|name| name != b"..")
            }
            b"security.capability" => self.purpose != Purpose::Records,
            // Local attributes are never written.
            name => name.starts_with(b"user.") || name.starts_with(b"system.posix_acl_") || is_local(name),
        }
    }
}

fn is_record(entry: &Entry) -> bool {
    entry.path.is_empty() || (entry.kind() == Kind::File && entry.mode & (libc::S_ISUID | libc::S_ISGID) == 0)
}
