//! Reads the text files in which the kernel describes the machine.

use anyhow::{Context as _, Result};
use std::path::Path;

pub(super) fn read(path: &str) -> Result<String> {
    std::fs::read_to_string(Path::new(path)).with_context(|| format!("failed to read {path}"))
}
