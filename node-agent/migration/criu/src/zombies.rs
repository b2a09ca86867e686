//! Works around a CRIU bug: a restore hangs if a zombie's session leader is also a zombie. Daemons
//! leave such pairs behind under an init that doesn't reap orphans.
//!
//! The patch moves such a zombie into the session and process group of its parent, who can still
//! wait for it.

use std::collections::BTreeMap;
use std::path::Path;

use crate::image::{ImagePatchError, MAGIC_BYTES, edit_entries, read_bounded};
use crate::wire::{self, MalformedMessage, RawMessage};

// Field numbers from CRIU's `pstree.proto` and `core.proto`.
const PID: u32 = 1;
const PARENT: u32 = 2;
const GROUP: u32 = 3;
const SESSION: u32 = 4;
const CORE_TASK: u32 = 3;
const TASK_STATE: u32 = 1;
const TASK_EXIT_STATUS: u32 = 2;
const ZOMBIE: u32 = 2;

/// Patches the process tree in CRIU's images. Idempotent.
pub fn leave_dead_sessions(images: &Path) -> Result<(), ImagePatchError> {
    let is_zombie = |pid| exit_status(images, pid).is_some();
    edit_entries(&images.join("pstree.img"), |tree| patch(tree, is_zombie))
}

/// Returns the wait(2) status of each zombie in CRIU's images, by its PID in the container.
pub fn exit_statuses(images: &Path) -> Result<BTreeMap<i32, i32>, ImagePatchError> {
    let mut statuses = BTreeMap::new();
    edit_entries(&images.join("pstree.img"), |tree| {
        for process in tree {
            let pid = process.number(PID)?;
            if let Some(status) = exit_status(images, pid) {
                statuses.insert(pid.cast_signed(), status.cast_signed());
            }
        }
        Ok(())
    })?;

    Ok(statuses)
}

/// Returns `None` unless the process is a zombie.
fn exit_status(images: &Path, pid: u32) -> Option<u32> {
    let image = read_bounded(&images.join(format!("core-{pid}.img"))).ok()?;
    let core = wire::entries(image.get(MAGIC_BYTES..)?).next()?.ok()?;
    let task = core.message(CORE_TASK).ok()?;

    if task.number(TASK_STATE) != Ok(ZOMBIE) {
        return None;
    }
    task.number(TASK_EXIT_STATUS).ok()
}

/// Parents are listed before their children.
fn patch(
    tree: &mut [RawMessage<'_>],
    is_zombie: impl Fn(u32) -> bool,
) -> Result<(), MalformedMessage> {
    let mut memberships = BTreeMap::new();
    for process in tree {
        let pid = process.number(PID)?;
        let session = process.number(SESSION)?;
        memberships.insert(pid, (process.number(GROUP)?, session));

        let Some(&(group, inherited)) = memberships.get(&process.number(PARENT)?) else { continue };
        if session != pid && session != inherited && is_zombie(session) && is_zombie(pid) {
            process.set_numbers(GROUP, [group]);
            process.set_numbers(SESSION, [inherited]);
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(processes: &[[u32; 4]]) -> Vec<RawMessage<'static>> {
        let entry = |numbers: &[u32; 4]| {
            let mut entry = RawMessage::default();
            for (field, number) in (PID..).zip(numbers) {
                entry.set_numbers(field, [*number]);
            }
            entry
        };
        processes.iter().map(entry).collect()
    }

    fn patched(processes: &[[u32; 4]], is_zombie: fn(u32) -> bool) -> Vec<RawMessage<'static>> {
        let mut tree = tree(processes);
        patch(&mut tree, is_zombie).unwrap();
        tree
    }

    #[test]
    fn only_zombies_leave_a_dead_session() {
        let before = [[1, 0, 1, 1], [5, 1, 5, 5], [6, 1, 5, 5], [7, 1, 5, 5], [8, 7, 5, 5]];
        let after = [[1, 0, 1, 1], [5, 1, 5, 5], [6, 1, 1, 1], [7, 1, 5, 5], [8, 7, 5, 5]];
        let is_zombie = |pid| [5, 6, 8].contains(&pid);
        assert_eq!(patched(&before, is_zombie), tree(&after));
        assert_eq!(patched(&after, is_zombie), tree(&after));
        assert_eq!(patched(&before, |pid| pid == 6), tree(&before));
    }
}
