//! Mounts a container's overlayfs root: read-only image layers with one writable directory on top.

use std::env::set_current_dir;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;

use caps::CapSet;
use dray_linux::error::{OsContext, OsError};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{Gid, Uid, setfsgid, setfsuid};
use rustix::fs::CWD;
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, fsconfig_create,
    fsconfig_set_string, fsmount, fsopen, move_mount,
};
use thiserror::Error;

use crate::namespaces::unshare_mounts;

/// Overlayfs options that keep an upper directory valid on another node with the same image layers.
/// A renamed directory of the image records its old path (`redirect_dir`). With `xino`, all files
/// have the overlay's device number, and an inode number that combines their layer and their inode
/// in it.
const PORTABLE_OPTIONS: [(&str, &str); 4] =
    [("index", "off"), ("xino", "on"), ("metacopy", "off"), ("redirect_dir", "on")];

/// Maximum length of a mount option value that the kernel accepts.
const OPTION_BYTES_MAX: usize = 255;

/// The layers of an overlayfs mount.
#[derive(Debug)]
pub(crate) struct Overlay {
    /// The container image's read-only layers, lowest first.
    pub layers: Vec<Layer>,
    /// The directory that contains the overlayfs `upper` and `work` directories.
    pub writable: Layer,
    /// The host UID and GID of the container's root user.
    pub owner: u32,
}

/// An overlayfs layer's directory and a detached, idmapped mount of it.
#[derive(Debug)]
pub(crate) struct Layer {
    pub path: PathBuf,
    pub mount: OwnedFd,
}

/// An error from mounting the overlayfs root.
#[derive(Debug, Error)]
pub(crate) enum OverlayError {
    #[error("cannot mount the root filesystem: the container image has no layers")]
    NoLayers,
    #[error("mounting an image with {0} layers requires Linux 6.7 or later")]
    TooManyLayers(usize),
    #[error("failed to mount the overlayfs root")]
    Mount(#[from] OsError),
}

impl Layer {
    fn attach(&self) -> Result<(), Errno> {
        move_mount(&self.mount, "", CWD, &self.path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
    }
}

impl Overlay {
    /// Creates the overlayfs as a detached mount. The calling thread must exit afterwards.
    pub(crate) fn mount(&self) -> Result<OwnedFd, OverlayError> {
        if self.layers.is_empty() {
            return Err(OverlayError::NoLayers);
        }

        unshare(CloneFlags::CLONE_FS).context("unshare the working directory")?;
        match self.mount_with(Self::add_layers_individually) {
            Err(OverlayError::Mount(error)) if error.cause.raw_os_error() == Some(libc::EINVAL) => {
                self.mount_on_older_kernel()
            }
            mounted => mounted,
        }
    }

    /// Mounts the overlayfs on older kernels. Before Linux 6.15, layers must be attached in the
    /// caller's mount namespace. Before 6.7, they cannot be added one at a time.
    ///
    /// The layers are attached over their own directories in the thread's mount namespace. The
    /// overlay keeps its own clones of those mounts.
    fn mount_on_older_kernel(&self) -> Result<OwnedFd, OverlayError> {
        unshare_mounts().context("create a mount namespace")?;
        for layer in self.layers.iter().chain([&self.writable]) {
            layer.attach().context("mount the image layers for overlayfs")?;
        }
        self.mount_with(Self::add_layers_joined)
    }

    fn mount_with(
        &self,
        name_layers: impl FnOnce(&Self, &OwnedFd) -> Result<(), OverlayError>,
    ) -> Result<OwnedFd, OverlayError> {
        let context = fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)
            .context("open the filesystem context (fsopen)")?;

        // Use paths relative to /proc/self/fd: they are short, and they can refer to detached
        // mounts.
        set_current_dir("/proc/self/fd").context("chdir to /proc/self/fd")?;
        name_layers(self, &context)?;
        self.create(&context)?;

        let mount =
            fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::MOUNT_ATTR_NODEV);
        Ok(mount.context("create the mount (fsmount)")?)
    }

    /// Adds each overlayfs layer with its own `lowerdir+` option (Linux 6.7). The kernel expects
    /// the highest layer first.
    fn add_layers_individually(&self, context: &OwnedFd) -> Result<(), OverlayError> {
        for layer in self.layers.iter().rev() {
            fsconfig_set_string(context, "lowerdir+", layer.mount.as_raw_fd().to_string())
                .context("add a layer")?;
        }
        Ok(())
    }

    /// Adds all overlayfs layers in a single `lowerdir` option.
    fn add_layers_joined(&self, context: &OwnedFd) -> Result<(), OverlayError> {
        let names: Vec<String> =
            self.layers.iter().rev().map(|layer| layer.mount.as_raw_fd().to_string()).collect();
        let names = names.join(":");
        if names.len() > OPTION_BYTES_MAX {
            return Err(OverlayError::TooManyLayers(self.layers.len()));
        }
        Ok(fsconfig_set_string(context, "lowerdir", names).context("set the layers")?)
    }

    fn create(&self, context: &OwnedFd) -> Result<(), OverlayError> {
        let writable = self.writable.mount.as_raw_fd();
        let set = |key, value: &str| {
            fsconfig_set_string(context, key, value).context(format_args!("set {key}"))
        };
        set("upperdir", &format!("{writable}/upper"))?;
        set("workdir", &format!("{writable}/work"))?;

        for (key, value) in PORTABLE_OPTIONS {
            set(key, value)?;
        }

        // With an idmap, host root is unmapped in the upper directory. Mount as the container's
        // root, or the kernel cannot create the work directory and silently makes the mount
        // read-only.
        Ok(as_owner(self.owner, || fsconfig_create(context)).context("create the superblock")?)
    }
}

/// Calls `act` with `owner` as this thread's UID and GID for files, and with all capabilities.
pub(crate) fn as_owner<T>(owner: u32, act: impl FnOnce() -> Result<T, Errno>) -> Result<T, Errno> {
    setfsgid(Gid::from_raw(owner));
    setfsuid(Uid::from_raw(owner));

    // Switching from UID 0 cleared some effective capabilities but kept the permitted set.
    let raised = caps::read(None, CapSet::Permitted)
        .and_then(|all| caps::set(None, CapSet::Effective, &all));
    let result = raised.map_err(|_| Errno::PERM).and_then(|()| act());

    setfsuid(Uid::from_raw(0));
    setfsgid(Gid::from_raw(0));
    result
}
