//! The boot ID that a task's containers see in place of the node's.
//!
//! Software tells by the boot ID whether the holder of a lock can still be alive. So the ID lasts
//! as long as the task's processes: a migration or a checkpoint carries it, and it is removed with
//! the containers. Each instance has one file, which all its containers mount read-only.

use std::fs::{self, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use dray_linux::error::OsContext as _;
use dray_model::ids::InstanceId;

use super::generation::random_uuid;
use crate::files::remove_file;
use crate::machine::Machine;

/// Returns the file with an instance's boot ID. Chooses a random ID if the instance has none.
pub(crate) fn ensure_boot_id_file(machine: &Machine, id: &InstanceId) -> Result<PathBuf> {
    let file = boot_id_file(machine, id);
    if !file.exists() {
        write(&file, random_uuid()?.trim_end())?;
    }

    // The runtime doesn't follow symlinks, and `run_dir` may contain one.
    Ok(file.canonicalize().path_context("resolve", &file)?)
}

/// Returns an instance's boot ID, or `None` if its containers see the node's.
pub(crate) fn read_boot_id(machine: &Machine, id: &InstanceId) -> Result<Option<String>> {
    let file = boot_id_file(machine, id);
    match fs::read_to_string(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        read => Ok(Some(read.path_context("read", &file)?.trim_end().to_owned())),
    }
}

/// Gives an instance that waits for its restore the boot ID that its processes know.
pub(crate) fn restore_boot_id(machine: &Machine, id: &InstanceId, boot_id: &str) -> Result<()> {
    ensure!(is_uuid(boot_id), "the task's boot ID is not a UUID");
    write(&boot_id_file(machine, id), boot_id)
}

/// Removes the boot ID of an instance that has no processes left, so that its next start gets a new
/// one.
pub(crate) fn remove_boot_id(machine: &Machine, id: &InstanceId) -> Result<()> {
    remove_file(&boot_id_file(machine, id))
}

fn boot_id_file(machine: &Machine, id: &InstanceId) -> PathBuf {
    machine.config.boot_ids_dir().join(id.to_string())
}

/// Overwrites the file in place, because a bind mount is tied to its inode.
fn write(file: &Path, boot_id: &str) -> Result<()> {
    fs::write(file, format!("{boot_id}\n")).path_context("write", file)?;
    fs::set_permissions(file, Permissions::from_mode(0o444))
        .path_context("set the mode of", file)?;
    Ok(())
}

fn is_uuid(text: &str) -> bool {
    let is_hex = text.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit());
    is_hex && text.split('-').map(str::len).eq([8, 4, 4, 4, 12])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_uuid_is_a_boot_id() {
        assert!(is_uuid("98234a1b-0007-4321-9e2f-0123456789ab"));
        for text in [
            "",
            "98234a1b000743219e2f0123456789ab",
            "98234a1b-0007-4321-9e2f-0123456789a\n",
            "98234a1b-0007-4321-9e2f-0123456789ab-0",
        ] {
            assert!(!is_uuid(text), "{text:?}");
        }
    }
}
