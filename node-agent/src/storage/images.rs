//! Reconciles the node's container images with its assignment (desired state): fetches missing
//! images from other nodes and removes unused ones. A registry is contacted only when a scheduler
//! requests a pull.

mod layers;
mod peers;
mod progress;
mod pull;
pub(crate) mod registry;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use dray_image::{Digest, GcSummary, ImageReference};
use dray_model::assignment::{ImageAssignment, ImageReport};
use dray_model::image::pinned;
use dray_proto::v1::ImageProgress;
use parking_lot::Mutex;
pub(crate) use progress::ProgressTracker;
pub(crate) use pull::pull;
use tokio::sync::{Notify, Semaphore, watch};

use crate::handle::{NodeHandle, publish};
use crate::machine::Machine;
use crate::storage::pending_imports::PendingImports;

/// Delay before retrying a failed image fetch, removal or garbage collection. Balances how long a
/// task waits for its image against the load on a failing peer or disk.
const IMAGE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Shared handle to the container images on this node. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Images {
    pub(crate) machine: Machine,
    pub(crate) node: NodeHandle,
    /// The container images stored on this node, and those found missing, by reference.
    stored: watch::Sender<BTreeMap<String, ImageReport>>,
    /// Container images that were imported on this node and that the scheduler hasn't assigned to
    /// it yet, by name and digest.
    pub(crate) pending_imports: PendingImports<String>,
    /// The container images that are being fetched from other nodes.
    fetches: Arc<Mutex<BTreeMap<Digest, Weak<SharedFetch>>>>,
    /// Wakes [`run_reconciler`] to collect garbage after a pull, because an aborted pull may leave
    /// orphaned layers.
    pull_ended: Arc<Notify>,
    pulled_documents: dray_registry::DocumentCache,
}

/// State shared by all callers that wait for the same container image to be fetched.
#[derive(Debug)]
struct SharedFetch {
    /// Lets one caller fetch the image while the others wait.
    permit: Semaphore,
    progress: ProgressTracker,
}

/// The outcome of one pass over the unused images.
#[derive(Default)]
struct Removal {
    has_removed_any: bool,
    /// Whether an image remains, because it was spared or its removal failed.
    needs_retry: bool,
}

/// Triggers garbage collection of the container image store when dropped.
struct GcGuard(Arc<Notify>);

impl Drop for GcGuard {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

impl Images {
    pub(crate) fn new(machine: &Machine, node: &NodeHandle) -> Images {
        Images {
            machine: machine.clone(),
            node: node.clone(),
            stored: watch::Sender::default(),
            pending_imports: PendingImports::new(),
            fetches: Arc::default(),
            pull_ended: Arc::default(),
            pulled_documents: Default::default(),
        }
    }

    /// Subscribes to changes of the set of container images stored on this node.
    pub(crate) fn watch(&self) -> watch::Receiver<BTreeMap<String, ImageReport>> {
        self.stored.subscribe()
    }

    /// Download progress of a container image that is being fetched from another node.
    pub(crate) fn progress(&self, digest: &Digest) -> ImageProgress {
        let fetching = self.fetches.lock().get(digest).and_then(Weak::upgrade);
        fetching.map(|fetching| fetching.progress.snapshot()).unwrap_or_default()
    }

    /// Returns the state that all callers who want the image share, and creates it for the first.
    fn shared_fetch(&self, digest: &Digest) -> Arc<SharedFetch> {
        let mut fetches = self.fetches.lock();
        fetches.retain(|_, fetching| fetching.strong_count() > 0);

        let fetching = match fetches.get(digest).and_then(Weak::upgrade) {
            Some(fetching) => fetching,
            None => Arc::new(SharedFetch {
                permit: Semaphore::new(1),
                progress: ProgressTracker::default(),
            }),
        };
        fetches.insert(digest.clone(), Arc::downgrade(&fetching));
        fetching
    }
}

/// Fetches and removes container images to match the node's assignment (desired state). Runs for
/// the lifetime of the agent.
pub(crate) async fn run_reconciler(images: Images) {
    report_stored_images(&images).await;
    let mut assignment = images.node.watch_assignment();

    // A killed agent may have left unreferenced files behind.
    let mut needs_gc = true;
    loop {
        let assigned: Vec<_> = assignment.borrow_and_update().images.values().cloned().collect();
        let (unused, wanted): (Vec<_>, Vec<_>) =
            assigned.into_iter().partition(|image| image.unused);
        release_assigned_imports(&images, &wanted);

        let has_fetched_all = fetch_missing(&images, &wanted).await;
        let removal = remove_unused(&images, &unused).await;

        // A failed fetch and a removed name both may leave files that no image references.
        if needs_gc || !has_fetched_all || removal.has_removed_any {
            let is_collected = collect_garbage(&images).await;
            needs_gc = !is_collected;
        }
        let needs_retry = !has_fetched_all || removal.needs_retry || needs_gc;

        tokio::select! {
            // Cancel-safe: an assignment change stays pending if the retry delay fires first.
            changed = assignment.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(IMAGE_RETRY_DELAY), if needs_retry => {}
            // Cancel-safe: an unconsumed notification is kept for the next iteration.
            () = images.pull_ended.notified() => {
                report_stored_images(&images).await;
                needs_gc = true;
            }
        }
    }
}

/// Ends the protection from removal of the imports that are now assigned to this node.
fn release_assigned_imports(images: &Images, wanted: &[ImageAssignment]) {
    let wanted_names: BTreeSet<_> =
        wanted.iter().map(|image| pinned(&image.reference, &image.digest)).collect();
    images.pending_imports.prune(|image| wanted_names.contains(image));
}

/// Fetches those of the `wanted` images that this node lacks. Returns whether all fetches have
/// succeeded.
async fn fetch_missing(images: &Images, wanted: &[ImageAssignment]) -> bool {
    let mut has_fetched_all = true;
    for image in wanted {
        if is_listed(images, image) {
            continue;
        }
        if let Err(error) = ensure_local(images, image).await {
            tracing::warn!(image = image.reference, "failed to fetch image: {error:#}");
            has_fetched_all = false;
        }
    }
    has_fetched_all
}

/// Removes the names of the `unused` images. Their files are left to the garbage collection.
async fn remove_unused(images: &Images, unused: &[ImageAssignment]) -> Removal {
    let mut removal = Removal::default();
    for image in unused {
        // The caller has fetched images since it listed `unused`. That can take long, so check that
        // the current assignment doesn't need the image again.
        if !is_still_unused(images, image) {
            continue;
        }
        // The leader may not know yet that the image has just been imported again. Keep it until
        // the leader assigns it or the import's grace period ends. Imports are listed as
        // `NAME@DIGEST`, which is also the form of an unused image's `reference`.
        if images.pending_imports.all().contains(&image.reference) {
            removal.needs_retry = true;
            continue;
        }

        match untag(images, image).await {
            Ok(()) => removal.has_removed_any = true,
            Err(error) => {
                tracing::warn!(image = image.reference, "failed to remove image: {error:#}");
                removal.needs_retry = true;
            }
        }
    }
    removal
}

/// Lists the container images on this node and publishes the list, so that it is reported to the
/// leader.
pub(crate) async fn report_stored_images(images: &Images) {
    match images.machine.blocking(list).await {
        Ok(kept) => publish(&images.stored, kept),
        Err(error) => tracing::error!("failed to list images: {error:#}"),
    }
}

fn list(machine: &Machine) -> Result<BTreeMap<String, ImageReport>> {
    let mut kept = BTreeMap::new();
    for (reference, digest) in machine.images.list()? {
        let image = machine.images.image(&digest)?;
        let report = ImageReport {
            reference: reference.to_string(),
            digest: digest.to_string(),
            size_bytes: image.size_bytes(),
            removed: false,
            volumes: dray_model::image_volumes::mountable_paths(&image.config.volumes),
        };
        kept.insert(reference.pinned(&digest).to_string(), report);
    }
    Ok(kept)
}

/// Fetches and unpacks a task's image if necessary. Returns its layer directories, lowest layer
/// first. `image` is `None` if the cluster lacks the image that the task's template names.
pub(crate) async fn fetch_and_unpack_layers(
    images: &Images,
    image: Option<&ImageAssignment>,
    template_reference: &str,
) -> Result<Vec<PathBuf>> {
    let image = image.with_context(|| {
        let name = dray_model::image::name(template_reference);
        format!(
            "image {name} not found on any node: run `clusterctl image pull {name}`, or import it \
             again with `clusterctl image import FILE --name {name}`"
        )
    })?;
    let digest = ensure_local(images, image).await?;

    let reference = image.reference.clone();
    let unpack = move |machine: &Machine| {
        let layers = machine.images.stack(&machine.images.image(&digest)?, &machine.limits.image);
        layers.with_context(|| format!("failed to unpack image {reference}"))
    };
    images.machine.blocking(unpack).await
}

/// The leader names no sources for an image that it believes to be here, which is wrong if the disk
/// was wiped.
fn report_missing(images: &Images, reference: &ImageReference, digest: &Digest) {
    let key = reference.pinned(digest).to_string();
    let report = ImageReport {
        reference: reference.to_string(),
        digest: digest.to_string(),
        size_bytes: 0,
        removed: true,
        volumes: Vec::new(),
    };
    images.stored.send_if_modified(|stored| {
        !stored.contains_key(&key) && stored.insert(key, report).is_none()
    });
}

/// Fetches a container image from another node, unless this node already has it.
async fn ensure_local(images: &Images, image: &ImageAssignment) -> Result<Digest> {
    let reference: ImageReference = image.reference.parse()?;
    let digest: Digest = image.digest.parse()?;
    if is_present(images, &reference, &digest).await? {
        return Ok(digest);
    }

    // Only one caller fetches an image at a time. The others wait here, and then find it present.
    let shared_fetch = images.shared_fetch(&digest);
    let _guard = shared_fetch.permit.acquire().await?;
    if is_present(images, &reference, &digest).await? {
        // The caller that fetched the image may have been cancelled before reporting it to the
        // leader.
        report_stored_images(images).await;
        return Ok(digest);
    }

    // The leader names no holders if it believes that this node has the image, so correct it.
    if image.holders.is_empty() {
        report_missing(images, &reference, &digest);
    }

    let mut failures = Vec::new();
    for holder in image.holders.iter().filter(|holder| **holder != images.machine.config.listen) {
        let pinned = reference.pinned(&digest);
        match peers::fetch(images, &holder.to_string(), &pinned, &shared_fetch.progress).await {
            Ok(()) => {
                tracing::info!(image = %reference, %holder, "fetched image");
                report_stored_images(images).await;
                return Ok(digest);
            }
            Err(error) => failures.push(format!("{holder}: {error:#}")),
        }
    }

    if failures.is_empty() {
        bail!("no available node has image {reference}")
    } else {
        bail!("failed to fetch image {reference}: {}", failures.join("; "))
    }
}

/// Whether this node has the container image. If it is stored only under another name, it is also
/// tagged with `reference` pinned to `digest`. Only imports create names without a digest.
async fn is_present(images: &Images, reference: &ImageReference, digest: &Digest) -> Result<bool> {
    let pinned = reference.pinned(digest);
    let wanted = digest.clone();
    let tag = move |machine: &Machine| {
        let known =
            machine.images.list()?.iter().any(|(name, digest)| name.pinned(digest) == pinned);
        Ok((known, !known && machine.images.tag(&pinned, &wanted)?))
    };
    let (known, named) = images.machine.blocking(tag).await?;
    if named {
        report_stored_images(images).await;
    }

    Ok(known || named)
}

/// Whether the last listing of this node's images had this one.
fn is_listed(images: &Images, image: &ImageAssignment) -> bool {
    images
        .stored
        .borrow()
        .get(&pinned(&image.reference, &image.digest))
        .is_some_and(|stored| !stored.removed)
}

/// Whether the node's current assignment (desired state) still marks the container image as unused.
fn is_still_unused(images: &Images, image: &ImageAssignment) -> bool {
    images.node.assignment().images.get(&image.reference).is_some_and(|image| image.unused)
}

/// Removes a name from a container image. [`collect_garbage`] deletes the files once no named image
/// references them.
async fn untag(images: &Images, image: &ImageAssignment) -> Result<()> {
    let reference = image.reference.parse()?;
    let digest = image.digest.parse()?;
    images.machine.blocking(move |machine| Ok(machine.images.remove(&reference, &digest)?)).await?;
    report_stored_images(images).await;
    Ok(())
}

/// Deletes the blobs and layers that no image references. Returns false if the collection must be
/// retried later.
pub(crate) async fn collect_garbage(images: &Images) -> bool {
    match images.machine.blocking(|machine| Ok(machine.images.collect_garbage()?)).await {
        Ok(GcSummary { blobs, layers, blob_bytes }) => {
            if !blobs.is_empty() || !layers.is_empty() {
                tracing::info!(
                    blobs = blobs.len(),
                    layers = layers.len(),
                    blob_bytes,
                    "removed unreferenced image files"
                );
            }
            true
        }
        Err(error) => {
            tracing::debug!("failed to remove unreferenced image files: {error:#}");
            false
        }
    }
}
