//! The staging area that holds the blobs of a container image import until the whole import has
//! been verified.
//!
//! Staged blobs live in a directory under `tmp/` that is removed when the import succeeds or fails.
//! [`Staging::commit`] moves the selected blobs into the store, where they remain eligible for
//! garbage collection until an image that uses them is named.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};

use tempfile::{NamedTempFile, TempDir};

use crate::digest::{Blob, Digest};
use crate::durable;
use crate::store::ImageStore;
use crate::stream::{HashingReader, LimitedReader};

/// A temporary directory that holds the blobs of a container image import until they are verified.
pub(crate) struct Staging<'s> {
    store: &'s ImageStore,
    sizes: BTreeMap<Digest, u64>,
    bytes_left: u64,
    dir: TempDir,
    // Dropped after `dir`, so that the next lock holder finds no leftovers.
    _lock: File,
}

impl<'s> Staging<'s> {
    /// Creates the staging directory for a container image import, which may hold up to
    /// `max_bytes`.
    pub(crate) fn begin(store: &'s ImageStore, max_bytes: u64) -> io::Result<Self> {
        let lock = store.lock_shared()?;
        let dir = TempDir::with_prefix_in("import-", store.tmp_dir())?;
        Ok(Self { store, sizes: BTreeMap::new(), bytes_left: max_bytes, dir, _lock: lock })
    }

    /// Writes the reader's entire content to the import's staging directory as a blob.
    pub(crate) fn add(&mut self, reader: impl Read) -> io::Result<Blob> {
        let mut file = NamedTempFile::new_in(self.dir.path())?;
        let mut reader = HashingReader::new(LimitedReader::new(
            self.store.reserve.guard(reader),
            self.bytes_left,
        ));
        io::copy(&mut reader, &mut file)?;

        let (digest, size) = reader.finish();
        self.bytes_left -= size;
        file.persist(self.dir.path().join(digest.hex())).map_err(|error| error.error)?;
        self.sizes.insert(digest.clone(), size);

        Ok(Blob { digest, size })
    }

    /// Looks up a blob by digest, first in the import's staging directory and then in the image
    /// store.
    pub(crate) fn find(&self, digest: &Digest) -> io::Result<Option<Blob>> {
        let size = match self.sizes.get(digest) {
            Some(size) => *size,
            None => match fs::metadata(self.store.blob_path(digest)) {
                Ok(metadata) => metadata.len(),
                Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Ok(None),
                Err(cause) => return Err(cause),
            },
        };
        Ok(Some(Blob { digest: digest.clone(), size }))
    }

    /// Opens a blob in the import's staging directory or the image store.
    pub(crate) fn open(&self, digest: &Digest) -> io::Result<File> {
        if self.sizes.contains_key(digest) {
            File::open(self.dir.path().join(digest.hex()))
        } else {
            File::open(self.store.blob_path(digest))
        }
    }

    /// Durably moves the given blobs from the import's staging directory into the image store.
    pub(crate) fn commit<'d>(
        &mut self,
        digests: impl IntoIterator<Item = &'d Digest>,
    ) -> io::Result<()> {
        for digest in digests {
            if self.sizes.remove(digest).is_none() {
                continue;
            }
            let staged = self.dir.path().join(digest.hex());
            // Sync before the rename, because a blob's file name asserts that its content is valid.
            File::open(&staged)?.sync_all()?;
            fs::rename(&staged, self.store.blob_path(digest))?;
        }
        durable::sync_directory(&self.store.blobs_dir())
    }
}
