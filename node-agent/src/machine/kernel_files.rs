//! Reads the text files in which the kernel describes the machine.

use std::path::Path;

use anyhow::{Context as _, Result};

pub(super) fn read(path: &str) -> Result<String> {
    std::fs::read_to_string(Path::new(path)).with_context(|| format!("failed to read {path}"))
}
