//! Reads and rewrites one file of CRIU's images.

use std::path::{Path, PathBuf};
use std::{fs, io};

use dray_linux::error::{OsContext, OsError};
use thiserror::Error;

use crate::wire::{self, IMAGE_BYTES_MAX, MalformedMessage, Message};

/// Size of the two magic numbers that start every CRIU image except the inventory.
pub const MAGIC_BYTES: usize = 8;

/// Size of the single magic number that starts CRIU's `inventory.img`.
pub const INVENTORY_MAGIC_BYTES: usize = 4;

/// An error patching a CRIU image.
#[derive(Debug, Error)]
pub enum ImagePatchError {
    /// The CRIU image file could not be read or written.
    #[error(transparent)]
    Os(#[from] OsError),
    /// The CRIU image file does not have the format that CRIU 4 writes.
    #[error("invalid CRIU 4 image {path}")]
    Malformed {
        path: PathBuf,
        #[source]
        cause: MalformedMessage,
    },
    #[error("invalid CRIU 4 image {path}: ID map is not a single contiguous container range")]
    IdMap { path: PathBuf },
}

/// A CRIU image file that consists of protobuf entries, without raw data between them.
#[derive(Debug)]
pub struct ImageFile {
    path: PathBuf,
    bytes: Vec<u8>,
}

impl ImageFile {
    /// Reads an image.
    ///
    /// # Errors
    /// Fails also if the file exceeds [`IMAGE_BYTES_MAX`]. Validation checks the sizes only of
    /// images that belong to the dumped process tree, and the source node may send others.
    pub fn load(path: PathBuf) -> Result<Self, OsError> {
        let bytes = read_bounded(&path).path_context("read CRIU image", &path)?;
        Ok(Self { path, bytes })
    }

    /// Returns what `read` takes from the first entry. The other entries are not parsed.
    ///
    /// # Errors
    /// Fails if the first entry is missing or malformed, or `read` fails.
    pub fn read_first<'a, M: Message<'a>, T>(
        &'a self,
        read: impl FnOnce(&M) -> Result<T, MalformedMessage>,
    ) -> Result<T, ImagePatchError> {
        let (_, body) = self.split()?;
        let first = wire::first_entry(body).map_err(|cause| self.malformed(cause))?;
        read(&first).map_err(|cause| self.malformed(cause))
    }

    /// Returns what `read` takes from each entry.
    ///
    /// # Errors
    /// Fails if an entry is malformed, or `read` fails.
    pub fn read_each<'a, M: Message<'a>, T>(
        &'a self,
        mut read: impl FnMut(&M) -> Result<T, MalformedMessage>,
    ) -> Result<Vec<T>, ImagePatchError> {
        let (_, body) = self.split()?;
        let all: Result<_, _> = wire::entries(body).map(|entry| read(&entry?)).collect();
        all.map_err(|cause| self.malformed(cause))
    }

    /// Applies `edit` to the list of entries, and writes the file if they changed.
    ///
    /// # Errors
    /// Fails if an entry is malformed, `edit` fails, or the file can't be written.
    pub fn edit<'a, M: Message<'a>, T>(
        &'a self,
        edit: impl FnOnce(&mut Vec<M>) -> Result<T, MalformedMessage>,
    ) -> Result<T, ImagePatchError> {
        let (magic, body) = self.split()?;
        let entries: Result<_, _> = wire::entries(body).collect();
        let mut entries = entries.map_err(|cause| self.malformed(cause))?;
        let result = edit(&mut entries).map_err(|cause| self.malformed(cause))?;

        let edited = wire::encode_body(&entries);
        if edited != body {
            fs::write(&self.path, [magic, &edited].concat())
                .path_context("write CRIU image", &self.path)?;
        }

        Ok(result)
    }

    /// Applies `edit` to each entry, and writes the file if one changed.
    ///
    /// # Errors
    /// Fails if an entry is malformed, `edit` fails, or the file can't be written.
    pub fn edit_each<'a, M: Message<'a>>(
        &'a self,
        mut edit: impl FnMut(&mut M) -> Result<(), MalformedMessage>,
    ) -> Result<(), ImagePatchError> {
        self.edit(|entries: &mut Vec<M>| {
            for entry in entries {
                edit(entry)?;
            }
            Ok(())
        })
    }

    fn split(&self) -> Result<(&[u8], &[u8]), ImagePatchError> {
        let is_inventory = self.path.ends_with("inventory.img");
        let magic_bytes = if is_inventory { INVENTORY_MAGIC_BYTES } else { MAGIC_BYTES };
        let parts = self.bytes.split_at_checked(magic_bytes);
        parts.ok_or_else(|| self.malformed(MalformedMessage::Corrupt))
    }

    fn malformed(&self, cause: MalformedMessage) -> ImagePatchError {
        ImagePatchError::Malformed { path: self.path.clone(), cause }
    }
}

/// Lists the CRIU image files in `images` whose names start with `prefix`.
pub(crate) fn images_named(images: &Path, prefix: &str) -> Result<Vec<PathBuf>, OsError> {
    let entries: io::Result<Vec<_>> = fs::read_dir(images).and_then(Iterator::collect);
    let mut entries = entries.path_context("list", images)?;
    entries.retain(|entry| entry.file_name().as_encoded_bytes().starts_with(prefix.as_bytes()));
    Ok(entries.iter().map(fs::DirEntry::path).collect())
}

fn read_bounded(path: &Path) -> io::Result<Vec<u8>> {
    if fs::metadata(path)?.len() >= IMAGE_BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    fs::read(path)
}
