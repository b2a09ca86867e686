//! Finds zombies that CRIU 4.2 saves, but can't restore: it waits for ever if a zombie's session leader is another zombie.

use std::collections::BTreeMap;

use procfs::process::Process;

use super::report::Blocker;

/// Looks at the children of the living processes, because a cgroup lists no zombies.
pub(super) fn unrestorable(living: impl Iterator<Item = i32>) -> Option<Blocker> {
    let threads = living.filter_map(|pid| Process::new(pid).ok()?.tasks().ok()).flatten().flatten();
    let children = threads.flat_map(|thread| thread.children().unwrap_or_default());
    let stats = children.filter_map(|pid| Process::new(pid.cast_signed()).ok()?.stat().ok());
    let zombies: BTreeMap<_, _> =
        stats.filter(|stat| stat.state == 'Z').map(|stat| (stat.pid, stat)).collect();
    let member = zombies
        .values()
        .find(|zombie| zombie.session != zombie.pid && zombies.contains_key(&zombie.session))?;
    Some(Blocker::Zombies { command: member.comm.clone() })
}
