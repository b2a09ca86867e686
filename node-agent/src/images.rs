//! Keeps the container images that are assigned to this node. Those that it lacks are fetched from other nodes, and
//! those that nothing needs any more are removed.

use crate::expected::Expected;
use crate::handle::{NodeHandle, publish};
use crate::machine::Machine;
use anyhow::{Context as _, Result, anyhow, bail};
use container_image::{Collected, Digest, Reference, UnpackLimits};
use dray_model::assignment::{ImageAssignment, ImageReport};
use dray_model::image::pinned;
use dray_proto::connect::Whom;
use dray_proto::v1::FetchImageRequest;
use dray_proto::v1::peer_client::PeerClient;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::watch;
use tokio_stream::StreamExt;
use tokio_util::io::{StreamReader, SyncIoBridge};

/// The pause before something that has failed is tried again.
const IMAGE_RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The images on this node. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Images {
    pub(crate) machine: Machine,
    pub(crate) node: NodeHandle,
    /// The images in the store, by reference.
    kept: watch::Sender<BTreeMap<String, ImageReport>>,
    /// Images that were imported here and aren't assigned yet, by name and digest.
    pub(crate) expected: Expected<String>,
}

impl Images {
    pub(crate) fn new(machine: &Machine, node: &NodeHandle) -> Images {
        let (machine, node) = (machine.clone(), node.clone());
        Images { machine, node, kept: watch::Sender::default(), expected: Expected::new() }
    }

    /// A receiver that wakes when the images in the store change.
    pub(crate) fn watch(&self) -> watch::Receiver<BTreeMap<String, ImageReport>> {
        self.kept.subscribe()
    }
}

/// Fetches and removes images as the assignment says, as long as the agent runs.
pub(crate) async fn keep(images: Images) {
    refresh(&images).await;
    let mut assignment = images.node.watch_assignment();
    // An agent that was killed may have left files that no image needs.
    let mut littered = true;
    loop {
        let assigned: Vec<_> = assignment.borrow_and_update().images.values().cloned().collect();
        let (surplus, wanted): (Vec<_>, Vec<_>) = assigned.into_iter().partition(|image| image.surplus);
        let mut missed = false;
        let known: BTreeSet<_> = wanted.iter().map(|image| pinned(&image.reference, &image.digest)).collect();
        images.expected.heard_of(|image| known.contains(image));
        for image in wanted {
            if let Err(error) = ensure(&images, &image).await {
                tracing::warn!(image = image.reference, "fetch the image: {error:#}");
                missed = true;
            }
        }
        for image in surplus.iter().filter(|image| is_surplus(&images, image)) {
            if images.expected.all().contains(&image.reference) {
                missed = true;
            } else if let Err(error) = forget(&images, image).await {
                tracing::warn!(image = image.reference, "remove the image: {error:#}");
                missed = true;
            } else {
                littered = true;
            }
        }
        if littered {
            littered = !sweep(&images).await;
            missed |= littered;
        }
        tokio::select! {
            // If the pause ends first, the change is still there when it is asked for again.
            changed = assignment.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(IMAGE_RETRY_PAUSE), if missed => {}
        }
    }
}

/// Looks what is in the store, and tells the leader.
pub(crate) async fn refresh(images: &Images) {
    match images.machine.blocking(list).await {
        Ok(kept) => publish(&images.kept, kept),
        Err(error) => tracing::error!("list the images: {error:#}"),
    }
}

fn list(machine: &Machine) -> Result<BTreeMap<String, ImageReport>> {
    let mut kept = BTreeMap::new();
    for (reference, digest) in machine.images.list()? {
        let report = ImageReport {
            reference: reference.to_string(),
            digest: digest.to_string(),
            size_bytes: machine.images.image(&digest)?.size_bytes(),
            removed: false,
        };
        kept.insert(reference.pinned(&digest).to_string(), report);
    }
    Ok(kept)
}

/// Fetches and unpacks a task's image, unless that was done before. Returns the directories of its layers, the lowest
/// first.
pub(crate) async fn layers(
    images: &Images,
    image: Option<&ImageAssignment>,
    name: &str,
) -> Result<Vec<PathBuf>> {
    let image = image.with_context(|| {
        let name = dray_model::image::name(name);
        format!("no node has image {name} any more: import it again with `clusterctl image import FILE --name {name}`")
    })?;
    let digest = ensure(images, image).await?;
    let name = image.reference.clone();
    images
        .machine
        .blocking(move |machine| {
            let image = machine.images.image(&digest)?;
            machine.images.stack(&image, &UnpackLimits::default()).with_context(|| format!("unpack {name}"))
        })
        .await
}

/// Fetches an image from another node, unless it is here.
async fn ensure(images: &Images, image: &ImageAssignment) -> Result<Digest> {
    let reference: Reference = image.reference.parse()?;
    let digest: Digest = image.digest.parse()?;
    if is_here(images, &reference, &digest).await? {
        return Ok(digest);
    }
    let mut failures = Vec::new();
    for holder in image.holders.iter().filter(|holder| **holder != images.machine.config.listen) {
        match fetch(images, &holder.to_string(), &reference, &digest).await {
            Ok(()) => {
                tracing::info!(image = %reference, %holder, "fetched the image");
                refresh(images).await;
                return Ok(digest);
            }
            Err(error) => failures.push(format!("{holder}: {error:#}")),
        }
    }
    match failures.is_empty() {
        true => bail!("no node that is up has image {reference}"),
        false => bail!("fetch image {reference}: {}", failures.join("; ")),
    }
}

/// Whether the image is on this node. If it is there under another name only, it gets this one, too. Names without a
/// digest are given by imports alone.
async fn is_here(images: &Images, reference: &Reference, digest: &Digest) -> Result<bool> {
    let (pinned, wanted) = (reference.pinned(digest), digest.clone());
    let (known, named) = images
        .machine
        .blocking(move |machine| {
            let known = machine.images.list()?.iter().any(|(name, digest)| name.pinned(digest) == pinned);
            Ok((known, !known && machine.images.name(&pinned, &wanted)?))
        })
        .await?;
    if named {
        refresh(images).await;
    }
    Ok(known || named)
}

/// Whether the assignment still says that nothing needs the image.
fn is_surplus(images: &Images, image: &ImageAssignment) -> bool {
    images.node.assignment().images.get(&image.reference).is_some_and(|image| image.surplus)
}

/// Takes a name from an image. What no named image needs is removed by [`sweep`].
async fn forget(images: &Images, image: &ImageAssignment) -> Result<()> {
    let (reference, digest) = (image.reference.parse()?, image.digest.parse()?);
    images.machine.blocking(move |machine| Ok(machine.images.remove(&reference, &digest)?)).await?;
    refresh(images).await;
    Ok(())
}

/// Removes the files that no image needs any more. Returns false if that has to be tried again later.
pub(crate) async fn sweep(images: &Images) -> bool {
    match images.machine.blocking(|machine| Ok(machine.images.collect_garbage()?)).await {
        Ok(Collected { blobs, layers, blob_bytes }) => {
            if !blobs.is_empty() || !layers.is_empty() {
                tracing::info!(
                    blobs = blobs.len(),
                    layers = layers.len(),
                    blob_bytes,
                    "removed files that no image needs"
                );
            }
            true
        }
        Err(error) => {
            tracing::debug!("remove files that no image needs: {error:#}");
            false
        }
    }
}

async fn fetch(images: &Images, holder: &str, reference: &Reference, digest: &Digest) -> Result<()> {
    let mut peer = PeerClient::new(images.machine.credentials.channel_to(holder, Whom::AnyNode)?);
    let request = FetchImageRequest { reference: reference.to_string(), digest: digest.to_string() };
    // All that a status says of itself is three times the same.
    let chunks = peer.fetch_image(request).await.map_err(|status| anyhow!("{}", status.message()))?;
    let chunks = chunks.into_inner();
    let chunks = chunks.map(|chunk| chunk.map(|chunk| chunk.data).map_err(std::io::Error::other));
    let reader = SyncIoBridge::new(StreamReader::new(chunks));
    let (reference, digest) = (reference.pinned(digest), digest.clone());
    images
        .machine
        .blocking(move |machine| {
            machine.images.receive(reader, &reference, &digest)?;
            Ok(())
        })
        .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_model::image::normalised;

    #[test]
    fn manifests_and_stores_call_an_image_the_same() {
        let digest = format!("sha256:{}", "0".repeat(64));
        for (text, name) in [
            ("redis", "redis:latest"),
            ("redis:7", "redis:7"),
            ("library/redis", "redis:latest"),
            ("docker.io/library/redis:7", "redis:7"),
            ("docker.io/a/b", "a/b:latest"),
            ("library/a/b:1", "library/a/b:1"),
            ("localhost:5000/a", "localhost:5000/a:latest"),
            ("registry.example/library/redis:7", "registry.example/library/redis:7"),
            (&format!("redis@{digest}"), &format!("redis@{digest}")),
        ] {
            assert_eq!(normalised(text), name);
            assert_eq!(text.parse::<Reference>().unwrap().to_string(), name);
        }
    }
}
