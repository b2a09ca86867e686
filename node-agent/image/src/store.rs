//! The container image store's directory layout: verified blobs, unpacked layers and image
//! references.
//!
//! ```text
//! references.json      reference -> manifest digest
//! blobs/sha256/<hex>   manifests, configs and layers as received; complete and verified if present
//! layers/<hex>/        an unpacked layer's disk image and mount point, by diff ID;
//!                      complete if present
//! tmp/                 work in progress; garbage if no one holds the lock
//! lock                 shared by importers and unpackers, exclusive for garbage collection
//! references.lock      exclusive while references.json is replaced
//! ```
//!
//! Nothing under `blobs/` or `layers/` is modified in place: entries are added by fsync and rename,
//! and removed only by garbage collection. Any number of processes and threads can share a store.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use dray_volume::LayerDisk;
use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::durable;
use crate::reference::ImageReference;
use crate::reserve::DiskReserve;

/// A directory that stores container images.
#[derive(Clone, Debug)]
pub struct ImageStore {
    root: PathBuf,
    pub(crate) reserve: DiskReserve,
}

/// An error accessing the container image store or updating its image names.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// A file or directory of the container image store is not accessible.
    #[error("image store: failed to {action} {path}")]
    Io {
        /// The failed operation, as a verb such as `read`.
        action: &'static str,
        path: PathBuf,
        #[source]
        cause: io::Error,
    },
    /// The image store's `references.json`, which maps image names to digests, is corrupt.
    #[error("image store: {path} is corrupt")]
    References {
        path: PathBuf,
        #[source]
        cause: serde_json::Error,
    },
}

/// The content of the image store's `references.json`, which maps image names to manifest digests.
#[derive(Default, Serialize, Deserialize)]
struct References {
    references: BTreeMap<ImageReference, Digest>,
}

impl ImageStore {
    /// Opens the container image store, creating any missing directories and removing leftovers
    /// from a crash.
    ///
    /// # Errors
    /// Fails if a directory can't be created, the lock file can't be opened, or a leftover in
    /// `tmp/` can't be removed.
    pub fn open(root: impl Into<PathBuf>) -> Result<Self, StoreError> {
        let root: PathBuf = root.into();
        let store = Self { reserve: DiskReserve::new(root.clone(), 0), root };
        for dir in [store.blobs_dir(), store.layers_dir(), store.tmp_dir()] {
            // Mode 0700, because layers contain setuid binaries that host users must not be able to
            // run.
            let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
            created.map_err(|cause| io_error("create", &dir, cause))?;
        }

        // If another process holds the lock, the files in tmp/ may be in use.
        let path = store.lock_path();
        if let Some(_lock) =
            durable::try_lock_exclusive(&path).map_err(|cause| io_error("lock", &path, cause))?
        {
            store.clear_tmp()?;
        }

        Ok(store)
    }

    /// Makes the container image store reject writes once the disk is down to `reserve`.
    #[must_use]
    pub fn with_reserve(mut self, reserve: &DiskReserve) -> Self {
        self.reserve = reserve.clone();
        self.reserve.dir.clone_from(&self.root);
        self
    }

    /// The container image store's directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns every image reference with its manifest digest.
    ///
    /// # Errors
    /// Fails if `references.json` is unreadable or corrupt. A missing file means no images.
    pub fn list(&self) -> Result<BTreeMap<ImageReference, Digest>, StoreError> {
        Ok(self.read_references()?.references)
    }

    /// Untags a container image: removes the name `reference` from the image `manifest`, even if
    /// the tag has since moved to another image. Returns whether a name was removed. The content
    /// remains until [`collect_garbage`](Self::collect_garbage) runs.
    ///
    /// # Errors
    /// Fails if `references.json` is corrupt, or can't be locked, read or replaced.
    pub fn remove(
        &self,
        reference: &ImageReference,
        manifest: &Digest,
    ) -> Result<bool, StoreError> {
        let pinned = reference.pinned(manifest);
        self.update_references(|references| {
            let before = references.len();
            references.retain(|name, digest| name.pinned(digest) != pinned);
            references.len() < before
        })
    }

    /// Adds the name `reference` to a container image that already has a name in the image store.
    /// Returns `false` if there is no such image.
    ///
    /// # Errors
    /// Fails if the store can't be locked, or `references.json` is corrupt or can't be updated.
    pub fn tag(&self, reference: &ImageReference, manifest: &Digest) -> Result<bool, StoreError> {
        let _shared =
            self.lock_shared().map_err(|cause| io_error("lock", &self.lock_path(), cause))?;
        let known = self.list()?.values().any(|digest| digest == manifest);
        if known {
            self.tag_images(&[(reference.clone(), manifest.clone())])?;
        }
        Ok(known)
    }

    /// Tags container images that are already in the image store. If a tag pointed to another
    /// image, that image keeps the name `NAME:TAG@DIGEST`.
    pub(crate) fn tag_images(&self, named: &[(ImageReference, Digest)]) -> Result<(), StoreError> {
        self.update_references(|references| {
            for (reference, digest) in named {
                references.remove(&reference.pinned(digest));
                let former = references.insert(reference.clone(), digest.clone());
                if let Some(former) = former.filter(|former| former != digest) {
                    references.insert(reference.pinned(&former), former);
                }
            }
        })
    }

    fn update_references<T>(
        &self,
        change: impl FnOnce(&mut BTreeMap<ImageReference, Digest>) -> T,
    ) -> Result<T, StoreError> {
        let lock = self.root.join("references.lock");
        let _lock =
            durable::lock_exclusive(&lock).map_err(|cause| io_error("lock", &lock, cause))?;
        let mut references = self.read_references()?;
        let result = change(&mut references.references);
        let path = self.references_path();
        serde_json::to_vec_pretty(&references)
            .map_err(io::Error::from)
            .and_then(|content| dray_host::file::replace_file_durably(&path, &content))
            .map_err(|cause| io_error("replace", &path, cause))?;
        Ok(result)
    }

    fn read_references(&self) -> Result<References, StoreError> {
        let path = self.references_path();
        match fs::read(&path) {
            Ok(content) => serde_json::from_slice(&content)
                .map_err(|cause| StoreError::References { path, cause }),
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(References::default()),
            Err(cause) => Err(io_error("read", &path, cause)),
        }
    }

    /// Empties the image store's `tmp/` directory. The caller must hold the image store's lock
    /// exclusively.
    pub(crate) fn clear_tmp(&self) -> Result<(), StoreError> {
        let dir = self.tmp_dir();
        let entries = fs::read_dir(&dir).map_err(|cause| io_error("list", &dir, cause))?;
        for entry in entries {
            let path = entry.map_err(|cause| io_error("list", &dir, cause))?.path();
            let removed = if path.is_dir() && !path.is_symlink() {
                remove_directory(&path)
            } else {
                fs::remove_file(&path)
            };
            removed.map_err(|cause| io_error("remove", &path, cause))?;
        }

        Ok(())
    }

    /// Takes the image store's lock in shared mode, which blocks garbage collection.
    pub(crate) fn lock_shared(&self) -> io::Result<File> {
        durable::lock_shared(&self.lock_path())
    }

    /// Returns the path of a blob in the image store, whether or not it exists. The file must not
    /// be modified.
    pub fn blob_path(&self, digest: &Digest) -> PathBuf {
        self.blobs_dir().join(digest.hex())
    }

    /// Returns the disk space that an unpacked layer takes.
    ///
    /// # Errors
    /// Fails if the layer isn't unpacked.
    pub fn unpacked_bytes(&self, diff_id: &Digest) -> io::Result<u64> {
        // The file is sparse. stat(2) counts blocks of 512 bytes.
        Ok(LayerDisk::at(self.layer_path(diff_id)).image().metadata()?.blocks() * 512)
    }

    /// Unmounts all layers, so that the store's directory can be removed. They are mounted again
    /// when they are needed.
    ///
    /// # Errors
    /// Fails if `layers/` can't be listed, or at the first layer that can't be unmounted. The
    /// remaining layers stay mounted.
    pub fn unmount_layers(&self) -> io::Result<()> {
        for entry in fs::read_dir(self.layers_dir())? {
            LayerDisk::at(entry?.path()).unmount().map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Returns the directory of an unpacked layer's [`LayerDisk`], whether or not it exists yet.
    pub(crate) fn layer_path(&self, diff_id: &Digest) -> PathBuf {
        self.layers_dir().join(diff_id.hex())
    }

    pub(crate) fn blobs_dir(&self) -> PathBuf {
        self.root.join("blobs/sha256")
    }

    pub(crate) fn layers_dir(&self) -> PathBuf {
        self.root.join("layers")
    }

    pub(crate) fn tmp_dir(&self) -> PathBuf {
        self.root.join("tmp")
    }

    pub(crate) fn lock_path(&self) -> PathBuf {
        self.root.join("lock")
    }

    fn references_path(&self) -> PathBuf {
        self.root.join("references.json")
    }
}

/// Removes a directory of the store, which may hold a mounted layer.
pub(crate) fn remove_directory(dir: &Path) -> io::Result<()> {
    LayerDisk::at(dir).unmount().map_err(io::Error::other)?;
    fs::remove_dir_all(dir)
}

pub(crate) fn io_error(action: &'static str, path: &Path, cause: io::Error) -> StoreError {
    StoreError::Io { action, path: path.to_owned(), cause }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn store() -> (tempfile::TempDir, ImageStore) {
        let dir = tempfile::tempdir().expect("directory");
        let store = ImageStore::open(dir.path()).expect("open");
        (dir, store)
    }

    fn reference(text: &str) -> ImageReference {
        text.parse().expect("reference")
    }

    #[test]
    fn references_persist_across_reopen() {
        let (dir, store) = store();
        let digest = Digest::of(b"manifest");
        store.tag_images(&[(reference("a:1"), digest.clone())]).expect("name");
        let again = ImageStore::open(dir.path()).expect("open");
        assert_eq!(again.list().expect("read"), BTreeMap::from([(reference("a:1"), digest)]));
    }

    #[test]
    fn retagged_image_stays_until_removed() {
        let (_dir, store) = store();
        let old = Digest::of(b"old");
        let new = Digest::of(b"new");
        let name = reference("a:1");
        let list = || store.list().expect("list").into_keys().collect::<Vec<_>>();
        let import =
            |digest: &Digest| store.tag_images(&[(name.clone(), digest.clone())]).expect("name");
        import(&old);
        import(&new);
        assert_eq!(list(), [name.clone(), name.pinned(&old)]);
        assert_eq!(store.list().expect("list").get(&name), Some(&new));
        import(&old);
        assert_eq!(list(), [name.clone(), name.pinned(&new)]);
        assert!(store.remove(&name, &new).expect("remove"));
        assert!(!store.remove(&name, &new).expect("remove"));
        assert_eq!(list(), std::slice::from_ref(&name));
        assert!(store.tag(&reference("b:1"), &old).expect("name"));
        assert!(!store.tag(&reference("c:1"), &new).expect("name"));

        assert_eq!(list(), [name, reference("b:1")]);
    }

    #[test]
    fn directories_are_private() {
        let (dir, _) = store();
        let mode = |path| {
            fs::metadata(dir.path().join(path)).expect("metadata").permissions().mode() & 0o777
        };
        assert_eq!((mode("layers"), mode("blobs"), mode("tmp")), (0o700, 0o700, 0o700));
    }

    #[test]
    fn corrupt_references_file_is_an_error() {
        let (dir, store) = store();
        fs::write(dir.path().join("references.json"), "{\"references\": {").expect("write");
        assert_matches!(store.list(), Err(StoreError::References { .. }));
    }

    #[test]
    fn concurrent_tagging_loses_no_references() {
        let (_dir, store) = store();
        std::thread::scope(|scope| {
            for thread in 0..4 {
                let store = &store;
                scope.spawn(move || {
                    for n in 0..10 {
                        let name = reference(&format!("t{thread}:{n}"));
                        store.tag_images(&[(name, Digest::of(b"x"))]).expect("name");
                    }
                });
            }
        });

        assert_eq!(store.list().expect("list").len(), 40);
    }

    #[test]
    fn open_clears_tmp_unless_store_is_in_use() {
        let (dir, store) = store();
        let left = dir.path().join("tmp/left");
        fs::create_dir(&left).expect("create");

        let working = store.lock_shared().expect("lock");
        ImageStore::open(dir.path()).expect("open");
        assert!(left.exists());
        drop(working);
        ImageStore::open(dir.path()).expect("open");

        assert!(!left.exists());
    }
}
