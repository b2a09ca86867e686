//! Detects zombies that CRIU 4.2 can't handle. CRIU refuses to dump a zombie that still has threads, and its
//! restore hangs forever if a zombie's session leader is also a zombie.

use std::collections::BTreeMap;

use procfs::process::Process;

use super::facts;
use super::report::{Blocker, ProcessCondition};

/// Finds a process whose main thread is a zombie while other threads are alive. Most of `/proc/PID` is empty
/// or unreadable for such a process, so this check must run before all others.
pub fn with_threads(pids: &[i32]) -> Option<Blocker> {
    let mut stats = pids.iter().filter_map(|pid| Process::new(*pid).ok()?.stat().ok());
    let found = stats.find(|stat| stat.state == 'Z' && stat.num_threads > 1)?;
    Some(Blocker::Process { process: facts::name(found.pid), condition: ProcessCondition::MainThreadExited })
}

/// Finds a zombie whose session leader is also a zombie. Searches the children of live processes, because
/// cgroups don't list zombies.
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
