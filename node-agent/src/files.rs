//! File operations whose errors name the file.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::Result;
use dray_host::file::{replace_file, replace_file_durably};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) trait PathContext<T> {
    /// Adds the context "failed to ACTION PATH" to an error.
    fn failed_to(self, action: &str, path: &Path) -> Result<T>;
}

impl<T, E: Into<anyhow::Error>> PathContext<T> for Result<T, E> {
    fn failed_to(self, action: &str, path: &Path) -> Result<T> {
        self.map_err(|error| error.into().context(format!("failed to {action} {}", path.display())))
    }
}

/// Reads and parses a JSON file. Returns `None` if the file doesn't exist.
pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        bytes => serde_json::from_slice(&bytes.failed_to("read", path)?)
            .map(Some)
            .failed_to("parse", path),
    }
}

/// Atomically replaces a JSON file, without fsync.
pub(crate) fn write_json(path: &Path, value: &impl Serialize) -> Result<()> {
    replace_file(path, &serde_json::to_vec(value)?).failed_to("write", path)
}

/// Atomically replaces a JSON file and syncs it to disk.
pub(crate) fn write_json_durably(path: &Path, value: &impl Serialize) -> Result<()> {
    replace_file_durably(path, &serde_json::to_vec(value)?).failed_to("write", path)
}

/// Removes a file if it exists.
pub(crate) fn remove_file(path: &Path) -> Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.failed_to("remove", path),
    }
}
