//! System calls without a safe binding: mostly the ioctls of loop devices and file systems.

#![expect(unsafe_code, reason = "these ioctls have no safe binding")]

use std::ffi::{c_int, c_void};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::ptr::{null_mut, without_provenance_mut};

use rustix::io::{Errno, Result};
use rustix::ioctl::opcode;

/// `struct loop_info64` of linux/loop.h.
#[derive(Debug, Clone, Copy)]
#[repr(C)]
pub(crate) struct LoopInfo {
    /// Device and inode number of the backing file, as reported by stat(2).
    pub(crate) device: u64,
    pub(crate) inode: u64,
    _middle: [u64; 3],
    _numbers: [u32; 3],
    flags: u32,
    _names: [u8; 160],
    _unused: [u64; 2],
}

/// `struct loop_config` of linux/loop.h.
#[repr(C)]
struct LoopConfig {
    image: u32,
    block_bytes: u32,
    info: LoopInfo,
    _unused: [u64; 8],
}

const LOOP_GET_STATUS64: u32 = 0x4C05;
const LOOP_SET_CAPACITY: u32 = 0x4C07;
const LOOP_SET_DIRECT_IO: u32 = 0x4C08;
const LOOP_CONFIGURE: u32 = 0x4C0A;
const LOOP_CTL_ADD: u32 = 0x4C80;
const LOOP_CTL_REMOVE: u32 = 0x4C81;
const LOOP_CTL_GET_FREE: u32 = 0x4C82;
/// `LO_FLAGS_AUTOCLEAR`: detach the device when its last user closes it.
const AUTOCLEAR: u32 = 4;
/// `LO_FLAGS_DIRECT_IO`: bypass the page cache of the underlying file system. The kernel ignores
/// the flag where it is unsupported.
const DIRECT_IO: u32 = 16;
/// Logical block size of the loop device. It equals the ext4 block size, at which every disk
/// supports direct I/O.
const DEVICE_BLOCK_BYTES: u32 = 4096;

/// Takes a write lease, which the kernel grants only if the file isn't open elsewhere.
pub(crate) fn is_only_opener(file: &File) -> bool {
    try_lease(file, libc::F_WRLCK).is_ok()
}

/// Takes a read lease, which the kernel refuses while the file is open for writing. `file` itself
/// must be read-only.
pub(crate) fn has_writers(file: &File) -> bool {
    try_lease(file, libc::F_RDLCK).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

/// Takes a lease and releases it (fcntl(2)).
fn try_lease(file: &File, kind: c_int) -> io::Result<()> {
    const F_SETSIG: c_int = 10;

    // A broken lease would send SIGIO by default, which is fatal.
    for (command, argument) in
        [(F_SETSIG, libc::SIGURG), (libc::F_SETLEASE, kind), (libc::F_SETLEASE, libc::F_UNLCK)]
    {
        // SAFETY: both commands take an integer.
        if unsafe { libc::fcntl(file.as_raw_fd(), command, argument) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Returns the number of a loop device that was free at the time of the call. The kernel creates
/// one if necessary.
pub(crate) fn free_loop_device(control: &File) -> Result<u32> {
    // SAFETY: LOOP_CTL_GET_FREE takes no argument.
    let number = unsafe { ioctl(control, LOOP_CTL_GET_FREE, null_mut()) }?;
    u32::try_from(number).map_err(|_| Errno::RANGE)
}

/// Creates the loop device with this number. Fails with `EEXIST` if it exists.
pub(crate) fn add_loop_device(control: &File, number: u32) -> Result<()> {
    // SAFETY: LOOP_CTL_ADD takes a number, and reads no memory.
    unsafe { ioctl(control, LOOP_CTL_ADD, without_provenance_mut(number as usize)) }.map(drop)
}

/// Removes a loop device. Fails with `EBUSY` if it is open or has a backing file.
pub(crate) fn remove_loop_device(control: &File, number: u32) -> Result<()> {
    // SAFETY: LOOP_CTL_REMOVE takes a number, and reads no memory.
    unsafe { ioctl(control, LOOP_CTL_REMOVE, without_provenance_mut(number as usize)) }.map(drop)
}

/// Attaches a disk image to a loop device. Fails with `EBUSY` if another process claimed the device
/// first.
pub(crate) fn attach(device: &File, image: &File, uses_direct_io: bool) -> Result<()> {
    let image = u32::try_from(image.as_raw_fd()).map_err(|_| Errno::BADF)?;
    let flags = if uses_direct_io { AUTOCLEAR | DIRECT_IO } else { AUTOCLEAR };
    let mut config = LoopConfig {
        image,
        block_bytes: DEVICE_BLOCK_BYTES,
        info: LoopInfo { flags, ..no_info() },
        _unused: [0; 8],
    };

    // SAFETY: LOOP_CONFIGURE reads a `loop_config`, which lives through the call.
    unsafe { ioctl(device, LOOP_CONFIGURE, (&raw mut config).cast()) }.map(drop)
}

/// Returns a loop device's status. Fails with `ENXIO` if it has no backing file.
pub(crate) fn loop_info(device: &File) -> Result<LoopInfo> {
    let mut info = no_info();
    // SAFETY: LOOP_GET_STATUS64 writes a `loop_info64`, which lives through the call.
    unsafe { ioctl(device, LOOP_GET_STATUS64, (&raw mut info).cast()) }?;
    Ok(info)
}

fn no_info() -> LoopInfo {
    LoopInfo {
        device: 0,
        inode: 0,
        _middle: [0; 3],
        _numbers: [0; 3],
        flags: 0,
        _names: [0; 160],
        _unused: [0; 2],
    }
}

/// Updates a loop device's capacity to the current size of its backing file.
pub(crate) fn set_loop_capacity(device: &File) -> Result<()> {
    // SAFETY: LOOP_SET_CAPACITY takes no argument.
    unsafe { ioctl(device, LOOP_SET_CAPACITY, null_mut()) }.map(drop)
}

/// Has a loop device write through the page cache of its backing file.
pub(crate) fn stop_direct_io(device: &File) -> Result<()> {
    // SAFETY: LOOP_SET_DIRECT_IO takes a number, here zero, and reads no memory.
    unsafe { ioctl(device, LOOP_SET_DIRECT_IO, null_mut()) }.map(drop)
}

/// Writes back and empties the page cache of a block device.
pub(crate) fn flush_buffers(device: &File) -> Result<()> {
    // SAFETY: BLKFLSBUF takes no argument.
    unsafe { ioctl(device, opcode::none(0x12, 97), null_mut()) }.map(drop)
}

/// Discards the free blocks of the file system that contains `dir`, within a range of bytes.
pub(crate) fn trim(dir: &File, bytes: Range<u64>) -> Result<()> {
    // The start, the length, and the size of the smallest extent that is worth discarding.
    let mut range = [bytes.start, bytes.end - bytes.start, 0];
    // SAFETY: FITRIM reads and writes an `fstrim_range`, which lives through the call.
    unsafe { ioctl(dir, opcode::read_write::<[u64; 3]>(b'X', 121), (&raw mut range).cast()) }
        .map(drop)
}

/// Flushes the file system that contains `dir` and blocks all writes to it. Fails with `EBUSY` if
/// it is already frozen.
pub(crate) fn freeze(dir: &File) -> Result<()> {
    // SAFETY: FIFREEZE ignores its argument.
    unsafe { ioctl(dir, opcode::read_write::<c_int>(b'X', 119), null_mut()) }.map(drop)
}

/// Undoes [`freeze`]. Fails with `EINVAL` if the file system isn't frozen.
pub(crate) fn thaw(dir: &File) -> Result<()> {
    // SAFETY: FITHAW ignores its argument.
    unsafe { ioctl(dir, opcode::read_write::<c_int>(b'X', 120), null_mut()) }.map(drop)
}

/// Resizes the mounted ext4 file system that contains `dir` to `blocks` blocks.
pub(crate) fn resize_ext4(dir: &File, mut blocks: u64) -> Result<()> {
    // SAFETY: EXT4_IOC_RESIZE_FS reads a u64, which lives through the call.
    unsafe { ioctl(dir, opcode::write::<u64>(b'f', 16), (&raw mut blocks).cast()) }.map(drop)
}

/// Returns a byte for each of a file's `pages`, whose lowest bit is set if the page is cached
/// (mincore(2)).
pub(crate) fn resident_pages(file: &File, pages: Range<usize>) -> io::Result<Vec<u8>> {
    const PAGE_BYTES: usize = 4096;

    let offset = i64::try_from(pages.start * PAGE_BYTES).map_err(io::Error::other)?;
    let length = pages.len() * PAGE_BYTES;
    let mut resident = vec![0; pages.len()];

    // SAFETY: the kernel chooses an unused address, which is never accessed. `resident` has a byte
    // for each page.
    unsafe {
        let start = libc::mmap(
            null_mut(),
            length,
            libc::PROT_NONE,
            libc::MAP_PRIVATE,
            file.as_raw_fd(),
            offset,
        );
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }

        // A process that is forked meanwhile would inherit the mapping, and keep the file in use.
        libc::madvise(start, length, libc::MADV_DONTFORK);
        let result = if libc::mincore(start, length, resident.as_mut_ptr()) == 0 {
            Ok(resident)
        } else {
            Err(io::Error::last_os_error())
        };
        libc::munmap(start, length);

        result
    }
}

/// Calls ioctl(2) on `file`.
///
/// # Safety
/// `argument` must be valid for `request`.
unsafe fn ioctl(file: &File, request: u32, argument: *mut c_void) -> Result<c_int> {
    // SAFETY: the caller guarantees that `argument` is valid for `request`.
    match unsafe { libc::ioctl(file.as_raw_fd(), request as libc::Ioctl, argument) } {
        ..0 => Err(Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::IO)),
        result => Ok(result),
    }
}
