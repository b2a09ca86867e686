//! Imports and deletes container images, and tracks which nodes hold them.

use dray_model::assignment::ImageReport;
use dray_model::ids::NodeName;
use dray_model::image::{self, Image};

use crate::command::ImportedImage;
use crate::outcome::OpResult;
use crate::outcome::Reply;
use crate::refusal::Refusal;
use crate::state::State;

/// Records a container image imported on `node`, and points `reference` at its digest.
pub(super) fn import(state: &mut State, imported: &ImportedImage) -> OpResult {
    let ImportedImage { node, reference, digest, .. } = imported;
    state.require_node(node)?;
    if state.images().get(reference).is_some_and(|image| image.digest != *digest) {
        // The name moves to the new content. The old content stays known by its digest.
        untag(state, reference);
    }

    // The cluster may already have this content under this name, now or from an earlier import. The
    // image then keeps the nodes that hold it, and stays charged to the same namespace.
    let name_with_digest = image::pinned(reference, digest);
    let known = state.image(&name_with_digest);
    let charge = known.map_or(&imported.charge, |image| &image.charge).clone();
    // An agent of release 1.0 reports none.
    let known_volumes = known.map(|image| &image.volumes).filter(|paths| !paths.is_empty());
    let volumes = known_volumes.unwrap_or(&imported.volumes).clone();
    let mut holders = known.map(|image| image.holders.clone()).unwrap_or_default();
    holders.insert(node.clone());

    // Content that had lost this name is stored under `name_with_digest`. It gets the name back, so
    // remove that record, if there is one.
    state.remove_image(&name_with_digest);
    state.put_image(Image {
        reference: reference.to_owned(),
        digest: digest.to_owned(),
        size_bytes: imported.size_bytes,
        charge,
        volumes,
        holders,
        imported_ms: state.clock_ms(),
    });
    state.info(&format!("image/{reference}"), "Imported", format!("{digest} imported on {node}"));
    Ok(Reply::Done)
}

/// Deletes an unused container image from all nodes.
pub(super) fn delete(state: &mut State, reference: &str) -> OpResult {
    let unknown = || Refusal::UnknownImage { reference: reference.into() };
    let image = state.images().get(reference).ok_or_else(unknown)?;
    if let Some(user) = state.user_of(image) {
        return Err(Refusal::ImageInUse { reference: reference.into(), user });
    }

    untag(state, reference);
    state.info(&format!("image/{reference}"), "Deleted", "image is being removed from all nodes");
    Ok(Reply::Done)
}

/// Untags a container image. From now on it is known only by its digest-pinned reference.
fn untag(state: &mut State, reference: &str) {
    let Some(image) = state.images().get(reference).cloned() else { return };
    state.remove_image(reference);
    if !image.holders.is_empty() {
        state.put_image(Image { reference: image.pinned(), ..image });
    }
}

/// Records whether a node holds a container image, according to the node's report.
pub(super) fn apply_report(state: &mut State, node: &NodeName, report: &ImageReport) {
    if let Some(key) = key(state, report) {
        state.set_holder(&key, node, !report.removed);
        if let Some(image) = state.images().get(&key).and_then(|image| completed(image, report)) {
            state.put_image(image);
        }
    }
}

/// Whether a node's report about a container image only repeats what the replicated state already
/// records.
pub(super) fn is_redundant(state: &State, node: &NodeName, report: &ImageReport) -> bool {
    let image = key(state, report).and_then(|key| state.images().get(&key));
    image.is_some_and(|image| {
        image.holders.contains(node) != report.removed && completed(image, report).is_none()
    })
}

/// Returns an image's record with what it lacks and the report has, if there is such a thing. A
/// record that was adopted from an assignment has no size, and one from release 1.0 no volumes.
fn completed(image: &Image, report: &ImageReport) -> Option<Image> {
    let lacks_size = image.size_bytes == 0 && report.size_bytes > 0;
    let lacks_volumes = image.volumes.is_empty() && !report.volumes.is_empty();

    (lacks_size || lacks_volumes).then(|| Image {
        size_bytes: if lacks_size { report.size_bytes } else { image.size_bytes },
        volumes: if lacks_volumes { &report.volumes } else { &image.volumes }.clone(),
        ..image.clone()
    })
}

/// Records that a deleted node no longer holds any container image.
pub(super) fn forget_holder(state: &mut State, node: &NodeName) {
    let held = state.images().values().filter(|image| image.holders.contains(node));
    let held: Vec<(String, bool)> =
        held.map(|image| (image.reference.clone(), image.holders.len() == 1)).collect();
    for (reference, is_last) in held {
        if is_last {
            let message = format!("the last copy of the image was on {node}; import it again");
            state.warn(&format!("image/{reference}"), "ImageLost", message);
        }
        state.set_holder(&reference, node, false);
    }
}

/// The reference under which the replicated state stores a container image that a node reports. It
/// is looked up by digest, because only a user's import can change the digest that a tag points to.
pub(super) fn key(state: &State, report: &ImageReport) -> Option<String> {
    state
        .image(&image::pinned(&report.reference, &report.digest))
        .map(|known| known.reference.clone())
}
