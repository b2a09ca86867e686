//! Loop devices, which expose volumes' disk images as block devices.
//!
//! An image must never be attached to two loop devices: two file systems would write to it, each
//! with its own view of the free blocks. So an existing device is reused, and the image is locked
//! during the lookup.
//!
//! Loop devices are shared by all containers and processes of a machine. A device that was just
//! free may be taken by the time it is used, and a container's `/dev` may lack the nodes of devices
//! created after it started.
//!
//! A file's `st_dev` is its loop device's number, so a volume must get the same device on every
//! node. Such devices have numbers in [`CHOSEN_MINORS`], and exist only while they are used: the
//! kernel would give a free one to anybody.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use dray_linux::inodes::block_device_name;
use rustix::fs::{CWD, FileType, FlockOperation, Mode, flock, major, makedev, minor, mknodat};
use rustix::io::Errno;
use thiserror::Error;

use crate::error::{VolumeIoError, failed};
use crate::host_filesystem::allows_direct_io;
use crate::sys;

/// The minor numbers that are set aside for volumes. The kernel counts from zero, and has 20 bits.
pub const CHOSEN_MINORS: Range<u32> = 1 << 16..1 << 20;

/// The delay between attempts to get a loop device that is being detached or removed. Short,
/// because that takes the kernel only milliseconds, and a task may be frozen meanwhile.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// How long other mount namespaces may keep a volume after its unmount. A container that is
/// starting has a copy of all the node's mounts until it has changed its root.
const LAST_UNMOUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// Device number of `/dev/loop-control` (the kernel's devices.txt).
const CONTROL_NUMBER: (u32, u32) = (10, 237);

/// Maximum number of attempts to attach a loop device. Another process can take the free device
/// first. With [`RETRY_DELAY`], they wait for up to a second.
const ATTACH_ATTEMPTS: usize = 100;

/// An error while attaching a volume's disk image to a loop device.
#[derive(Debug, Error)]
pub enum AttachError {
    /// The kernel has no loop device support, or `/dev/loop-control` is inaccessible.
    #[error(
        "loop devices are unavailable; run `modprobe loop`, or allow access to /dev/loop-control"
    )]
    NoLoopDevices(#[source] io::Error),
    /// Other processes took the free loop device on every attempt.
    #[error(
        "failed to claim a free loop device in {ATTACH_ATTEMPTS} attempts because other processes \
         took them first; try again"
    )]
    Contended,
    /// The wanted loop device has another backing file.
    #[error("/dev/loop{minor} is in use")]
    Taken { minor: u32 },
    /// A system call failed.
    #[error(transparent)]
    Failed(#[from] VolumeIoError),
}

/// A loop device backed by a volume's disk image. It stays attached as long as this value or a
/// mount uses it.
#[derive(Debug)]
pub struct LoopDevice {
    file: File,
    pub(crate) path: PathBuf,
    /// The device number, as stat(2) reports it in `st_dev` for files on the device.
    pub(crate) number: u64,
}

impl LoopDevice {
    /// Returns the loop device backed by `image`, attaching one if there is none.
    pub(crate) fn ensure(image: &Path) -> Result<Self, AttachError> {
        let _lock = lock(image)?;
        match Self::find(image)? {
            Some(device) => Ok(device),
            None => Self::attach(image),
        }
    }

    /// Attaches `image`, which may still be empty, to the loop device with the minor number
    /// `wanted`. If the image stays attached to another device, that one is returned: see
    /// [`Self::minor`].
    ///
    /// # Errors
    /// Fails with [`AttachError::Taken`] if the device doesn't become free within a second.
    pub fn ensure_at(image: &Path, wanted: u32) -> Result<Self, AttachError> {
        let _lock = lock(image)?;

        for _ in 0..ATTACH_ATTEMPTS {
            let device = match Self::find(image)? {
                // After formatting or resizing, udev may keep an ordinary device open for a moment.
                Some(found) => Some(found).filter(|found| CHOSEN_MINORS.contains(&found.minor())),
                None => Self::try_add(image, wanted)?,
            };
            if let Some(device) = device {
                return Ok(device);
            }
            thread::sleep(RETRY_DELAY);
        }

        Self::find(image)?.ok_or(AttachError::Taken { minor: wanted })
    }

    /// Whether the loop device with this minor number has a backing file.
    #[must_use]
    pub fn is_taken(minor: u32) -> bool {
        Path::new(&format!("/sys/block/loop{minor}/loop")).exists()
    }

    /// Removes the devices in [`CHOSEN_MINORS`] that nobody uses any more, as far as it can.
    pub fn remove_unused() {
        let Ok(control) = open_control() else { return };

        for number in device_indexes().unwrap_or_default() {
            if CHOSEN_MINORS.contains(&number) && !Self::is_taken(number) {
                let _in_use_or_gone = sys::remove_loop_device(&control, number);
            }
        }
    }

    /// The minor part of the `st_dev` of the files on this device.
    #[must_use]
    pub fn minor(&self) -> u32 {
        minor(self.number)
    }

    /// Finds the loop device backed by `image`, if any.
    ///
    /// # Errors
    /// Fails if `image` doesn't exist, or the loop devices can't be listed, opened or queried.
    /// Devices whose own backing file is unreachable are skipped.
    pub fn find(image: &Path) -> Result<Option<Self>, VolumeIoError> {
        let wanted = fs::metadata(image).map_err(failed("stat", image))?;
        for index in device_indexes()?.into_iter().filter(|index| Self::is_taken(*index)) {
            // Open read-only: some devices are read-only, and udev probes every device that was
            // opened for writing.
            let Some(device) = Self::open(index, OpenOptions::new().read(true))? else { continue };
            // Query the open device, which can no longer be detached.
            match sys::loop_info(&device.file) {
                Ok(info) if (info.device, info.inode) == (wanted.dev(), wanted.ino()) => {
                    return Ok(Some(device));
                }
                Ok(_) => {}
                // The device was detached before it was opened.
                Err(Errno::NXIO) => {}
                // The query stats the device's backing file. That has just worked for `image`, so a
                // device whose file is unreachable is backed by another one.
                Err(
                    Errno::IO | Errno::STALE | Errno::NOTCONN | Errno::HOSTDOWN | Errno::TIMEDOUT,
                ) => {}
                Err(cause) => return Err(failed("query the backing file of", &device.path)(cause)),
            }
        }

        Ok(None)
    }

    /// Ends the direct I/O of the device of `image`, if the image's file system doesn't allow it.
    /// Release 1.0 has attached all devices with direct I/O.
    ///
    /// # Errors
    /// As for [`Self::find`], and if the kernel refuses the change.
    pub fn stop_unsafe_direct_io(image: &Path) -> Result<(), VolumeIoError> {
        let file = File::open(image).map_err(failed("open", image))?;
        if !allows_direct_io(&file)
            && let Some(device) = Self::find(image)?
        {
            sys::stop_direct_io(&device.file)
                .map_err(failed("stop direct I/O on", &device.path))?;
        }
        Ok(())
    }

    /// Attaches an image that has no loop device to any free one.
    pub(crate) fn attach(image: &Path) -> Result<Self, AttachError> {
        let control = open_control()?;

        for _ in 0..ATTACH_ATTEMPTS {
            let index = sys::free_loop_device(&control)
                .map_err(|cause| AttachError::NoLoopDevices(cause.into()))?;
            if CHOSEN_MINORS.contains(&index) {
                // The volume that had this device may come back.
                Self::remove_unused();
                thread::sleep(RETRY_DELAY);
            } else if let Some(device) = Self::try_attach(image, index)? {
                return Ok(device);
            }
        }

        Err(AttachError::Contended)
    }

    fn try_add(image: &Path, index: u32) -> Result<Option<Self>, AttachError> {
        match sys::add_loop_device(&open_control()?, index) {
            Ok(()) | Err(Errno::EXIST) => Self::try_attach(image, index),
            Err(cause) => Err(failed("create a loop device for", image)(cause).into()),
        }
    }

    /// Returns `None` if another process has taken or removed the device.
    fn try_attach(image: &Path, index: u32) -> Result<Option<Self>, AttachError> {
        let mut options = OpenOptions::new();
        options.read(true).write(true);
        let file = options.open(image).map_err(failed("open", image))?;
        let Some(device) = Self::open(index, &options)? else { return Ok(None) };

        match sys::attach(&device.file, &file, allows_direct_io(&file)) {
            Ok(()) => Ok(Some(device)),
            Err(Errno::BUSY | Errno::NXIO) => Ok(None),
            Err(cause) => Err(failed("attach a loop device to", image)(cause).into()),
        }
    }

    /// Opens `/dev/loopINDEX`. Returns `None` if another process has removed it.
    fn open(index: u32, options: &OpenOptions) -> Result<Option<Self>, VolumeIoError> {
        let name = &format!("loop{index}");
        let path = Path::new("/dev").join(name);
        let open = || {
            let number = device_number(name)?;
            Ok((open_node(name, number, options)?, makedev(number.0, number.1)))
        };

        match open() {
            Ok((file, number)) => Ok(Some(Self { file, path, number })),
            Err(cause) if is_gone(&cause) => Ok(None),
            Err(cause) => Err(failed("open", &path)(cause)),
        }
    }

    /// Waits until no file system uses the device, in any mount namespace. Returns whether that
    /// happened within [`LAST_UNMOUNT_TIMEOUT`].
    pub(crate) fn wait_until_unmounted(&self) -> bool {
        let deadline = Instant::now() + LAST_UNMOUNT_TIMEOUT;
        while File::options().read(true).custom_flags(libc::O_EXCL).open(&self.path).is_err() {
            if Instant::now() >= deadline {
                return false;
            }
            thread::sleep(RETRY_DELAY);
        }
        true
    }

    /// Forgets what has been read from the device, for example by udev. The image may have changed
    /// since.
    pub(crate) fn drop_cache(&self) -> Result<(), VolumeIoError> {
        sys::flush_buffers(&self.file).map_err(failed("drop the cache of", &self.path))
    }

    /// Updates the loop device's capacity to the current size of its backing file.
    pub(crate) fn refresh_capacity(&self) -> Result<(), VolumeIoError> {
        sys::set_loop_capacity(&self.file).map_err(failed("update the capacity of", &self.path))
    }
}

/// Returns a number that changes whenever a device is attached or detached.
pub(crate) fn attachment_number(device: u64) -> Result<u64, VolumeIoError> {
    let path = PathBuf::from(format!("/sys/dev/block/{}:{}/diskseq", major(device), minor(device)));
    let text = fs::read_to_string(&path);
    text.and_then(|text| text.trim().parse().map_err(io::Error::other))
        .map_err(failed("read", &path))
}

/// Opens the loop device with this device number for reading.
pub(crate) fn open_by_number(device: u64) -> io::Result<File> {
    let name = block_device_name(device)?;
    open_node(&name, (major(device), minor(device)), OpenOptions::new().read(true))
}

/// Locks an image through a descriptor of its own: a loop device keeps the one that it is given,
/// and would keep that one's lock.
pub(crate) fn lock(image: &Path) -> Result<File, VolumeIoError> {
    let file = File::open(image).map_err(failed("open", image))?;
    flock(&file, FlockOperation::LockExclusive).map_err(failed("lock", image))?;
    Ok(file)
}

fn open_control() -> Result<File, AttachError> {
    open_node("loop-control", CONTROL_NUMBER, OpenOptions::new().read(true))
        .map_err(AttachError::NoLoopDevices)
}

fn is_gone(cause: &io::Error) -> bool {
    let errno = Errno::from_io_error(cause);
    matches!(errno, Some(Errno::NOENT | Errno::NXIO | Errno::NODEV))
}

/// Lists the numbers in the names of all loop devices.
fn device_indexes() -> Result<Vec<u32>, VolumeIoError> {
    let all = Path::new("/sys/block");
    let entries = fs::read_dir(all).map_err(failed("list the devices in", all))?;
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    Ok(names.filter_map(|name| name.strip_prefix("loop")?.parse().ok()).collect())
}

/// Major and minor number of a block device.
fn device_number(name: &str) -> io::Result<(u32, u32)> {
    let text = fs::read_to_string(Path::new("/sys/block").join(name).join("dev"))?;
    let numbers = text
        .trim()
        .split_once(':')
        .and_then(|(major, minor)| Some((major.parse().ok()?, minor.parse().ok()?)));
    numbers.ok_or_else(|| io::Error::other(format!("invalid device number {text:?}")))
}

/// Opens a device under `/dev`, creating its node if it is missing.
fn open_node(name: &str, (major, minor): (u32, u32), options: &OpenOptions) -> io::Result<File> {
    let path = Path::new("/dev").join(name);
    let open = || options.open(&path);
    match open() {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => {
            let kind = if name == "loop-control" {
                FileType::CharacterDevice
            } else {
                FileType::BlockDevice
            };
            match mknodat(CWD, &path, kind, Mode::RUSR | Mode::WUSR, makedev(major, minor)) {
                Ok(()) | Err(Errno::EXIST) => open(),
                Err(cause) => Err(cause.into()),
            }
        }
        result => result,
    }
}
