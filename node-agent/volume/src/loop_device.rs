//! Loop devices, which expose volumes' disk images as block devices.
//!
//! An image must never be attached to two loop devices: two file systems would write to it, each with its own
//! view of the free blocks. So an existing device is reused, and the image is locked during the lookup.
//!
//! Loop devices are shared by all containers and processes of a machine. A device that was just free may be
//! taken by the time it is used, and a container's `/dev` may lack the nodes of devices created after it
//! started.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, FlockOperation, Mode, flock, makedev, mknodat};
use rustix::io::Errno;
use thiserror::Error;

use crate::error::{VolumeIoError, failed};
use crate::sys;

/// Device number of `/dev/loop-control` (the kernel's devices.txt).
const CONTROL_NUMBER: (u32, u32) = (10, 237);

/// Maximum number of attempts to attach a loop device. Another process can take the free device first.
const ATTACH_ATTEMPTS: usize = 100;

/// An error while attaching a volume's disk image to a loop device.
#[derive(Debug, Error)]
pub enum AttachError {
    /// The kernel has no loop device support, or `/dev/loop-control` is inaccessible.
    #[error("loop devices are unavailable; run `modprobe loop`, or allow access to /dev/loop-control")]
    NoLoopDevices(#[source] io::Error),
    /// Other processes took the free loop device on every attempt.
    #[error(
        "failed to claim a free loop device in {ATTACH_ATTEMPTS} attempts because other processes took them first; try again"
    )]
    Contended,
    /// A system call failed.
    #[error(transparent)]
    Failed(#[from] VolumeIoError),
}

/// A loop device backed by a volume's disk image. It stays attached as long as this value or a mount uses it.
#[derive(Debug)]
pub(crate) struct LoopDevice {
    file: File,
    pub(crate) path: PathBuf,
    /// The device number, as stat(2) reports it in `st_dev` for files on the device.
    pub(crate) number: u64,
}

impl LoopDevice {
    /// Returns the loop device backed by `image`, attaching one if there is none.
    pub(crate) fn ensure(image: &Path) -> Result<Self, AttachError> {
        let open = OpenOptions::new().read(true).write(true).open(image);
        let file = open.map_err(failed("open", image))?;
        // Lock through a separate descriptor: the loop device keeps the other one open, and would keep its
        // lock.
        let lock = File::open(image).map_err(failed("open", image))?;
        flock(&lock, FlockOperation::LockExclusive).map_err(failed("lock", image))?;
        match Self::find(image)? {
            Some(device) => Ok(device),
            None => Self::attach(image, &file),
        }
    }

    /// Finds the loop device backed by `image`, if any.
    pub(crate) fn find(image: &Path) -> Result<Option<Self>, VolumeIoError> {
        let wanted = fs::metadata(image).map_err(failed("stat", image))?;
        for name in attached_devices()? {
            // Open read-only: some devices are read-only, and udev probes every device that was opened for
            // writing.
            let Some(device) = Self::open(&name, OpenOptions::new().read(true))? else { continue };
            // Query the open device, which can no longer be detached.
            match sys::loop_info(&device.file) {
                Ok(info) if (info.device, info.inode) == (wanted.dev(), wanted.ino()) => {
                    return Ok(Some(device));
                }
                Ok(_) => {}
                // The device was detached before it was opened.
                Err(Errno::NXIO) => {}
                Err(cause) => return Err(failed("query the backing file of", &device.path)(cause)),
            }
        }
        Ok(None)
    }

    fn attach(image: &Path, file: &File) -> Result<Self, AttachError> {
        let control = open_node("loop-control", CONTROL_NUMBER, OpenOptions::new().read(true))
            .map_err(AttachError::NoLoopDevices)?;
        let no_devices = |cause: Errno| AttachError::NoLoopDevices(cause.into());
        for _ in 0..ATTACH_ATTEMPTS {
            let number = sys::free_loop_device(&control).map_err(no_devices)?;
            let name = format!("loop{number}");
            let Some(device) = Self::open(&name, OpenOptions::new().read(true).write(true))? else {
                continue;
            };
            match sys::attach(&device.file, file) {
                Ok(()) => return Ok(device),
                Err(Errno::BUSY) => {}
                Err(cause) => return Err(failed("attach a loop device to", image)(cause).into()),
            }
        }
        Err(AttachError::Contended)
    }

    /// Opens a loop device by name. Returns `None` if another process has removed it.
    fn open(name: &str, options: &OpenOptions) -> Result<Option<Self>, VolumeIoError> {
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

    /// Updates the loop device's capacity to the current size of its backing file.
    pub(crate) fn refresh_capacity(&self) -> Result<(), VolumeIoError> {
        sys::set_loop_capacity(&self.file).map_err(failed("update the capacity of", &self.path))
    }
}

fn is_gone(cause: &io::Error) -> bool {
    let errno = Errno::from_io_error(cause);
    matches!(errno, Some(Errno::NOENT | Errno::NXIO | Errno::NODEV))
}

/// Lists the names of all loop devices that have a backing file.
fn attached_devices() -> Result<Vec<String>, VolumeIoError> {
    let all = Path::new("/sys/block");
    let entries = fs::read_dir(all).map_err(failed("list the devices in", all))?;
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    Ok(names.filter(|name| name.starts_with("loop") && all.join(name).join("loop").exists()).collect())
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
            let kind = if name == "loop-control" { FileType::CharacterDevice } else { FileType::BlockDevice };
            match mknodat(CWD, &path, kind, Mode::RUSR | Mode::WUSR, makedev(major, minor)) {
                Ok(()) | Err(Errno::EXIST) => open(),
                Err(cause) => Err(cause.into()),
            }
        }
        result => result,
    }
}
