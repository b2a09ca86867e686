//! Imports container images uploaded by users.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Error, Read, Seek};

use anyhow::{Context as _, Result, ensure};
use dray_image::{ImageConfig, ImageReference, ImportError, ImportOptions, ImportedImage};
use dray_model::image_volumes::mountable_paths;
use dray_proto::internal::{StoredImage, StoredImages};
use dray_proto::rpc::Streaming;
use dray_proto::v1::ImportImageRequest;
use dray_proto::v1::import_image_request::Message;
use tokio_stream::StreamExt;
use tokio_util::io::{StreamReader, SyncIoBridge};
use tonic::Status;

use crate::machine::{Machine, blocking};
use crate::rpc;
use crate::storage::images::{self, Images};

/// Imports a container image archive uploaded by a user. The image is unpacked immediately, so that
/// any problem is reported to the user.
pub(super) async fn import(
    images: &Images,
    mut requests: Streaming<ImportImageRequest>,
) -> Result<StoredImages, Status> {
    let first = requests.message().await?.and_then(|request| request.message);
    let Some(Message::Start(start)) = first else {
        return Err(Status::invalid_argument("the first message must specify the image name"));
    };

    let reference = if start.name.is_empty() { None } else { Some(parse_reference(&start.name)?) };
    let chunks = requests.map(|request| match request.map(|request| request.message) {
        Ok(Some(Message::Chunk(bytes))) => Ok(bytes),
        Ok(Some(Message::Start(_)) | None) => {
            Err(Error::other("unexpected message: expected a chunk of the archive"))
        }
        Err(status) => Err(Error::other(status)),
    });
    let reader = SyncIoBridge::new(StreamReader::new(chunks));

    let importer = images.clone();
    let imported = blocking(move || import_archive(&importer, reader, reference)).await;
    // Report the node's new list of images to the leader.
    images::report_stored_images(images).await;
    // A failed import may have left blobs and layers that no image references.
    if imported.is_err() {
        images::collect_garbage(images).await;
    }

    let imported = imported.map_err(rpc::invalid_argument)?;
    Ok(StoredImages { images: imported.iter().map(describe).collect() })
}

pub(super) fn parse_reference(text: &str) -> Result<ImageReference, Status> {
    text.parse()
        .map_err(|error| Status::invalid_argument(format!("invalid image name {text:?}: {error}")))
}

/// Describes an image that was just added to this node's image store.
pub(super) fn describe(ImportedImage { reference, image }: &ImportedImage) -> StoredImage {
    StoredImage {
        reference: reference.to_string(),
        digest: image.manifest.to_string(),
        size_bytes: image.size_bytes(),
        unpacked_bytes: 0,
        volumes: mountable_paths(&image.config.volumes),
    }
}

/// Imports a tar archive that contains container images or a plain root filesystem.
fn import_archive(
    images: &Images,
    mut reader: impl Read,
    reference: Option<ImageReference>,
) -> Result<Vec<ImportedImage>> {
    let machine = &images.machine;
    let store = &images.machine.images;

    // Store the upload in a file, because it is read a second time if it turns out to be a plain
    // root filesystem.
    let max_bytes = machine.limits.image.max_bytes;
    let mut archive = spool_to_file(machine, &mut reader, max_bytes)?;

    let options =
        ImportOptions { reference: reference.clone(), max_bytes, ..ImportOptions::default() };
    let already_stored: BTreeSet<ImageReference> =
        store.list()?.iter().map(|(name, digest)| name.pinned(digest)).collect();

    let imported = match store.import(&archive, &options) {
        Err(ImportError::NotAnImage) => {
            archive.rewind()?;
            let name = reference.context(
                "the archive is a plain root filesystem: specify an image name with --name",
            )?;
            vec![store.import_rootfs(&archive, name, &ImageConfig::default(), &options)?]
        }
        imported => imported?,
    };

    let pinned =
        |ImportedImage { reference, image }: &ImportedImage| reference.pinned(&image.manifest);
    // If one image is unusable, undo the whole import, but keep what the node had before it.
    if let Err(error) = check_and_unpack_all(machine, &imported) {
        for image in imported.iter().filter(|image| !already_stored.contains(&pinned(image))) {
            store.remove(&image.reference, &image.image.manifest)?;
        }
        return Err(error);
    }

    // Protect the images from removal until the scheduler has assigned them to this node.
    for image in imported.iter() {
        images.pending_imports.insert(pinned(image).to_string());
    }

    Ok(imported)
}

fn check_and_unpack_all(machine: &Machine, imported: &[ImportedImage]) -> Result<()> {
    for image in imported {
        check_name_and_unpack(machine, image)?;
    }
    Ok(())
}

/// Copies an upload to an unnamed temporary file, and returns the file, rewound.
fn spool_to_file(machine: &Machine, upload: &mut impl Read, max_bytes: u64) -> Result<File> {
    let mut file = tempfile::tempfile_in(&machine.config.data_dir)
        .context("failed to create a temporary file for the archive")?;

    // Read one byte more than the limit, to detect an archive that exceeds it.
    let mut upload = machine.limits.reserve.guard(upload).take(max_bytes.saturating_add(1));
    let bytes = std::io::copy(&mut upload, &mut file)?;
    ensure!(
        bytes <= max_bytes,
        "archive size exceeds the limit of {max_bytes} bytes (`limits.image`)"
    );

    file.rewind()?;
    Ok(file)
}

/// Checks that an imported container image has a usable name and can be unpacked.
fn check_name_and_unpack(
    machine: &Machine,
    ImportedImage { reference, image }: &ImportedImage,
) -> Result<()> {
    ensure!(
        reference.digest().is_none(),
        "image name {reference} must not contain a digest: specify NAME:TAG with --name"
    );
    machine.images.unpack(image, &machine.limits.image)?;
    Ok(())
}
