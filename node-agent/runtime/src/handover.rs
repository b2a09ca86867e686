//! Lets two nodes on one kernel migrate a container by sharing its mounts, since two mounts there
//! can't have the same device number.
//!
//! From the dump until the commit or abort, the frozen original and its copy have the same files open:
//!
//! - The original keeps its **locks**. The copy takes them after the commit, once the original is dead.
//! - CRIU binds **Unix sockets** anew, which would unlink the original's. So those are *parked* under
//!   another name, and renamed back in a rollback.
//! - A **permit** file allows the restore. The target locks it while CRIU changes files, and a rollback
//!   locks and removes it first. So no restore touches the files of a running original.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use container_checkpoint::verify::bound_sockets;
use rustix::fs::{AtFlags, renameat, unlinkat};

use crate::bundle::Bundle;
use crate::overlay::as_owner;

const PARKED_SUFFIX: &str = ".dray-parked";

/// The source's side of the handover of a frozen container. Each step can be repeated after a crash.
#[derive(Debug)]
pub struct Handover {
    pub bundle: Bundle,
    /// The host PID of the container's init.
    pub init: i32,
}

impl Handover {
    /// Returns the path of the file that exists from [`Self::begin`] until the handover has ended.
    #[must_use]
    pub fn permit(writable_dir: &Path) -> PathBuf {
        writable_dir.join("handover")
    }

    /// Allows the target to restore the container, which must have been dumped.
    pub fn begin(&self) -> io::Result<()> {
        dray_linux::file::replace_file(&Self::permit(&self.bundle.writable_dir), &[])?;

        for (dir, name) in self.sockets()? {
            let mut parked = name.clone();
            parked.push(PARKED_SUFFIX);
            as_owner(self.bundle.root_id(), || renameat(&dir, &name, &dir, &parked))?;
        }
        Ok(())
    }

    /// Takes the container's files back, so that it can be thawed.
    ///
    /// # Errors
    /// Fails with `WouldBlock` while the target's CRIU is at work.
    pub fn roll_back(&self) -> io::Result<()> {
        let permit = Self::permit(&self.bundle.writable_dir);
        let _locked = lock_permit(&permit)?;

        for (dir, parked) in self.sockets()? {
            if let Some(name) = unparked(&parked) {
                as_owner(self.bundle.root_id(), || renameat(&dir, &parked, &dir, name))?;
            }
        }
        fs::remove_file(permit)
    }

    /// Removes the parked sockets of a container that will never run again.
    pub fn remove_parked_sockets(&self) -> io::Result<()> {
        for (dir, name) in self.sockets()? {
            if unparked(&name).is_some() {
                as_owner(self.bundle.root_id(), || unlinkat(&dir, &name, AtFlags::empty()))?;
            }
        }
        Ok(())
    }

    fn sockets(&self) -> io::Result<Vec<(OwnedFd, OsString)>> {
        bound_sockets(self.init, &self.bundle.cgroup.pids().map_err(io::Error::other)?)
    }
}

/// Locks a permit that still exists.
pub(crate) fn lock_permit(path: &Path) -> io::Result<File> {
    let permit = File::open(path)?;
    permit.try_lock()?;
    if permit.metadata()?.nlink() == 0 { Err(io::ErrorKind::NotFound.into()) } else { Ok(permit) }
}

fn unparked(name: &OsStr) -> Option<&OsStr> {
    name.as_bytes().strip_suffix(PARKED_SUFFIX.as_bytes()).map(OsStr::from_bytes)
}
