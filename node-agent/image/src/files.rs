//! Reads a container image's files as a container would see them, without mounting: applies
//! overlayfs semantics to the unpacked layers.
//!
//! The kernel never follows the image's symlinks here. They are read and resolved in user space, so
//! they can't escape to the node's files. Unpacked layers are immutable, so a directory can't be
//! swapped for a symlink during a lookup.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, lgetxattr, lsetxattr};
use twox_hash::XxHash3_64;

/// The xattr that marks a directory as opaque, hiding its contents in lower layers.
pub(crate) const OPAQUE: &str = "trusted.overlay.opaque";
/// The xattr on an image layer's root directory that caches the layer's file owners (UIDs and GIDs)
/// above 65535. See [`ImageFiles::high_owners`].
const HIGH_OWNERS: &str = "trusted.dray.high-owners";
/// The xattr on an image layer's root directory with a checksum of its names and inode numbers.
const INODES: &str = "trusted.dray.inodes";
/// Maximum number of UIDs and GIDs above 65535 recorded per container image layer. Well above the
/// number that a container can map (`HIGH_MAX`), and the list takes only 1 KiB.
const HIGH_OWNERS_MAX: usize = 256;
/// Maximum number of symlinks followed while resolving one path (path_resolution(7)).
const LINKS_MAX: usize = 40;

/// A merged, read-only view of a container image's unpacked layers.
#[derive(Clone, Copy, Debug)]
pub struct ImageFiles<'a> {
    layers: &'a [PathBuf],
}

impl<'a> ImageFiles<'a> {
    /// Creates a merged view of a container image's unpacked `layers`, ordered lowest first.
    pub fn new(layers: &'a [PathBuf]) -> Self {
        Self { layers }
    }

    /// Resolves `path` within the container image to an absolute path without symlinks, whether or
    /// not the file exists. Symlinks at or below the mount points in `covered` are not followed. A
    /// path with a symlink loop is returned unchanged.
    pub fn resolve(&self, path: &Path, covered: &[PathBuf]) -> PathBuf {
        // A stack of components, with the next one on top.
        let mut remaining: Vec<OsString> = path.iter().rev().map(OsStr::to_owned).collect();
        let mut resolved = PathBuf::from("/");
        let mut links_followed = 0;
        while let Some(name) = remaining.pop() {
            match name.to_str() {
                Some(".") => continue,
                Some("..") => {
                    resolved.pop();
                }
                _ => resolved.push(name),
            }

            if covered.iter().any(|dir| resolved.starts_with(dir)) {
                continue;
            }
            let Some(file) = self.find(&resolved) else { continue };
            // This fails for anything but a symlink.
            let Ok(target) = file.read_link() else { continue };

            links_followed += 1;
            if links_followed > LINKS_MAX {
                return path.to_owned();
            }

            resolved.pop();
            // An absolute target starts with the component `/`, which resets `resolved` when
            // pushed.
            remaining.extend(target.iter().rev().map(OsStr::to_owned));
        }

        resolved
    }

    /// Returns the metadata of the file at `path`, following symlinks within the container image.
    pub fn metadata(&self, path: &Path) -> Option<Metadata> {
        self.find(&self.resolve(path, &[]))?.symlink_metadata().ok()
    }

    /// Opens `path`, following symlinks within the container image. Returns `None` unless it is a
    /// regular file.
    pub fn open(&self, path: &Path) -> Option<File> {
        let file = self.find(&self.resolve(path, &[]))?;
        if file.symlink_metadata().ok()?.is_file() { File::open(file).ok() } else { None }
    }

    /// Returns the first `bytes` bytes of a regular file, or nothing for any other path.
    ///
    /// # Errors
    /// Fails only if reading an opened file fails. A file that can't be opened counts as empty.
    pub fn head(&self, path: &Path, bytes: u64) -> io::Result<Vec<u8>> {
        let mut head = Vec::new();
        self.open(path).map(|file| file.take(bytes).read_to_end(&mut head)).transpose()?;
        Ok(head)
    }

    /// Returns the UIDs and GIDs above 65535 that own a file in any layer of the container image.
    ///
    /// # Errors
    /// Fails if a layer has no cached list of owners and its directories can't be scanned.
    pub fn high_owners(&self) -> io::Result<BTreeSet<u32>> {
        let of_layers: io::Result<Vec<_>> =
            self.layers.iter().map(|layer| high_owners(layer)).collect();
        Ok(of_layers?.into_iter().flatten().collect())
    }

    fn find(&self, path: &Path) -> Option<PathBuf> {
        self.sources(path).into_iter().next()
    }

    /// Returns where each image layer that provides the symlink-free `path` stores it on disk,
    /// topmost layer first. Only a directory can come from several layers.
    pub(crate) fn sources(&self, path: &Path) -> Vec<PathBuf> {
        let roots: Vec<_> = self.layers.iter().rev().cloned().collect();
        path.iter()
            .filter(|name| *name != "/")
            .fold(roots, |parents, name| children(&parents, name))
    }
}

/// Looks up `name` in the directories that overlayfs would merge, honoring whiteouts and opaque
/// directories.
fn children(parents: &[PathBuf], name: &OsStr) -> Vec<PathBuf> {
    if name == ".." {
        return Vec::new();
    }

    let is_directory = |path: &&PathBuf| path.symlink_metadata().is_ok_and(|found| found.is_dir());
    let mut found = Vec::new();
    for child in parents.iter().filter(is_directory).map(|parent| parent.join(name)) {
        let Ok(metadata) = child.symlink_metadata() else { continue };
        let is_whiteout = metadata.file_type().is_char_device() && metadata.rdev() == 0;
        let hides_lower = !metadata.is_dir() || is_marked(&child, OPAQUE);
        if metadata.is_dir() || (found.is_empty() && !is_whiteout) {
            found.push(child);
        }
        if hides_lower {
            break;
        }
    }

    found
}

/// Whether a file has the named extended attribute, as a flag of at most one byte.
pub(crate) fn is_marked(path: &Path, attribute: &str) -> bool {
    lgetxattr(path, attribute, &mut [0_u8; 1][..]).is_ok()
}

/// Returns a checksum of the names and inode numbers in a mounted layer.
///
/// # Errors
/// Fails with `ENODATA` if `layer` has no recorded checksum, as when it isn't mounted.
pub fn inode_checksum(layer: &Path) -> io::Result<u64> {
    let mut value = [0; 8];
    lgetxattr(layer, INODES, &mut value[..])?;
    Ok(u64::from_le_bytes(value))
}

/// Stores in a new layer's xattrs what would otherwise need a scan at each use.
pub(crate) fn record_summary(layer: &Path) -> io::Result<()> {
    high_owners(layer)?;

    let mut sum = 0_u64;
    walk(layer, |entry, found| {
        sum = sum.wrapping_add(XxHash3_64::oneshot_with_seed(
            found.ino(),
            entry.file_name().as_encoded_bytes(),
        ));
    })?;
    Ok(lsetxattr(layer, INODES, &sum.to_le_bytes(), XattrFlags::empty())?)
}

/// Returns the UIDs and GIDs above 65535 that own files in an image layer. The first call scans the
/// layer and caches the result in an xattr.
fn high_owners(layer: &Path) -> io::Result<BTreeSet<u32>> {
    let mut cached = [0_u8; HIGH_OWNERS_MAX * size_of::<u32>()];
    if let Ok(length) = lgetxattr(layer, HIGH_OWNERS, &mut cached[..]) {
        let (ids, _remainder) = cached[..length].as_chunks();
        return Ok(ids.iter().copied().map(u32::from_le_bytes).collect());
    }

    let mut owners = BTreeSet::new();
    walk(layer, |_, found| owners.extend([found.uid(), found.gid()]))?;
    let high: BTreeSet<u32> = owners.range(65_536..).take(HIGH_OWNERS_MAX).copied().collect();
    let value: Vec<u8> = high.iter().flat_map(|id| id.to_le_bytes()).collect();

    // Best effort: if caching fails, the next call scans the layer again.
    if let Err(error) = lsetxattr(layer, HIGH_OWNERS, &value, XattrFlags::empty()) {
        tracing::debug!(?layer, "failed to cache a layer's owners: {error}");
    }
    Ok(high)
}

/// Calls `visit` for every file and directory below the root of an unpacked image layer.
pub(crate) fn walk(root: &Path, mut visit: impl FnMut(&fs::DirEntry, &Metadata)) -> io::Result<()> {
    let mut left = vec![root.to_owned()];
    while let Some(dir) = left.pop() {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            visit(&entry, &metadata);
            if metadata.is_dir() {
                left.push(entry.path());
            }
        }
    }

    Ok(())
}
