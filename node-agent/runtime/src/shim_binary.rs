//! The binary that shims and helpers re-exec, opened through a private read-only mount.
//!
//! A container without a user namespace runs as host root. Without the read-only mount, it could overwrite
//! the binary through `/proc/<pid>/exe` of a process that is entering the container (CVE-2019-5736).

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags};
use rustix::mount::{OpenTreeFlags, open_tree};
use thiserror::Error;

use crate::sys::{MountAttr, MountDepth, mount_setattr};

/// An open descriptor of the shim binary, unaffected by later changes to its path.
#[derive(Debug)]
pub(crate) struct ShimBinary {
    fd: OwnedFd,
}

/// An error from opening the shim binary.
#[derive(Debug, Error)]
#[error("failed to open shim binary {path}")]
pub struct ShimBinaryError {
    path: PathBuf,
    #[source]
    cause: io::Error,
}

impl ShimBinary {
    /// Opens `path` through a private read-only mount, or directly if mounting is not permitted.
    pub(crate) fn open(path: &Path) -> Result<Self, ShimBinaryError> {
        let plain = || rustix::fs::openat(CWD, path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
        match read_only_mount(path) {
            Ok(fd) => Ok(Self { fd }),
            Err(_not_privileged) => plain()
                .map(|fd| Self { fd })
                .map_err(|cause| ShimBinaryError { path: path.to_owned(), cause: cause.into() }),
        }
    }
}

impl AsRawFd for ShimBinary {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

fn read_only_mount(path: &Path) -> io::Result<OwnedFd> {
    let fd = open_tree(CWD, path, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
    let attr = MountAttr { set: libc::MOUNT_ATTR_RDONLY, ..MountAttr::default() };
    mount_setattr(fd.as_fd(), attr, MountDepth::One)?;
    Ok(fd)
}
