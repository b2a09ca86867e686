//! Mounts and removes the file systems that belong to one container: its root and its tmpfs mounts.
//!
//! ```text
//! WRITABLE_DIR/image                 the writable layer, an ext4
//!             /files/{upper,work}    where that is mounted
//!             /root                  the overlay of the image's layers and `upper`
//!             /tmpfs-1, ...
//! ```
//!
//! They are mounted in the caller's namespace, and the container gets bind mounts. So a migration
//! reads and writes them without resolving a path in the container, and their device numbers are
//! released only here.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use dray_linux::error::{OsContext, OsError};
use dray_linux::inodes::{FIRST_CONTAINER_INODE, skip_reserved_inodes};
use dray_linux::mount::{attach, is_mount_point, link_across_mounts, remove_mount};
use dray_linux::process::on_own_thread;
use dray_volume::LayerDisk;
use nix::sched::{CloneFlags, setns, unshare};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, syncfs, utimensat};
use rustix::mount::{FsPickFlags, fsconfig_reconfigure, fspick};

use super::{CreateError, Runtime};
use crate::bundle::Bundle;
use crate::handover::Handover;
use crate::id::InstanceId;
use crate::namespaces::idmap_namespace;
use crate::protocol::ShimRequest;
use crate::rootfs::{self, RootfsError, clone_mount, create_dir};

impl Runtime {
    /// Mounts the empty file systems of a container that waits for its restore. They get the device
    /// numbers `minors`, in the order of [`Bundle::filesystems`], unless those are taken.
    ///
    /// The caller fills them, the root through its upper directory, and then calls
    /// [`Runtime::complete_filesystems`].
    ///
    /// # Errors
    /// Fails if the writable layer can't be created, a mount fails, or the shim has no prepared
    /// restore. The mounts made so far remain until [`Runtime::delete`].
    pub fn mount_for_restore(&self, bundle: &Bundle, minors: &[u32]) -> Result<(), CreateError> {
        create_layer(bundle)?;
        self.mount_filesystems(bundle, minors)?;
        self.send_filesystems(bundle, &ShimRequest::Stage { permit: None })
    }

    /// Gives a container that waits for its restore the very mounts of its original ([`Handover`]).
    /// Those are in `writable_dir`, in the mount namespace of the process `owner`.
    ///
    /// # Errors
    /// Fails if `owner` has exited, its mounts can't be cloned or attached, the writable layer's
    /// image can't be linked, or the shim has no prepared restore.
    pub fn take_over_filesystems(
        &self,
        bundle: &Bundle,
        owner: u32,
        writable_dir: &Path,
    ) -> Result<(), CreateError> {
        let original = Bundle { writable_dir: writable_dir.to_owned(), ..bundle.clone() };
        // Cloning enters the owner's mount namespace, so it gets a thread of its own.
        let mounts = on_own_thread(|| clone_mounts_of(owner, &mount_points(&original)))
            .context("start a thread")??;

        create_dir(&bundle.writable_dir, 0o700)?;
        // Make this bundle's directory look as if the mounts had been created here: with a hard
        // link to the writable layer's disk image, and each mount at its usual place.
        let image = original.writable_layer().image();
        link_across_mounts(&image, &bundle.writable_layer().image())
            .path_context("link", &image)?;
        for (mount, dir) in mounts.iter().zip(mount_points(bundle)) {
            attach(mount, &dir).path_context("mount", &dir)?;
        }

        // The shim has its own mount namespace, so it must be sent the mounts. The permit is the
        // file that is locked to keep the original's node from taking the mounts back.
        self.send_filesystems(
            bundle,
            &ShimRequest::Stage { permit: Some(Handover::permit(writable_dir)) },
        )
    }

    /// Shows a waiting container's root what has been written to its upper directory, and enforces
    /// its size limit. Until then there is spare space, so that a full layer fits.
    ///
    /// # Errors
    /// `Os` if the root can't be remounted, and `Layer` if the writable layer's inode numbering or
    /// size limit can't be set.
    pub fn complete_filesystems(&self, bundle: &Bundle) -> Result<(), CreateError> {
        let root = bundle.root_dir();
        refresh_overlay(&root).path_context("refresh", &root)?;
        open_writable_layer(bundle)
    }

    /// Frees the memory that a container's tmpfs mounts hold, if the container has exited.
    ///
    /// # Errors
    /// Fails if the container's state is unreadable, or at the first tmpfs that can't be unmounted.
    pub fn free_tmpfs_mounts(&self, instance: &InstanceId) -> Result<(), OsError> {
        let filesystems =
            self.bundle(instance).map(|bundle| bundle.filesystems()).unwrap_or_default();

        for tmpfs in filesystems.iter().filter(|filesystem| !filesystem.is_root()) {
            if std::fs::read_dir(&tmpfs.mount).is_ok_and(|mut files| files.next().is_some()) {
                // This also keeps a restart from mounting a new tmpfs there after the check.
                let _chooser = self.device_numbers.chooser();
                if self.last_state(instance)?.is_some_and(|state| state.exit.is_some()) {
                    remove_mount(&tmpfs.mount).path_context("unmount", &tmpfs.mount)?;
                }
            }
        }
        Ok(())
    }

    /// Deletes all files of a container whose shim has exited.
    ///
    /// # Errors
    /// Fails at the first mount or file that can't be removed. The call can be retried.
    pub fn remove_filesystems(&self, bundle: &Bundle) -> Result<(), OsError> {
        self.unmount_all_but_layer(bundle)?;

        let layer = bundle.writable_layer();
        layer.unmount().map_err(io::Error::other).context("remove the writable layer")?;
        match std::fs::remove_file(layer.image()) {
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.path_context("remove", layer.image()),
        }
    }

    pub(super) fn unmount_all_but_layer(&self, bundle: &Bundle) -> Result<(), OsError> {
        for filesystem in bundle.filesystems() {
            self.release(&filesystem.mount)?;
        }
        for private in bundle.layers.iter().filter(|layer| layer.starts_with(&bundle.writable_dir))
        {
            remove_mount(private).path_context("unmount", private)?;
        }
        Ok(())
    }

    /// Mounts the file systems of a container that starts from its image.
    pub(super) fn mount_for_start(&self, bundle: &Bundle) -> Result<(), CreateError> {
        if !self.take_kept_layer(bundle)? {
            create_layer(bundle)?;
        }
        self.mount_filesystems(bundle, &bundle.device_minors)?;

        for tmpfs in bundle.filesystems().iter().filter(|filesystem| !filesystem.is_root()) {
            skip_reserved_inodes(&tmpfs.mount).path_context("create a file in", &tmpfs.mount)?;
        }
        open_writable_layer(bundle)
    }

    /// Mounts the root of a container that exited before the last reboot.
    pub(crate) fn ensure_root(&self, bundle: &Bundle) -> io::Result<()> {
        let lock = File::open(&bundle.writable_dir)?;
        bundle.writable_layer().ensure_writable().map_err(io::Error::other)?;
        for layer in bundle.layers.iter().filter_map(|files| LayerDisk::with_files(files)) {
            layer.ensure_read_only().map_err(io::Error::other)?;
        }

        lock.lock()?;
        if is_mount_point(&bundle.root_dir()) {
            return Ok(());
        }

        let userns = bundle.idmap.map(idmap_namespace).transpose().map_err(io::Error::other)?;
        let _setup = self.device_numbers.guard_setup();
        attach(
            create_overlay(bundle, userns.as_ref()).map_err(io::Error::other)?,
            &bundle.root_dir(),
        )
    }

    /// Gives a waiting shim, which has its own mount namespace, the container's file systems.
    pub(super) fn send_filesystems(
        &self,
        bundle: &Bundle,
        request: &ShimRequest,
    ) -> Result<(), CreateError> {
        let mut mounts = Vec::new();
        for filesystem in bundle.filesystems() {
            mounts.push(clone_mount(&filesystem.mount)?);
        }

        let fds: Vec<_> = mounts.iter().map(AsFd::as_fd).collect();
        self.container(&bundle.instance).request_with(request, &fds)?;
        Ok(())
    }

    fn mount_filesystems(&self, bundle: &Bundle, minors: &[u32]) -> Result<(), CreateError> {
        let mounted = self.mount_all(bundle, minors).map_err(io::Error::other);
        Ok(mounted.context("mount the container's file systems")?)
    }

    fn mount_all(&self, bundle: &Bundle, minors: &[u32]) -> Result<(), RootfsError> {
        let userns = bundle.idmap.map(idmap_namespace).transpose()?;
        let mut chooser = self.device_numbers.chooser();

        for (index, filesystem) in bundle.filesystems().iter().enumerate() {
            let mount = chooser.create(minors, index, || match &filesystem.tmpfs {
                Some(plan) => {
                    rootfs::tmpfs(&plan.destination, &plan.data, plan.attributes, bundle.root_id())
                }
                None => create_overlay(bundle, userns.as_ref()),
            })?;
            attach(mount, &filesystem.mount).path_context("mount", &filesystem.mount)?;
        }
        Ok(())
    }

    /// Unmounts a file system, and takes its device number back.
    fn release(&self, mount: &Path) -> Result<(), OsError> {
        if !mount.exists() {
            return Ok(());
        }
        if is_mount_point(mount) {
            // Unmounting would flush the files too, but while other containers wait for their
            // numbers.
            if let Err(error) = File::open(mount).and_then(|root| Ok(syncfs(root)?)) {
                tracing::debug!(
                    ?mount,
                    "failed to flush a file system before its removal: {error}"
                );
            }
        }

        let _chooser = self.device_numbers.chooser();
        remove_mount(mount).path_context("unmount", mount)
    }
}

fn create_layer(bundle: &Bundle) -> Result<(), CreateError> {
    create_dir(&bundle.writable_dir, 0o700)?;
    Ok(bundle.writable_layer().create_writable(bundle.writable_bytes)?)
}

fn open_writable_layer(bundle: &Bundle) -> Result<(), CreateError> {
    let layer = bundle.writable_layer();
    let opened =
        layer.number_from(FIRST_CONTAINER_INODE).and_then(|()| layer.limit(bundle.writable_bytes));
    Ok(opened.map_err(dray_volume::CreateError::from)?)
}

/// Mounts an overlay on a thread of its own, whose directory, credentials and namespace that
/// changes.
fn create_overlay(bundle: &Bundle, userns: Option<&OwnedFd>) -> Result<OwnedFd, RootfsError> {
    on_own_thread(|| rootfs::overlay(bundle, userns.map(AsFd::as_fd))).context("start a thread")?
}

fn mount_points(bundle: &Bundle) -> Vec<PathBuf> {
    bundle
        .filesystems()
        .into_iter()
        .map(|own| own.mount)
        .chain([bundle.writable_layer().files()])
        .collect()
}

/// Moves this thread into the mount namespace of `owner`, from where alone its mounts can be
/// copied.
fn clone_mounts_of(owner: u32, paths: &[PathBuf]) -> Result<Vec<OwnedFd>, OsError> {
    let namespace =
        File::open(format!("/proc/{owner}/ns/mnt")).context("open the source's mount namespace")?;
    unshare(CloneFlags::CLONE_FS)
        .and_then(|()| setns(namespace, CloneFlags::CLONE_NEWNS))
        .context("enter the source's mount namespace")?;

    paths.iter().map(|path| clone_mount(path)).collect()
}

/// Makes an unused overlay forget what it knows of its layers, as if it had just been mounted.
pub(super) fn refresh_overlay(root: &Path) -> io::Result<()> {
    // A remount drops all cached names, such as those that a `find` on the node has looked up.
    fsconfig_reconfigure(fspick(CWD, root, FsPickFlags::FSPICK_CLOEXEC)?)?;

    // The root stays cached. Any change makes overlayfs read its owner and mode again.
    let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
    let times = Timestamps { last_access: time(UTIME_NOW), last_modification: time(UTIME_OMIT) };
    Ok(utimensat(CWD, root, &times, AtFlags::empty())?)
}
