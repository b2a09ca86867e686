//! Checks whether a container's copy would fit its memory limit.
//!
//! A restore gives each process its own copy of the pages that it has shared since a fork, and most
//! pages are filled in after the commit. A copy that doesn't fit would be killed then. The check
//! reads only counters, so it is cheap enough for every scan, including the one in the freeze.

use std::io;
use std::time::Duration;

use dray_memory::dirty::process::sharing_address_space;
use dray_process::freezer::Freezer;
use procfs::process::Stat;
use procfs::{Current as _, FromRead as _, Uptime};

use super::facts::{ChargedMemory, MemoryCgroup};
use super::report::{Blocker, FORK_TIMEOUT};
use super::target::kibibytes;
use crate::proc::{Fields, ProcDir};

/// The kernel's memory for a process, besides its page tables and threads.
const PROCESS_KERNEL_BYTES: u64 = 32 << 10;
/// The kernel's memory for a thread, which is mostly its stack.
const THREAD_KERNEL_BYTES: u64 = 24 << 10;

/// The memory that a process will have for itself after a restore.
#[derive(Debug, Clone, Copy)]
struct RestoredProcess {
    pid: i32,
    parent: i32,
    bytes: u64,
    /// The part of `bytes` that is resident anonymous memory.
    anonymous_bytes: u64,
}

/// Returns a blocker if the restored container would exceed its memory limit. Mapped files don't
/// count, because the kernel reclaims their pages first.
///
/// # Errors
/// Fails if the container's cgroup can't be read.
pub fn check_memory_limit(init: i32, freezer: &Freezer) -> io::Result<Option<Blocker>> {
    let pids = freezer.pids().map_err(io::Error::other)?;
    if pids.len() < 2 {
        return Ok(None);
    }
    let Some(cgroup) = MemoryCgroup::of(init, freezer.dir())? else { return Ok(None) };
    let Some(limit) = cgroup.limit_bytes()? else { return Ok(None) };

    // A child of vfork(2) reports its parent's memory.
    let sharing = sharing_address_space(&pids);
    let mut processes: Vec<_> = pids.into_iter().filter_map(RestoredProcess::read).collect();
    processes
        .retain(|process| !(sharing.contains(&process.pid) && sharing.contains(&process.parent)));

    let is_young = |pid| age(pid).is_none_or(|age| age < FORK_TIMEOUT);
    Ok(evaluate(&processes, cgroup.usage()?, limit, is_young))
}

/// Returns a container's anonymous memory, in which pages that processes share count once.
///
/// # Errors
/// Fails if the container's cgroup can't be read.
pub fn anonymous_bytes(init: i32, freezer: &Freezer) -> io::Result<u64> {
    let Some(cgroup) = MemoryCgroup::of(init, freezer.dir())? else { return Ok(0) };
    Ok(cgroup.usage()?.anonymous_bytes)
}

/// Returns whether a complete copy has room for the pages that only its original shares.
///
/// # Errors
/// Fails if the container's cgroup can't be read.
pub fn copy_fits(
    init: i32,
    freezer: &Freezer,
    original_anonymous_bytes: u64,
    limit: u64,
) -> io::Result<bool> {
    let cgroup = MemoryCgroup::of(init, freezer.dir())?
        .ok_or_else(|| io::Error::other("the copy has no memory cgroup"))?;

    let copy = cgroup.usage()?;
    let duplicated_bytes = copy.anonymous_bytes.saturating_sub(original_anonymous_bytes);
    Ok(copy.anonymous_bytes + copy.shared_bytes + reserve_bytes(duplicated_bytes, limit) <= limit)
}

/// Duplicates must not take the last free memory, or the task's next allocation would kill it.
fn reserve_bytes(duplicated_bytes: u64, limit: u64) -> u64 {
    duplicated_bytes.min(limit / 10)
}

/// Returns a blocker if the restored `processes` would need more than `limit` bytes. `charged` is
/// what the container's cgroup uses now.
///
/// One young child that causes all of the excess is probably writing a snapshot, and will exit, so
/// the blocker may pass. Several children are probably a pool of workers, and will stay.
fn evaluate(
    processes: &[RestoredProcess],
    charged: ChargedMemory,
    limit: u64,
    is_young: impl Fn(i32) -> bool,
) -> Option<Blocker> {
    let private_bytes: u64 = processes.iter().map(|process| process.bytes).sum();
    let anonymous_bytes: u64 = processes.iter().map(|process| process.anonymous_bytes).sum();
    // A page shared since a fork counts in each process, but only once in the cgroup.
    let duplicated_bytes = anonymous_bytes.saturating_sub(charged.anonymous_bytes);

    let needed = private_bytes + charged.shared_bytes + reserve_bytes(duplicated_bytes, limit);
    if needed <= limit {
        return None;
    }

    let culprit = only_child_causing(needed - limit, processes);
    let may_pass = culprit.is_some_and(|child| is_young(child.pid));
    Some(Blocker::OverLimit { needed, limit, may_pass })
}

/// Returns the child whose exit alone would free `excess_bytes`, and whose parent is that large
/// too, as after a fork. Returns `None` unless there is exactly one.
fn only_child_causing(
    excess_bytes: u64,
    processes: &[RestoredProcess],
) -> Option<&RestoredProcess> {
    let large: Vec<&RestoredProcess> =
        processes.iter().filter(|process| process.bytes >= excess_bytes).collect();
    let mut children =
        large.iter().copied().filter(|child| large.iter().any(|parent| parent.pid == child.parent));

    match (children.next(), children.next()) {
        (Some(only_child), None) => Some(only_child),
        _ => None,
    }
}

impl RestoredProcess {
    /// Returns `None` if the process has exited.
    fn read(pid: i32) -> Option<Self> {
        let status = ProcDir::of(pid).ok()?.read("status").ok()?;
        let fields = Fields::of(&status);

        let anonymous_bytes = kibibytes(&status, "RssAnon:");
        let page_bytes =
            anonymous_bytes + kibibytes(&status, "VmSwap:") + kibibytes(&status, "VmPTE:");
        let kernel_bytes =
            PROCESS_KERNEL_BYTES + u64::from(fields.innermost("Threads")) * THREAD_KERNEL_BYTES;

        Some(Self {
            pid,
            parent: fields.innermost("PPid").cast_signed(),
            bytes: page_bytes + kernel_bytes,
            anonymous_bytes,
        })
    }
}

fn age(pid: i32) -> Option<Duration> {
    let stat = Stat::from_file(format!("/proc/{pid}/stat")).ok()?;
    let started = Duration::from_secs(stat.starttime / procfs::ticks_per_second());
    Some(Uptime::current().ok()?.uptime_duration().saturating_sub(started))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Evaluates a parent and its children, with 20 shared bytes and a limit of 200. Returns the
    /// needed bytes of a blocker, and whether it may pass.
    fn check(sizes: &[u64], is_young: bool) -> Option<(u64, bool)> {
        let process = |(&bytes, pid)| RestoredProcess {
            pid,
            parent: i32::from(pid > 1),
            bytes,
            anonymous_bytes: bytes,
        };
        let processes: Vec<_> = sizes.iter().zip(1..).map(process).collect();
        let charged = ChargedMemory { anonymous_bytes: sizes[0], shared_bytes: 20 };

        match evaluate(&processes, charged, 200, |_| is_young)? {
            Blocker::OverLimit { needed, may_pass, .. } => Some((needed, may_pass)),
            other => panic!("{other}"),
        }
    }

    #[test]
    fn restored_memory_must_fit_limit() {
        assert_eq!(check(&[80, 80], false), None);
        assert_eq!(check(&[178, 1], false), None);
        assert_eq!(check(&[81, 81], false), Some((202, false)));
    }

    #[test]
    fn only_a_single_young_fork_is_waited_for() {
        assert_eq!(check(&[120, 120, 1], true), Some((281, true)));
        assert_eq!(check(&[70, 70, 70], true), Some((250, false)));
        assert_eq!(check(&[120, 120, 120], true), Some((400, false)));
    }
}
