//! Hard links to files of lower layers.
//!
//! Each layer is a file system of its own, and is shared by images with different lower layers. So
//! such a link is unpacked as an empty *placeholder* that names its target. The image's synthetic
//! top layer then covers the placeholder with a copy of that file.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::lgetxattr;

use super::entry::{ACLS, EntryError, read_file_metadata};
use super::tree::{HAS_LOWER_LINKS, LOWER_LINK, LayerTree};
use super::{LayerError, UnpackLimits, sparse};
use crate::files::{ImageFiles, is_marked, walk};
use crate::stream::LimitedReader;

/// The xattrs that a copy keeps: those that decide who may use the file, and with which privileges.
const KEPT_ATTRIBUTES: [&str; 2] = [ACLS[0], "security.capability"];
/// Linux's `PATH_MAX`.
const PATH_BYTES_MAX: usize = 4096;

/// The links that are visible in an image. Each path in the image maps to the linked file on disk.
pub(super) struct LowerLinks(BTreeMap<PathBuf, PathBuf>);

impl LowerLinks {
    /// Finds the target of each placeholder in `layers`, which are ordered lowest first. An error
    /// comes with the position of its layer.
    pub(super) fn resolve(layers: &[PathBuf]) -> Result<LowerLinks, (usize, LayerError)> {
        let mut files = BTreeMap::<PathBuf, PathBuf>::new();
        let mut visible = BTreeMap::new();
        for (at, layer) in layers.iter().enumerate() {
            let found = placeholders(layer).map_err(|cause| (at, LayerError::Mount(cause)))?;
            for (path, target) in found {
                let file = lower_file(&layers[..at], &target)
                    .ok_or_else(|| (at, missing_target(&path)))?;
                // The target may be a placeholder itself.
                let file = files.get(&file).cloned().unwrap_or(file);

                let placeholder = layer.join(&path);
                if ImageFiles::new(layers).sources(&path).first() == Some(&placeholder) {
                    visible.insert(path, file.clone());
                }
                files.insert(placeholder, file);
            }
        }

        Ok(LowerLinks(visible))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The directories that contain the links, with their ancestors.
    pub(super) fn directories(&self) -> impl Iterator<Item = &Path> {
        let ancestors = self.0.keys().flat_map(|path| path.ancestors().skip(1));
        ancestors.filter(|dir| !dir.as_os_str().is_empty())
    }

    /// Copies each linked file into `tree`, once for all links to it.
    pub(super) fn write(&self, tree: &mut LayerTree, limits: &UnpackLimits) -> io::Result<()> {
        let mut bytes_left = limits.max_bytes;
        let mut copies = BTreeMap::<&Path, &Path>::new();
        for (path, file) in &self.0 {
            let location = tree.locate(path)?;
            if let Some(copy) = copies.get(file.as_path()) {
                tree.create_hard_link(&location, &tree.locate_existing(copy)?)?;
                continue;
            }

            let mut content = LimitedReader::new(File::open(file)?, bytes_left);
            bytes_left -= sparse::write_without_zeros(&mut content, &tree.create_file(&location)?)?;

            let metadata = read_file_metadata(file, &KEPT_ATTRIBUTES)?;
            let is_symlink = false;
            location.set_metadata(&metadata, is_symlink)?;
            location.set_time(metadata.modified)?;
            copies.insert(file, path);
        }

        Ok(())
    }
}

/// Returns the path and the target of each placeholder in a layer.
fn placeholders(layer: &Path) -> io::Result<Vec<(PathBuf, PathBuf)>> {
    let mut found = Vec::new();
    if !is_marked(layer, HAS_LOWER_LINKS) {
        return Ok(found);
    }

    let mut target = [0_u8; PATH_BYTES_MAX];
    walk(layer, |entry, _| {
        let file = entry.path();
        if let Ok(length) = lgetxattr(&file, LOWER_LINK, &mut target[..])
            && let Ok(path) = file.strip_prefix(layer)
        {
            found.push((path.to_owned(), OsStr::from_bytes(&target[..length]).into()));
        }
    })?;
    Ok(found)
}

/// Returns where `layers` store the regular file `target`.
fn lower_file(layers: &[PathBuf], target: &Path) -> Option<PathBuf> {
    let files = ImageFiles::new(layers);
    let path = files.resolve(target.parent()?, &[]).join(target.file_name()?);
    let file = files.sources(&path).into_iter().next()?;
    file.symlink_metadata().ok()?.is_file().then_some(file)
}

fn missing_target(link: &Path) -> LayerError {
    let action = "find the hard link's target in this or a lower layer";
    let cause = EntryError::Io { action, cause: io::ErrorKind::NotFound.into() };
    LayerError::Entry { entry: link.display().to_string(), cause }
}
