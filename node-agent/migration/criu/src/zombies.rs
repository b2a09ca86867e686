//! Works around a CRIU bug: a restore hangs if a zombie's session leader is also a zombie. Daemons
//! leave such pairs behind under an init that doesn't reap orphans.
//!
//! The patch moves such a zombie into the session and process group of its parent, who can still
//! wait for it.

use std::collections::BTreeMap;
use std::path::Path;

use crate::image_file::{ImageFile, ImagePatchError};
use crate::messages::{Core, Process, ZOMBIE};
use crate::wire::MalformedMessage;

/// Patches the process tree in CRIU's images. Idempotent.
///
/// # Errors
/// Fails if `pstree.img` is malformed or can't be read or written. A process whose core image is
/// unreadable or malformed counts as alive.
pub fn leave_dead_sessions(images: &Path) -> Result<(), ImagePatchError> {
    let is_zombie = |pid| exit_status(images, pid).is_some();
    ImageFile::load(images.join("pstree.img"))?.edit(|tree| patch(tree, is_zombie))
}

/// Returns the wait(2) status of each zombie in CRIU's images, by its PID in the container.
///
/// # Errors
/// Fails if `pstree.img` is unreadable or malformed. A process whose core image is unreadable or
/// malformed is left out.
pub fn exit_statuses(images: &Path) -> Result<BTreeMap<i32, i32>, ImagePatchError> {
    let mut statuses = BTreeMap::new();
    for pid in ImageFile::load(images.join("pstree.img"))?.read_each(Process::pid)? {
        if let Some(status) = exit_status(images, pid) {
            statuses.insert(pid.cast_signed(), status.cast_signed());
        }
    }

    Ok(statuses)
}

/// Returns `None` unless the process is a zombie.
fn exit_status(images: &Path, pid: u32) -> Option<u32> {
    let image = ImageFile::load(images.join(format!("core-{pid}.img"))).ok()?;
    let task = image.read_first(Core::task).ok()?;

    if task.state() != Ok(ZOMBIE) {
        return None;
    }
    task.exit_status().ok()
}

/// Parents are listed before their children.
fn patch(
    tree: &mut [Process<'_>],
    is_zombie: impl Fn(u32) -> bool,
) -> Result<(), MalformedMessage> {
    let mut memberships = BTreeMap::new();
    for process in tree {
        let pid = process.pid()?;
        let session = process.session()?;
        memberships.insert(pid, (process.group()?, session));

        let Some(&(group, inherited)) = memberships.get(&process.parent()?) else { continue };
        if session != pid && session != inherited && is_zombie(session) && is_zombie(pid) {
            process.set_group(group);
            process.set_session(inherited);
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(processes: &[[u32; 4]]) -> Vec<Process<'static>> {
        let mut tree = Vec::new();
        for &[pid, parent, group, session] in processes {
            let mut process = Process::default();
            process.set_pid(pid);
            process.set_parent(parent);
            process.set_group(group);
            process.set_session(session);
            tree.push(process);
        }
        tree
    }

    fn patched(processes: &[[u32; 4]], is_zombie: fn(u32) -> bool) -> Vec<Process<'static>> {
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
