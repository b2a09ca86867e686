//! Mounting, unmounting, syncing and freezing volumes.
//!
//! File systems are first mounted detached (`fsopen`, `fsmount`): the mount is not part of any
//! directory tree and lasts only while its descriptor is open. That is enough to access its files,
//! and `move_mount` then attaches it to a directory.
//!
//! A frozen file system blocks every writer, including a process that exits with a deleted file
//! still open. So after any error, thaw first.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use rustix::fs::{
    AtFlags, Mode, OFlags, StatVfsMountFlags, StatxAttributes, StatxFlags, fstatvfs, makedev,
    statx, syncfs,
};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, UnmountFlags, fsconfig_create,
    fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, move_mount,
};
use thiserror::Error;

use crate::error::{VolumeIoError, failed};
use crate::extents::is_thick;
use crate::loop_device::{AttachError, LoopDevice};
use crate::sys;

/// The major number of loop devices (the kernel's devices.txt).
pub const LOOP_MAJOR: u32 = 7;

/// Number of attempts to unmount a busy volume, and the delay between them. Between fork and exec,
/// a child process briefly holds all of its parent's open files, including those on a volume.
/// Together, they wait for 200 ms, and a volume that is really in use fails that late.
const UNMOUNT_ATTEMPTS: usize = 20;
/// Short, because a fork's exec takes only milliseconds.
const UNMOUNT_RETRY_DELAY: Duration = Duration::from_millis(10);

/// An error while mounting, unmounting or operating on a mounted volume.
#[derive(Debug, Error)]
pub enum MountError {
    /// The volume's disk image could not be attached to a loop device.
    #[error(transparent)]
    Attach(#[from] AttachError),
    #[error("the kernel does not support ext4; run `modprobe ext4`")]
    NoExt4,
    /// The volume's disk image contains no mountable ext4 file system.
    #[error("the file system in {image} is corrupt; check it with `e2fsck -f {image}`")]
    Corrupt { image: PathBuf },
    /// A program such as `e2fsck` has the volume's disk image open for writing.
    #[error("another program is writing to {image}")]
    OpenElsewhere { image: PathBuf },
    #[error("another file system is already mounted at {dir}; unmount it first")]
    Occupied { dir: PathBuf },
    #[error("no volume is mounted at {dir}")]
    NotMounted { dir: PathBuf },
    #[error("the volume at {dir} is busy; stop the processes that use it first")]
    Busy { dir: PathBuf },
    /// A system call failed.
    #[error(transparent)]
    Failed(#[from] VolumeIoError),
}

/// Space and inode usage of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FilesystemUsage {
    /// Total capacity for files, slightly less than the size of the volume's disk image.
    pub size_bytes: u64,
    pub used_bytes: u64,
    pub free_bytes: u64,
    /// Space that the volume's sparse image file occupies on the node's disk.
    pub disk_bytes: u64,
    pub used_inodes: u64,
    pub free_inodes: u64,
}

/// Mounts a volume's disk image at `dir` with `nodev` and `nosuid`. Does nothing if it is already
/// mounted there. If it is mounted elsewhere, even in another mount namespace, both mounts share
/// one file system.
///
/// # Errors
/// Fails if the kernel lacks loop devices or ext4, the image is corrupt, or `dir` is missing or has
/// another file system mounted.
pub fn mount(image: &Path, dir: &Path) -> Result<(), MountError> {
    mount_device(&LoopDevice::ensure(image)?, image, dir)
}

/// Like [`mount`], for an image that is already attached to `device`. The image's size and contents
/// may have changed since it was attached.
///
/// # Errors
/// As for [`mount`].
pub fn mount_device(device: &LoopDevice, image: &Path, dir: &Path) -> Result<(), MountError> {
    let directory = File::open(dir).map_err(failed("open", dir))?;
    match mounted_device(&directory).map_err(failed("stat", dir))? {
        Some(number) if number == device.number => return Ok(()),
        Some(_) => return Err(MountError::Occupied { dir: dir.to_owned() }),
        None => {}
    }

    // The device still has the size and the cached blocks from when it was attached.
    device.refresh_capacity()?;
    device.drop_cache()?;

    let volume = mount_detached(device, image)?;
    move_mount(
        &volume,
        "",
        &directory,
        "",
        MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH,
    )
    .map_err(failed("mount a volume at", dir))?;

    tracing::debug!(?image, ?dir, "mounted a volume");
    Ok(())
}

/// Unmounts the volume at `dir`. Does nothing if none is mounted or the directory is missing. A
/// frozen volume is thawed first, because it could never be thawed without a mount.
///
/// # Errors
/// Fails if a process still uses the volume.
pub fn unmount(dir: &Path) -> Result<(), MountError> {
    for _ in 0..UNMOUNT_ATTEMPTS {
        // Thaw on every attempt: the volume may have been busy because another thread was freezing
        // it.
        match thaw(dir) {
            Ok(()) => {}
            Err(MountError::NotMounted { .. }) => return Ok(()),
            Err(MountError::Failed(failure)) if failure.cause.kind() == io::ErrorKind::NotFound => {
                return Ok(());
            }
            Err(error) => return Err(error),
        }

        // Unmounting flushes nothing while another mount namespace still has the file system, and
        // the image is about to be read. A failed file system must still be unmounted.
        if let Err(error) = sync(dir) {
            tracing::warn!(
                error = &error as &dyn std::error::Error,
                "failed to sync a volume before unmounting it"
            );
        }

        match rustix::mount::unmount(dir, UnmountFlags::NOFOLLOW) {
            Ok(()) => {
                tracing::debug!(?dir, "unmounted a volume");
                return Ok(());
            }
            Err(Errno::BUSY) => thread::sleep(UNMOUNT_RETRY_DELAY),
            Err(cause) => return Err(failed("unmount", dir)(cause).into()),
        }
    }

    Err(MountError::Busy { dir: dir.to_owned() })
}

/// Returns the usage of the volume mounted at `dir`, and the disk space that its image file
/// occupies.
///
/// # Errors
/// Returns `NotMounted` if no volume is mounted at `dir`, and `Failed` if `dir` or `image` is
/// missing.
pub fn usage(image: &Path, dir: &Path) -> Result<FilesystemUsage, MountError> {
    let (volume, _) = pin_volume(dir)?;
    let sizes = fstatvfs(&volume).map_err(failed("query the usage of", dir))?;
    let disk = rustix::fs::stat(image).map_err(failed("stat", image))?;
    Ok(FilesystemUsage {
        size_bytes: sizes.f_blocks * sizes.f_frsize,
        used_bytes: (sizes.f_blocks - sizes.f_bfree) * sizes.f_frsize,
        free_bytes: sizes.f_bavail * sizes.f_frsize,
        disk_bytes: disk.st_blocks.unsigned_abs() * 512,
        used_inodes: sizes.f_files - sizes.f_ffree,
        free_inodes: sizes.f_ffree,
    })
}

/// Flushes all writes to the volume mounted at `dir` to disk.
///
/// # Errors
/// Fails if no volume is mounted at `dir`, or syncfs(2) reports a failed write, for example because
/// the node's disk is full.
pub fn sync(dir: &Path) -> Result<(), MountError> {
    let (volume, _) = open_volume(dir)?;
    Ok(syncfs(&volume).map_err(failed("sync the volume at", dir))?)
}

/// Freezes a volume's file system: flushes it to its disk image and blocks all writes until the
/// returned guard is dropped. Several threads may hold guards at once, for example for a backup and
/// for replication. Dropping the last one thaws the volume.
///
/// A killed process leaves its volumes frozen, so thaw every mounted volume at startup.
///
/// # Errors
/// Fails if no volume is mounted at `dir`, if it has lost writes, or on I/O errors.
pub fn freeze(dir: &Path) -> Result<VolumeFreezeGuard, MountError> {
    let (volume, _) = open_volume(dir)?;
    let holders = holders_of(dir);
    let mut locked = lock(&holders);
    match sys::freeze(&volume) {
        Ok(()) | Err(Errno::BUSY) => locked.count += 1,
        Err(cause) => return Err(failed("freeze the volume at", dir)(cause).into()),
    }

    tracing::debug!(?dir, holders = locked.count, "froze a volume");
    let thaws = locked.thaws;
    drop(locked);
    let guard = VolumeFreezeGuard { dir: dir.to_owned(), holders, thaws };

    // Older kernels make a failed ext4 read-only, and then freeze it without an error.
    if fstatvfs(&volume).map_err(failed("query", dir))?.f_flag.contains(StatVfsMountFlags::RDONLY) {
        return Err(failed("freeze the failed volume at", dir)(Errno::IO).into());
    }
    Ok(guard)
}

/// Thaws the volume mounted at `dir`, even if a `VolumeFreezeGuard` for it still exists. Does
/// nothing if it isn't frozen.
///
/// # Errors
/// Fails if no volume is mounted at `dir`, or the kernel rejects `FITHAW`. Existing guards count as
/// released even then.
pub fn thaw(dir: &Path) -> Result<(), MountError> {
    lock(&holders_of(dir)).thaw(dir)
}

/// A guard that keeps a volume frozen. Dropping the volume's last guard thaws it.
#[derive(Debug)]
#[must_use = "the volume is thawed when this is dropped"]
pub struct VolumeFreezeGuard {
    /// The volume's mount point. Stored as a path, because an open descriptor would keep the volume
    /// from being unmounted.
    pub(crate) dir: PathBuf,
    holders: Arc<Mutex<FreezeHolders>>,
    thaws: u64,
}

impl VolumeFreezeGuard {
    /// Whether the volume has stayed frozen since this guard was created. [`thaw`] and [`unmount`]
    /// end a freeze early.
    pub fn is_still_frozen(&self) -> bool {
        lock(&self.holders).thaws == self.thaws
    }
}

impl Drop for VolumeFreezeGuard {
    fn drop(&mut self) {
        let mut holders = lock(&self.holders);
        if holders.thaws == self.thaws {
            holders.count -= 1;
            if holders.count == 0
                && let Err(error) = holders.thaw(&self.dir)
            {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "failed to thaw a volume, so writes to it may stay blocked"
                );
            }
        }
    }
}

/// Reference count of the freeze guards of one volume. The kernel doesn't count freezes.
#[derive(Debug, Default)]
struct FreezeHolders {
    count: usize,
    /// Number of times the volume was thawed. A `VolumeFreezeGuard` created before the latest thaw
    /// no longer keeps it frozen.
    thaws: u64,
}

impl FreezeHolders {
    fn thaw(&mut self, dir: &Path) -> Result<(), MountError> {
        (self.count, self.thaws) = (0, self.thaws + 1);
        let (volume, _) = open_volume(dir)?;
        match sys::thaw(&volume) {
            Ok(()) => tracing::debug!(?dir, "thawed a volume"),
            // The volume isn't frozen.
            Err(Errno::INVAL) => {}
            Err(cause) => return Err(failed("thaw the volume at", dir)(cause).into()),
        }

        Ok(())
    }
}

fn holders_of(dir: &Path) -> Arc<Mutex<FreezeHolders>> {
    static ALL: Mutex<BTreeMap<PathBuf, Arc<Mutex<FreezeHolders>>>> = Mutex::new(BTreeMap::new());
    let mut all = lock(&ALL);
    all.retain(|_, holders| Arc::strong_count(holders) > 1);
    Arc::clone(all.entry(dir.to_owned()).or_default())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Opens the root directory of a mounted volume and returns it with its device number. Rejects any
/// other directory, because freezing the node's own file system would hang the node.
pub(crate) fn open_volume(dir: &Path) -> Result<(File, u64), MountError> {
    open_root(dir, OFlags::RDONLY)
}

/// Like [`open_volume`], but only for queries. A task that watches the directory with inotify gets
/// no event.
pub(crate) fn pin_volume(dir: &Path) -> Result<(File, u64), MountError> {
    open_root(dir, OFlags::PATH)
}

fn open_root(dir: &Path, flags: OFlags) -> Result<(File, u64), MountError> {
    let opened = rustix::fs::open(dir, flags | OFlags::CLOEXEC, Mode::empty());
    let directory = File::from(opened.map_err(failed("open", dir))?);
    match mounted_device(&directory).map_err(failed("stat", dir))? {
        Some(number) if rustix::fs::major(number) == LOOP_MAJOR => Ok((directory, number)),
        Some(_) | None => Err(MountError::NotMounted { dir: dir.to_owned() }),
    }
}

/// Returns the number of the device mounted at `directory`, or `None` if it isn't a mount point.
fn mounted_device(directory: &File) -> io::Result<Option<u64>> {
    let found = statx(directory, "", AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS)?;
    let mounted = found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT);
    Ok(mounted.then(|| makedev(found.stx_dev_major, found.stx_dev_minor)))
}

/// Creates a detached mount of the volume on `device`, which is backed by `image`.
///
/// `discard` punches holes into a thin image for deleted data. `noinit_itable` avoids writing zeroes
/// to a sparse image.
pub(crate) fn mount_detached(device: &LoopDevice, image: &Path) -> Result<OwnedFd, MountError> {
    let file = File::open(image).map_err(failed("open", image))?;
    let discard = if is_thick(&file) { "nodiscard" } else { "discard" };
    detached_ext4(device, image, &[(discard, None), ("noinit_itable", None)])
}

/// Creates a detached mount of an ext4 that takes no more writes once it has lost one.
pub(crate) fn detached_ext4(
    device: &LoopDevice,
    image: &Path,
    options: &[(&str, Option<&str>)],
) -> Result<OwnedFd, MountError> {
    // `errors` also overrides the superblock, in which an image from another node could request a
    // kernel panic on errors.
    let mut options = options.to_vec();
    options.extend([("errors", Some("remount-ro")), ("data_err", Some("abort"))]);
    if needs_dioread_lock(&KERNEL_RELEASE) {
        options.push(("dioread_lock", None));
    }

    match create_detached_mount("ext4", Some(&device.path), &options) {
        Err(Errno::NODEV) => Err(MountError::NoExt4),
        Err(Errno::INVAL | Errno::UCLEAN | Errno::BADMSG) => {
            Err(MountError::Corrupt { image: image.to_owned() })
        }
        result => Ok(result.map_err(failed("mount the file system in", image))?),
    }
}

/// Empty if it can't be read, which counts as the oldest release.
static KERNEL_RELEASE: LazyLock<String> =
    LazyLock::new(|| std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default());

/// Before Linux 6.15 (commit ce51afb8cc5e), ext4 ignores `data_err=abort` with its default,
/// `dioread_nolock`.
fn needs_dioread_lock(kernel_release: &str) -> bool {
    let mut numbers = kernel_release.split(|c: char| !c.is_ascii_digit());
    let mut next = || numbers.next().and_then(|number| number.parse::<u32>().ok()).unwrap_or(0);
    (next(), next()) < (6, 15)
}

/// Creates a detached `nodev,nosuid` mount, which lasts as long as the returned descriptor is open.
pub(crate) fn create_detached_mount(
    kind: &str,
    source: Option<&Path>,
    options: &[(&str, Option<&str>)],
) -> rustix::io::Result<OwnedFd> {
    let context = fsopen(kind, FsOpenFlags::FSOPEN_CLOEXEC)?;
    if let Some(source) = source {
        fsconfig_set_string(&context, "source", source)?;
    }

    for (name, value) in options {
        match value {
            Some(value) => fsconfig_set_string(&context, *name, *value)?,
            None => fsconfig_set_flag(&context, *name)?,
        }
    }

    fsconfig_create(&context)?;
    let attributes = MountAttrFlags::MOUNT_ATTR_NODEV | MountAttrFlags::MOUNT_ATTR_NOSUID;
    fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_kernels_need_dioread_lock() {
        for (release, expected) in
            [("6.1.0-28-amd64\n", true), ("6.15-rc1", false), ("7.0.1\n", false), ("", true)]
        {
            assert_eq!(needs_dioread_lock(release), expected, "{release}");
        }
    }
}
