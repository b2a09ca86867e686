//! Replaces a container's bind mounts of host directories with *shadows*: overlays that show the
//! same files, but keep every change to themselves.
//!
//! ```text
//! DIR/image                   an ext4 for the changes
//!    /files/0/{upper,work}    where that is mounted
//!    /shadows/0               the overlay of the first host directory
//! ```
//!
//! An overlay has inodes of its own, so its locks, FIFOs and sockets aren't the host directory's.
//! Opening a file for writing copies it, which keeps shared mappings apart too.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use dray_linux::error::{OsContext, OsError};
use dray_linux::mount::{attach, remove_mount};
use dray_linux::process::on_own_thread;
use dray_volume::LayerDisk;

use super::{CreateError, Runtime};
use crate::bundle::Bundle;
use crate::mounts::BindOptions;
use crate::namespaces::idmap_namespace;
use crate::overlay::{Layer, Overlay};
use crate::removal::remove_tree;
use crate::rootfs::{RootfsError, bind, create_dir, idmapped};

/// The mount option that asks for an idmapped mount.
const IDMAP: &str = "idmap";

impl Runtime {
    /// Mounts a shadow of each of `host_dirs` in `dir`, and makes `bundle` use it. The changes may
    /// take `limit_bytes`.
    ///
    /// # Errors
    /// Fails if the file system for the changes can't be created, or a mount fails. The mounts made
    /// so far remain until [`Runtime::remove_shadows`].
    pub fn shadow_host_dirs(
        &self,
        bundle: &mut Bundle,
        host_dirs: &[PathBuf],
        dir: &Path,
        limit_bytes: u64,
    ) -> Result<(), CreateError> {
        create_dir(dir, 0o700)?;
        // The source of a bind mount may contain no symlink.
        let dir = dir.canonicalize().path_context("resolve", dir)?;
        let changes = LayerDisk::at(&dir);
        changes.create_writable(bundle.writable_bytes)?;
        changes.limit(limit_bytes).map_err(dray_volume::CreateError::from)?;

        let _setup = self.device_numbers.guard_setup();
        let mounted = replace_mounts(bundle, host_dirs, &dir).map_err(io::Error::other);
        Ok(mounted.context("mount private copies of the host paths")?)
    }

    /// Unmounts and deletes what [`Runtime::shadow_host_dirs`] has created in `dir`, if anything.
    ///
    /// # Errors
    /// Fails at the first mount or file that can't be removed. The call can be retried.
    pub fn remove_shadows(&self, dir: &Path) -> Result<(), OsError> {
        for shadow in fs::read_dir(dir.join("shadows")).into_iter().flatten() {
            let shadow = shadow.path_context("list", dir)?.path();
            remove_mount(&shadow).path_context("unmount", &shadow)?;
        }

        let changes = LayerDisk::at(dir).files();
        remove_mount(&changes).path_context("unmount", &changes)?;
        remove_tree(dir).path_context("remove", dir)
    }
}

fn replace_mounts(
    bundle: &mut Bundle,
    host_dirs: &[PathBuf],
    dir: &Path,
) -> Result<(), RootfsError> {
    let userns = bundle.idmap.map(idmap_namespace).transpose()?;
    let owner = bundle.root_id();

    for (index, mount) in bundle.spec.mounts_mut().iter_mut().flatten().enumerate() {
        let Some(host_dir) = mount.source().clone().filter(|source| host_dirs.contains(source))
        else {
            continue;
        };

        // An overlay can't be idmapped, but its layers can.
        let options = mount.options_mut().get_or_insert_default();
        let is_idmapped = options.extract_if(.., |option| *option == IDMAP).count() > 0;
        let layers_userns = if is_idmapped { userns.as_ref().map(AsFd::as_fd) } else { None };

        let changes = LayerDisk::at(dir).files().join(index.to_string());
        let overlay = on_own_thread(|| create_shadow(&host_dir, &changes, layers_userns, owner))
            .context("start a thread")??;
        let shadow = dir.join("shadows").join(index.to_string());
        attach(overlay, &shadow).path_context("mount", &shadow)?;
        mount.set_source(Some(shadow));
    }

    Ok(())
}

/// Creates the detached overlay of one host directory. The calling thread must exit afterwards.
fn create_shadow(
    host_dir: &Path,
    changes: &Path,
    userns: Option<BorrowedFd<'_>>,
    owner: u32,
) -> Result<OwnedFd, RootfsError> {
    let upper = changes.join("upper");
    create_dir(&upper, 0o700)?;
    create_dir(&changes.join("work"), 0o700)?;

    // An overlay's root has the owner and mode of its upper directory.
    let original = fs::metadata(host_dir).path_context("stat", host_dir)?;
    chown(&upper, Some(original.uid()), Some(original.gid()))
        .and_then(|()| fs::set_permissions(&upper, original.permissions()))
        .path_context("set the owner and mode of", &upper)?;

    let options = BindOptions { no_symlinks: true, ..BindOptions::default() };
    let lower = bind(host_dir, options, idmapped(libc::MOUNT_ATTR_RDONLY, userns))?;
    let writable = bind(changes, options, idmapped(0, userns))?;
    let overlay = Overlay {
        layers: vec![Layer { path: host_dir.to_owned(), mount: lower }],
        writable: Layer { path: changes.to_owned(), mount: writable },
        owner,
    };
    Ok(overlay.mount()?)
}
