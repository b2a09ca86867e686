//! Reads overlayfs layers with the kernel's merge semantics
//! (`Documentation/filesystems/overlayfs.rst`).
//!
//! Overlayfs marks a deleted file with a 0:0 device, a *whiteout*. A directory that replaced
//! another one is *opaque*. A renamed image directory has a *redirect* to its old path, and its
//! files stay in the lower layers.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{CWD, FileType, fgetxattr};

use crate::walk::{FileContent, FileEntry, check_depth, names, walk_tree};
use crate::with_path;

/// A path at which the container's filesystem differs from its image.
pub(crate) struct Difference<'a> {
    pub(crate) path: &'a Path,
    /// The file visible in the container, or a whiteout.
    pub(crate) entry: &'a FileEntry,
    /// The container image's file or directory at this path, if any.
    pub(crate) image: Option<&'a LowerEntry>,
    /// Whether this is a directory that hides the container image's directory at the same path.
    /// Everything in it is then reported as a difference too.
    pub(crate) replaces: bool,
}

type DifferenceVisitor<'v> = dyn FnMut(Difference<'_>) -> io::Result<()> + 'v;

/// A file or directory in a container image's layers (the overlayfs lower layers). The layers are
/// immutable, so accessing it by path is free of symlink races.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct LowerEntry {
    /// The file or directory in the highest container image layer that has it.
    top: PathBuf,
    /// The directories of the container image layers that overlayfs merges at this path, highest
    /// first. Empty for a file.
    directories: Vec<PathBuf>,
}

/// A directory of the overlayfs upper layer (the container's writable layer).
struct MergedDir {
    /// The container image's file or directory at this directory's path.
    image: LowerEntry,
    /// The container image's contents that are visible in this directory, after applying overlayfs
    /// opaque markers and redirects.
    shown: LowerEntry,
    /// Whether this directory hides the container image's directory at the same path.
    replaces: bool,
}

/// Visits all differences between an overlay and its lower layers, which are listed lowest first.
pub(crate) fn differences(
    upper: &FileEntry,
    layers: &[PathBuf],
    visit: &mut DifferenceVisitor<'_>,
) -> io::Result<()> {
    let root =
        LowerEntry { top: PathBuf::new(), directories: layers.iter().rev().cloned().collect() };
    // Stack of directories from the root to the current one.
    let mut ancestors =
        vec![MergedDir { image: root.clone(), shown: root.clone(), replaces: false }];
    walk_tree(upper, Path::new(""), &mut |path, entry| {
        // The walk is in pre-order, so this leaves the entry's parent on top of the stack.
        ancestors.truncate(path.components().count());
        let (Some(parent), Some(name)) = (ancestors.last(), path.file_name()) else {
            return Ok(());
        };
        let image = parent.image.find(name);
        let difference = Difference { path, entry, image: image.as_ref(), replaces: false };
        let FileContent::Directory(directory) = &entry.content else {
            // A directory that replaces the image's already hides all of the image's files, so a
            // whiteout in it says nothing new.
            let is_redundant = parent.replaces && is_whiteout(entry);
            return if is_redundant { Ok(()) } else { visit(difference) };
        };

        // `image` is what the image has at this path, and `shown` is the part of the image that is
        // visible in this directory. They differ if the directory is opaque or has been renamed.
        // The directory then replaces the image's, and so do all directories below it.
        let shown =
            image_contents_shown_in(directory, name, &parent.shown, &root).unwrap_or_default();
        let image = image.clone().unwrap_or_default();
        let replaces = parent.replaces || shown != image;
        visit(Difference { replaces, ..difference })?;

        let merged = MergedDir { image, shown, replaces };
        if replaces {
            // Everything in a replacing directory is a difference, including the image's files
            // that a rename has brought here.
            let upper_names = names(directory)?;
            visit_renamed_image_files(path, &merged, &upper_names, visit)?;
        }

        ancestors.push(merged);
        Ok(())
    })
}

/// Resolves which of the container image's contents are visible in an overlayfs upper-layer
/// directory, honoring opaque markers and redirects.
fn image_contents_shown_in(
    directory: &File,
    name: &OsStr,
    parent: &LowerEntry,
    root: &LowerEntry,
) -> Option<LowerEntry> {
    if is_opaque(directory) {
        return None;
    }

    let old = attribute(directory, "trusted.overlay.redirect").unwrap_or_else(|| name.to_owned());
    Path::new(&old).components().try_fold(parent.clone(), |lower, part| match part {
        Component::RootDir => Some(root.clone()),
        Component::Normal(name) => lower.find(name),
        Component::Prefix(_) | Component::CurDir | Component::ParentDir => None,
    })
}

/// Visits the container image's files inside a directory that the container renamed. They exist
/// only in the lower layers, so a walk of the upper layer misses them. Skips the names in the
/// sorted list `covered`, which the upper layer has.
fn visit_renamed_image_files(
    parent: &Path,
    merged: &MergedDir,
    covered: &[OsString],
    visit: &mut DifferenceVisitor<'_>,
) -> io::Result<()> {
    check_depth(parent)?;
    for name in merged.shown.names()?.iter().filter(|name| covered.binary_search(name).is_err()) {
        let Some(shown) = merged.shown.find(name) else { continue };
        let path = parent.join(name);
        let image = merged.image.find(name);
        let found = FileEntry::open(CWD, &shown.top).map_err(with_path(&path))?;
        // A directory arrived here by the rename, so it replaces whatever the image has at this
        // path. A file has no `directories`, and never counts as replacing.
        let replaces = !shown.directories.is_empty();
        visit(Difference { path: &path, entry: &found, image: image.as_ref(), replaces })?;

        // The upper layer has nothing at this path, so it covers no names below it.
        let child = MergedDir { image: image.unwrap_or_default(), shown, replaces };
        visit_renamed_image_files(&path, &child, &[], visit)?;
    }

    Ok(())
}

impl LowerEntry {
    /// Looks up `name` in this container image directory, honoring overlayfs whiteouts and opaque
    /// directories.
    fn find(&self, name: &OsStr) -> Option<LowerEntry> {
        let mut directories = Vec::new();
        for path in self.directories.iter().map(|directory| directory.join(name)) {
            let Ok(found) = fs::symlink_metadata(&path) else { continue };
            if !found.is_dir() && directories.is_empty() {
                let is_whiteout = found.file_type().is_char_device() && found.rdev() == 0;
                return (!is_whiteout).then_some(LowerEntry { top: path, directories });
            }

            let is_last =
                !found.is_dir() || File::open(&path).is_ok_and(|directory| is_opaque(&directory));
            if found.is_dir() {
                directories.push(path);
            }
            if is_last {
                break;
            }
        }

        Some(LowerEntry { top: directories.first()?.clone(), directories })
    }

    /// Lists the file names in this container image directory, merged across layers.
    pub(crate) fn names(&self) -> io::Result<BTreeSet<OsString>> {
        let mut all = BTreeSet::new();
        for directory in &self.directories {
            all.extend(names(&File::open(directory)?)?);
        }
        all.retain(|name| self.find(name).is_some());
        Ok(all)
    }
}

pub(crate) fn is_whiteout(found: &FileEntry) -> bool {
    matches!(found.content, FileContent::Special(FileType::CharacterDevice))
        && found.stat.st_rdev == 0
}

fn is_opaque(directory: &File) -> bool {
    attribute(directory, "trusted.overlay.opaque").is_some_and(|value| value == "y")
}

/// Reads an xattr whose value is at most `PATH_MAX` bytes long.
fn attribute(directory: &File, name: &str) -> Option<OsString> {
    let mut value = [0; 4096];
    let length = fgetxattr(directory, name, &mut value[..]).ok()?;
    Some(OsString::from_vec(value[..length].to_vec()))
}
