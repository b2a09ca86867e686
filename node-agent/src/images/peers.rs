//! Fetches an image of the cluster from another node. Only the layers that this node lacks are sent.

use super::Images;
use super::layers::{Fetch, Origin, Peer, PeerError};
use super::progress::Progress;
use anyhow::{Context as _, Result, ensure};
use container_image::{Digest, Documents, MAX_DOCUMENT_BYTES, Manifest, Platform, Reference};
use dray_proto::connect::Whom;
use dray_proto::v1::FetchImageRequest;
use dray_proto::v1::peer_client::PeerClient;
use tokio_stream::StreamExt;
use tokio_util::io::{StreamReader, SyncIoBridge};
use tonic::Code;

/// Fetches an image from the agent at `holder`. The reference has the image's digest.
pub(super) async fn fetch(
    images: &Images,
    holder: &str,
    reference: &Reference,
    progress: &Progress,
) -> Result<()> {
    let digest = reference.digest().context("the image has no digest")?;
    let peer = Peer::new(&images.machine, holder)?;
    let documents = match documents(&peer, digest).await {
        Err(error)
            if error.downcast_ref().is_some_and(|PeerError(status)| status.code() == Code::Unimplemented) =>
        {
            return fetch_archive(images, holder, reference, digest).await;
        }
        documents => documents?,
    };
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

/// Fetches the whole image from an agent that is too old to send single layers.
async fn fetch_archive(images: &Images, holder: &str, reference: &Reference, digest: &Digest) -> Result<()> {
    let mut peer = PeerClient::new(images.machine.credentials.channel_to(holder, Whom::AnyNode)?);
    let request = FetchImageRequest { reference: reference.to_string(), digest: digest.to_string() };
    let chunks = peer.fetch_image(request).await.map_err(PeerError)?.into_inner();
    let chunks = chunks.map(|chunk| chunk.map(|chunk| chunk.data).map_err(std::io::Error::other));
    let reader = SyncIoBridge::new(StreamReader::new(chunks));
    let (reference, digest) = (reference.clone(), digest.clone());
    images
        .machine
        .blocking(move |machine| Ok(machine.images.receive(reader, &reference, &digest)?))
        .await
        .map(drop)
}
