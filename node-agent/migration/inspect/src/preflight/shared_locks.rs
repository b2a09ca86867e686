//! Finds file locks on shared paths. The source holds its locks until the commit, so the target's
//! restore would wait for them. Releasing them earlier would let a third party take them.

use std::path::{Path, PathBuf};
use std::{fs, io};

use dray_fixups::locks::LockEntry;
use dray_linux::process::{descriptors, is_gone};
use dray_process::bounded;

use super::{Blocker, PreflightError, PreflightReport, facts, scan_repeatedly};
use crate::spec::DumpSpec;

/// Like [`find_shared_locks`], but ignores locks that a running container holds only briefly.
///
/// # Errors
/// Fails like [`find_shared_locks`], in any of the repeated scans.
pub fn confirm_shared_locks(
    spec: &DumpSpec,
    pids: &[i32],
    shared: &[PathBuf],
) -> Result<Vec<Blocker>, PreflightError> {
    let scan = || {
        Ok(PreflightReport {
            blockers: find_shared_locks(spec, pids, shared)?,
            ..Default::default()
        })
    };
    Ok(scan_repeatedly(scan)?.blockers)
}

/// Returns a blocker for each of `pids` that holds a lock in one of the `shared` mounts.
///
/// # Errors
/// Fails if the descriptors of a living process can't be read.
pub fn find_shared_locks(
    spec: &DumpSpec,
    pids: &[i32],
    shared: &[PathBuf],
) -> Result<Vec<Blocker>, PreflightError> {
    if shared.is_empty() {
        return Ok(Vec::new());
    }

    let mut blockers = Vec::new();
    for &pid in pids {
        let is_shared =
            |file: &Path| mount_of(spec, file).is_some_and(|mount| shared.contains(mount));
        match locked_file(pid, is_shared) {
            Ok(Some(path)) => {
                blockers.push(Blocker::SharedLock { process: facts::name(pid), path })
            }
            Ok(None) => {}
            Err(cause) => return Err(PreflightError::Init { init: spec.init, cause }),
        }
    }

    Ok(blockers)
}

/// Returns the innermost mount point above a file. A volume can be mounted inside a shared path.
fn mount_of<'a>(spec: &'a DumpSpec, file: &Path) -> Option<&'a PathBuf> {
    spec.mounts.iter().filter(|mount| file.starts_with(mount)).max()
}

fn locked_file(pid: i32, is_wanted: impl Fn(&Path) -> bool) -> io::Result<Option<PathBuf>> {
    for fd in descriptors(pid, is_wanted)? {
        let info = match bounded::read_to_string(format!("/proc/{pid}/fdinfo/{fd}")) {
            Err(cause) if is_gone(&cause) => continue,
            info => info?,
        };

        if LockEntry::parse_fdinfo(&info).next().is_some()
            && let Ok(path) = fs::read_link(format!("/proc/{pid}/fd/{fd}"))
        {
            return Ok(Some(path));
        }
    }

    Ok(None)
}
