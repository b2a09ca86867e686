//! Builds the list of overlayfs lower directories for a container image.
//!
//! A layer may contain `tmp/seed` without an entry for `tmp`. Such an *implied* directory should
//! keep the owner and mode from a lower layer, but overlayfs shows those of the topmost layer. The
//! layer itself can't be fixed, because it is shared by images with different lower layers. So the
//! image gets a synthetic top layer that contains only these directories, and the files of
//! [hard links to lower layers](super::links).

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use super::entry::{ACLS, read_file_metadata};
use super::links::LowerLinks;
use super::tree::{HAS_IMPLIED, IMPLIED, LayerTree};
use super::{LayerError, UnpackError, UnpackLimits};
use crate::digest::Digest;
use crate::durable;
use crate::files::{ImageFiles, is_marked, walk};
use crate::image::Image;
use crate::store::ImageStore;

/// Maximum depth at which implied directories (parents with no tar entry of their own in an image
/// layer) get their owner and mode from a lower layer, because the cost is cubic in the depth.
/// Deeper ones keep the default owner and mode.
const IMPLIED_DEPTH_MAX: usize = 32;

impl ImageStore {
    /// Unpacks a container image if necessary and returns the layer directories of a container's
    /// root file system, lowest first.
    ///
    /// # Errors
    /// Fails as [`Self::unpack`] does, or with `Implied` if the extra top layer for implied
    /// directories can't be built or mounted.
    pub fn stack(&self, image: &Image, limits: &UnpackLimits) -> Result<Vec<PathBuf>, UnpackError> {
        let (layers, links) = self.unpack_with_links(image, limits)?;
        let mut layers = dedup_layers(&layers);
        if !links.is_empty() || layers.iter().skip(1).any(|layer| is_marked(layer, HAS_IMPLIED)) {
            let failed = |cause| UnpackError::Implied { image: image.manifest.clone(), cause };
            self.ensure_implied(&layers, &links, &image.manifest, limits).map_err(failed)?;
            layers.push(self.mount_layer(&image.manifest).map_err(failed)?);
        }
        Ok(layers)
    }

    /// Builds the image's synthetic top layer of implied directories, unless it exists. The layer
    /// is named after the image's manifest.
    fn ensure_implied(
        &self,
        layers: &[PathBuf],
        links: &LowerLinks,
        manifest_digest: &Digest,
        limits: &UnpackLimits,
    ) -> io::Result<()> {
        let layer_dir = self.layer_path(manifest_digest);
        if layer_dir.is_dir() {
            return Ok(());
        }

        // The shared lock holds off garbage collection. The exclusive one lets only one caller
        // build the layer, so the others must check again once they have it.
        let _shared = self.lock_shared()?;
        let lock = self
            .tmp_dir()
            .join(layer_dir.file_name().unwrap_or_default())
            .with_extension("implied");
        let _exclusive = durable::lock_exclusive(&lock)?;
        if layer_dir.is_dir() {
            return Ok(());
        }

        let new_layer = self.new_layer(manifest_digest, limits)?;
        write_implied(layers, links, LayerTree::new(&new_layer.root())?, limits)?;
        new_layer.publish()
    }
}

/// Unpacks and stacks uncompressed layers as [`ImageStore::stack`] does, but in plain directories
/// under `dir`. A fuzzer can't afford a file system for each input.
///
/// # Errors
/// Fails if an archive is invalid or exceeds the limits.
pub fn stack_in_directories(
    archives: &[Vec<u8>],
    dir: &Path,
    limits: &UnpackLimits,
) -> Result<Vec<PathBuf>, LayerError> {
    let layers: Vec<PathBuf> =
        (0..=archives.len()).map(|number| dir.join(number.to_string())).collect();
    for layer in &layers {
        std::fs::create_dir(layer).map_err(LayerError::Prepare)?;
    }

    for (archive, root) in archives.iter().zip(&layers) {
        super::layer::unpack(archive.as_slice(), root, limits)?;
    }

    let top = LayerTree::new(&layers[archives.len()]).map_err(LayerError::Prepare)?;
    let unpacked = &layers[..archives.len()];
    let links = LowerLinks::resolve(unpacked).map_err(|(_, cause)| cause)?;
    write_implied(unpacked, &links, top, limits).map_err(LayerError::Publish)?;
    Ok(layers)
}

/// Removes duplicate layers, keeping the topmost copy, which has the same effect as all of them.
/// overlayfs rejects duplicate directories, and many images contain the empty layer several times.
fn dedup_layers(layers: &[PathBuf]) -> Vec<PathBuf> {
    let is_last = |(at, layer): &(usize, &PathBuf)| !layers[at + 1..].contains(layer);
    layers.iter().enumerate().filter(is_last).map(|(_, layer)| layer.clone()).collect()
}

/// Creates the implied directories of `layers` in `tree`. Each gets its metadata from the topmost
/// layer that has a tar entry for it, or else from the topmost layer that has it at all.
fn write_implied(
    layers: &[PathBuf],
    links: &LowerLinks,
    mut tree: LayerTree,
    limits: &UnpackLimits,
) -> io::Result<()> {
    let mut directories = implied_directories(layers)?;
    directories.extend(links.directories().map(Path::to_owned));

    let mut created = Vec::new();
    for path in directories {
        let sources = ImageFiles::new(layers).sources(&path);
        let explicit = sources.iter().find(|source| !is_marked(source, IMPLIED));
        // A higher layer may have removed or replaced the directory.
        let Some(template) = explicit.or(sources.first()) else { continue };
        if template.is_symlink() || !template.is_dir() {
            continue;
        }

        let location = tree.locate(&path)?;
        tree.create_directory(&location)?;

        created.push((path, read_file_metadata(template, &ACLS)?));
    }
    links.write(&mut tree, limits)?;

    // Set metadata last: creating a directory would inherit its parent's ACL and change its
    // parent's mtime.
    for (path, metadata) in &created {
        let location = tree.locate(path)?;
        let is_symlink = false;
        location.set_metadata(metadata, is_symlink)?;
        location.set_time(metadata.modified)?;
    }
    Ok(())
}

/// Returns the directories that an image layer other than the lowest contains without a tar entry
/// of their own, together with their ancestors.
fn implied_directories(layers: &[PathBuf]) -> io::Result<BTreeSet<PathBuf>> {
    let mut paths = BTreeSet::new();
    for layer in layers.iter().skip(1).filter(|layer| is_marked(layer, HAS_IMPLIED)) {
        walk(layer, |entry, metadata| {
            let dir = entry.path();
            let depth = dir.iter().count() - layer.iter().count();
            if metadata.is_dir() && depth <= IMPLIED_DEPTH_MAX && is_marked(&dir, IMPLIED) {
                paths.extend(
                    dir.strip_prefix(layer)
                        .into_iter()
                        .flat_map(Path::ancestors)
                        .map(Path::to_owned),
                );
            }
        })?;
    }

    paths.remove(Path::new(""));
    Ok(paths)
}
