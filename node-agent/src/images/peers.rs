//! Fetches an image of the cluster from another node. Only the layers that this node lacks are sent.

use super::Images;
use super::layers::{Fetch, Origin, Peer};
use super::progress::Progress;
use anyhow::{Context as _, Result, ensure};
use container_image::{Digest, Documents, MAX_DOCUMENT_BYTES, Manifest, Platform, Reference};
use tokio_stream::StreamExt;

/// Fetches an image from the agent at `holder`. The reference has the image's digest.
pub(super) async fn fetch(
    images: &Images,
    holder: &str,
    reference: &Reference,
    progress: &Progress,
) -> Result<()> {
    let digest = reference.digest().context("the image has no digest")?;
    let peer = Peer::new(&images.machine, holder)?;
    let documents = documents(&peer, digest).await?;
    let (origins, unpack) = (&[Origin::Node(peer)], is_run_here(images, digest));
    Fetch { machine: &images.machine, origins, progress, unpack }
        .run(reference, &documents.image(digest)?, documents)
        .await
}

/// Whether a task of this node, or one that is moving here, uses the image.
fn is_run_here(images: &Images, digest: &Digest) -> bool {
    let assignment = images.node.assignment();
    let tasks =
        assignment.tasks.values().chain(assignment.migrations.values().map(|migration| &migration.task));
    tasks.flat_map(|task| &task.template.containers).any(|container| container.image.ends_with(digest.hex()))
}

async fn documents(peer: &Peer, digest: &Digest) -> Result<Documents> {
    let mut documents = Documents::default();
    let mut manifest: Manifest = serde_json::from_slice(&document(peer, digest, &mut documents).await?)?;
    if let Some(chosen) = manifest.choose(&Platform::host())? {
        manifest = serde_json::from_slice(&document(peer, &chosen.digest, &mut documents).await?)?;
    }
    let config = manifest.config.context("the manifest names no configuration")?;
    let platform: Platform = serde_json::from_slice(&document(peer, &config.digest, &mut documents).await?)?;
    ensure!(
        platform.architecture == Platform::host().architecture,
        "the image is for {platform}, not for this node"
    );
    Ok(documents)
}

/// Fetches a document, and adds it to the others.
async fn document(peer: &Peer, digest: &Digest, documents: &mut Documents) -> Result<Vec<u8>> {
    let (mut chunks, mut bytes) = (peer.open(digest).await?, Vec::new());
    while let Some(chunk) = chunks.try_next().await? {
        bytes.extend_from_slice(&chunk);
        ensure!(bytes.len() as u64 <= MAX_DOCUMENT_BYTES, "document {digest} is too large");
    }
    ensure!(Digest::of(&bytes) == *digest, "document {digest} is damaged");
    documents.add(bytes.clone());
    Ok(bytes)
}
