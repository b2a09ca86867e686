//! Pulls an image at a user's request. A mirror or the registry resolves the reference; layers are
//! downloaded from other nodes where possible.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use dray_image::{
    Digest, Image, ImageDocuments, ImageReference, Platform, PlatformError, SelectedManifest,
};
use dray_proto::internal as wire;
use dray_registry::{FetchedManifest, RegistryError, Repository, TrustedKeys, similar_tags};

use super::layers::{ImageFetch, LayerOrigin, Peer};
use super::progress::ProgressTracker;
use super::registry::{client_for, with_host_and_hint};
use super::{GcGuard, Images, report_stored_images};

/// Grace period for an image pulled by digest. The cluster keeps such an image only while a
/// workload uses it, and `clusterctl apply` may pull more images before it creates the workload.
/// Generous for those pulls, since waiting only costs disk space.
const UNUSED_DIGEST_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Timeout for listing a repository's tags to suggest similar ones in a "tag not found" error. Time
/// for several pages, but the error waits for it.
const TAG_SUGGESTION_TIMEOUT: Duration = Duration::from_secs(10);

/// A parsed and validated request to pull a container image.
struct PullSpec {
    reference: ImageReference,
    platform: Platform,
    keys: Option<TrustedKeys>,
    suggests_tags: bool,
}

/// An image's metadata, and the position in the request of the repository that has it.
struct ResolvedImage {
    repository_index: usize,
    image: Image,
    documents: ImageDocuments,
}

/// Pulls and unpacks a container image.
pub(crate) async fn pull(
    images: &Images,
    request: &wire::NodePullRequest,
    progress: &ProgressTracker,
) -> Result<wire::StoredImage> {
    let wanted = PullSpec::parse(request)?;
    let open_for_pull = |source: &wire::Repository| {
        let repository = client_for(source, progress)?.for_pull(&source.name);
        Ok(Arc::new(repository.with_cache(&images.pulled_documents)))
    };
    let repositories =
        request.repositories.iter().map(open_for_pull).collect::<Result<Vec<_>>>()?;
    let ResolvedImage { repository_index, image, documents } =
        resolve_first(&repositories, &wanted, progress).await?;

    // Layers come from other nodes if possible. The repositories before `repository_index` are
    // mirrors that have just failed, so they are left out.
    let mut origins = Vec::new();
    for address in &request.peers {
        origins.push(LayerOrigin::Node(Peer::new(&images.machine, address)?));
    }
    origins.extend(repositories.into_iter().skip(repository_index).map(LayerOrigin::Registry));

    // However the pull ends, the files that no image references are collected afterward.
    let _gc_guard = GcGuard(images.pull_ended.clone());
    let reference = wanted.reference;
    let fetch = ImageFetch { machine: &images.machine, origins: &origins, progress, unpack: true };
    fetch.run(&reference, &image, documents).await?;

    // Keep the image from being removed as unassigned, and then report it to the leader.
    protect_until_assigned(images, &reference, &image);
    report_stored_images(images).await;
    tracing::info!(image = %reference, digest = %image.manifest, "pulled image");

    Ok(wire::StoredImage {
        reference: reference.to_string(),
        digest: image.manifest.to_string(),
        size_bytes: image.size_bytes(),
        unpacked_bytes: unpacked_bytes(images, &image)?,
        volumes: dray_model::image_volumes::mountable_paths(&image.config.volumes),
    })
}

/// Protects a pulled image from removal until the scheduler has assigned it to this node.
fn protect_until_assigned(images: &Images, reference: &ImageReference, image: &Image) {
    let pinned = reference.pinned(&image.manifest).to_string();
    match reference.digest() {
        // An image that is pulled by digest is assigned only once a workload uses it.
        Some(_) => images.pending_imports.insert_with_timeout(pinned, UNUSED_DIGEST_TIMEOUT),
        None => images.pending_imports.insert(pinned),
    }
}

fn unpacked_bytes(images: &Images, image: &Image) -> Result<u64> {
    let store = &images.machine.images;
    let mut bytes = 0;
    for layer in &image.layers {
        bytes += store.unpacked_bytes(&layer.diff_id).context("failed to measure a layer")?;
    }
    Ok(bytes)
}

impl PullSpec {
    fn parse(request: &wire::NodePullRequest) -> Result<PullSpec> {
        let reference: ImageReference = request.reference.parse()?;
        let host = Platform::host();
        let platform = match request.platform.as_str() {
            "" => host.clone(),
            text => text.parse().map_err(anyhow::Error::msg)?,
        };
        ensure!(
            platform.matches(&host),
            "this node's platform is {host}, not {platform}: choose another node with --node"
        );

        // The platform fits this node, so it can differ from `host` only by naming a CPU variant.
        ensure!(
            platform == host || reference.digest().is_none(),
            "--platform can't be combined with a digest: use the digest of the platform-specific \
             image instead"
        );

        // The last repository is the image's own registry. Its signing keys apply to the mirrors
        // too.
        let origin_registry = request.repositories.last().and_then(|last| last.registry.as_ref());
        let pem = origin_registry.map(|registry| &registry.keys_pem).filter(|pem| !pem.is_empty());
        let keys = pem.map(|pem| TrustedKeys::from_pem(pem)).transpose()?;
        Ok(PullSpec { reference, platform, keys, suggests_tags: request.suggest_tags })
    }
}

/// Tries the mirrors, then the registry. Stops at the first that has the image.
async fn resolve_first(
    repositories: &[Arc<Repository>],
    wanted: &PullSpec,
    progress: &ProgressTracker,
) -> Result<ResolvedImage> {
    let (own, mirrors) = repositories.split_last().context("the request names no registry")?;
    for (repository_index, mirror) in mirrors.iter().enumerate() {
        match resolve(mirror, wanted).await {
            Ok((image, documents)) => {
                return Ok(ResolvedImage { repository_index, image, documents });
            }
            Err(error) => progress.note(format!("skipping mirror {}: {error:#}", mirror.host())),
        }
    }

    let (image, documents) =
        resolve(own, wanted).await.map_err(|error| with_host_and_hint(own.host(), error))?;
    Ok(ResolvedImage { repository_index: mirrors.len(), image, documents })
}

/// Fetches and verifies the image's manifest and config. A missing required signature fails here,
/// before any layer is downloaded.
async fn resolve(repository: &Repository, wanted: &PullSpec) -> Result<(Image, ImageDocuments)> {
    // The reference names either the image's manifest, or an index with a manifest per platform.
    let referenced = fetch_manifest(repository, wanted).await?;
    let mut documents = ImageDocuments::default();
    documents.add(referenced.bytes);
    while let Some(digest) = documents.missing_manifest(&referenced.digest, &wanted.platform) {
        documents.add(repository.manifest(&digest.to_string()).await?.bytes);
    }
    let selected = documents.select(&referenced.digest, &wanted.platform)?;
    let selected_digest = Digest::of(&selected.bytes);

    if let Some(keys) = &wanted.keys {
        // The publisher may have signed either the index or the platform's manifest.
        let mut digests = vec![referenced.digest, selected_digest.clone()];
        digests.dedup();
        repository.verify_signed(&digests, keys).await?;
    }

    documents.add(fetch_config(repository, &selected).await?);
    // An image that is pulled by digest is stored under that digest, which may be an index's.
    let image = documents.image(wanted.reference.digest().unwrap_or(&selected_digest))?;
    Ok((image, documents))
}

/// Fetches the manifest or index for a reference. If the tag is not found, the error may suggest
/// similar tags.
async fn fetch_manifest(repository: &Repository, wanted: &PullSpec) -> Result<FetchedManifest> {
    let reference = &wanted.reference;
    if let Some(digest) = reference.digest() {
        return Ok(repository.manifest(&digest.to_string()).await?);
    }

    let tag = reference.tag().unwrap_or_default();
    let reply = match repository.manifest(tag).await {
        Ok(manifest) => return Ok(manifest),
        Err(RegistryError::NotFound(reply)) if wanted.suggests_tags => reply,
        Err(error) => return Err(error.into()),
    };

    // The tag doesn't exist. Suggest others, if the registry lists them in time.
    Err(match tokio::time::timeout(TAG_SUGGESTION_TIMEOUT, repository.tags()).await {
        Ok(Ok(tags)) if !tags.is_empty() => {
            anyhow!(
                "tag {tag} not found: registry returned {reply}; similar tags: {}",
                similar_tags(tag, tags).join(", ")
            )
        }
        Ok(_) | Err(_) => RegistryError::NotFound(reply).into(),
    })
}

/// Fetches a manifest's config blob, and checks that it describes a container image for this node's
/// platform.
async fn fetch_config(repository: &Repository, selected: &SelectedManifest) -> Result<Vec<u8>> {
    let config = selected.manifest.config.as_ref().context("image manifest has no config")?;
    let bytes = repository.document(&config.digest).await?;
    let platform = serde_json::from_slice::<Platform>(&bytes).ok();
    let platform = platform.with_context(|| {
        format!("not a container image: config has media type {:?}", config.media_type)
    })?;
    let host = Platform::host();
    ensure!(
        platform.matches(&host),
        PlatformError { wanted: host.to_string(), available: vec![platform.to_string()] }
    );

    // Builders state the variant in the index, in the config, or in both.
    let in_index = selected.entry.as_ref().and_then(|entry| entry.platform.as_ref());
    for platform in in_index.into_iter().chain([&platform]) {
        ensure!(
            platform.fits_this_cpu(),
            "the image is built for {platform}, and this node's CPU lacks some of those \
             instructions: use a build for an older CPU, or pull on another node with --node"
        );
    }

    Ok(bytes)
}
