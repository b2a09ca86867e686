//! Fetches an image from another node, downloading only the layers that are missing locally.

use anyhow::{Context as _, Result, ensure};
use dray_image::{Digest, ImageDocuments, ImageReference, MAX_DOCUMENT_BYTES, Platform};
use tokio_stream::StreamExt;

use super::Images;
use super::layers::{ImageFetch, LayerOrigin, Peer};
use super::progress::ProgressTracker;

/// Fetches a container image from the agent at address `holder`. `reference` must include the
/// image's digest.
pub(super) async fn fetch(
    images: &Images,
    holder: &str,
    reference: &ImageReference,
    progress: &ProgressTracker,
) -> Result<()> {
    let digest = reference.digest().context("image reference has no digest")?;
    let peer = Peer::new(&images.machine, holder)?;
    let documents = documents(&peer, digest).await?;
    let origins = &[LayerOrigin::Node(peer)];
    let unpack = is_used_locally(images, digest);
    ImageFetch { machine: &images.machine, origins, progress, unpack }
        .run(reference, &documents.image(digest)?, documents)
        .await
}

/// Whether the container image is used by a task that is assigned or migrating to this node.
fn is_used_locally(images: &Images, digest: &Digest) -> bool {
    let assignment = images.node.assignment();
    let tasks = assignment
        .tasks
        .values()
        .chain(assignment.migrations.values().map(|migration| &migration.task));
    tasks
        .flat_map(|task| &task.template.containers)
        .any(|container| container.image.ends_with(digest.hex()))
}

async fn documents(peer: &Peer, digest: &Digest) -> Result<ImageDocuments> {
    let mut documents = ImageDocuments::default();
    while let Some(missing) = documents.missing_manifest(digest, &Platform::host()) {
        document(peer, &missing, &mut documents).await?;
    }

    let manifest = documents.select(digest, &Platform::host())?.manifest;
    let config = manifest.config.context("image manifest has no config")?;
    let platform: Platform =
        serde_json::from_slice(&document(peer, &config.digest, &mut documents).await?)?;
    ensure!(
        platform.architecture == Platform::host().architecture,
        "image platform {platform} does not match this node's architecture"
    );

    Ok(documents)
}

/// Fetches an image index, manifest or config, verifies its digest, and adds it to `documents`.
async fn document(peer: &Peer, digest: &Digest, documents: &mut ImageDocuments) -> Result<Vec<u8>> {
    let mut chunks = peer.open(digest).await?;
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.try_next().await? {
        bytes.extend_from_slice(&chunk);
        ensure!(bytes.len() as u64 <= MAX_DOCUMENT_BYTES, "image metadata {digest} is too large");
    }

    ensure!(Digest::of(&bytes) == *digest, "image metadata {digest} is corrupt: digest mismatch");
    documents.add(bytes.clone());
    Ok(bytes)
}
