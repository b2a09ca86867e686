//! Builds images, and transfers them between this machine and the cluster.

pub(crate) mod build;
pub(crate) mod details;
mod names;

use std::io::Write;
use std::path::Path;

use anyhow::Context;
use dray_client::Client;
use dray_proto::v1::image_service_client::ImageServiceClient;
use dray_proto::v1::import_image_request::Message;
use dray_proto::v1::{ExportImageRequest, Image, ImportImageRequest, ImportImageStart};
use futures::StreamExt;
use futures::stream::BoxStream;

use crate::output::Printer;
use crate::output::progress::TransferProgress;
use crate::stream::container::next;
use crate::stream::upload;

/// Uploads a container image archive to the cluster. If the scheduler fails during the upload, the
/// upload restarts on another scheduler. An empty `name` keeps the image names in the archive.
pub(crate) async fn import(
    client: &Client,
    path: &Path,
    name: &str,
    out: &Printer,
) -> anyhow::Result<Vec<Image>> {
    anyhow::ensure!(!path.is_dir(), "{} is a directory; archive it with tar first", path.display());
    let size_bytes = upload::checked_size(path)?;

    // The scheduler accepts only the names that are announced here. Parse errors are ignored,
    // because the node reports what is wrong with the archive.
    let names =
        if name.is_empty() { names::in_archive(path).unwrap_or_default() } else { Vec::new() };
    let start = ImportImageStart { name: name.to_owned(), names };
    let import = async |channel, chunks: BoxStream<'static, _>| {
        let messages =
            tokio_stream::once(Message::Start(start.clone())).chain(chunks.map(Message::Chunk));
        let requests = messages.map(|message| ImportImageRequest { message: Some(message) });
        ImageServiceClient::new(channel).import_image(requests).await
    };
    Ok(upload::send(client, path, size_bytes, import, out).await?.items)
}

/// Downloads a container image from the cluster and writes it to `to` as an OCI archive. Returns
/// the archive's size in bytes.
pub(crate) async fn export(
    client: &Client,
    reference: &str,
    mut to: impl Write,
    out: &Printer,
) -> anyhow::Result<u64> {
    let open = async |channel| {
        ImageServiceClient::new(channel)
            .export_image(ExportImageRequest { name: reference.into() })
            .await
    };
    let mut chunks = client.call(open).await?;
    let mut progress = TransferProgress::new(out);

    while let Some(chunk) = next(&mut chunks).await? {
        to.write_all(&chunk.data)
            .and_then(|()| to.flush())
            .context("failed to write the image archive")?;
        progress.add(&chunk.data);
    }

    Ok(progress.bytes)
}
