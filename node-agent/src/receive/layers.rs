//! Gives an incoming container the inode numbers that its image has on the source.
//!
//! Nodes number a layer's files alike. If they ever don't, the container gets a private copy of the
//! layer. Only the numbers come from the source: the contents are this node's verified ones.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use dray_agent_core::identity::ContainerIdentity;
use dray_image::{inode_checksum, rebuild_layer};
use dray_migration::files::copy_with_inodes;
use dray_runtime::Bundle;
use dray_volume::LayerDisk;

use crate::machine::{Machine, private_dir};

/// Replaces the layers of a prepared container whose inode numbers differ from the source's. The
/// source identifies each layer by a checksum of those numbers, and `inode_lists` has the numbers
/// for the checksums that this node didn't know.
pub(super) fn match_layers(
    machine: &Machine,
    bundle: &mut Bundle,
    source: &ContainerIdentity,
    inode_lists: &BTreeMap<u64, Vec<u64>>,
) -> Result<()> {
    ensure!(bundle.layers.len() == source.layers.len(), "the image has other layers on the source");

    for (index, source_checksum) in source.layers.iter().enumerate() {
        if inode_checksum(&bundle.layers[index])? == *source_checksum {
            continue;
        }

        let inodes = inode_lists
            .get(source_checksum)
            .context("the image's files have other inode numbers on this node")?;
        replace_layer(machine, bundle, index, inodes)
            .context("failed to give the image the source's inode numbers")?;
        ensure!(
            inode_checksum(&bundle.layers[index])? == *source_checksum,
            "the image has other files on the source"
        );
    }
    Ok(())
}

/// Replaces the container's layer at `index` with a private copy whose files have these `inodes`.
fn replace_layer(
    machine: &Machine,
    bundle: &mut Bundle,
    index: usize,
    inodes: &[u64],
) -> Result<()> {
    let original = bundle.layers[index].clone();
    let size_bytes = LayerDisk::with_files(&original).context("the layer is gone")?.used_bytes()?;
    let reserve = &machine.limits.reserve;
    ensure!(size_bytes + reserve.bytes <= reserve.free_bytes()?, "the node's disk is too full");

    // Save the copy's path in the bundle before creating the copy, so that it is removed with the
    // container even if the agent crashes in between.
    let dir = bundle.writable_dir.join(format!("layer-{index}"));
    let copy = LayerDisk::at(&dir);
    bundle.layers[index] = copy.files();
    machine.runtime.save_bundle(bundle)?;

    private_dir(&bundle.writable_dir)?;
    private_dir(&dir)?;
    Ok(rebuild_layer(&original, &copy, |root| copy_with_inodes(&original, root, inodes))?)
}
