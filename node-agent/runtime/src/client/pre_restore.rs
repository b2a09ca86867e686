//! Gives a pre-restore its container: namespaces, mounts and a blank init, long before the freeze.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use dray_linux::error::OsContext;
use dray_linux::process::on_own_thread;
use dray_migration::locks::HeldLock;
use nix::sched::{CloneFlags, setns, unshare};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
use rustix::mount::{MoveMountFlags, move_mount};

use super::filesystems::refresh_overlay;
use super::{CreateError, Runtime};
use crate::bundle::Bundle;
use crate::namespaces::open_user_namespace;
use crate::protocol::{RequestError, ShimRequest};
use crate::rootfs::{self, MountSteps};

impl Runtime {
    /// Creates a blank init in a container that waits for its restore. Its mount points must have
    /// arrived.
    ///
    /// # Errors
    /// Fails if another mount lies inside a volume, the shim has no waiting restore or has an init
    /// already, or setting up the init fails.
    pub fn create_blank(&self, bundle: &Bundle) -> Result<(), CreateError> {
        ensure_volumes_are_leaves(bundle).context("leave out the volumes")?;

        let _setup = self.device_numbers.guard_setup();
        self.send_filesystems(bundle, &ShimRequest::CreateBlank)
    }

    /// Shows a container's root what has been written to its upper directory, except at paths in
    /// use.
    ///
    /// # Errors
    /// Fails if the root isn't mounted, or can't be remounted or have its access time set.
    pub fn refresh_root(&self, bundle: &Bundle) -> io::Result<()> {
        refresh_overlay(&bundle.root_dir())
    }

    /// Mounts the volumes in the namespace of a blank init, once they are complete.
    ///
    /// # Errors
    /// Fails if `init` has exited, a volume can't be prepared, or its mount point is missing or has
    /// a symlink in its path. The volumes attached before that stay mounted.
    pub fn attach_volumes(&self, bundle: &Bundle, init: i32) -> io::Result<()> {
        let userns = open_user_namespace(init).map_err(io::Error::other)?;
        let volumes =
            rootfs::prepare_volumes(bundle, Some(userns.as_fd())).map_err(io::Error::other)?;
        if volumes.mounts.is_empty() {
            return Ok(());
        }

        on_own_thread(|| enter_and_attach(init, &volumes))?
    }

    /// Kills what a pre-restore has built. CRIU can then restore the container.
    ///
    /// # Errors
    /// Fails if the shim can't be reached, the container isn't in the `Prepared` phase, or its
    /// processes can't be killed.
    pub fn discard_blank(&self, bundle: &Bundle) -> Result<(), RequestError> {
        self.container(&bundle.instance).request(&ShimRequest::DiscardBlank).map(drop)
    }

    /// Hands complete, frozen processes to their shim, which waits at
    /// [`crate::RestoreHook::PostRestore`]. [`crate::Container::take_locks`] gives them the `locks`
    /// later.
    ///
    /// # Errors
    /// Fails if the shim can't be reached, has no blank init, or can't reopen the container's log.
    pub fn adopt_pre_restored(
        &self,
        bundle: &Bundle,
        locks: Vec<HeldLock>,
    ) -> Result<(), RequestError> {
        self.container(&bundle.instance).request(&ShimRequest::AdoptBlank { locks }).map(drop)
    }
}

/// A volume that is mounted last would hide the mounts inside it.
fn ensure_volumes_are_leaves(bundle: &Bundle) -> io::Result<()> {
    let volumes = rootfs::volumes(bundle).map_err(io::Error::other)?;
    for mount in bundle.spec.mounts().iter().flatten() {
        let point = mount.destination();
        if !volumes.contains(point) && volumes.iter().any(|volume| point.starts_with(volume)) {
            return Err(io::Error::other(format!("{} is mounted inside one", point.display())));
        }
    }
    Ok(())
}

fn enter_and_attach(init: i32, volumes: &MountSteps) -> io::Result<()> {
    let namespace = File::open(format!("/proc/{init}/ns/mnt"))?;
    unshare(CloneFlags::CLONE_FS)?;
    setns(namespace, CloneFlags::CLONE_NEWNS)?;

    for (step, mount) in volumes.steps.iter().zip(&volumes.mounts) {
        attach_at(mount, &step.destination)?;
    }
    Ok(())
}

fn attach_at(mount: impl AsFd, path: &Path) -> io::Result<()> {
    let point = openat2(
        CWD,
        path,
        OFlags::PATH | OFlags::CLOEXEC,
        Mode::empty(),
        ResolveFlags::NO_SYMLINKS,
    )?;
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(move_mount(mount, "", point, "", flags)?)
}
