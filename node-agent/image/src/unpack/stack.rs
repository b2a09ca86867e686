//! Makes a stack that overlayfs can mount out of an image's layers.
//!
//! A layer may have `tmp/seed` and no entry for `tmp`. Such an *implied* directory should keep the owner and mode that a
//! lower layer gave it, but overlayfs shows those of the highest layer. The layer itself can't be corrected, because images
//! with different lower layers share it. So the image gets one more layer on top, which has only these directories.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Timespec, lgetxattr};
use tempfile::TempDir;

use super::entry::Metadata;
use super::tree::{IMPLIED, IMPLIES, Tree};
use super::{UnpackError, UnpackLimits, publish};
use crate::durable::{Lock, Sharing};
use crate::files::{Files, is_marked, walk};
use crate::image::Image;
use crate::store::ImageStore;

/// The attributes that say who may use a directory, beside its mode.
const ACLS: [&str; 2] = ["system.posix_acl_access", "system.posix_acl_default"];
/// The longest value of an attribute (xattr(7)).
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;
/// Implied directories that lie deeper keep the default owner and mode. The work grows with the cube of the depth.
const IMPLIED_DEPTH_MAX: usize = 32;

impl ImageStore {
    /// Unpacks an image if necessary, and returns the directories that make a container's root, the lowest first.
    pub fn stack(&self, image: &Image, limits: &UnpackLimits) -> Result<Vec<PathBuf>, UnpackError> {
        let mut layers = without_repeats(&self.unpack(image, limits)?);
        if layers.iter().skip(1).any(|layer| is_marked(layer, IMPLIES)) {
            let top = self.layer_path(&image.manifest);
            let failed = |cause| UnpackError::Implied { image: image.manifest.clone(), cause };
            self.ensure_implied(&layers, &top).map_err(failed)?;
            layers.push(top);
        }
        Ok(layers)
    }

    fn ensure_implied(&self, layers: &[PathBuf], top: &Path) -> io::Result<()> {
        if top.is_dir() {
            return Ok(());
        }
        let _shared = self.share()?;
        let lock = self.tmp_dir().join(top.file_name().unwrap_or_default()).with_extension("implied");
        let _alone = Lock::wait(&lock, Sharing::Exclusive)?;
        if top.is_dir() {
            return Ok(());
        }
        let dir = TempDir::with_prefix_in("implied-", self.tmp_dir())?;
        write_implied(layers, Tree::new(dir.path())?)?;
        publish(dir.path(), top)
    }
}

/// Keeps the highest of equal layers, which repeats all that the lower ones do. overlayfs refuses a directory that is named
/// twice, and many images have the empty layer several times.
fn without_repeats(layers: &[PathBuf]) -> Vec<PathBuf> {
    let is_last = |(at, layer): &(usize, &PathBuf)| !layers[at + 1..].contains(layer);
    layers.iter().enumerate().filter(is_last).map(|(_, layer)| layer.clone()).collect()
}

fn write_implied(layers: &[PathBuf], mut tree: Tree) -> io::Result<()> {
    let mut made = Vec::new();
    for path in implied(layers)? {
        let sources = Files::new(layers).sources(&path);
        let listed = sources.iter().find(|source| !is_marked(source, IMPLIED)).or(sources.first());
        // A higher layer may have removed the directory, or replaced it.
        let Some(listed) = listed.filter(|listed| !listed.is_symlink() && listed.is_dir()) else { continue };
        let place = tree.place(&path)?;
        tree.directory(&place)?;
        made.push((path, describe(listed)?));
    }
    // After all are made: a new directory would inherit its parent's ACL, and change its parent's time.
    made.iter().try_for_each(|(path, metadata)| {
        let place = tree.place(path)?;
        place.set_metadata(metadata, false)?;
        place.set_time(metadata.modified)
    })
}

/// The directories that layers above the lowest imply, and their parents.
fn implied(layers: &[PathBuf]) -> io::Result<BTreeSet<PathBuf>> {
    let mut paths = BTreeSet::new();
    for layer in layers.iter().skip(1).filter(|layer| is_marked(layer, IMPLIES)) {
        walk(layer, |entry, metadata| {
            let dir = entry.path();
            let depth = dir.iter().count() - layer.iter().count();
            if metadata.is_dir() && depth <= IMPLIED_DEPTH_MAX && is_marked(&dir, IMPLIED) {
                paths.extend(
                    dir.strip_prefix(layer).into_iter().flat_map(Path::ancestors).map(Path::to_owned),
                );
            }
        })?;
    }
    paths.remove(Path::new(""));
    Ok(paths)
}

fn describe(dir: &Path) -> io::Result<Metadata> {
    let found = dir.symlink_metadata()?;
    let mut value = vec![0_u8; ATTRIBUTE_BYTES_MAX];
    let acl = |name: &str| {
        let length = lgetxattr(dir, name, &mut value[..]).ok()?;
        Some((OsString::from(name), value[..length].to_vec()))
    };
    Ok(Metadata {
        uid: found.uid(),
        gid: found.gid(),
        mode: found.mode() & 0o7777,
        modified: Timespec { tv_sec: found.mtime(), tv_nsec: found.mtime_nsec() },
        xattrs: ACLS.into_iter().filter_map(acl).collect(),
    })
}
