//! The final preflight check, run right after a container is frozen.
//!
//! The check adds to the freeze time, so it covers only short-lived blockers that CRIU wouldn't reject
//! immediately: an `exec` process, a shared address space and an open SQLite database.

use std::fs;

use procfs::FromRead as _;
use procfs::process::Stat;

use super::report::{Blocker, ProcessCondition};
use super::{database, facts};
use checkpoint_memory::dirty::process::sharing_address_space;
use checkpoint_process::freezer::{Freezer, FreezerError};

/// Returns the reason, if any, why CRIU must not dump a frozen container right now.
///
/// # Errors
/// Fails if the container's processes can't be listed.
pub fn inspect_frozen(init: i32, freezer: &Freezer) -> Result<Option<Blocker>, FreezerError> {
    let pids = freezer.pids()?;
    let has_entered = |pid: &&i32| {
        **pid != init
            && Stat::from_file(format!("/proc/{pid}/stat")).is_ok_and(|stat| !pids.contains(&stat.ppid))
    };
    if let Some(pid) = pids.iter().find(has_entered) {
        return Ok(Some(Blocker::Entered { process: facts::name(*pid) }));
    }
    let shares = sharing_address_space(&pids).pop_last().map(|pid| (pid, ProcessCondition::SharedMemory));
    let found = shares.or_else(|| pids.iter().find_map(|pid| Some((*pid, open_database(*pid)?))));
    Ok(found.map(|(pid, condition)| Blocker::Process { process: facts::name(pid), condition }))
}

fn open_database(pid: i32) -> Option<ProcessCondition> {
    fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten().find_map(|entry| {
        let (fd, path) = (entry.file_name().to_str()?.parse().ok()?, entry.path());
        let is_database = database::would_break(pid, fd, &fs::metadata(&path).ok()?);
        is_database.then(|| ProcessCondition::Database(fs::read_link(path).unwrap_or_default()))
    })
}
