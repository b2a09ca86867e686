//! The files of an image as a container sees them, without a mount: the rules of overlayfs, applied to unpacked layers.
//!
//! The kernel never follows a symbolic link of the image here. Links are read and resolved as text, so they can't lead
//! to a file of the node. Nothing changes an unpacked layer, so nothing can replace a directory by a link meanwhile.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, lgetxattr, lsetxattr};

/// The attribute of a directory that hides what lower layers have in it.
pub(crate) const OPAQUE: &str = "trusted.overlay.opaque";
/// The attribute of a layer's root that remembers [`Files::high_owners`].
const HIGH_OWNERS: &str = "trusted.dray.high-owners";
/// How many high owners of one layer are listed.
const HIGH_OWNERS_MAX: usize = 256;
/// How many symbolic links one path may pass (path_resolution(7)).
const LINKS_MAX: usize = 40;

/// The files of a stack of layers.
#[derive(Clone, Copy, Debug)]
pub struct Files<'a> {
    layers: &'a [PathBuf],
}

impl<'a> Files<'a> {
    /// Looks at unpacked layers, the lowest first.
    pub fn new(layers: &'a [PathBuf]) -> Self {
        Self { layers }
    }

    /// The absolute path without symbolic links that `path` leads to, whether a file is there or not. Links at and below the
    /// mount points `covered` aren't followed. A path with a loop is returned as it is.
    pub fn resolve(&self, path: &Path, covered: &[PathBuf]) -> PathBuf {
        let mut left: Vec<OsString> = path.iter().rev().map(OsStr::to_owned).collect();
        let (mut reached, mut links) = (PathBuf::from("/"), 0);
        while let Some(name) = left.pop() {
            match name.to_str() {
                Some(".") => continue,
                Some("..") => drop(reached.pop()),
                _ => reached.push(name),
            }
            let file = self.find(&reached).filter(|_| !covered.iter().any(|dir| reached.starts_with(dir)));
            let Some(target) = file.and_then(|file| file.read_link().ok()) else { continue };
            links += 1;
            if links > LINKS_MAX {
                return path.to_owned();
            }
            reached.pop();
            left.extend(target.iter().rev().map(OsStr::to_owned));
        }
        reached
    }

    /// The kind, owner and mode of what a path leads to.
    pub fn metadata(&self, path: &Path) -> Option<Metadata> {
        self.find(&self.resolve(path, &[]))?.symlink_metadata().ok()
    }

    /// Opens what a path leads to, if that is a regular file.
    pub fn open(&self, path: &Path) -> Option<File> {
        let file = self.find(&self.resolve(path, &[]))?;
        file.symlink_metadata().ok()?.is_file().then(|| File::open(file).ok())?
    }

    /// The first bytes of a regular file. Anything else has none.
    pub fn head(&self, path: &Path, bytes: u64) -> io::Result<Vec<u8>> {
        let mut head = Vec::new();
        self.open(path).map(|file| file.take(bytes).read_to_end(&mut head)).transpose()?;
        Ok(head)
    }

    /// The user and group ids above 65535 that own something in one of the layers.
    pub fn high_owners(&self) -> io::Result<BTreeSet<u32>> {
        let of_layers: io::Result<Vec<_>> = self.layers.iter().map(|layer| high_owners(layer)).collect();
        Ok(of_layers?.into_iter().flatten().collect())
    }

    fn find(&self, path: &Path) -> Option<PathBuf> {
        self.sources(path).into_iter().next()
    }

    /// Where the layers have a path without links, the highest first. Only a directory can come from several layers.
    pub(crate) fn sources(&self, path: &Path) -> Vec<PathBuf> {
        let roots: Vec<_> = self.layers.iter().rev().cloned().collect();
        path.iter().filter(|name| *name != "/").fold(roots, |parents, name| children(&parents, name))
    }
}

/// Looks a name up in the directories that overlayfs merges.
fn children(parents: &[PathBuf], name: &OsStr) -> Vec<PathBuf> {
    let is_directory = |path: &&PathBuf| path.symlink_metadata().is_ok_and(|found| found.is_dir());
    let mut found = Vec::new();
    for child in parents.iter().filter(is_directory).filter(|_| name != "..").map(|parent| parent.join(name))
    {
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

/// Whether a file has an extended attribute of one byte.
pub(crate) fn is_marked(path: &Path, attribute: &str) -> bool {
    lgetxattr(path, attribute, &mut [0_u8; 1][..]).is_ok()
}

/// Looks at all files of a layer when it is first asked for, and remembers the result.
fn high_owners(layer: &Path) -> io::Result<BTreeSet<u32>> {
    let mut noted = [0_u8; HIGH_OWNERS_MAX * size_of::<u32>()];
    if let Ok(length) = lgetxattr(layer, HIGH_OWNERS, &mut noted[..]) {
        return Ok(noted[..length].as_chunks().0.iter().copied().map(u32::from_le_bytes).collect());
    }
    let mut owners = BTreeSet::new();
    walk(layer, |_, found| owners.extend([found.uid(), found.gid()]))?;
    let high: BTreeSet<u32> = owners.range(65_536..).take(HIGH_OWNERS_MAX).copied().collect();
    let note: Vec<u8> = high.iter().flat_map(|id| id.to_le_bytes()).collect();
    // Without the note, the next call looks at the files again.
    let _noted = lsetxattr(layer, HIGH_OWNERS, &note, XattrFlags::empty());
    Ok(high)
}

/// Visits everything below the root of a layer.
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
