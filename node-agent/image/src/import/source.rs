//! The input of a container image import: a directory, or an archive whose files are copied to a staging
//! directory as it is streamed.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use serde::de::DeserializeOwned;

use super::{ImportError, Staging};
use crate::compression::Decompressed;
use crate::digest::Blob;
use crate::image::MAX_DOCUMENT_BYTES;
use crate::stream::{Entry, each_entry, read_document};

/// Maximum number of entries in a container image archive. Image archives hold a few files per layer, so a
/// larger archive must be a plain root file system tar.
const MAX_ARCHIVE_ENTRIES: u64 = 100_000;
/// Top-level directories that identify an archive as a plain root file system tar and not a container image.
const ROOT_DIRECTORIES: [&str; 7] = ["bin", "lib", "opt", "sbin", "srv", "usr", "var"];
/// Maximum number of symlinks or hard links followed within an image archive. Real archives need one step, so
/// more indicates a loop.
const MAX_LINK_STEPS: usize = 4;

/// The files of the image archive or directory that is being imported.
pub(crate) enum ImportSource {
    /// The entries of an image archive by path. All of its files are already in the import's staging
    /// directory.
    Archive(BTreeMap<String, ArchiveEntry>),
    /// An OCI layout directory, whose files are copied to the import's staging directory on demand.
    Directory(OwnedFd),
}

/// An entry of a container image archive: a file, already copied to the staging directory, or a link to
/// another entry.
pub(crate) enum ArchiveEntry {
    File(Blob),
    Link(String),
}

impl ImportSource {
    /// Reads a possibly compressed image archive to the end and copies its files to the import's staging
    /// directory.
    pub(crate) fn read_archive(reader: impl Read, staging: &mut Staging<'_>) -> Result<Self, ImportError> {
        let reader = Decompressed::new(reader).map_err(ImportError::Archive)?;
        let mut items = BTreeMap::new();
        let mut seen = 0;
        each_entry(reader, u64::MAX, |entry| {
            let path = clean_path(&String::from_utf8_lossy(&entry.path_bytes()));
            seen += 1;
            if seen > MAX_ARCHIVE_ENTRIES
                || ROOT_DIRECTORIES.iter().any(|dir| Path::new(&path).starts_with(dir))
            {
                return Err(ImportError::NotAnImage);
            }
            if let Some(item) = stage_entry(&path, entry, staging)? {
                items.insert(path, item);
            }
            Ok(())
        })
        .map_err(|error| error.unify(ImportError::Archive))?;
        Ok(Self::Archive(items))
    }

    /// Opens a directory that contains an unpacked OCI layout.
    pub(crate) fn open_directory(path: &Path) -> Result<Self, ImportError> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let dir = rustix::fs::open(path, flags, Mode::empty())
            .map_err(|cause| ImportError::Entry { entry: path.display().to_string(), cause: cause.into() })?;
        Ok(Self::Directory(dir))
    }

    /// Returns the file at `path` in the image archive or directory as a blob in the staging directory, or
    /// `None` if it doesn't exist.
    pub(crate) fn find(&self, path: &str, staging: &mut Staging<'_>) -> Result<Option<Blob>, ImportError> {
        match self {
            Self::Archive(items) => Ok(follow(items, path)),
            Self::Directory(dir) => {
                let entry_error = |cause| ImportError::Entry { entry: path.to_owned(), cause };
                match open_beneath(dir, path).map_err(entry_error)? {
                    Some(file) => staging.add(file).map(Some).map_err(entry_error),
                    None => Ok(None),
                }
            }
        }
    }

    /// Parses the JSON document at `path`. Returns `None` if it doesn't exist.
    pub(crate) fn document<T: DeserializeOwned>(
        &self,
        path: &str,
        staging: &mut Staging<'_>,
    ) -> Result<Option<T>, ImportError> {
        let Some(blob) = self.find(path, staging)? else { return Ok(None) };
        parse_document(path, &blob, staging).map(Some)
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
    serde_json::from_slice(&bytes).map_err(|cause| ImportError::Document { path: path.to_owned(), cause })
}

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

fn follow(items: &BTreeMap<String, ArchiveEntry>, path: &str) -> Option<Blob> {
    let mut path = clean_path(path);
    for _ in 0..MAX_LINK_STEPS {
        match items.get(&path)? {
            ArchiveEntry::File(blob) => return Some(blob.clone()),
            ArchiveEntry::Link(target) => path.clone_from(target),
        }
    }
    None
}

/// Resolves a symlink's target to a path within the archive. Purely lexical, with no file system access.
fn resolve_link(link: &str, target: &str) -> String {
    let parent = link.rsplit_once('/').map_or("", |(parent, _)| parent);
    if target.starts_with('/') { clean_path(target) } else { clean_path(&format!("{parent}/{target}")) }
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

/// Opens a regular file by an untrusted path, which is not allowed to escape `dir`.
fn open_beneath(dir: &OwnedFd, path: &str) -> io::Result<Option<File>> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    let file = match rustix::fs::openat2(dir, PathBuf::from(path), flags, Mode::empty(), resolve) {
        Ok(file) => File::from(file),
        Err(Errno::NOENT) => return Ok(None),
        Err(cause) => return Err(cause.into()),
    };
    if !file.metadata()?.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
    }
    Ok(Some(file))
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
