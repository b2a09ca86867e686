//! The directory that CRIU dumps a task's containers into, or restores them from.

use super::{ContainerName, list_containers, runtime_id};
use crate::machine::Machine;
use anyhow::{Context as _, Result};
use container_checkpoint::dump::CriuLogLevel;
use container_checkpoint::preflight::free_bytes;
use container_runtime::remove_tree;
use dray_model::ids::InstanceId;
use std::path::{Path, PathBuf};

/// Space in the run directory that CRIU dumps must leave free for the node's persisted assignment (desired
/// state) and the containers' state files.
const RESERVED_BYTES: u64 = 8 << 20;

/// Bytes currently available for CRIU dumps in the run directory.
pub(crate) fn dump_free_bytes(machine: &Machine) -> Result<u64> {
    let dir = &machine.config.run_dir;
    let free =
        free_bytes(dir).with_context(|| format!("failed to get the free space of {}", dir.display()))?;
    Ok(free.saturating_sub(RESERVED_BYTES))
}

/// The directory for a container's CRIU dump, on both the migration's source and target. It is in memory if
/// the run directory is a tmpfs.
pub(crate) fn dump_dir(machine: &Machine, id: &impl ContainerName) -> PathBuf {
    machine.config.run_dir.join("checkpoints").join(id.to_string())
}

/// Returns the directory and level of CRIU's log for a container.
///
/// By default, CRIU logs only errors, to the instance directory, which is deleted with the instance. If
/// `DRAY_CRIU_LOGS` names a directory, CRIU writes verbose logs there and they are kept. Verbose logging
/// slows migrations down.
pub(crate) fn criu_logs(machine: &Machine, id: &impl ContainerName) -> Result<(PathBuf, CriuLogLevel)> {
    let kept = std::env::var_os("DRAY_CRIU_LOGS").map(PathBuf::from).filter(|dir| dir.is_dir());
    let Some(kept) = kept else {
        return Ok((machine.runtime.instance_dir(&runtime_id(id)), CriuLogLevel::Errors));
    };
    let dir = kept.join(id.to_string());
    std::fs::create_dir_all(&dir).with_context(|| format!("failed to create {}", dir.display()))?;
    Ok((dir, CriuLogLevel::Everything))
}

/// Creates an empty directory accessible only to root, replacing any existing one.
pub(crate) fn recreate_dir(dir: &Path) -> Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    remove_tree(dir).with_context(|| format!("failed to remove {}", dir.display()))?;
    let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    made.with_context(|| format!("failed to create {}", dir.display()))
}

/// Removes the CRIU dumps of a task instance's containers. The caller must await the removal, because the
/// next dump reuses the directory.
pub(crate) async fn remove_dump(machine: &Machine, id: &InstanceId) {
    let id = id.clone();
    let remove = move |machine: &Machine| {
        list_containers(machine, &id)?
            .iter()
            .try_for_each(|member| Ok(remove_tree(&dump_dir(machine, member))?))
    };
    // On failure, the dump is removed later with the instance.
    let _ = machine.blocking(remove).await;
}
