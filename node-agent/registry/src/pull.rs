//! Pulls container image manifests and blobs from a registry. An interrupted blob download resumes
//! at the byte where it stopped.

use bytes::{Buf, Bytes};
use dray_image::{Blob, Digest, ManifestOrIndex};
use futures::Stream;
use reqwest::header::{ACCEPT, RANGE};
use reqwest::{Method, RequestBuilder, Response, StatusCode, Url};

use crate::client::Repository;
use crate::error::RegistryError;
use crate::http::{BODY_IDLE_TIMEOUT, body, header, with_timeout};

const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
                              application/vnd.oci.image.manifest.v1+json, \
                              application/vnd.docker.distribution.manifest.list.v2+json, \
                              application/vnd.docker.distribution.manifest.v2+json";

/// A manifest or index as fetched from a registry, in raw and parsed form.
#[derive(Debug, Clone)]
pub struct FetchedManifest {
    pub digest: Digest,
    /// The exact bytes that the registry sent.
    pub bytes: Vec<u8>,
    pub manifest: ManifestOrIndex,
}

/// The state of a resumable blob download.
struct Download<'r> {
    repository: &'r Repository,
    blob: &'r Blob,
    /// Number of the blob's bytes delivered to the caller so far.
    offset: u64,
    /// The open HTTP response, and the offset in the blob of its next byte.
    response: Option<(Response, u64)>,
}

impl Repository {
    /// Fetches an image manifest or index from the registry by tag or digest. When fetched by
    /// digest, the content is verified.
    ///
    /// # Errors
    /// `NotFound` for an unknown tag or digest, `Mismatch` for the wrong content, and `Malformed`
    /// for an invalid, oversized or schema 1 manifest. Transient failures are retried first.
    pub async fn manifest(&self, tag_or_digest: &str) -> Result<FetchedManifest, RegistryError> {
        let path = format!("manifests/{tag_or_digest}");
        let expected = tag_or_digest.parse().ok();
        let bytes = match self.unchanged_manifest(&path, expected.as_ref()).await {
            Some(bytes) => bytes,
            None => self.fetch_verified(&path, MANIFEST_TYPES, expected.as_ref()).await?,
        };

        Ok(FetchedManifest {
            digest: Digest::of(&bytes),
            manifest: serde_json::from_slice(&bytes)?,
            bytes,
        })
    }

    /// Fetches a small blob into memory and verifies its digest.
    ///
    /// # Errors
    /// `NotFound` for an unknown blob, `Mismatch` for the wrong content, and `Malformed` if it
    /// exceeds `MAX_DOCUMENT_BYTES`. Transient failures are retried first.
    pub async fn document(&self, digest: &Digest) -> Result<Vec<u8>, RegistryError> {
        if let Some(bytes) = self.cache.get(&self.full_name(), digest) {
            return Ok(bytes);
        }
        self.fetch_verified(&format!("blobs/{digest}"), "*/*", Some(digest)).await
    }

    /// Streams a blob of any size from the registry. The caller must verify its digest.
    pub fn blob<'r>(
        &'r self,
        blob: &'r Blob,
    ) -> impl Stream<Item = Result<Bytes, RegistryError>> + Send + 'r {
        let download = Download { repository: self, blob, offset: 0, response: None };
        futures::stream::try_unfold(download, Download::next)
    }

    /// Returns a manifest from the cache, if the registry confirms to this client that `path` has
    /// it. A failure is left to the `GET`, whose response explains it.
    async fn unchanged_manifest(&self, path: &str, expected: Option<&Digest>) -> Option<Vec<u8>> {
        if !self.cache.has_any_of(&self.full_name()) {
            return None;
        }

        let url = self.url(path).ok()?;
        let accept = |request: RequestBuilder| request.header(ACCEPT, MANIFEST_TYPES);
        let response = self.registry.send(Method::HEAD, &url, accept).await.ok()?;
        let digest = expected.cloned().or_else(|| stated_digest(&response))?;
        self.cache.get(&self.full_name(), &digest)
    }

    async fn fetch_verified(
        &self,
        path: &str,
        accept: &str,
        expected: Option<&Digest>,
    ) -> Result<Vec<u8>, RegistryError> {
        let url = self.url(path)?;
        let bytes =
            self.registry.with_retries(|| self.try_fetch_verified(&url, accept, expected)).await?;
        self.cache.insert(&self.full_name(), &bytes);
        Ok(bytes)
    }

    /// Makes one attempt to fetch a document. Verifies it against the `expected` digest or, without
    /// one, against the digest that the registry's response states, if any.
    async fn try_fetch_verified(
        &self,
        url: &Url,
        accept: &str,
        expected: Option<&Digest>,
    ) -> Result<Vec<u8>, RegistryError> {
        let response =
            self.registry.send(Method::GET, url, |request| request.header(ACCEPT, accept)).await?;
        if header(&response, "content-type")
            .is_some_and(|format| format.contains("distribution.manifest.v1+"))
        {
            let why = "the image uses Docker's obsolete schema 1 format; convert it with \
                       `skopeo copy --format oci`";
            return Err(RegistryError::Malformed(why.into()));
        }

        let stated = stated_digest(&response);
        let bytes = body(response).await?;
        let actual = Digest::of(&bytes);
        match expected.cloned().or(stated) {
            Some(expected) if expected != actual => {
                Err(RegistryError::Mismatch { expected, actual })
            }
            Some(_) | None => Ok(bytes),
        }
    }
}

fn stated_digest(response: &Response) -> Option<Digest> {
    header(response, "docker-content-digest")?.parse().ok()
}

impl Download<'_> {
    /// Returns the next chunk of the blob. The retry count resets whenever the download makes
    /// progress.
    async fn next(mut self) -> Result<Option<(Bytes, Self)>, RegistryError> {
        let mut failures = 0;
        while self.offset < self.blob.size {
            match self.read().await {
                Ok(chunk) if chunk.is_empty() => {}
                Ok(chunk) => return Ok(Some((chunk, self))),
                Err(error) => self.repository.registry.back_off(error, &mut failures).await?,
            }
        }
        Ok(None)
    }

    async fn read(&mut self) -> Result<Bytes, RegistryError> {
        let (mut response, position) = match self.response.take() {
            Some(open) => open,
            None => self.open().await?,
        };

        let Some(mut chunk) = with_timeout(BODY_IDLE_TIMEOUT, response.chunk()).await? else {
            let why = format!("blob truncated after {position} of {} bytes", self.blob.size);
            return Err(RegistryError::Interrupted(why));
        };
        self.response = Some((response, position + chunk.len() as u64));

        // A registry without range support resends the blob from the start, so skip what was
        // already delivered.
        let known = usize::try_from(self.offset - position).unwrap_or(usize::MAX);
        chunk.advance(known.min(chunk.len()));
        self.offset += chunk.len() as u64;

        Ok(chunk)
    }

    async fn open(&self) -> Result<(Response, u64), RegistryError> {
        let url = self.repository.url(&format!("blobs/{}", self.blob.digest))?;
        let rest = |request: RequestBuilder| match self.offset {
            0 => request,
            offset => request.header(RANGE, format!("bytes={offset}-")),
        };
        let response = self.repository.registry.send(Method::GET, &url, rest).await?;
        let position =
            if response.status() == StatusCode::PARTIAL_CONTENT { self.offset } else { 0 };
        Ok((response, position))
    }
}
