//! Exports a container image as an OCI layout tar archive, with the JSON documents first.

use std::fs::File;
use std::io::{self, Read, Write};

use serde_json::json;

use crate::digest::{Blob, Digest};
use crate::image::Image;
use crate::import::REF_NAME;
use crate::manifest::OCI_MANIFEST;
use crate::reference::ImageReference;
use crate::store::ImageStore;

const LAYOUT: &str = r#"{"imageLayoutVersion":"1.0.0"}"#;

/// Docker media types and their OCI equivalents.
const MEDIA_TYPES: [(&str, &str); 4] = [
    ("application/vnd.docker.distribution.manifest.v2+json", OCI_MANIFEST),
    ("application/vnd.docker.container.image.v1+json", "application/vnd.oci.image.config.v1+json"),
    (
        "application/vnd.docker.image.rootfs.diff.tar.gzip",
        "application/vnd.oci.image.layer.v1.tar+gzip",
    ),
    ("application/vnd.docker.image.rootfs.diff.tar", "application/vnd.oci.image.layer.v1.tar"),
];

impl ImageStore {
    /// Writes a container image as an OCI layout tar archive that also contains the `manifest.json`
    /// of `docker save`. A Docker-format manifest is converted to OCI, because podman and skopeo
    /// reject it in a layout. The conversion changes its digest.
    ///
    /// # Errors
    /// Fails if the store can't be locked, a blob can't be read, or `writer` fails. `writer` may
    /// have received part of the archive by then.
    pub fn save(
        &self,
        image: &Image,
        reference: &ImageReference,
        writer: impl Write,
    ) -> io::Result<()> {
        // The lock keeps garbage collection from removing the blobs.
        let _shared = self.lock_shared()?;
        let stored = std::fs::read_to_string(self.blob_path(image.platform_manifest_digest()))?;
        let converted = with_oci_media_types(stored);
        let manifest =
            Blob { digest: Digest::of(converted.as_bytes()), size: converted.len() as u64 };
        let mut archive = tar::Builder::new(writer);

        for (name, text) in [
            ("oci-layout", LAYOUT.to_owned()),
            ("index.json", index(&manifest, reference)),
            ("manifest.json", docker_contents(image, reference)),
            (&path_in_archive(&manifest), converted),
        ] {
            append(&mut archive, name, text.len() as u64, text.as_bytes())?;
        }

        for blob in image.config_and_layers() {
            let content = File::open(self.blob_path(&blob.digest))?;
            append(&mut archive, &path_in_archive(blob), blob.size, content)?;
        }

        archive.into_inner()?.flush()
    }
}

fn with_oci_media_types(manifest: String) -> String {
    MEDIA_TYPES.iter().fold(manifest, |text, (docker, oci)| text.replace(docker, oci))
}

fn path_in_archive(blob: &Blob) -> String {
    format!("blobs/sha256/{}", blob.digest.hex())
}

fn docker_contents(image: &Image, reference: &ImageReference) -> String {
    let tags = Vec::from_iter(reference.tag().map(|_| reference.short()));
    let layers: Vec<_> = image.layers.iter().map(|layer| path_in_archive(&layer.blob)).collect();
    json!([{ "Config": path_in_archive(&image.config_blob), "RepoTags": tags, "Layers": layers }])
        .to_string()
}

fn index(manifest: &Blob, reference: &ImageReference) -> String {
    json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.index.v1+json",
        "manifests": [{
            "mediaType": OCI_MANIFEST,
            "digest": manifest.digest,
            "size": manifest.size,
            "annotations": { REF_NAME: reference.short().to_string() },
        }],
    })
    .to_string()
}

fn append(
    archive: &mut tar::Builder<impl Write>,
    name: &str,
    size: u64,
    content: impl Read,
) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Regular);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_size(size);
    archive.append_data(&mut header, name, content.take(size))
}
