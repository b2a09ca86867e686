//! The disk space of volumes' images.
//!
//! A *thin* image gets its blocks when they are written, and loses them when their file is deleted.
//! A *thick* image has all of its blocks allocated, so a full disk doesn't affect it. Blocks that
//! are allocated but unwritten count as holes for lseek(2), so no transfer reads or sends them.
//!
//! A loop device turns each discard into a hole. A thick image is therefore mounted without
//! `discard`, and [`trim`] allocates its holes again at once. The device can't refuse the discards
//! of fstrim(8) instead: on newer kernels, it would never take one again.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use dray_linux::inodes::{block_device_name, ext4_settings};
use rustix::fs::{CWD, FallocateFlags, SeekFrom, fallocate, fstatvfs, seek, syncfs};
use rustix::io::Errno;
use rustix::mount::{FsPickFlags, fsconfig_reconfigure, fsconfig_set_flag, fspick};

use crate::blocks::BLOCK_BYTES;
use crate::error::{VolumeIoError, failed};
use crate::extents::{Extents, is_thick};
use crate::image::journal_mib;
use crate::image_reader::{drop_page_cache, open};
use crate::mount::{MountError, open_volume, pin_volume};
use crate::sys;

/// How much is allocated or trimmed at a time: one block group. It bounds how long the volume's
/// writes wait, how much space is ever given up, and the free space that XFS demands for a call.
const STEP_BYTES: u64 = 128 << 20;

/// Fewer bytes of deleted files are sent faster than they are trimmed.
const TRIM_BYTES_MIN: u64 = 8 << 20;

/// Allocates the first `size_bytes` of an image, without changing its length or contents. The image
/// may be in use. Does nothing if it occupies that much already.
///
/// # Errors
/// Fails with `StorageFull`, and allocates nothing, if less than `spare_bytes` would stay free.
pub fn allocate(image: &Path, size_bytes: u64, spare_bytes: u64) -> Result<(), VolumeIoError> {
    // Two images must not count on the same free space.
    static ALLOCATING: Mutex<()> = Mutex::new(());

    let missing_bytes = || {
        let metadata = image.metadata().map_err(failed("stat", image))?;
        Ok::<_, VolumeIoError>(size_bytes.saturating_sub(metadata.blocks() * 512))
    };
    if missing_bytes()? == 0 {
        return Ok(());
    }

    let _allocating = ALLOCATING.lock().unwrap_or_else(PoisonError::into_inner);
    let file = open_for_writing(image)?;
    // Check the free space first, because a failed fallocate keeps what it has allocated.
    let available_bytes = free_bytes(&file, image)?.saturating_sub(spare_bytes);
    let lacking_bytes = missing_bytes()?.saturating_sub(available_bytes);
    if lacking_bytes > 0 {
        let text = format!("the disk lacks {} MiB of free space", lacking_bytes.div_ceil(1 << 20));
        return Err(failed("allocate", image)(io::Error::new(io::ErrorKind::StorageFull, text)));
    }

    for step in 0..size_bytes.div_ceil(STEP_BYTES) {
        let start = step * STEP_BYTES;
        fill(&file, start..size_bytes.min(start + STEP_BYTES))
            .map_err(failed("allocate", image))?;
    }
    Ok(())
}

/// Returns how much of an image a transfer would send. That includes the blocks of deleted files,
/// until they are trimmed.
///
/// # Errors
/// Fails if the image can't be opened or searched for holes.
pub fn data_bytes(image: &Path) -> Result<u64, VolumeIoError> {
    let (file, size_bytes) = open(image)?;
    // Unwritten blocks look like data while another program's reads have them in the page cache.
    drop_page_cache(&file, image)?;

    let regions = Extents::new(&file, size_bytes);
    let mut bytes = 0;
    let mut offset = 0;
    while offset < size_bytes {
        let content = regions.find_content(offset).map_err(failed("find holes in", image))?;
        bytes += content.end - content.start;
        offset = content.end;
    }
    Ok(bytes)
}

/// Keeps the volume that is mounted at `dir` from making holes in its thick image, even if that was
/// thin when it was mounted.
///
/// # Errors
/// Fails if the volume isn't mounted, or is frozen, or its settings can't be written.
pub fn keep_thick(dir: &Path) -> Result<(), MountError> {
    let (_root, device) = pin_volume(dir)?;
    let name = block_device_name(device).map_err(failed("find the device of", dir))?;
    let options = Path::new("/proc/fs/ext4").join(name).join("options");
    let options = fs::read_to_string(&options).map_err(failed("read", &options))?;
    if options.lines().any(|option| option == "discard") {
        remount(dir, "nodiscard")?;
    }

    // ext4 has the device zero small extents, which also makes holes.
    Ok(set(device, "extent_max_zeroout_kb", 0)?)
}

/// Makes the volume that is mounted at `dir` thin, if its image is thick.
///
/// # Errors
/// Fails if the volume isn't mounted, or is frozen.
pub fn make_thin(image: &Path, dir: &Path) -> Result<(), MountError> {
    if !is_thick(&open(image)?.0) {
        return Ok(());
    }

    let (root, _) = open_volume(dir)?;
    remount(dir, "discard")?;
    Ok(sys::trim(&root, 0..u64::MAX).map_err(failed("trim", dir))?)
}

/// Makes writes to the volume at `dir` fail with `ENOSPC` once its files take `limit_bytes`.
///
/// # Errors
/// Fails if the volume isn't mounted, or its settings in sysfs can't be written.
pub fn limit(image: &Path, dir: &Path, limit_bytes: u64) -> Result<(), MountError> {
    let (root, device) = pin_volume(dir)?;
    let sizes = fstatvfs(&root).map_err(failed("query the size of", dir))?;
    let excess = sizes.f_blocks.saturating_sub(limit_bytes / BLOCK_BYTES);

    // What ext4 keeps for its own metadata (Linux: `ext4_set_resv_clusters`).
    let blocks = image.metadata().map_err(failed("stat", image))?.len() / BLOCK_BYTES;
    let usual = (blocks / 50).min(4096);
    Ok(set(device, "reserved_clusters", excess.max(usual))?)
}

/// Erases the blocks of deleted files in the thick image of the volume at `dir`, so that a transfer
/// skips them. Does nothing unless there are many, and the disk has `spare_bytes` free.
///
/// # Errors
/// Fails if the volume isn't mounted, or on I/O errors. The image may then lack some blocks.
pub fn trim(image: &Path, dir: &Path, spare_bytes: u64) -> Result<(), MountError> {
    if is_worth_trimming(image, &pin_volume(dir)?.0, spare_bytes)? {
        trim_in_steps(image, &open_volume(dir)?.0)?;
    }
    Ok(())
}

/// `root` is the root directory of the file system in `image`.
pub(crate) fn is_worth_trimming(
    image: &Path,
    root: &File,
    spare_bytes: u64,
) -> Result<bool, VolumeIoError> {
    let (file, size_bytes) = open(image)?;
    if !is_thick(&file) || free_bytes(&file, image)? < spare_bytes {
        return Ok(false);
    }

    let sizes = fstatvfs(root).map_err(failed("query the usage of", image))?;
    let used_bytes = (sizes.f_blocks - sizes.f_bfree) * sizes.f_frsize;
    // The journal and the inodes, of 256 bytes each, don't count as used.
    let metadata_bytes = (journal_mib(size_bytes) << 20) + (sizes.f_files - sizes.f_ffree) * 256;
    Ok(data_bytes(image)? > used_bytes + metadata_bytes + TRIM_BYTES_MIN)
}

/// `root` is the root directory of the file system in `image`.
pub(crate) fn trim_in_steps(image: &Path, root: &File) -> Result<(), VolumeIoError> {
    let file = open_for_writing(image)?;
    let size_bytes = file.metadata().map_err(failed("stat", image))?.len();

    // ext4 frees a deleted file's blocks only with the next commit.
    syncfs(root).map_err(failed("sync the volume in", image))?;
    let trim_step = |step: Range<u64>| {
        let trimmed = sys::trim(root, step.clone());
        fill(&file, step).and(trimmed)
    };
    for_each_step_with_data(&file, 0..size_bytes, trim_step).map_err(failed("trim", image))
}

/// Makes a range of an image read as zeros. A thick image stays thick, and a thin one shrinks.
pub(crate) fn erase(image: &File, range: Range<u64>) -> rustix::io::Result<()> {
    if !is_thick(image) {
        return change(image, FallocateFlags::PUNCH_HOLE, range);
    }

    for_each_step_with_data(image, range, |step| {
        if change(image, FallocateFlags::ZERO_RANGE, step.clone()).is_err() {
            change(image, FallocateFlags::PUNCH_HOLE, step.clone())?;
            // The contents are right anyway, and the next `allocate` tries again.
            let _ = fill(image, step);
        }
        Ok(())
    })
}

pub(crate) fn free_bytes(file: &File, path: &Path) -> Result<u64, VolumeIoError> {
    let disk = fstatvfs(file).map_err(failed("query the free disk space for", path))?;
    // A tmpfs without a limit reports zero blocks.
    Ok(if disk.f_blocks == 0 { u64::MAX } else { disk.f_bavail.saturating_mul(disk.f_frsize) })
}

/// Visits parts of `range`, of at most [`STEP_BYTES`], that together cover all of its data.
fn for_each_step_with_data(
    image: &File,
    range: Range<u64>,
    visit: impl Fn(Range<u64>) -> rustix::io::Result<()>,
) -> rustix::io::Result<()> {
    let mut offset = range.start;
    while offset < range.end {
        let start = match seek(image, SeekFrom::Data(offset)) {
            Ok(start) if start < range.end => start / BLOCK_BYTES * BLOCK_BYTES,
            Ok(_) | Err(Errno::NXIO) => break,
            Err(cause) => return Err(cause),
        };
        offset = range.end.min((start + 1).next_multiple_of(STEP_BYTES));
        visit(start..offset)?;
    }
    Ok(())
}

fn fill(image: &File, range: Range<u64>) -> rustix::io::Result<()> {
    change(image, FallocateFlags::empty(), range)
}

fn change(image: &File, mode: FallocateFlags, range: Range<u64>) -> rustix::io::Result<()> {
    fallocate(image, mode | FallocateFlags::KEEP_SIZE, range.start, range.end - range.start)
}

fn remount(dir: &Path, flag: &str) -> Result<(), VolumeIoError> {
    let context = fspick(CWD, dir, FsPickFlags::FSPICK_CLOEXEC).map_err(failed("open", dir))?;
    fsconfig_set_flag(&context, flag)
        .and_then(|()| fsconfig_reconfigure(&context))
        .map_err(failed("remount", dir))
}

fn open_for_writing(image: &Path) -> Result<File, VolumeIoError> {
    File::options().write(true).open(image).map_err(failed("open", image))
}

fn set(device: u64, name: &str, value: u64) -> Result<(), VolumeIoError> {
    let settings = ext4_settings(device).map_err(failed("find the ext4 with", name.as_ref()))?;
    let setting = settings.join(name);
    fs::write(&setting, value.to_string()).map_err(failed("write", &setting))
}
