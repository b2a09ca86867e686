//! Replaces files as a whole, and reads and removes those that may not exist.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// Replaces the content of a file in one step: who reads it gets the old content or the new, never a part.
pub(crate) fn replace(file: &Path, content: &[u8]) -> Result<()> {
    dray_linux::file::replace_file(file, content).with_context(|| format!("write {}", file.display()))
}

/// Removes a file, a link, or a directory with everything in it. A path that doesn't exist is no error.
pub(crate) fn remove(path: &Path) -> Result<()> {
    let removed = match fs::symlink_metadata(path) {
        Ok(data) if data.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("remove {}", path.display()))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// The paths of everything in a directory; none if the directory doesn't exist.
pub(crate) fn entries(dir: &Path) -> Result<Vec<PathBuf>> {
    match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        found => {
            let found = found.with_context(|| format!("read {}", dir.display()))?;
            Ok(found.filter_map(|entry| Some(entry.ok()?.path())).collect())
        }
    }
}
