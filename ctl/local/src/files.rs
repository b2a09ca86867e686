//! File helpers: atomic replacement, and listing or removing paths that may not exist.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// Replaces a file's contents atomically: readers see either the old or the new contents.
pub(crate) fn replace(file: &Path, content: &[u8]) -> Result<()> {
    dray_host::file::replace_file(file, content)
        .with_context(|| format!("failed to write {}", file.display()))
}

/// Removes a file, symlink or directory tree. Succeeds if the path doesn't exist.
pub(crate) fn remove(path: &Path) -> Result<()> {
    let removed = match fs::symlink_metadata(path) {
        Ok(data) if data.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };

    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("failed to remove {}", path.display()))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Lists the entries of a directory. Returns an empty list if the directory doesn't exist.
pub(crate) fn entries(dir: &Path) -> Result<Vec<PathBuf>> {
    match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        found => {
            let found = found.with_context(|| format!("failed to read {}", dir.display()))?;
            Ok(found.filter_map(|entry| Some(entry.ok()?.path())).collect())
        }
    }
}
