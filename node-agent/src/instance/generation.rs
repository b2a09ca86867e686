//! The file by which a program notices that it was restored from a checkpoint.
//!
//! The file is one of the container's own, so a move carries it as it is.

use super::{members, upper_dir};
use crate::machine::Machine;
use anyhow::{Context as _, Result};
use container_runtime::{SeedContent, SeedFile};
use dray_model::ids::InstanceId;
use std::fs;
use std::path::Path;

/// The file lies directly in the root, where no volume hides it, and no link can be on the way to it.
const GENERATION_FILE: &str = ".dray-generation";

/// The file for a container that starts from its image.
pub(crate) fn first_generation() -> Result<SeedFile> {
    Ok(SeedFile { path: Path::new("/").join(GENERATION_FILE), content: SeedContent::Text(new_id()?) })
}

/// Gives each container a new id. Their files must have arrived from the checkpoint, and must not be mounted yet.
pub(crate) fn next_generation(machine: &Machine, id: &InstanceId) -> Result<()> {
    for member in members(machine, id)? {
        let (file, new) = (upper_dir(machine, &member).join(GENERATION_FILE), new_id()?);
        // The container may have put a link there. And CRIU refuses an open file whose size has changed.
        if file.symlink_metadata().is_ok_and(|found| found.is_file() && found.len() == new.len() as u64) {
            fs::write(&file, new).with_context(|| format!("write {}", file.display()))?;
        }
    }
    Ok(())
}

fn new_id() -> Result<String> {
    fs::read_to_string("/proc/sys/kernel/random/uuid").context("make a generation id")
}
