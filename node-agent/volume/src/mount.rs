//! Mounting a volume, and what can be done to one that is mounted.
//!
//! File systems are mounted detached first (`fsopen`, `fsmount`): where nobody sees them, and only as long as we have
//! them open. That is enough to look into one, and one more step puts it into a directory.
//!
//! A frozen file system blocks everybody who writes to it, also a process that ends with a deleted file still open. So
//! when anything goes wrong, thaw first.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use rustix::fs::{
    AtFlags, FallocateFlags, StatxAttributes, StatxFlags, fallocate, fstatvfs, makedev, statx, syncfs,
};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, UnmountFlags, fsconfig_create,
    fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, move_mount,
};
use thiserror::Error;

use crate::failure::{Failure, failed};
use crate::loop_device::{AttachError, LoopDevice};
use crate::sys;

/// Major device number of loop devices (the kernel's devices.txt).
const LOOP_MAJOR: u32 = 7;

/// How often a volume is tried to be unmounted while it is busy, and how long after each other. A program that is being
/// started has, for a moment, all files open that the program has that starts it: also those of a volume.
const BUSY_ATTEMPTS: usize = 20;
const BUSY_PAUSE: Duration = Duration::from_millis(10);

/// A volume can't be mounted, unmounted or worked with.
#[derive(Debug, Error)]
pub enum MountError {
    /// Its image can't be attached.
    #[error(transparent)]
    Attach(#[from] AttachError),
    /// The kernel lacks the file system.
    #[error("this kernel has no ext4; load it with `modprobe ext4`")]
    NoExt4,
    /// The image has no file system that can be used.
    #[error("the file system in {image} is damaged; look at it with `e2fsck -f {image}`")]
    Damaged {
        /// The image.
        image: PathBuf,
    },
    /// Something else is mounted there.
    #[error("{dir} has another file system mounted; unmount it first")]
    Occupied {
        /// Where.
        dir: PathBuf,
    },
    /// No volume is mounted there.
    #[error("no volume is mounted at {dir}")]
    NotMounted {
        /// Where.
        dir: PathBuf,
    },
    /// Somebody uses it.
    #[error("a process still uses the volume at {dir}; end it first")]
    Busy {
        /// Where it is mounted.
        dir: PathBuf,
    },
    /// A system call failed.
    #[error(transparent)]
    Failed(#[from] Failure),
}

/// When an image takes its room on the node's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Provisioning {
    /// The image takes a block when it is written, and gives it back when its file is deleted. Writes fail while the disk is full.
    Thin,
    /// The image takes all of its size when it is mounted, so a full disk does the volume no harm.
    Thick {
        /// What must stay free on the disk.
        reserve_bytes: u64,
    },
}

impl Provisioning {
    /// Takes the room for the first `size_bytes` of a thick image. The image's length and contents stay as they are.
    ///
    /// # Errors
    /// When the disk is too full, or its file system lacks fallocate(2).
    pub fn allocate(self, image: &Path, size_bytes: u64) -> Result<(), Failure> {
        let Self::Thick { reserve_bytes } = self else { return Ok(()) };
        let file = File::options().write(true).open(image).map_err(failed("open", image))?;
        // A call of fallocate that fails keeps all that it has got.
        let disk = fstatvfs(&file).map_err(failed("measure the disk of", image))?;
        let taken =
            rustix::fs::fstat(&file).map_err(failed("look at", image))?.st_blocks.unsigned_abs() * 512;
        let (needed, free) =
            (size_bytes.saturating_sub(taken), (disk.f_bavail * disk.f_frsize).saturating_sub(reserve_bytes));
        if needed > free {
            let mib = (needed - free).div_ceil(1 << 20);
            let text = format!("the disk lacks {mib} MiB; make room, or turn `limits.thick_volumes` off");
            return Err(failed("allocate all of", image)(io::Error::new(io::ErrorKind::StorageFull, text)));
        }
        fallocate(file, FallocateFlags::KEEP_SIZE, 0, size_bytes).map_err(failed("allocate all of", image))
    }
}

/// How full a volume is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// What files can occupy altogether: a little less than the image's size.
    pub size_bytes: u64,
    /// What files occupy.
    pub used_bytes: u64,
    /// What they can still occupy.
    pub free_bytes: u64,
    /// What the image takes on the node's disk.
    pub disk_bytes: u64,
    /// How many files and directories there are.
    pub used_inodes: u64,
    /// How many more there can be.
    pub free_inodes: u64,
}

/// Mounts an image in a directory. Nothing happens if it is mounted there. If it is mounted elsewhere, in another mount
/// namespace too, both are the same file system. Device nodes, and the setuid bits of programs, mean nothing in there.
///
/// # Errors
/// When the kernel can't do it, the image is damaged, or the directory is missing or has another file system mounted.
pub fn mount(image: &Path, dir: &Path) -> Result<(), MountError> {
    mount_as(Provisioning::Thin, image, dir)
}

/// Like [`mount`], with a choice of how the image takes its room.
///
/// # Errors
/// As for [`mount`], and when the disk has no room for a thick image.
pub fn mount_as(provisioning: Provisioning, image: &Path, dir: &Path) -> Result<(), MountError> {
    let device = LoopDevice::ensure(image)?;
    let directory = File::open(dir).map_err(failed("open", dir))?;
    match mounted_device(&directory).map_err(failed("look at", dir))? {
        Some(number) if number == device.number => return Ok(()),
        Some(_) => return Err(MountError::Occupied { dir: dir.to_owned() }),
        None => {}
    }
    provisioning.allocate(image, image.metadata().map_err(failed("look at", image))?.len())?;
    let volume = mount_detached(&device, image, provisioning)?;
    move_mount(
        &volume,
        "",
        &directory,
        "",
        MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH,
    )
    .map_err(failed("mount a volume at", dir))?;
    Ok(())
}

/// Unmounts what is mounted in a directory. Nothing happens if nothing is, or if the directory is missing. A frozen
/// volume is thawed first: frozen and without a mount, it could never be thawed again.
///
/// # Errors
/// When a process still uses the volume.
pub fn unmount(dir: &Path) -> Result<(), MountError> {
    for _ in 0..BUSY_ATTEMPTS {
        // Each time: the volume may have been busy because somebody was freezing it.
        match thaw(dir) {
            Ok(()) => {}
            Err(MountError::NotMounted { .. }) => return Ok(()),
            Err(MountError::Failed(failure)) if failure.cause.kind() == io::ErrorKind::NotFound => {
                return Ok(());
            }
            Err(error) => return Err(error),
        }
        // Unmounting writes nothing back while another mount namespace has the file system, and the image is about to be read.
        // A file system that has failed must be unmounted all the same.
        let _ = sync(dir);
        match rustix::mount::unmount(dir, UnmountFlags::NOFOLLOW) {
            Ok(()) => return Ok(()),
            Err(Errno::BUSY) => thread::sleep(BUSY_PAUSE),
            Err(cause) => return Err(failed("unmount", dir)(cause).into()),
        }
    }
    Err(MountError::Busy { dir: dir.to_owned() })
}

/// How full a mounted volume is, and what its image takes on the disk.
///
/// # Errors
/// When the volume isn't mounted there.
pub fn usage(image: &Path, dir: &Path) -> Result<Usage, MountError> {
    let (volume, _) = open_volume(dir)?;
    let sizes = fstatvfs(&volume).map_err(failed("ask for the usage of", dir))?;
    let disk = rustix::fs::stat(image).map_err(failed("look at", image))?;
    Ok(Usage {
        size_bytes: sizes.f_blocks * sizes.f_frsize,
        used_bytes: (sizes.f_blocks - sizes.f_bfree) * sizes.f_frsize,
        free_bytes: sizes.f_bavail * sizes.f_frsize,
        disk_bytes: disk.st_blocks.unsigned_abs() * 512,
        used_inodes: sizes.f_files - sizes.f_ffree,
        free_inodes: sizes.f_ffree,
    })
}

/// Brings to the disk what was written to a volume.
///
/// # Errors
/// When the volume isn't mounted there, or the disk fails.
pub fn sync(dir: &Path) -> Result<(), MountError> {
    let (volume, _) = open_volume(dir)?;
    Ok(syncfs(&volume).map_err(failed("write to the disk what is new in", dir))?)
}

/// Lets nobody write to a volume, until what this returns is dropped. Everything written before is in the image then.
/// Several threads may hold a volume frozen, for instance for a backup and for a replica: the last one thaws it.
///
/// A process that is killed leaves its volumes frozen: thaw each mounted one after a start.
///
/// # Errors
/// When the volume isn't mounted there, or the disk fails.
pub fn freeze(dir: &Path) -> Result<Frozen, MountError> {
    let (volume, _) = open_volume(dir)?;
    let holders = holders_of(dir);
    let mut locked = lock(&holders);
    match sys::freeze(&volume) {
        Ok(()) | Err(Errno::BUSY) => locked.count += 1,
        Err(cause) => return Err(failed("freeze the volume at", dir)(cause).into()),
    }
    Ok(Frozen { dir: dir.to_owned(), holders: Arc::clone(&holders), thaws: locked.thaws })
}

/// Lets everybody write to a volume again, whoever holds it frozen. Nothing happens if it isn't frozen.
///
/// # Errors
/// When the volume isn't mounted there.
pub fn thaw(dir: &Path) -> Result<(), MountError> {
    lock(&holders_of(dir)).thaw(dir)
}

/// A frozen volume. It is thawed when this is dropped.
#[derive(Debug)]
#[must_use = "the volume is thawed when this is dropped"]
pub struct Frozen {
    /// Not a descriptor: that would keep the volume from being unmounted.
    pub(crate) dir: PathBuf,
    holders: Arc<Mutex<FreezeHolders>>,
    thaws: u64,
}

impl Frozen {
    /// Whether the volume has been frozen all the time. [`thaw`] and [`unmount`] end a freeze early.
    pub fn has_held(&self) -> bool {
        lock(&self.holders).thaws == self.thaws
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let mut holders = lock(&self.holders);
        if holders.thaws == self.thaws {
            holders.count -= 1;
            if holders.count == 0 {
                // It fails only if the volume has been unmounted, which thaws too.
                let _ = holders.thaw(&self.dir);
            }
        }
    }
}

/// Who holds one volume frozen. The kernel doesn't count that.
#[derive(Debug, Default)]
struct FreezeHolders {
    count: usize,
    /// How often the volume was thawed.
    thaws: u64,
}

impl FreezeHolders {
    fn thaw(&mut self, dir: &Path) -> Result<(), MountError> {
        (self.count, self.thaws) = (0, self.thaws + 1);
        let (volume, _) = open_volume(dir)?;
        match sys::thaw(&volume) {
            Ok(()) | Err(Errno::INVAL) => Ok(()),
            Err(cause) => Err(failed("thaw the volume at", dir)(cause).into()),
        }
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

/// The root directory of a mounted volume, and its device. Everything else is refused: who freezes the file system of the
/// node itself stops the node.
pub(crate) fn open_volume(dir: &Path) -> Result<(File, u64), MountError> {
    let directory = File::open(dir).map_err(failed("open", dir))?;
    match mounted_device(&directory).map_err(failed("look at", dir))? {
        Some(number) if rustix::fs::major(number) == LOOP_MAJOR => Ok((directory, number)),
        Some(_) | None => Err(MountError::NotMounted { dir: dir.to_owned() }),
    }
}

/// The device that is mounted in a directory.
fn mounted_device(directory: &File) -> io::Result<Option<u64>> {
    let found = statx(directory, "", AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS)?;
    let mounted = found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT);
    Ok(mounted.then(|| makedev(found.stx_dev_major, found.stx_dev_minor)))
}

/// Mounts the volume of a device, which has this image, where nobody sees it.
///
/// `discard` makes holes in the image of what is deleted. An image that came from another node may ask in its superblock
/// for a panic when an error is found; `errors` overrules that. `noinit_itable`: a sparse image needs no zeroes written.
pub(crate) fn mount_detached(
    device: &LoopDevice,
    image: &Path,
    provisioning: Provisioning,
) -> Result<OwnedFd, MountError> {
    let discard = if provisioning == Provisioning::Thin { "discard" } else { "nodiscard" };
    let options = [("errors", Some("remount-ro")), (discard, None), ("noinit_itable", None)];
    match detached("ext4", Some(&device.path), &options) {
        Err(Errno::NODEV) => Err(MountError::NoExt4),
        Err(Errno::INVAL | Errno::UCLEAN | Errno::BADMSG) => {
            Err(MountError::Damaged { image: image.to_owned() })
        }
        result => Ok(result.map_err(failed("mount the file system in", image))?),
    }
}

/// Mounts a file system where nobody sees it, as long as the descriptor is open. Its device nodes and setuid programs mean
/// nothing.
pub(crate) fn detached(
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
