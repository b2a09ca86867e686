//! Finds zombies, and those that CRIU 4.2 can't handle.

use std::collections::BTreeMap;

use dray_linux::mount_view::is_chrooted;
use procfs::process::{Process, Stat};

use super::facts;
use super::report::{Blocker, ProcessCondition};

/// Finds a process whose main thread is a zombie while other threads are alive. Most of `/proc/PID`
/// is empty or unreadable for such a process, so this check must run before all others.
pub fn with_threads(pids: &[i32]) -> Option<Blocker> {
    let mut stats = pids.iter().filter_map(|pid| Process::new(*pid).ok()?.stat().ok());
    let found = stats.find(|stat| stat.state == 'Z' && stat.num_threads > 1)?;
    Some(Blocker::Process {
        process: facts::name(found.pid),
        condition: ProcessCondition::MainThreadExited,
    })
}

/// Lists the zombie children of the `living` processes. Cgroups don't list zombies.
pub(super) fn children_of(living: impl Iterator<Item = i32>) -> BTreeMap<i32, Stat> {
    let threads = living.filter_map(|pid| Process::new(pid).ok()?.tasks().ok()).flatten().flatten();
    let children = threads.flat_map(|thread| thread.children().unwrap_or_default());
    let stats = children.filter_map(|pid| Process::new(pid.cast_signed()).ok()?.stat().ok());
    stats.filter(|stat| stat.state == 'Z').map(|stat| (stat.pid, stat)).collect()
}

/// Finds a zombie that [`dray_criu::zombies`] can't take out of its zombie leader's session,
/// because it leads the process group of a `living` process.
pub(super) fn unrestorable(
    zombies: &BTreeMap<i32, Stat>,
    living: impl Iterator<Item = i32>,
) -> Option<Blocker> {
    let is_member =
        |zombie: &&Stat| zombie.session != zombie.pid && zombies.contains_key(&zombie.session);
    zombies.values().find(is_member)?;
    let mut groups = living.filter_map(|pid| Some(Process::new(pid).ok()?.stat().ok()?.pgrp));
    let leader = groups.find_map(|group| zombies.get(&group).filter(is_member))?;
    Some(Blocker::Zombies { command: leader.comm.clone() })
}

/// CRIU needs `/proc` in the root directory of the container's init to dump zombies.
pub(super) fn chroot_blocker(init: i32, has_zombies: impl FnOnce() -> bool) -> Option<Blocker> {
    (is_chrooted(init) && has_zombies()).then(|| Blocker::Process {
        process: facts::name(init),
        condition: ProcessCondition::ZombiesInChroot,
    })
}
