//! The binary that shims and helpers re-exec, opened through a private read-only mount.
//!
//! A container without a user namespace runs as host root. Without the read-only mount, it could
//! overwrite the binary through `/proc/<pid>/exe` of a process that is entering the container
//! (CVE-2019-5736).

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;
use std::process::Command;

use dray_linux::error::{OsContext, OsError};
use rustix::fs::{CWD, Mode, OFlags};
use rustix::mount::{OpenTreeFlags, open_tree};

use crate::sys::{MountAttr, MountDepth, mount_setattr};

/// An open descriptor of the shim binary, unaffected by later changes to its path.
#[derive(Debug)]
pub(crate) struct ShimBinary {
    fd: OwnedFd,
}

impl ShimBinary {
    /// Opens `path` through a private read-only mount, or directly if mounting is not permitted.
    pub(crate) fn open(path: &Path) -> Result<Self, OsError> {
        let plain = |_not_privileged| {
            rustix::fs::openat(CWD, path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())
        };
        Ok(Self {
            fd: read_only_mount(path).or_else(plain).path_context("open shim binary", path)?,
        })
    }

    /// Builds the command that runs the binary in one of the roles that [`crate::dispatch`] knows.
    pub(crate) fn command(&self, role: &str) -> Command {
        let mut command = Command::new(format!("/proc/self/fd/{}", self.fd.as_raw_fd()));
        command.arg(role).current_dir("/");
        command
    }
}

fn read_only_mount(path: &Path) -> io::Result<OwnedFd> {
    let fd =
        open_tree(CWD, path, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
    let attr = MountAttr { set: libc::MOUNT_ATTR_RDONLY, ..MountAttr::default() };
    mount_setattr(fd.as_fd(), attr, MountDepth::One)?;
    Ok(fd)
}
