//! Takes container images from users, and streams image data in chunks.

use super::{Answers, failed};
use crate::images::{self, Images};
use crate::machine::Machine;
use anyhow::{Context as _, Result, ensure};
use container_image::{ImageConfig, ImportError, ImportOptions, Imported, Reference};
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

/// How many bytes go into one message.
pub(super) const CHUNK_BYTES: usize = 256 << 10;

/// Sends what a function writes on a thread of its own.
pub(super) fn chunks_of(
    write: impl FnOnce(&mut dyn Write) -> Result<()> + Send + 'static,
) -> Answers<ImageChunk> {
    let (answers, stream) = mpsc::channel(4);
    tokio::task::spawn_blocking(move || {
        let mut writer = std::io::BufWriter::with_capacity(CHUNK_BYTES, Chunks { answers: answers.clone() });
        if let Err(error) = write(&mut writer) {
            // If the receiver is gone, it needs no error.
            let _ = answers.blocking_send(Err(failed(&error)));
        }
    });
    ReceiverStream::new(stream)
}

/// Turns everything that is written to it into messages.
struct Chunks {
    answers: mpsc::Sender<Result<ImageChunk, Status>>,
}

impl Write for Chunks {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let part = &bytes[..bytes.len().min(CHUNK_BYTES)];
        let chunk = ImageChunk { data: part.to_vec().into() };
        self.answers.blocking_send(Ok(chunk)).map_err(|_| Error::other("the receiver is gone"))?;
        Ok(part.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Imports the archive that a user sends. The image is unpacked at once, so that the user hears if something is wrong
/// with it.
pub(super) async fn import(
    images: &Images,
    mut requests: Streaming<ImportImageRequest>,
) -> Result<ImportImageResponse, Status> {
    let first = requests.message().await?.and_then(|request| request.message);
    let Some(Message::Start(start)) = first else {
        return Err(Status::invalid_argument("the first message must name the image"));
    };
    let reference = match start.reference.as_str() {
        "" => None,
        text => {
            Some(text.parse::<Reference>().map_err(|e| Status::invalid_argument(format!("{text:?}: {e}")))?)
        }
    };
    let chunks = requests.map(|request| match request.map(|request| request.message) {
        Ok(Some(Message::Chunk(bytes))) => Ok(bytes),
        Ok(Some(Message::Start(_)) | None) => Err(Error::other("a message without bytes")),
        Err(status) => Err(Error::other(status)),
    });
    let reader = SyncIoBridge::new(StreamReader::new(chunks));
    let here = images.clone();
    let imported = images.machine.blocking(move |_| import_archive(&here, reader, reference)).await;
    images::refresh(images).await;
    if imported.is_err() {
        images::sweep(images).await;
    }
    let imported = imported.map_err(|error| Status::invalid_argument(format!("{error:#}")))?;
    let node = &images.machine.config.name;
    let imported = imported.into_iter().map(|Imported { reference, image }| Image {
        reference: reference.to_string(),
        digest: image.manifest.to_string(),
        size_bytes: image.size_bytes(),
        nodes: vec![node.to_string()],
        imported_ms: unix_ms(),
    });
    Ok(ImportImageResponse { images: imported.collect() })
}

/// Imports an archive that has images or a plain root file system.
fn import_archive(images: &Images, reader: impl Read, reference: Option<Reference>) -> Result<Vec<Imported>> {
    let (machine, store) = (&images.machine, &images.machine.images);
    // The archive is kept in a file, because it may have to be read twice.
    let mut archive =
        tempfile::tempfile_in(&machine.config.data_dir).context("make a file for the archive")?;
    let max_bytes = machine.bounds.image.max_bytes;
    let mut reader = machine.bounds.reserve.guard(reader).take(max_bytes.saturating_add(1));
    let bytes = std::io::copy(&mut reader, &mut archive)?;
    ensure!(bytes <= max_bytes, "the archive has more than the limit of {max_bytes} bytes (`limits.image`)");
    archive.rewind()?;
    let options = ImportOptions { reference: reference.clone(), max_bytes, ..ImportOptions::default() };
    let before: BTreeSet<Reference> =
        store.list()?.iter().map(|(name, digest)| name.pinned(digest)).collect();
    let imported = match store.import(&archive, &options) {
        Err(ImportError::NotAnImage) => {
            archive.rewind()?;
            let name = reference.context("the archive is a root file system: give it a name with --name")?;
            vec![store.import_rootfs(&archive, name, &ImageConfig::default(), &options)?]
        }
        imported => imported?,
    };
    let pinned = |Imported { reference, image }: &Imported| reference.pinned(&image.manifest);
    if let Err(error) = imported.iter().try_for_each(|image| check(machine, image)) {
        for image in imported.iter().filter(|image| !before.contains(&pinned(image))) {
            store.remove(&image.reference, &image.image.manifest)?;
        }
        return Err(error);
    }
    imported.iter().for_each(|image| images.expected.expect(pinned(image).to_string()));
    Ok(imported)
}

/// An error if the cluster can't use the image by this name, or no container can be made from it.
fn check(machine: &Machine, Imported { reference, image }: &Imported) -> Result<()> {
    ensure!(reference.digest().is_none(), "{reference} has a digest: give it a name and a tag with --name");
    machine.images.unpack(image, &machine.bounds.image)?;
    Ok(())
}
