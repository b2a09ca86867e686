//! The input of a container image import: an archive whose files are copied to a staging directory
//! as it is streamed.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::Path;

use dray_archive::{Entry, each_entry};
use serde::de::DeserializeOwned;

use super::{ImportError, Staging};
use crate::compression::decompress;
use crate::digest::Blob;
use crate::image::MAX_DOCUMENT_BYTES;
use crate::stream::read_document;

/// Maximum number of entries in a container image archive. Image archives hold a few files per
/// layer, so a larger archive must be a plain root file system tar.
const MAX_ARCHIVE_ENTRIES: u64 = 100_000;
/// Top-level directories that identify an archive as a plain root file system tar and not a
/// container image.
const ROOT_DIRECTORIES: [&str; 7] = ["bin", "lib", "opt", "sbin", "srv", "usr", "var"];
/// Maximum number of symlinks or hard links followed within an image archive. Real archives need
/// one step, so more indicates a loop.
const MAX_LINK_STEPS: usize = 4;

/// The entries of an image archive by path. All of its files are already in the import's staging
/// directory.
pub(crate) struct ImageArchive(BTreeMap<String, ArchiveEntry>);

/// An entry of a container image archive: a file, already copied to the staging directory, or a
/// link to another entry.
enum ArchiveEntry {
    File(Blob),
    Link(String),
}

impl ImageArchive {
    /// Reads a possibly compressed image archive to the end and copies its files to the import's
    /// staging directory.
    pub(crate) fn read(reader: impl Read, staging: &mut Staging<'_>) -> Result<Self, ImportError> {
        let (_, reader) = decompress(reader).map_err(ImportError::Archive)?;
        let mut items = BTreeMap::new();
        let mut entry_count = 0;
        // The entries are counted here, because too many of them have an error of their own.
        let no_entry_limit = u64::MAX;
        each_entry(reader, no_entry_limit, ImportError::Archive, |entry, _headers| {
            let path = clean_path(&String::from_utf8_lossy(&entry.path_bytes()));
            entry_count += 1;
            // Reject a plain root file system tar early, instead of staging all of its files.
            if entry_count > MAX_ARCHIVE_ENTRIES
                || ROOT_DIRECTORIES.iter().any(|dir| Path::new(&path).starts_with(dir))
            {
                return Err(ImportError::NotAnImage);
            }

            if let Some(item) = stage_entry(&path, entry, staging)? {
                items.insert(path, item);
            }

            Ok(())
        })?;

        Ok(Self(items))
    }

    /// Returns the file at `path` as a blob in the staging directory, following links. Returns
    /// `None` if it doesn't exist.
    pub(crate) fn find(&self, path: &str) -> Option<Blob> {
        let mut path = clean_path(path);
        for _ in 0..MAX_LINK_STEPS {
            match self.0.get(&path)? {
                ArchiveEntry::File(blob) => return Some(blob.clone()),
                ArchiveEntry::Link(target) => path.clone_from(target),
            }
        }
        None
    }

    /// Parses the JSON document at `path`. Returns `None` if it doesn't exist.
    pub(crate) fn document<T: DeserializeOwned>(
        &self,
        path: &str,
        staging: &Staging<'_>,
    ) -> Result<Option<T>, ImportError> {
        self.find(path).map(|blob| parse_document(path, &blob, staging)).transpose()
    }
}

/// Parses a blob from the import's staging directory or the image store as JSON.
pub(crate) fn parse_document<T: DeserializeOwned>(
    path: &str,
    blob: &Blob,
    staging: &Staging<'_>,
) -> Result<T, ImportError> {
    let bytes = staging
        .open(&blob.digest)
        .and_then(|file| read_document(file, MAX_DOCUMENT_BYTES))
        .map_err(|cause| ImportError::Entry { entry: path.to_owned(), cause })?;
    serde_json::from_slice(&bytes)
        .map_err(|cause| ImportError::Document { path: path.to_owned(), cause })
}

/// Copies a regular file to the staging directory, or resolves a link's target within the archive.
/// Returns `None` for any other entry, such as a directory.
fn stage_entry(
    path: &str,
    entry: &mut Entry<'_, impl Read>,
    staging: &mut Staging<'_>,
) -> Result<Option<ArchiveEntry>, ImportError> {
    let kind = entry.header().entry_type();
    if kind.is_file() || kind.is_contiguous() {
        let expected = entry.size();
        let entry_error = |cause| ImportError::Entry { entry: path.to_owned(), cause };
        let blob = staging.add(entry).map_err(entry_error)?;
        if blob.size != expected {
            return Err(entry_error(io::ErrorKind::UnexpectedEof.into()));
        }
        return Ok(Some(ArchiveEntry::File(blob)));
    }

    let target = entry.link_name_bytes().map(|name| String::from_utf8_lossy(&name).into_owned());
    Ok(match target {
        Some(target) if kind.is_symlink() => Some(ArchiveEntry::Link(resolve_link(path, &target))),
        Some(target) if kind.is_hard_link() => Some(ArchiveEntry::Link(clean_path(&target))),
        Some(_) | None => None,
    })
}

/// Resolves a symlink's target to a path within the archive. Purely lexical, with no file system
/// access.
fn resolve_link(link: &str, target: &str) -> String {
    let parent = link.rsplit_once('/').map_or("", |(parent, _)| parent);
    if target.starts_with('/') {
        clean_path(target)
    } else {
        clean_path(&format!("{parent}/{target}"))
    }
}

/// Normalizes a path by resolving empty, `.` and `..` components. `..` never leaves the root.
fn clean_path(path: &str) -> String {
    let mut clean: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(clean.pop()),
            part => clean.push(part),
        }
    }
    clean.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cleaned_paths_stay_within_root() {
        for (path, clean) in
            [("./a/b", "a/b"), ("/a//b/.", "a/b"), ("../../a", "a"), ("a/../../b", "b"), ("", "")]
        {
            assert_eq!(clean_path(path), clean);
        }
        assert_eq!(resolve_link("1/layer.tar", "../2/layer.tar"), "2/layer.tar");
    }
}
