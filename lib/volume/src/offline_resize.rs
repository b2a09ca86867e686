//! Grows an unmounted volume with resize2fs(8).
//!
//! `resize2fs` has no journal. If it fails or the power does, the file system needs a full repair,
//! so the file `IMAGE.resizing` exists from its start until the file system is sound again.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::fstatvfs;

use crate::blocks::BLOCK_BYTES;
use crate::error::{VolumeIoError, failed};
use crate::image::{
    GrowError, read_superblock, remove_growth_marker, remove_lost_and_found, sync_parent,
};
use crate::loop_device::{self, LoopDevice};
use crate::mount::{MountError, mount_detached};

/// The exit code with which e2fsck says that it has fixed all errors.
const ERRORS_FIXED: i32 = 1;

/// The free space below which a disk counts as full. A repair writes a few blocks at a time.
pub(crate) const FULL_DISK_BYTES: u64 = 1 << 20;

/// Grows an unmounted volume. This works on every kernel but is slower, because the whole file
/// system is checked first.
///
/// # Errors
/// Fails with [`GrowError::Tool`] if the file system is corrupt or can't grow. The volume then has
/// its old size. After any other error, or an interruption, see [`has_unfinished_resize`].
pub fn grow_unmounted(image: &Path, size_bytes: u64) -> Result<(), GrowError> {
    tracing::debug!(?image, size_bytes, "growing an unmounted volume");
    let grown = LockedImage::unmounted(image)?.grow(size_bytes.next_multiple_of(BLOCK_BYTES));
    if matches!(grown, Ok(()) | Err(GrowError::Tool { .. })) {
        clean_up_after_e2fsck(image)?;
    }

    grown?;
    Ok(remove_growth_marker(image)?)
}

/// Returns whether a volume needs [`repair_unfinished_resize`] before it may be mounted.
#[must_use]
pub fn has_unfinished_resize(image: &Path) -> bool {
    marker_of(image).exists()
}

/// Repairs an unmounted volume whose offline resize didn't finish. It then has its old size, or the
/// new one. Waits for a `resize2fs` that still runs. Does nothing to any other volume.
///
/// # Errors
/// Fails if the volume is mounted, the disk is full, or the file system is beyond repair.
pub fn repair_unfinished_resize(image: &Path) -> Result<(), GrowError> {
    if !has_unfinished_resize(image) {
        return Ok(());
    }

    let locked = LockedImage::unmounted(image)?;
    // The lock's last holder may have finished the resize, or the repair.
    if has_unfinished_resize(image) {
        locked.repair()?;
    }
    drop(locked);

    clean_up_after_e2fsck(image)
}

fn marker_of(image: &Path) -> PathBuf {
    image.with_added_extension("resizing")
}

fn clean_up_after_e2fsck(image: &Path) -> Result<(), GrowError> {
    let device = LoopDevice::ensure(image).map_err(MountError::from)?;
    Ok(remove_lost_and_found(&mount_detached(&device, image)?, image)?)
}

/// An image that nobody can mount while this value lives, or a tool that it has started.
struct LockedImage<'a> {
    path: &'a Path,
    lock: File,
}

impl<'a> LockedImage<'a> {
    fn unmounted(path: &'a Path) -> Result<Self, GrowError> {
        let lock = loop_device::lock(path)?;
        if let Some(device) = LoopDevice::find(path)?
            && !device.wait_until_unmounted()
        {
            return Err(GrowError::Mounted { image: path.to_owned() });
        }

        Ok(Self { path, lock })
    }

    fn grow(self, size_bytes: u64) -> Result<(), GrowError> {
        // In repair mode e2fsck insists on creating `lost+found`, and fails if no inode or block is
        // free. So repair only if a read-only check finds errors.
        if self.check().is_err() {
            self.run("e2fsck", &["-f", "-p"], ERRORS_FIXED)?;
        }

        let marker = marker_of(self.path);
        File::create(&marker).map_err(failed("create", &marker))?;
        sync_parent(&marker)?;
        self.set_length(size_bytes)?;
        // resize2fs needs `-f` because a read-only check isn't recorded.
        if let Err(error) = self.run("resize2fs", &["-f"], 0) {
            self.repair()?;
            return Err(error);
        }

        Ok(self.remove_marker()?)
    }

    /// Repairs what an unfinished `resize2fs` has left.
    fn repair(&self) -> Result<(), GrowError> {
        match self.check().or_else(|_| self.fix_all_errors()) {
            Err(GrowError::Tool { image, message, .. }) => {
                return Err(GrowError::Unrepaired { image, message });
            }
            repaired => repaired?,
        }

        // The image's length defines the volume's size.
        self.set_length(read_superblock(self.path)?.length_bytes)?;
        Ok(self.remove_marker()?)
    }

    fn fix_all_errors(&self) -> Result<(), GrowError> {
        self.run("e2fsck", &["-f", "-y"], ERRORS_FIXED)?;

        // On a full disk, e2fsck reports success although its writes have failed. Only then check
        // again: without a free inode for `lost+found`, each repair leaks a block.
        let disk = fstatvfs(&self.lock).map_err(failed("query the disk of", self.path))?;
        if disk.f_bavail.saturating_mul(disk.f_frsize) < FULL_DISK_BYTES {
            return self.check();
        }
        Ok(())
    }

    fn check(&self) -> Result<(), GrowError> {
        self.run("e2fsck", &["-f", "-n"], 0)
    }

    fn set_length(&self, bytes: u64) -> Result<(), VolumeIoError> {
        let file = File::options().write(true).open(self.path);
        file.and_then(|file| file.set_len(bytes)).map_err(failed("set the length of", self.path))
    }

    fn remove_marker(&self) -> Result<(), VolumeIoError> {
        self.lock.sync_all().map_err(failed("sync", self.path))?;
        let marker = marker_of(self.path);
        fs::remove_file(&marker).map_err(failed("remove", &marker))
    }

    fn run(
        &self,
        program: &'static str,
        arguments: &[&str],
        max_exit_code: i32,
    ) -> Result<(), GrowError> {
        // The tool outlives a killed agent. Its standard input keeps the next agent from mounting.
        let lock = self.lock.try_clone().map_err(failed("share the lock of", self.path))?;
        let output = Command::new(program).args(arguments).arg(self.path).stdin(lock).output();
        let output = output.map_err(failed("run e2fsprogs on", self.path))?;
        if output.status.code().is_some_and(|code| code <= max_exit_code) {
            return Ok(());
        }

        let message =
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned();
        Err(GrowError::Tool { program, image: self.path.to_owned(), message })
    }
}
