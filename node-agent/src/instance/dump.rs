//! The directory that CRIU dumps an instance into, or restores it from.

use super::{ContainerName, members, runtime_id};
use crate::machine::Machine;
use anyhow::{Context as _, Result};
use container_checkpoint::dump::LogLevel;
use container_checkpoint::preflight::free_bytes;
use container_runtime::remove_tree;
use dray_model::ids::InstanceId;
use std::path::{Path, PathBuf};

/// How much of the run directory is left to the ledger and to the shims' records.
const RESERVED_BYTES: u64 = 8 << 20;

/// How many bytes dumps may use in the run directory now.
pub(crate) fn dump_room(machine: &Machine) -> Result<u64> {
    let dir = &machine.config.run_dir;
    let free = free_bytes(dir).with_context(|| format!("look how much is free in {}", dir.display()))?;
    Ok(free.saturating_sub(RESERVED_BYTES))
}

/// The directory for an instance's dump, on the source as on the target. It is in memory if the run directory is a
/// tmpfs.
pub(crate) fn dump_dir(machine: &Machine, id: &impl ContainerName) -> PathBuf {
    machine.config.run_dir.join("checkpoints").join(id.to_string())
}

/// Where CRIU writes its log about an instance, and how much.
///
/// Usually these are errors in the instance's own directory, which are deleted with the instance. If the environment
/// variable `DRAY_CRIU_LOGS` names a directory, CRIU writes everything there, and it stays. That makes moves slower.
pub(crate) fn criu_logs(machine: &Machine, id: &impl ContainerName) -> Result<(PathBuf, LogLevel)> {
    let kept = std::env::var_os("DRAY_CRIU_LOGS").map(PathBuf::from).filter(|dir| dir.is_dir());
    let Some(kept) = kept else {
        return Ok((machine.runtime.instance_dir(&runtime_id(id)), LogLevel::Errors));
    };
    let dir = kept.join(id.to_string());
    std::fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
    Ok((dir, LogLevel::Everything))
}

/// Makes an empty directory that only root can read. What was there before is removed.
pub(crate) fn fresh_dir(dir: &Path) -> Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    remove_tree(dir).with_context(|| format!("remove {}", dir.display()))?;
    let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.with_context(|| format!("create {}", dir.display()))
}

/// Removes an instance's dump. The caller must wait for this, because the next dump goes to the same place.
pub(crate) async fn forget_dump(machine: &Machine, id: &InstanceId) {
    let id = id.clone();
    let remove = move |machine: &Machine| {
        members(machine, &id)?.iter().try_for_each(|member| Ok(remove_tree(&dump_dir(machine, member))?))
    };
    // If this fails, the dump is removed with the instance.
    let _ = machine.blocking(remove).await;
}
