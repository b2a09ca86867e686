//! Registry operations other than pull: login checks, search and push. Credentials arrive with the
//! scheduler's request and are never stored.

use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use dray_image::{Blob, Digest, ImageReference, PlatformError};
use dray_proto::{internal as wire, v1};
use dray_registry::{
    Login, RegistryClient, RegistryError, RegistrySettings, Repository, TrustedKeys,
};
use futures::{StreamExt, TryStreamExt, stream};

use super::progress::ProgressTracker;
use crate::machine::Machine;

/// A judgment, near Docker's default of 5: it hides a registry's latency, and more would only share
/// the same link.
const MAX_PARALLEL_UPLOADS: usize = 4;

/// This node can't connect to a registry. Another node may be able to.
#[derive(Debug, thiserror::Error)]
#[error("{cause}; {advice}")]
pub(crate) struct RegistryUnreachable {
    pub(crate) cause: String,
    advice: String,
}

/// Validates a registry's settings and, if they include a password, tries to log in.
pub(crate) async fn check(settings: &v1::RegistrySettings) -> Result<v1::LoginRegistryResponse> {
    if !settings.keys_pem.is_empty() {
        TrustedKeys::from_pem(&settings.keys_pem)?;
    }

    let registry = RegistryClient::new(client_settings(settings), Arc::new(drop))?;
    if settings.password.is_empty() {
        return Ok(v1::LoginRegistryResponse { auth_not_required: false });
    }

    match registry.check().await {
        Ok(asked) => Ok(v1::LoginRegistryResponse { auth_not_required: !asked }),
        Err(error @ RegistryError::Denied(_)) => {
            Err(anyhow!("{error}; check the username and password"))
        }
        Err(error) => Err(with_host_and_hint(&settings.host, error)),
    }
}

/// Searches a registry for repositories, or lists the tags of one repository.
pub(crate) async fn search(request: &wire::NodeSearchRequest) -> Result<v1::SearchImagesResponse> {
    let source = request.repository.as_ref().context("the request names no registry")?;
    let registry = client_for(source, &ProgressTracker::default())?;
    let host = registry.host().to_owned();
    let result = |name, description: Option<String>| v1::SearchResult {
        name: format!("{host}/{name}"),
        description: description.unwrap_or_default(),
    };

    let items = if request.tags {
        let tags = registry
            .for_pull(&source.name)
            .tags()
            .await
            .map_err(|error| with_host_and_hint(&host, error))?;
        tags.iter().map(|tag| result(format!("{}:{tag}", source.name), None)).collect()
    } else {
        let found = registry
            .search(&source.name)
            .await
            .map_err(|error| with_host_and_hint(&host, error))?;
        found.into_iter().map(|found| result(found.name, found.description)).collect()
    };

    Ok(v1::SearchImagesResponse { items })
}

/// Pushes an image to a registry. The manifest is uploaded last, so the tag never points to an
/// incomplete image.
pub(crate) async fn push(
    machine: &Machine,
    request: &wire::NodePushRequest,
    progress: &ProgressTracker,
) -> Result<wire::StoredImage> {
    let reference: ImageReference = request.reference.parse()?;
    let digest: Digest = request.digest.parse()?;
    let tag = reference.tag().context("a tag is required to push an image")?;
    let target = request.repository.as_ref().context("the request names no registry")?;
    let repository = &client_for(target, progress)?.for_push(&target.name);
    let image = machine.images.image(&digest)?;
    let manifest = tokio::fs::read(machine.images.blob_path(image.platform_manifest_digest()))
        .await
        .context("failed to read the image manifest")?;

    let mut blobs: Vec<Blob> = image.config_and_layers().cloned().collect();
    blobs.sort_by(|a, b| a.digest.cmp(&b.digest));
    blobs.dedup();

    let size_bytes = blobs.iter().map(|blob| blob.size).sum();
    progress.reset(size_bytes);
    let upload = |blob: Blob| upload_blob(machine, repository, blob, progress.clone());

    let add_hint = |error| with_host_and_hint(repository.host(), error);
    let uploads = stream::iter(blobs).map(upload).buffer_unordered(MAX_PARALLEL_UPLOADS);
    uploads.try_collect::<()>().await.map_err(add_hint)?;
    repository.push_manifest(tag, &manifest).await.map_err(add_hint)?;

    let reference = request.reference.clone();
    let digest = image.platform_manifest_digest().to_string();
    Ok(wire::StoredImage { reference, digest, size_bytes, ..Default::default() })
}

async fn upload_blob(
    machine: &Machine,
    repository: &Repository,
    blob: Blob,
    progress: ProgressTracker,
) -> Result<(), RegistryError> {
    let file = machine.images.blob_path(&blob.digest);
    let digest = blob.digest.clone();
    repository.push_blob(&blob, &file, move |bytes| progress.set_transferred(&digest, bytes)).await
}

/// Creates a client for the registry that hosts `repository`.
pub(super) fn client_for(
    repository: &wire::Repository,
    progress: &ProgressTracker,
) -> Result<RegistryClient> {
    let registry = repository.registry.as_ref().context("the request names no registry")?;
    let settings = RegistrySettings {
        default_port_only: repository.default_port_only,
        ..client_settings(registry)
    };

    let progress = progress.clone();
    Ok(RegistryClient::new(settings, Arc::new(move |text| progress.note(text)))?)
}

fn client_settings(settings: &v1::RegistrySettings) -> RegistrySettings {
    let v1::RegistrySettings {
        host, username, password, authorities_pem, plain_http, proxy, ..
    } = settings.clone();
    let login = (!password.is_empty()).then_some(Login { username, password });
    RegistrySettings { host, login, authorities_pem, plain_http, proxy, default_port_only: false }
}

/// Adds the registry host and a hint for the user to a registry error.
pub(super) fn with_host_and_hint(host: &str, error: impl Into<anyhow::Error>) -> anyhow::Error {
    let error = error.into();
    let login = format!("clusterctl registry login {host}");
    let advice = match error.downcast_ref() {
        Some(RegistryError::Denied(_)) => {
            format!("check the image name, or log in with `{login} --username NAME`")
        }
        Some(RegistryError::Untrusted(_)) => {
            format!("specify its CA certificate with `{login} --ca-file FILE`")
        }
        Some(RegistryError::NotTls) => format!("allow plain HTTP with `{login} --plain-http`"),
        Some(RegistryError::Unreachable(_))
            if host.starts_with("localhost") || host.starts_with("127.") =>
        {
            "this address refers to the node itself; from a local cluster, reach your machine at \
             the address of its default gateway"
                .into()
        }
        Some(RegistryError::Unreachable(_)) => {
            format!(
                "configure a proxy or mirror with `{login}`, or import the image with `clusterctl \
                 image import FILE`"
            )
        }
        Some(RegistryError::Busy { .. } | RegistryError::Interrupted(_)) => {
            "try again later".into()
        }
        Some(RegistryError::NotFound(_)) => {
            "check the image name, or find it with `clusterctl image search`".into()
        }
        Some(RegistryError::Unsigned(_)) => "sign it with `cosign sign --key`".into(),
        None if error.is::<PlatformError>() => {
            "choose another tag, or build the image for this CPU architecture".into()
        }
        Some(_) | None => return error.context(host.to_owned()),
    };
    // `RegistryUnreachable` keeps a type of its own, so that the scheduler can try another node.
    let cause = format!("{host}: {error:#}");
    match error.downcast_ref() {
        Some(RegistryError::Unreachable(_)) => RegistryUnreachable { cause, advice }.into(),
        Some(_) | None => anyhow!("{cause}; {advice}"),
    }
}
