//! The final preflight check, run right after a container is frozen.
//!
//! The check adds to the freeze time, so it covers only short-lived blockers that CRIU wouldn't
//! reject immediately: an `exec` process, a shared address space, a cgroup that the container has
//! frozen, a zombie beside a chrooted init, and a fork whose copy wouldn't fit the memory limit.

use dray_fixups::cgroups;
use dray_linux::error::OsContext;
use dray_memory::dirty::process::sharing_address_space;
use dray_process::freezer::{Freezer, FreezerError};
use procfs::FromRead as _;
use procfs::process::Stat;

use super::report::{Blocker, ProcessCondition};
use super::{check_memory_limit, facts, zombies};

/// Returns the reason, if any, why CRIU must not dump a frozen container right now.
///
/// # Errors
/// Fails if the container's processes can't be listed.
pub fn inspect_frozen(init: i32, freezer: &Freezer) -> Result<Option<Blocker>, FreezerError> {
    let pids = freezer.pids()?;
    // Apart from init, only a process started by `exec` has a parent outside the container.
    let is_exec_process = |pid: &&i32| {
        **pid != init
            && Stat::from_file(format!("/proc/{pid}/stat"))
                .is_ok_and(|stat| !pids.contains(&stat.ppid))
    };
    if let Some(pid) = pids.iter().find(is_exec_process) {
        return Ok(Some(Blocker::Entered { process: facts::name(*pid) }));
    }

    if let Some(blocker) = inspect_cgroups_and_zombies(init, freezer)? {
        return Ok(Some(blocker));
    }

    if let Some(blocker) =
        check_memory_limit(init, freezer).context("read the container's memory usage")?
    {
        return Ok(Some(blocker));
    }

    // Any one of the processes that share an address space will do for the message.
    let sharer = sharing_address_space(&pids).pop_last();
    let condition = ProcessCondition::SharedMemory;
    Ok(sharer.map(|pid| Blocker::Process { process: facts::name(pid), condition }))
}

/// The part of [`inspect_frozen`] that protects CRIU from the container. It must be repeated once
/// CRIU has stopped all threads, because a frozen process can still be killed, or finish a system
/// call.
///
/// # Errors
/// Fails if the container's processes can't be listed.
pub fn inspect_cgroups_and_zombies(
    init: i32,
    freezer: &Freezer,
) -> Result<Option<Blocker>, FreezerError> {
    let file = cgroups::unsupported(freezer).context("read the container's cgroups")?;
    let has_zombies =
        || !freezer.pids().is_ok_and(|pids| zombies::children_of(pids.into_iter()).is_empty());
    Ok(file
        .map(|file| Blocker::Cgroup { file })
        .or_else(|| zombies::chroot_blocker(init, has_zombies)))
}
