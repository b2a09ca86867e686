//! Pushes blobs and manifests to a registry.

use std::path::Path;
use std::time::Duration;

use dray_image::{Blob, ManifestOrIndex, OCI_MANIFEST};
use futures::{TryFutureExt, TryStreamExt};
use reqwest::header::{CONTENT_LENGTH, CONTENT_TYPE};
use reqwest::{Body, Method, RequestBuilder, Url};
use tokio::fs::File;
use tokio_util::io::ReaderStream;

use crate::client::Repository;
use crate::error::RegistryError;
use crate::http::{RESPONSE_TIMEOUT, header};

/// How much of a blob is read at once. A judgment: each read is a trip to a blocking thread, and
/// each upload holds one chunk in memory.
const CHUNK_BYTES: usize = 256 << 10;
/// Minimum average upload rate. A slower upload times out. Far below any working uplink, so it only
/// ends an upload that hangs.
const MIN_UPLOAD_BYTES_PER_SECOND: u64 = 20_000;

impl Repository {
    /// Uploads a blob from a file, unless the registry already has it. `sent` is called with the
    /// number of bytes sent so far.
    ///
    /// # Errors
    /// `Denied` without push access, and `Refused` if the registry rejects the blob. `Interrupted`
    /// if, after retries, the upload still breaks off or is too slow, or `file` is unreadable.
    pub async fn push_blob(
        &self,
        blob: &Blob,
        file: &Path,
        sent: impl Fn(u64) + Clone + Send + Sync + 'static,
    ) -> Result<(), RegistryError> {
        self.registry.with_retries(|| self.try_push_blob(blob, file, &sent)).await
    }

    async fn try_push_blob(
        &self,
        blob: &Blob,
        file: &Path,
        sent: &(impl Fn(u64) + Clone + Send + Sync + 'static),
    ) -> Result<(), RegistryError> {
        if !self.has(blob).await? {
            let url = self.start_upload(blob).await?;
            let complete = |request| with_blob(request, blob, content(file, sent.clone()));
            self.registry.send(Method::PUT, &url, complete).await?;
        }

        sent(blob.size);
        Ok(())
    }

    /// Uploads an image manifest under `tag`. Its blobs must already be in the registry.
    ///
    /// # Errors
    /// `Malformed` if `bytes` can't be parsed, `Denied` without push access, and `Refused` if the
    /// registry rejects the manifest. Transient failures are retried first.
    pub async fn push_manifest(&self, tag: &str, bytes: &[u8]) -> Result<(), RegistryError> {
        let format = serde_json::from_slice::<ManifestOrIndex>(bytes)?
            .media_type
            .unwrap_or(OCI_MANIFEST.into());
        let url = self.url(&format!("manifests/{tag}"))?;
        let complete =
            |request: RequestBuilder| request.header(CONTENT_TYPE, &format).body(bytes.to_vec());
        self.registry
            .with_retries(|| self.registry.send(Method::PUT, &url, &complete))
            .await
            .map(drop)
    }

    async fn has(&self, blob: &Blob) -> Result<bool, RegistryError> {
        let url = self.url(&format!("blobs/{}", blob.digest))?;
        match self.registry.send(Method::HEAD, &url, |request| request).await {
            Ok(_) => Ok(true),
            // A HEAD response has no error message. The upload will be denied too, and its response
            // gives the reason.
            Err(RegistryError::NotFound(_) | RegistryError::Denied(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Starts an upload session and returns the URL to `PUT` the blob to.
    async fn start_upload(&self, blob: &Blob) -> Result<Url, RegistryError> {
        let url = self.url("blobs/uploads/")?;
        let response = self
            .registry
            .send(Method::POST, &url, |request| request.header(CONTENT_LENGTH, 0))
            .await?;
        let upload_url = header(&response, "location")
            .and_then(|upload_url| response.url().join(upload_url).ok());
        let mut upload_url = upload_url.ok_or_else(|| {
            RegistryError::Malformed("the upload response has no valid Location header".into())
        })?;
        upload_url.query_pairs_mut().append_pair("digest", &blob.digest.to_string());

        Ok(upload_url)
    }
}

fn with_blob(request: RequestBuilder, blob: &Blob, body: Body) -> RequestBuilder {
    let upload_time = Duration::from_secs(blob.size / MIN_UPLOAD_BYTES_PER_SECOND);
    request
        .header(CONTENT_TYPE, "application/octet-stream")
        .header(CONTENT_LENGTH, blob.size)
        .timeout(RESPONSE_TIMEOUT + upload_time)
        .body(body)
}

fn content(file: &Path, sent: impl Fn(u64) + Send + 'static) -> Body {
    let chunks =
        File::open(file.to_owned()).map_ok(|file| ReaderStream::with_capacity(file, CHUNK_BYTES));
    let mut total = 0;
    Body::wrap_stream(chunks.try_flatten_stream().inspect_ok(move |chunk| {
        total += chunk.len() as u64;
        sent(total);
    }))
}
