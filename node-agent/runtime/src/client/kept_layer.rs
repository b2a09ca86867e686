//! Hands a container's writable layer on to the container that replaces it.
//!
//! Between the two, the layer stays mounted in a directory of its own. One rename moves it there,
//! and one moves it back, so a crash at any point leaves it whole.

use std::fs;
use std::io;
use std::path::PathBuf;

use dray_linux::error::{OsContext, OsError};
use dray_linux::inodes::LOWEST_INODE;
use dray_volume::LayerDisk;

use super::{CreateError, Runtime};
use crate::bundle::Bundle;
use crate::id::InstanceId;

impl Runtime {
    /// Removes the file systems of a container whose shim has exited, but keeps its writable layer
    /// if that is intact.
    pub(super) fn set_layer_aside(&self, bundle: &Bundle) -> Result<(), OsError> {
        let layer = bundle.writable_layer();
        if !layer.image().exists() {
            return self.remove_filesystems(bundle);
        }
        // A layer isn't mounted after a reboot.
        if !matches!(layer.ensure_writable().and_then(|()| layer.has_failed()), Ok(false)) {
            tracing::warn!(instance = %bundle.instance, "discarding a damaged writable layer");
            return self.remove_filesystems(bundle);
        }

        self.unmount_all_but_layer(bundle)?;
        let kept = self.kept_layer_dir(&bundle.instance);
        fs::rename(&bundle.writable_dir, &kept).path_context("keep the writable layer in", &kept)
    }

    /// Gives a new container the layer that its predecessor has left, and returns whether there is
    /// one.
    pub(super) fn take_kept_layer(&self, bundle: &Bundle) -> Result<bool, CreateError> {
        let kept = self.kept_layer_dir(&bundle.instance);
        if !kept.exists() {
            return Ok(false);
        }
        fs::rename(&kept, &bundle.writable_dir)
            .path_context("take the writable layer in", &kept)?;

        // The files that overlayfs makes for itself must not take the numbers of a container's.
        let layer = bundle.writable_layer();
        let opened = layer.ensure_writable().and_then(|()| layer.number_from(LOWEST_INODE));
        opened.map_err(dray_volume::CreateError::from)?;

        Ok(true)
    }

    pub(super) fn unmount_kept_layer(&self, instance: &InstanceId) -> Result<(), OsError> {
        let kept = self.kept_layer_dir(instance);
        if !kept.exists() {
            return Ok(());
        }
        LayerDisk::at(&kept).unmount().map_err(io::Error::other).path_context("remove", &kept)
    }

    pub(super) fn kept_layer_dir(&self, instance: &InstanceId) -> PathBuf {
        self.instance_dir(instance).join("kept")
    }
}
