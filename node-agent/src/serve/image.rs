//! Imports container images uploaded by users, and streams image data in chunks.

use super::{ResponseStream, internal_error};
use crate::images::{self, Images};
use crate::machine::{Machine, blocking};
use anyhow::{Context as _, Result, ensure};
use container_image::{ImageConfig, ImageReference, ImportError, ImportOptions, ImportedImage};
use dray_linux::clock::unix_ms;
use dray_proto::v1::import_image_request::Message;
use dray_proto::v1::{Image, ImageChunk, ImportImageRequest, ImportImageResponse};
use std::collections::BTreeSet;
use std::io::{Error, Read, Seek, Write};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::{StreamReader, SyncIoBridge};
use tonic::{Status, Streaming};

/// Maximum payload size of one gRPC message that carries container image data.
pub(super) const CHUNK_BYTES: usize = 256 << 10;

/// Runs `write` on a blocking thread and streams its output as `ImageChunk` gRPC messages.
pub(super) fn chunks_of(
    write: impl FnOnce(&mut dyn Write) -> Result<()> + Send + 'static,
) -> ResponseStream<ImageChunk> {
    let (answers, stream) = mpsc::channel(4);
    tokio::task::spawn_blocking(move || {
        let mut writer =
            std::io::BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter { sender: answers.clone() });
        if let Err(error) = write(&mut writer) {
            // Ignore a send failure: the client has disconnected.
            let _ = answers.blocking_send(Err(internal_error(&error)));
        }
    });
    ReceiverStream::new(stream)
}

/// A writer that sends container image data as `ImageChunk` gRPC messages.
struct ChunkWriter {
    sender: mpsc::Sender<Result<ImageChunk, Status>>,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let part = &bytes[..bytes.len().min(CHUNK_BYTES)];
        let chunk = ImageChunk { data: part.to_vec().into() };
        self.sender.blocking_send(Ok(chunk)).map_err(|_| Error::other("client disconnected"))?;
        Ok(part.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Imports a container image archive uploaded by a user. The image is unpacked immediately, so that any
/// problem is reported to the user.
pub(super) async fn import(
    images: &Images,
    mut requests: Streaming<ImportImageRequest>,
) -> Result<ImportImageResponse, Status> {
    let first = requests.message().await?.and_then(|request| request.message);
    let Some(Message::Start(start)) = first else {
        return Err(Status::invalid_argument("the first message must specify the image name"));
    };
    let reference = match start.reference.as_str() {
        "" => None,
        text => Some(
            text.parse::<ImageReference>()
                .map_err(|e| Status::invalid_argument(format!("invalid image name {text:?}: {e}")))?,
        ),
    };
    let chunks = requests.map(|request| match request.map(|request| request.message) {
        Ok(Some(Message::Chunk(bytes))) => Ok(bytes),
        Ok(Some(Message::Start(_)) | None) => {
            Err(Error::other("unexpected message: expected a chunk of the archive"))
        }
        Err(status) => Err(Error::other(status)),
    });
    let reader = SyncIoBridge::new(StreamReader::new(chunks));
    let here = images.clone();
    let imported = blocking(move || import_archive(&here, reader, reference)).await;
    images::refresh(images).await;
    if imported.is_err() {
        images::collect_garbage(images).await;
    }
    let imported = imported.map_err(|error| Status::invalid_argument(format!("{error:#}")))?;
    let node = &images.machine.config.name;
    let imported = imported.into_iter().map(|ImportedImage { reference, image }| Image {
        reference: reference.to_string(),
        digest: image.manifest.to_string(),
        size_bytes: image.size_bytes(),
        nodes: vec![node.to_string()],
        imported_ms: unix_ms(),
    });
    Ok(ImportImageResponse { images: imported.collect() })
}

/// Imports a tar archive that contains container images or a plain root filesystem.
fn import_archive(
    images: &Images,
    reader: impl Read,
    reference: Option<ImageReference>,
) -> Result<Vec<ImportedImage>> {
    let (machine, store) = (&images.machine, &images.machine.images);
    // Spool the archive to a file, because it may have to be read twice.
    let mut archive = tempfile::tempfile_in(&machine.config.data_dir)
        .context("failed to create a temporary file for the archive")?;
    let max_bytes = machine.limits.image.max_bytes;
    let mut reader = machine.limits.reserve.guard(reader).take(max_bytes.saturating_add(1));
    let bytes = std::io::copy(&mut reader, &mut archive)?;
    ensure!(bytes <= max_bytes, "archive size exceeds the limit of {max_bytes} bytes (`limits.image`)");
    archive.rewind()?;
    let options = ImportOptions { reference: reference.clone(), max_bytes, ..ImportOptions::default() };
    let before: BTreeSet<ImageReference> =
        store.list()?.iter().map(|(name, digest)| name.pinned(digest)).collect();
    let imported = match store.import(&archive, &options) {
        Err(ImportError::NotAnImage) => {
            archive.rewind()?;
            let name = reference
                .context("the archive is a plain root filesystem: specify an image name with --name")?;
            vec![store.import_rootfs(&archive, name, &ImageConfig::default(), &options)?]
        }
        imported => imported?,
    };
    let pinned = |ImportedImage { reference, image }: &ImportedImage| reference.pinned(&image.manifest);
    if let Err(error) = imported.iter().try_for_each(|image| check(machine, image)) {
        for image in imported.iter().filter(|image| !before.contains(&pinned(image))) {
            store.remove(&image.reference, &image.image.manifest)?;
        }
        return Err(error);
    }
    imported.iter().for_each(|image| images.pending_imports.insert(pinned(image).to_string()));
    Ok(imported)
}

/// Checks that an imported container image has a usable name and can be unpacked.
fn check(machine: &Machine, ImportedImage { reference, image }: &ImportedImage) -> Result<()> {
    ensure!(
        reference.digest().is_none(),
        "image name {reference} must not contain a digest: specify NAME:TAG with --name"
    );
    machine.images.unpack(image, &machine.limits.image)?;
    Ok(())
}
