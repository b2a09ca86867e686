//! Lets two nodes on one kernel migrate a container by sharing its mounts, since two mounts there
//! can't have the same device number.
//!
//! From the dump until the commit or abort, the frozen original and its copy have the same files
//! open:
//!
//! - The original keeps its **locks**. The copy takes them after the commit, once the original is
//!   dead.
//! - CRIU binds **Unix sockets** again, which would unlink the original's. So those are *parked*
//!   under another name, and renamed back in a rollback.
//! - A **permit** file allows the restore. The target locks it while CRIU changes files, and a
//!   rollback locks and removes it first. So no restore touches the files of a running original.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use dray_migration::pages::MemfdOrigin;
use dray_migration::verify::bound_sockets;
use rustix::fs::{AtFlags, renameat, unlinkat};
use serde::{Deserialize, Serialize};

use crate::bundle::Bundle;
use crate::overlay::as_owner;

/// How long a killed original is awaited. After that, its copy keeps trying to take the locks. An
/// exit normally takes milliseconds, and the copy is frozen meanwhile.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Short, because the copy stays frozen until it has the original's locks.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The handover of a frozen container, as its permit records it. Each step can be repeated after a
/// crash.
#[derive(Debug, Serialize, Deserialize)]
pub struct Handover {
    bundle: Bundle,
    /// The host PID of the container's init.
    init: i32,
    /// What the names of parked sockets end with. It is random, so that no other file has such a
    /// name.
    suffix: String,
}

impl Handover {
    /// Returns the path of the file that exists from [`Self::begin`] until the handover has ended.
    #[must_use]
    pub fn permit(writable_dir: &Path) -> PathBuf {
        writable_dir.join("handover")
    }

    /// Allows the target to restore a container, which must have been dumped.
    ///
    /// # Errors
    /// Fails if the permit can't be read or written, or the sockets can't be listed or parked. In
    /// the latter case the permit exists, and [`Self::roll_back`] undoes the renames.
    pub fn begin(bundle: Bundle, init: i32) -> io::Result<()> {
        let handover = match Self::of(&Self::permit(&bundle.writable_dir))? {
            // Sockets may already be parked under its suffix, and the target may hold its lock.
            Some(begun) if begun.init == init => begun,
            _ => Self::write_permit(bundle, init)?,
        };

        for (dir, name) in handover.sockets()? {
            if handover.unparked(&name).is_some() {
                continue;
            }

            let mut parked = name.clone();
            parked.push(&handover.suffix);
            as_owner(handover.bundle.root_id(), || renameat(&dir, &name, &dir, &parked))?;
        }
        Ok(())
    }

    /// Returns the handover that a permit is for, or `None` if that has ended or never begun.
    ///
    /// # Errors
    /// Fails if the permit exists but can't be read or parsed.
    pub fn of(permit: &Path) -> io::Result<Option<Self>> {
        match fs::read(permit) {
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
            read => Ok(Some(serde_json::from_slice(&read?)?)),
        }
    }

    /// Keeps a handover from being rolled back while the returned file is open.
    ///
    /// # Errors
    /// Fails if the permit is gone or locked.
    pub fn lock(permit: &Path) -> io::Result<File> {
        let permit = File::open(permit)?;
        permit.try_lock()?;
        if permit.metadata()?.nlink() == 0 {
            Err(io::ErrorKind::NotFound.into())
        } else {
            Ok(permit)
        }
    }

    /// Takes the container's files back, so that it can be thawed.
    ///
    /// # Errors
    /// Fails with `WouldBlock` while the target is changing files.
    pub fn roll_back(&self) -> io::Result<()> {
        let _locked = Self::lock(&self.own_permit())?;

        for (dir, parked) in self.sockets()? {
            if let Some(name) = self.unparked(&parked) {
                as_owner(self.bundle.root_id(), || renameat(&dir, &parked, &dir, name))?;
            }
        }
        self.remove_stand_ins()?;
        fs::remove_file(self.own_permit())
    }

    /// Removes the parked sockets of a container that will never run again.
    ///
    /// # Errors
    /// Fails if the container's sockets can't be listed, or at the first that can't be removed.
    pub fn remove_parked_sockets(&self) -> io::Result<()> {
        for (dir, name) in self.sockets()? {
            if self.unparked(&name).is_some() {
                as_owner(self.bundle.root_id(), || unlinkat(&dir, &name, AtFlags::empty()))?;
            }
        }
        Ok(())
    }

    /// Kills the original after the commit, which releases its locks, and ends the handover.
    ///
    /// # Errors
    /// Fails if the cgroup can't be killed or read, or the permit can't be removed. An original
    /// that hasn't exited after 1 s is no error.
    pub fn release_locks(&self) -> io::Result<()> {
        self.bundle.cgroup.kill_all().map_err(io::Error::other)?;

        let deadline = Instant::now() + EXIT_TIMEOUT;
        while !self.bundle.cgroup.pids().map_err(io::Error::other)?.is_empty()
            && Instant::now() < deadline
        {
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
        fs::remove_file(self.own_permit())
    }

    fn write_permit(bundle: Bundle, init: i32) -> io::Result<Self> {
        let suffix = format!(".dray-{:x}", RandomState::new().hash_one(init));
        let handover = Self { bundle, init, suffix };
        dray_host::file::replace_file(&handover.own_permit(), &serde_json::to_vec(&handover)?)?;
        Ok(handover)
    }

    /// Removes the names that the target has given to its copies of deleted files.
    fn remove_stand_ins(&self) -> io::Result<()> {
        for filesystem in self.bundle.filesystems() {
            for entry in fs::read_dir(&filesystem.files)?.flatten() {
                if entry
                    .file_name()
                    .as_bytes()
                    .starts_with(MemfdOrigin::TEMPORARY_NAME_PREFIX.as_bytes())
                {
                    // The container must be thawed even if it has put a directory there.
                    let path = filesystem.mount.join(entry.file_name());
                    if let Err(error) = fs::remove_file(&path) {
                        tracing::warn!(?path, "failed to remove a stand-in file: {error}");
                    }
                }
            }
        }
        Ok(())
    }

    fn own_permit(&self) -> PathBuf {
        Self::permit(&self.bundle.writable_dir)
    }

    fn sockets(&self) -> io::Result<Vec<(OwnedFd, OsString)>> {
        bound_sockets(self.init, &self.bundle.cgroup.pids().map_err(io::Error::other)?)
    }

    fn unparked<'a>(&self, name: &'a OsStr) -> Option<&'a OsStr> {
        name.as_bytes().strip_suffix(self.suffix.as_bytes()).map(OsStr::from_bytes)
    }
}
