//! Extracts the names of the container images in an archive before it is uploaded. A node unpacks
//! the archive and reports the images that it found, and the scheduler accepts only the names
//! extracted here.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use flate2::read::MultiGzDecoder;
use serde_json::Value;

/// Maximum number of bytes read from a container image archive's `manifest.json` or `index.json`.
/// The same as a node accepts (`MAX_DOCUMENT_BYTES`).
const MAX_INDEX_BYTES: u64 = 4 << 20;
/// Annotations that hold the image name in an OCI layout.
const NAME_ANNOTATIONS: [&str; 2] =
    ["io.containerd.image.name", "org.opencontainers.image.ref.name"];

/// Returns the image names in a Docker or OCI archive, which may be compressed with gzip or zstd.
pub(super) fn in_archive(path: &Path) -> io::Result<Vec<String>> {
    let file = File::open(path)?;
    let mut magic = [0; 4];
    file.read_exact_at(&mut magic, 0)?;

    match magic {
        [0x1f, 0x8b, ..] => in_entries(tar::Archive::new(MultiGzDecoder::new(file)).entries()?),
        [0x28, 0xb5, 0x2f, 0xfd] => {
            in_entries(tar::Archive::new(zstd::Decoder::new(file)?).entries()?)
        }
        _ => in_entries(tar::Archive::new(file).entries_with_seek()?),
    }
}

fn in_entries(entries: tar::Entries<'_, impl Read>) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry?;
        if matches!(
            entry.path()?.to_string_lossy().trim_start_matches("./"),
            "manifest.json" | "index.json"
        ) {
            names.extend(names_in_document(&serde_json::from_reader(entry.take(MAX_INDEX_BYTES))?));
        }
    }
    Ok(names)
}

/// Returns the image names in Docker's `manifest.json`, which is an array, or in OCI's
/// `index.json`, which is an object. Only one of the two loops finds anything.
fn names_in_document(document: &Value) -> Vec<String> {
    let mut names = Vec::new();

    // Docker's `manifest.json`.
    for image in items(document) {
        names.extend(items(&image["RepoTags"]).filter_map(Value::as_str).map(str::to_owned));
    }

    // OCI's `index.json`.
    for image in items(&document["manifests"]) {
        for key in NAME_ANNOTATIONS {
            // An annotation without `:` or `/` is a bare tag, not an image name.
            if let Some(name) = image["annotations"][key].as_str()
                && name.contains([':', '/'])
            {
                names.push(name.to_owned());
            }
        }
    }

    names
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_docker_and_oci_names_in_compressed_archives() {
        let mut archive = tar::Builder::new(Vec::new());
        for (path, text) in [
            ("./manifest.json", r#"[{"RepoTags": ["a:1"]}, {"RepoTags": null}]"#),
            (
                "index.json",
                r#"{"manifests": [{"annotations": {"io.containerd.image.name": "b:2"}}]}"#,
            ),
        ] {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            archive.append_data(&mut header, path, text.as_bytes()).unwrap();
        }

        let plain = archive.into_inner().unwrap();
        let mut gzip = Vec::new();
        flate2::read::GzEncoder::new(&plain[..], Default::default())
            .read_to_end(&mut gzip)
            .unwrap();

        for bytes in [zstd::encode_all(&plain[..], 1).unwrap(), gzip, plain] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(in_archive(file.path()).unwrap(), ["a:1", "b:2"]);
        }
    }
}
