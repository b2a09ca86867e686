//! File operations whose errors name the file.

use std::io::ErrorKind;
use std::path::Path;

use anyhow::Result;
use dray_host::file::{replace_file, replace_file_durably};
use dray_linux::error::OsContext as _;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Reads and parses a JSON file. Returns `None` if the file doesn't exist. An unknown key is an
/// error.
pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => {
            let bytes = read.path_context("read", path)?;
            Ok(Some(dray_model::stored::from_slice(&bytes).path_context("parse", path)?))
        }
    }
}

/// Atomically replaces a JSON file, without fsync.
pub(crate) fn write_json(path: &Path, value: &impl Serialize) -> Result<()> {
    Ok(replace_file(path, &serde_json::to_vec(value)?).path_context("write", path)?)
}

/// Atomically replaces a JSON file and syncs it to disk.
pub(crate) fn write_json_durably(path: &Path, value: &impl Serialize) -> Result<()> {
    Ok(replace_file_durably(path, &serde_json::to_vec(value)?).path_context("write", path)?)
}

/// Removes a file if it exists.
pub(crate) fn remove_file(path: &Path) -> Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => Ok(removed.path_context("remove", path)?),
    }
}
