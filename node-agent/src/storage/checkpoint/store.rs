//! The directory where a node stores its checkpoints, one file each.
//!
//! A file is written under a temporary extension and renamed once it is fully on disk. If the agent
//! is killed in between, the restarted agent removes the temporary file when it opens the store.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result, ensure};
use dray_image::Digest;
use dray_linux::error::OsContext as _;
use dray_model::checkpoint::CheckpointFile;
use dray_model::ids::CheckpointName;
use parking_lot::Mutex;
use tempfile::TempPath;

use crate::files::remove_file;

/// Extension of complete checkpoint files.
const CHECKPOINT_EXTENSION: &str = "dray";
/// Extension of checkpoint files that are still being written.
const TEMP_EXTENSION: &str = "new";
/// Extension of the file that holds a checkpoint's digest.
const DIGEST_EXTENSION: &str = "sha256";

/// The node's directory of checkpoint files.
#[derive(Debug)]
pub(crate) struct CheckpointStore {
    dir: PathBuf,
    next: AtomicU64,
    /// Held while a checkpoint file is renamed to its final name.
    rename_lock: Mutex<()>,
}

impl CheckpointStore {
    /// Opens or creates the checkpoint directory, and removes incomplete files left by a previous
    /// agent process.
    pub(crate) fn open(dir: PathBuf) -> Result<CheckpointStore> {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&dir)
            .path_context("create", &dir)?;

        for path in entries(&dir)?.filter(|path| is_leftover(path)) {
            remove_file(&path)?;
        }

        Ok(CheckpointStore { dir, next: AtomicU64::new(1), rename_lock: Mutex::default() })
    }

    pub(crate) fn path(&self, name: &CheckpointName) -> PathBuf {
        self.dir.join(format!("{name}.{CHECKPOINT_EXTENSION}"))
    }

    fn digest_path(&self, name: &CheckpointName) -> PathBuf {
        self.dir.join(format!("{name}.{DIGEST_EXTENSION}"))
    }

    /// Allocates a temporary path for a new checkpoint file. Dropping it removes the file unless it
    /// has been renamed.
    pub(crate) fn temp_file(&self) -> std::io::Result<TempPath> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        TempPath::try_from_path(self.dir.join(format!("{number}.{TEMP_EXTENSION}")))
    }

    /// Renames a complete checkpoint file to its final name, replacing any existing checkpoint.
    /// `file` describes the new file.
    pub(crate) fn commit(
        &self,
        path: &Path,
        name: &CheckpointName,
        file: &CheckpointFile,
    ) -> Result<()> {
        let _guard = self.rename_lock.lock();
        self.put(path, name, file)
            .with_context(|| format!("failed to store {}", self.path(name).display()))
    }

    /// Renames a complete checkpoint file to its final name. Fails if the checkpoint already
    /// exists.
    pub(crate) fn commit_new(
        &self,
        path: &Path,
        name: &CheckpointName,
        file: &CheckpointFile,
    ) -> Result<()> {
        let _guard = self.rename_lock.lock();
        ensure!(!self.path(name).exists(), "checkpoint {name} already exists on this node");
        self.put(path, name, file)
            .with_context(|| format!("failed to store {}", self.path(name).display()))
    }

    /// Installs a checkpoint file in a crash-safe order: even after a power loss, a file under its
    /// final name has a matching digest file.
    fn put(&self, path: &Path, name: &CheckpointName, file: &CheckpointFile) -> Result<()> {
        let sync = || File::open(&self.dir)?.sync_all();
        remove_file(&self.path(name))?;
        sync()?;

        let mut beside = File::create(self.digest_path(name))?;
        beside.write_all(file.digest.as_bytes())?;
        beside.sync_all()?;
        std::fs::rename(path, self.path(name))?;

        Ok(sync()?)
    }

    /// Lists the checkpoints with their digests.
    pub(crate) fn list(&self) -> Result<BTreeMap<CheckpointName, String>> {
        let files = entries(&self.dir)?
            .filter(|path| path.extension().is_some_and(|ending| ending == CHECKPOINT_EXTENSION));
        let names =
            files.filter_map(|path| path.file_stem()?.to_str()?.parse::<CheckpointName>().ok());

        // Skip files without a digest; they will be fetched again.
        Ok(names
            .filter_map(|name| {
                Some((name.clone(), std::fs::read_to_string(self.digest_path(&name)).ok()?))
            })
            .collect())
    }

    /// Removes a checkpoint if it exists.
    pub(crate) fn remove(&self, name: &CheckpointName) -> Result<()> {
        remove_file(&self.path(name))?;
        remove_file(&self.digest_path(name))
    }
}

fn is_leftover(path: &Path) -> bool {
    match path.extension().and_then(OsStr::to_str) {
        Some(TEMP_EXTENSION) => true,
        // Orphaned digest: the agent was killed before renaming the checkpoint, or after
        // removing it.
        Some(DIGEST_EXTENSION) => !path.with_extension(CHECKPOINT_EXTENSION).exists(),
        Some(_) | None => false,
    }
}

/// Computes the digest and size of a checkpoint file by reading all of it.
pub(crate) fn digest_file(path: &Path, at_ms: u64) -> Result<CheckpointFile> {
    let mut file = File::open(path).path_context("read", path)?;
    let (digest, size_bytes) = Digest::of_reader(&mut file).path_context("read", path)?;
    Ok(CheckpointFile { digest: digest.to_string(), size_bytes, at_ms })
}

/// Creates a file that only root can read. Fails if the file already exists.
pub(crate) fn create_private_file(path: &Path) -> Result<File> {
    let created = File::options().write(true).create_new(true).mode(0o600).open(path);
    Ok(created.path_context("create", path)?)
}

fn entries(dir: &Path) -> Result<impl Iterator<Item = PathBuf>> {
    let entries = std::fs::read_dir(dir).path_context("list", dir)?;
    Ok(entries.filter_map(|entry| entry.ok().map(|entry| entry.path())))
}
