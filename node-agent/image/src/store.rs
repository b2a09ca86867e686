//! The store: a directory of verified blobs, unpacked layers, and names for images.
//!
//! ```text
//! references.json      reference -> manifest digest
//! blobs/sha256/<hex>   manifests, configurations, layers as they came; complete and verified if present
//! layers/<hex>/        a layer unpacked with plain ids, by diff id; complete if present
//! tmp/                 work in progress; whatever lies here without a lock is garbage
//! lock                 shared by importers and unpackers, exclusive for garbage collection
//! references.lock      exclusive while references.json is replaced
//! ```
//!
//! Nothing under `blobs/` and `layers/` is ever changed in place: things appear by rename, after an fsync, and go
//! only by garbage collection. Any number of processes and threads may use one store.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::durable::{Lock, Sharing};
use crate::reference::Reference;
use crate::reserve::Reserve;

/// An image store in a directory.
#[derive(Clone, Debug)]
pub struct ImageStore {
    root: PathBuf,
    pub(crate) reserve: Reserve,
}

/// Why the store could not be read or its names not be changed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// A file or directory of the store is not accessible.
    #[error("image store: {action} {path}")]
    Io {
        /// What we were doing.
        action: &'static str,
        /// To what.
        path: PathBuf,
        /// The system's answer.
        #[source]
        cause: io::Error,
    },
    /// The table of names is damaged.
    #[error("image store: {path} is damaged")]
    References {
        /// The table's path.
        path: PathBuf,
        /// Where it is damaged.
        #[source]
        cause: serde_json::Error,
    },
}

/// The content of `references.json`.
#[derive(Default, Serialize, Deserialize)]
struct References {
    references: BTreeMap<Reference, Digest>,
}

impl ImageStore {
    /// Opens the store, creating its directories where they are missing, and clears what a crash left behind.
    pub fn open(root: impl Into<PathBuf>) -> Result<Self, StoreError> {
        let root: PathBuf = root.into();
        let store = Self { reserve: Reserve { dir: root.clone(), bytes: 0 }, root };
        for dir in [store.blobs_dir(), store.layers_dir(), store.tmp_dir()] {
            // Private, because layers hold set-user-id programs that are nobody's on this host.
            let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
            created.map_err(|cause| io_error("create", &dir, cause))?;
        }
        // Someone else is at work: then what lies in tmp/ may be theirs.
        let path = store.lock_path();
        if let Some(_lock) = Lock::try_exclusive(&path).map_err(|cause| io_error("lock", &path, cause))? {
            store.clear_tmp()?;
        }
        Ok(store)
    }

    /// Has the store refuse whatever would leave less than so many bytes free on its disk.
    #[must_use]
    pub fn with_reserve(mut self, bytes: u64) -> Self {
        self.reserve.bytes = bytes;
        self
    }

    /// The store's directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// All names with the digests of their manifests, in order.
    pub fn list(&self) -> Result<BTreeMap<Reference, Digest>, StoreError> {
        Ok(self.read_references()?.references)
    }

    /// Forgets that a name leads to an image, or led to it; the content stays until
    /// [`collect_garbage`](Self::collect_garbage). True if it was known.
    pub fn remove(&self, reference: &Reference, manifest: &Digest) -> Result<bool, StoreError> {
        let pinned = reference.pinned(manifest);
        self.change_references(|references| {
            let before = references.len();
            references.retain(|name, digest| name.pinned(digest) != pinned);
            references.len() < before
        })
    }

    /// Gives another name to an image that has one; false if it has none.
    pub fn name(&self, reference: &Reference, manifest: &Digest) -> Result<bool, StoreError> {
        let _shared = self.share().map_err(|cause| io_error("lock", &self.lock_path(), cause))?;
        let known = self.list()?.values().any(|digest| digest == manifest);
        if known {
            self.name_images(&[(reference.clone(), manifest.clone())])?;
        }
        Ok(known)
    }

    /// Gives names to manifests that are already in the store. What a name led to before keeps it with its digest.
    pub(crate) fn name_images(&self, named: &[(Reference, Digest)]) -> Result<(), StoreError> {
        self.change_references(|references| {
            for (reference, digest) in named {
                references.remove(&reference.pinned(digest));
                let former = references.insert(reference.clone(), digest.clone());
                if let Some(former) = former.filter(|former| former != digest) {
                    references.insert(reference.pinned(&former), former);
                }
            }
        })
    }

    fn change_references<T>(
        &self,
        change: impl FnOnce(&mut BTreeMap<Reference, Digest>) -> T,
    ) -> Result<T, StoreError> {
        let lock = self.root.join("references.lock");
        let _lock = Lock::wait(&lock, Sharing::Exclusive).map_err(|cause| io_error("lock", &lock, cause))?;
        let mut references = self.read_references()?;
        let result = change(&mut references.references);
        let path = self.references_path();
        serde_json::to_vec_pretty(&references)
            .map_err(io::Error::from)
            .and_then(|content| dray_linux::file::replace_file_durably(&path, &content))
            .map_err(|cause| io_error("replace", &path, cause))?;
        Ok(result)
    }

    fn read_references(&self) -> Result<References, StoreError> {
        let path = self.references_path();
        match fs::read(&path) {
            Ok(content) => {
                serde_json::from_slice(&content).map_err(|cause| StoreError::References { path, cause })
            }
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(References::default()),
            Err(cause) => Err(io_error("read", &path, cause)),
        }
    }

    /// Removes all work in progress. The caller holds the lock exclusively.
    pub(crate) fn clear_tmp(&self) -> Result<(), StoreError> {
        let dir = self.tmp_dir();
        let entries = fs::read_dir(&dir).map_err(|cause| io_error("list", &dir, cause))?;
        for entry in entries {
            let path = entry.map_err(|cause| io_error("list", &dir, cause))?.path();
            let removed = if path.is_dir() && !path.is_symlink() {
                fs::remove_dir_all(&path)
            } else {
                fs::remove_file(&path)
            };
            removed.map_err(|cause| io_error("remove", &path, cause))?;
        }
        Ok(())
    }

    /// Keeps garbage collection out while something is added.
    pub(crate) fn share(&self) -> io::Result<Lock> {
        Lock::wait(&self.lock_path(), Sharing::Shared)
    }

    /// Where a blob is, if the store has it. The file must only be read.
    pub fn blob_path(&self, digest: &Digest) -> PathBuf {
        self.blobs_dir().join(digest.hex())
    }

    /// Where a layer is, or will be once it is unpacked.
    pub fn layer_path(&self, diff_id: &Digest) -> PathBuf {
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

pub(crate) fn io_error(action: &'static str, path: &Path, cause: io::Error) -> StoreError {
    StoreError::Io { action, path: path.to_owned(), cause }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn store() -> (tempfile::TempDir, ImageStore) {
        let dir = tempfile::tempdir().expect("directory");
        let store = ImageStore::open(dir.path()).expect("open");
        (dir, store)
    }

    fn reference(text: &str) -> Reference {
        text.parse().expect("reference")
    }

    #[test]
    fn names_are_kept() {
        let (dir, store) = store();
        let digest = Digest::of(b"manifest");
        store.name_images(&[(reference("a:1"), digest.clone())]).expect("name");
        let again = ImageStore::open(dir.path()).expect("open");
        assert_eq!(again.list().expect("read"), BTreeMap::from([(reference("a:1"), digest)]));
    }

    #[test]
    fn what_a_name_led_to_stays_until_it_is_removed() {
        let (_dir, store) = store();
        let (old, new) = (Digest::of(b"old"), Digest::of(b"new"));
        let name = reference("a:1");
        let list = || store.list().expect("list").into_keys().collect::<Vec<_>>();
        let import = |digest: &Digest| store.name_images(&[(name.clone(), digest.clone())]).expect("name");
        import(&old);
        import(&new);
        assert_eq!(list(), [name.clone(), name.pinned(&old)]);
        assert_eq!(store.list().expect("list").get(&name), Some(&new));
        import(&old);
        assert_eq!(list(), [name.clone(), name.pinned(&new)]);
        assert!(store.remove(&name, &new).expect("remove"));
        assert!(!store.remove(&name, &new).expect("remove"));
        assert_eq!(list(), std::slice::from_ref(&name));
        assert!(store.name(&reference("b:1"), &old).expect("name"));
        assert!(!store.name(&reference("c:1"), &new).expect("name"));
        assert_eq!(list(), [name, reference("b:1")]);
    }

    #[test]
    fn nobody_else_can_reach_the_layers() {
        let (dir, _) = store();
        let mode = |path| fs::metadata(dir.path().join(path)).expect("metadata").permissions().mode() & 0o777;
        assert_eq!((mode("layers"), mode("blobs"), mode("tmp")), (0o700, 0o700, 0o700));
    }

    #[test]
    fn a_damaged_table_is_an_error_not_an_empty_store() {
        let (dir, store) = store();
        fs::write(dir.path().join("references.json"), "{\"references\": {").expect("write");
        assert!(matches!(store.list(), Err(StoreError::References { .. })));
    }

    #[test]
    fn writers_of_names_do_not_lose_each_others() {
        let (_dir, store) = store();
        std::thread::scope(|scope| {
            for thread in 0..4 {
                let store = &store;
                scope.spawn(move || {
                    for n in 0..10 {
                        let name = reference(&format!("t{thread}:{n}"));
                        store.name_images(&[(name, Digest::of(b"x"))]).expect("name");
                    }
                });
            }
        });
        assert_eq!(store.list().expect("list").len(), 40);
    }

    #[test]
    fn opening_clears_what_a_crash_left_unless_someone_works() {
        let (dir, store) = store();
        let left = dir.path().join("tmp/left");
        fs::create_dir(&left).expect("create");
        let working = store.share().expect("lock");
        ImageStore::open(dir.path()).expect("open");
        assert!(left.exists());
        drop(working);
        ImageStore::open(dir.path()).expect("open");
        assert!(!left.exists());
    }
}
