//! Finds out whether a volume that no task uses can still be mounted, before it is copied over a
//! replica or into a backup.
//!
//! Only a writable mount tells: for a read-only one, ext4 accepts damaged group descriptors. A mount
//! changes the image, so transfers that overlap share one check.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::Duration;

use dray_linux::inodes::ext4_settings;
use rustix::fs::{Mode, OFlags, openat};

use crate::allocation::{free_bytes, is_worth_trimming, trim_in_steps};
use crate::error::{VolumeIoError, failed};
use crate::link::FileStamp;
use crate::loop_device::{self, LoopDevice};
use crate::mount::{MountError, detached_ext4, mount_detached};
use crate::offline_resize::FULL_DISK_BYTES;
use crate::sys;

/// How often, and at which interval, an image is checked for writers. A loop device that is being
/// detached, or a child process between fork and exec, keeps it open for some milliseconds.
const WRITER_ATTEMPTS: usize = 50;
const WRITER_RETRY_DELAY: Duration = Duration::from_millis(10);

/// The state of an image after it has passed a check.
type Passed = Option<FileStamp>;

/// Shows that an image could be mounted. Keep it while the image is read.
#[derive(Debug)]
pub struct MountCheck {
    _passed: Arc<Passed>,
}

/// Mounts and unmounts a volume, unless a [`MountCheck`] of the unchanged image still exists. That
/// replays its journal. It is also trimmed as by [`crate::trim`] with `spare_bytes`.
///
/// # Errors
/// Fails if the volume doesn't mount, or a program such as e2fsck is writing to it.
pub fn check_mount(image: &Path, spare_bytes: u64) -> Result<MountCheck, MountError> {
    // A starting task waits for the lock.
    let lock = loop_device::lock(image)?;
    let earlier = live_checks().get(image).and_then(Weak::upgrade);
    if let Some(passed) = earlier.filter(|passed| **passed == FileStamp::of(image)) {
        return Ok(MountCheck { _passed: passed });
    }

    match LoopDevice::find(image)? {
        Some(device) if is_mounted(&device) => {}
        Some(device) => try_mount(&device, image, &lock, spare_bytes)?,
        None => {
            wait_for_writers(image, &lock)?;
            try_mount(&LoopDevice::attach(image)?, image, &lock, spare_bytes)?;
        }
    }

    let passed = Arc::new(FileStamp::of(image));
    live_checks().insert(image.to_owned(), Arc::downgrade(&passed));
    Ok(MountCheck { _passed: passed })
}

fn live_checks() -> MutexGuard<'static, BTreeMap<PathBuf, Weak<Passed>>> {
    static ALL: Mutex<BTreeMap<PathBuf, Weak<Passed>>> = Mutex::new(BTreeMap::new());
    let mut all = ALL.lock().unwrap_or_else(PoisonError::into_inner);
    all.retain(|_, passed| passed.strong_count() > 0);
    all
}

/// Whether any mount namespace has the device's file system.
fn is_mounted(device: &LoopDevice) -> bool {
    ext4_settings(device.number).is_ok_and(|settings| settings.exists())
}

fn wait_for_writers(image: &Path, file: &File) -> Result<(), MountError> {
    for _ in 0..WRITER_ATTEMPTS {
        if !sys::has_writers(file) {
            return Ok(());
        }
        thread::sleep(WRITER_RETRY_DELAY);
    }
    Err(MountError::OpenElsewhere { image: image.to_owned() })
}

fn try_mount(
    device: &LoopDevice,
    image: &Path,
    file: &File,
    spare_bytes: u64,
) -> Result<(), MountError> {
    device.drop_cache()?;
    let mount = match mount_detached(device, image) {
        // A thin image's journal can't be replayed on a full disk, which the volume must be able to
        // leave.
        Err(_) if free_bytes(file, image)? < FULL_DISK_BYTES => {
            detached_ext4(device, image, &[("ro", None), ("noload", None)])?
        }
        mounted => mounted?,
    };

    if let Err(error) = trim(image, &mount, spare_bytes) {
        tracing::debug!(error = &error as &dyn std::error::Error, "failed to trim a volume");
    }
    drop(mount);
    device.wait_until_unmounted();
    Ok(())
}

fn trim(image: &Path, mount: &OwnedFd, spare_bytes: u64) -> Result<(), VolumeIoError> {
    let root = openat(mount, ".", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    let root = File::from(root.map_err(failed("open the root directory of", image))?);
    if is_worth_trimming(image, &root, spare_bytes)? {
        trim_in_steps(image, &root)?;
    }
    Ok(())
}
