//! The directory that CRIU dumps a task's containers into, or restores them from.

use std::path::{Path, PathBuf};

use anyhow::Result;
use dray_linux::error::OsContext as _;
use dray_migration::dump::CriuLogLevel;
use dray_migration::preflight::free_bytes;
use dray_model::ids::InstanceId;
use dray_runtime::remove_tree;

use super::{ContainerName, list_containers};
use crate::machine::Machine;

/// Space in the run directory that CRIU dumps must leave free for the node's persisted assignment
/// (desired state) and the containers' state files. Leaves a margin, since these files have
/// kilobytes per task.
const RESERVED_BYTES: u64 = 8 << 20;

/// Bytes currently available for CRIU dumps in the run directory.
pub(crate) fn dump_free_bytes(machine: &Machine) -> Result<u64> {
    let dir = &machine.config.run_dir;
    Ok(free_bytes(dir).path_context("get the free space of", dir)?.saturating_sub(RESERVED_BYTES))
}

/// The directory for a container's CRIU dump, on both the migration's source and target. It is in
/// memory if the run directory is a tmpfs.
pub(crate) fn dump_dir(machine: &Machine, id: &impl ContainerName) -> PathBuf {
    machine.config.run_dir.join("checkpoints").join(id.to_string())
}

/// Returns the directory and level of CRIU's log for a container.
///
/// By default, CRIU logs only errors, to the instance directory, which is deleted with the
/// instance. If `DRAY_CRIU_LOGS` names a directory, CRIU writes verbose logs there and they are
/// kept. Verbose logging slows migrations down.
pub(crate) fn criu_logs(
    machine: &Machine,
    id: &impl ContainerName,
) -> Result<(PathBuf, CriuLogLevel)> {
    let kept = std::env::var_os("DRAY_CRIU_LOGS").map(PathBuf::from).filter(|dir| dir.is_dir());
    let Some(kept) = kept else {
        return Ok((machine.instance_dir(id), CriuLogLevel::Errors));
    };
    let dir = kept.join(id.to_string());
    std::fs::create_dir_all(&dir).path_context("create", &dir)?;
    Ok((dir, CriuLogLevel::Everything))
}

/// Creates an empty directory accessible only to root, replacing any existing one.
pub(crate) fn recreate_dir(dir: &Path) -> Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    remove_tree(dir).path_context("remove", dir)?;
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .path_context("create", dir)?;
    Ok(())
}

/// Removes the CRIU dumps of a task instance's containers. The caller must await the removal,
/// because the next dump reuses the directory.
pub(crate) async fn remove_dump(machine: &Machine, id: &InstanceId) {
    // On failure, the dump is removed later with the instance.
    let _ = machine.blocking_for(id, remove_dump_dirs).await;
}

fn remove_dump_dirs(machine: &Machine, id: &InstanceId) -> Result<()> {
    for member in &list_containers(machine, id)? {
        remove_tree(&dump_dir(machine, member))?;
    }
    Ok(())
}
