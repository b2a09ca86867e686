//! Volumes' disk images: sparse files that contain an ext4 file system.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{
    AtFlags, CWD, Mode, OFlags, RenameFlags, chmodat, openat, renameat_with, unlinkat,
};
use rustix::io::Errno;
use thiserror::Error;

use crate::blocks::BLOCK_BYTES;
use crate::error::{VolumeIoError, failed};
use crate::host_filesystem::disable_copy_on_write;
use crate::loop_device::LoopDevice;
use crate::mount::{FilesystemUsage, MountError, mount_detached};
use crate::sys;

/// Minimum volume size, at which the ext4 journal still leaves space for files.
pub const SIZE_BYTES_MIN: u64 = 16 << 20;

/// The ext4 features of a volume. They are listed explicitly because volumes migrate between nodes
/// with different mke2fs defaults and different kernel support.
const FEATURES: &str = "none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,\
     flex_bg,sparse_super,large_file,huge_file,dir_nlink,extra_isize,metadata_csum";

/// An error while creating a volume.
#[derive(Debug, Error)]
pub enum CreateError {
    #[error("volume size of {size_bytes} bytes is below the minimum of {SIZE_BYTES_MIN} bytes")]
    TooSmall { size_bytes: u64 },
    #[error("volume image {image} already exists")]
    Exists { image: PathBuf },
    #[error("mke2fs not found on this node; install the e2fsprogs package")]
    NoMke2fs,
    /// `mke2fs` exited with an error.
    #[error("mke2fs failed on {image}: {message}")]
    Mke2fs {
        image: PathBuf,
        /// The stderr of `mke2fs`.
        message: String,
    },
    /// The new file system can't be mounted.
    #[error(transparent)]
    Mount(#[from] MountError),
    /// A system call failed.
    #[error(transparent)]
    Failed(#[from] VolumeIoError),
}

/// An error while growing a volume.
#[derive(Debug, Error)]
pub enum GrowError {
    /// The requested size is smaller than the current size.
    #[error("cannot shrink volume {image}: its current size is {size_bytes} bytes")]
    Shrink {
        image: PathBuf,
        /// The current size of the volume's disk image.
        size_bytes: u64,
    },
    /// The kernel rejected the online resize with `EPERM`.
    #[error(
        "failed to resize the file system in {image}: online resize requires CAP_SYS_RESOURCE and \
         a file system without errors"
    )]
    Refused { image: PathBuf },
    /// `e2fsck` or `resize2fs` exited with an error.
    #[error("{program} failed on {image}: {message}")]
    Tool {
        /// Name of the binary that failed, for example `resize2fs`.
        program: &'static str,
        image: PathBuf,
        /// The stdout and stderr of the failed `e2fsck` or `resize2fs`.
        message: String,
    },
    /// `resize2fs` didn't finish, and the file system can't be repaired now.
    #[error(
        "failed to repair {image} after an unfinished resize; if the node's disk is full, free \
         some space: {message}"
    )]
    Unrepaired {
        image: PathBuf,
        /// The stdout and stderr of `e2fsck`.
        message: String,
    },
    /// The volume is still mounted in some mount namespace.
    #[error("cannot resize {image} offline while it is still mounted")]
    Mounted { image: PathBuf },
    /// The volume could not be mounted.
    #[error(transparent)]
    Mount(#[from] MountError),
    /// A system call failed.
    #[error(transparent)]
    Failed(#[from] VolumeIoError),
}

/// Creates the disk image of an empty volume whose root directory is world-writable. The size is
/// rounded up to whole 4 KiB blocks. A crash leaves either a complete image or none, and possibly a
/// file `IMAGE.new`, which the next attempt replaces.
///
/// # Errors
/// Fails if the image already exists, the size is too small, mke2fs is missing, or on I/O errors.
pub fn create(image: &Path, size_bytes: u64) -> Result<(), CreateError> {
    if size_bytes < SIZE_BYTES_MIN {
        return Err(CreateError::TooSmall { size_bytes });
    }
    if image.exists() {
        return Err(CreateError::Exists { image: image.to_owned() });
    }

    let mut new = image.as_os_str().to_owned();
    new.push(".new");
    let new = PathBuf::from(new);
    let file = create_sparse_file(&new, size_bytes.next_multiple_of(BLOCK_BYTES))?;
    format_ext4(&new, size_bytes)?;
    make_root_writable(&new)?;
    file.sync_all().map_err(failed("sync", &new))?;

    // Never overwrite a volume that was created in the meantime.
    match renameat_with(CWD, &new, CWD, image, RenameFlags::NOREPLACE) {
        Err(Errno::EXIST) => return Err(CreateError::Exists { image: image.to_owned() }),
        result => result.map_err(failed("rename the new image to", image))?,
    }

    sync_parent(image)?;
    tracing::debug!(?image, size_bytes, "created a volume");
    Ok(())
}

/// Checks that an untrusted disk image has an ext4 superblock without multi-mount protection. This
/// doesn't validate the file system; only `e2fsck` does.
///
/// # Errors
/// Fails if the image can't be opened or read. A file that is too short is no error.
pub fn is_volume(image: &Path) -> Result<bool, VolumeIoError> {
    // The superblock starts at byte 1024, with the magic number at 0x38 and the incompatible
    // features at 0x60 (Linux: Documentation/filesystems/ext4/super.rst). With feature 0x100 (MMP),
    // the image decides how long mounting blocks.
    let mut superblock = [0; 0x64];
    let file = File::open(image).map_err(failed("open", image))?;
    match file.read_exact_at(&mut superblock, 1024) {
        Err(cause) if cause.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        read => {
            read.map_err(failed("read", image))?;
            Ok(superblock[0x38..0x3a] == [0x53, 0xef] && superblock[0x61] & 1 == 0)
        }
    }
}

/// Reads a volume's usage from its superblock, as of the last unmount or freeze.
///
/// # Errors
/// Fails if the image can't be read or is too short for a superblock. The contents aren't
/// validated.
pub fn usage_at_rest(image: &Path) -> Result<FilesystemUsage, VolumeIoError> {
    Ok(read_superblock(image)?.usage)
}

/// What an image's superblock says about its file system.
pub(crate) struct Superblock {
    /// The length of the whole file system, including its overhead.
    pub(crate) length_bytes: u64,
    usage: FilesystemUsage,
}

pub(crate) fn read_superblock(image: &Path) -> Result<Superblock, VolumeIoError> {
    // Offsets in the superblock (Linux: Documentation/filesystems/ext4/super.rst).
    const INODES_COUNT: usize = 0x0;
    const BLOCKS_COUNT_LO: usize = 0x4;
    const FREE_BLOCKS_COUNT_LO: usize = 0xc;
    const FREE_INODES_COUNT: usize = 0x10;
    const BLOCKS_COUNT_HI: usize = 0x150;
    const FREE_BLOCKS_COUNT_HI: usize = 0x158;
    const OVERHEAD_CLUSTERS: usize = 0x248;

    // The superblock is the second KiB of the image.
    let mut superblock = [0; 1024];
    let file = File::open(image).map_err(failed("open", image))?;
    file.read_exact_at(&mut superblock, 1024).map_err(failed("read", image))?;

    let (words, _) = superblock.as_chunks::<4>();
    let word = |offset: usize| u64::from(u32::from_le_bytes(words[offset / 4]));
    let blocks = word(BLOCKS_COUNT_LO) | (word(BLOCKS_COUNT_HI) << 32);
    let free_blocks = word(FREE_BLOCKS_COUNT_LO) | (word(FREE_BLOCKS_COUNT_HI) << 32);
    let size_bytes = blocks.saturating_sub(word(OVERHEAD_CLUSTERS)).saturating_mul(BLOCK_BYTES);
    let free_bytes = free_blocks.saturating_mul(BLOCK_BYTES);

    let usage = FilesystemUsage {
        size_bytes,
        used_bytes: size_bytes.saturating_sub(free_bytes),
        free_bytes,
        // stat(2) counts in units of 512 bytes.
        disk_bytes: file.metadata().map_err(failed("stat", image))?.blocks() * 512,
        used_inodes: word(INODES_COUNT).saturating_sub(word(FREE_INODES_COUNT)),
        free_inodes: word(FREE_INODES_COUNT),
    };
    Ok(Superblock { length_bytes: blocks.saturating_mul(BLOCK_BYTES), usage })
}

/// Returns whether a volume is smaller than `size_bytes`, or an interrupted [`grow`] must be
/// repeated.
///
/// # Errors
/// Fails if the image doesn't exist.
pub fn needs_to_grow(image: &Path, size_bytes: u64) -> Result<bool, VolumeIoError> {
    let length_bytes = fs::metadata(image).map_err(failed("stat", image))?.len();
    Ok(length_bytes < size_bytes || growth_marker_of(image).exists())
}

/// The image grows before its file system does. This file exists until both have the same size.
fn growth_marker_of(image: &Path) -> PathBuf {
    image.with_added_extension("growing")
}

/// Records that an image is as long as its file system.
pub(crate) fn remove_growth_marker(image: &Path) -> Result<(), VolumeIoError> {
    remove_if_present(&growth_marker_of(image))
}

pub(crate) fn remove_if_present(path: &Path) -> Result<(), VolumeIoError> {
    match fs::remove_file(path) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => Err(failed("remove", path)(cause)),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Grows a volume, even while it is mounted and being written to. Blocks while the volume is
/// frozen. The size is rounded up to whole 4 KiB blocks. If the call is interrupted, repeat it.
///
/// # Errors
/// Fails if the volume is already larger, or the kernel rejects the online resize.
pub fn grow(image: &Path, size_bytes: u64) -> Result<(), GrowError> {
    let size_bytes = size_bytes.next_multiple_of(BLOCK_BYTES);
    let file = OpenOptions::new().write(true).open(image).map_err(failed("open", image))?;
    let old_bytes = file.metadata().map_err(failed("stat", image))?.len();
    if size_bytes < old_bytes {
        return Err(GrowError::Shrink { image: image.to_owned(), size_bytes: old_bytes });
    }

    tracing::debug!(?image, old_bytes, size_bytes, "growing a volume");
    let marker = growth_marker_of(image);
    File::create(&marker).map_err(failed("create", &marker))?;
    file.set_len(size_bytes).map_err(failed("extend", image))?;
    let device = LoopDevice::ensure(image).map_err(MountError::from)?;
    device.refresh_capacity()?;

    let resized = resize_mounted(&device, image, size_bytes);
    // After a refusal, restore the image's length, which defines the volume's size. After any other
    // error the file system may have grown in part, and must not be cut.
    if matches!(resized, Err(GrowError::Refused { .. })) {
        file.set_len(old_bytes).map_err(failed("truncate", image))?;
        device.refresh_capacity()?;
    }

    resized?;
    Ok(remove_growth_marker(image)?)
}

fn resize_mounted(device: &LoopDevice, image: &Path, size_bytes: u64) -> Result<(), GrowError> {
    // If the volume is mounted, this is one more mount of the same file system, which keeps its
    // options.
    let volume = mount_detached(device, image)?;
    let root = openat(&volume, ".", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    let root = File::from(root.map_err(failed("open the root directory of", image))?);
    match sys::resize_ext4(&root, size_bytes / BLOCK_BYTES) {
        Err(Errno::PERM) => Err(GrowError::Refused { image: image.to_owned() }),
        result => Ok(result.map_err(failed("resize the file system in", image))?),
    }
}

/// Creates an empty sparse file that only root can read, replacing any leftover from an earlier
/// attempt.
pub(crate) fn create_sparse_file(path: &Path, size_bytes: u64) -> Result<File, VolumeIoError> {
    remove_if_present(path)?;

    let open = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path);
    let file = open.map_err(failed("create", path))?;
    disable_copy_on_write(&file);
    file.set_len(size_bytes).map_err(failed("extend", path))?;

    Ok(file)
}

/// Formats a volume's disk image as ext4. A sparse file reads as zeroes, so nothing needs to be
/// zeroed.
fn format_ext4(image: &Path, size_bytes: u64) -> Result<(), CreateError> {
    let journal = format!("size={}", journal_mib(size_bytes));
    mke2fs(
        image,
        &[
            "-i",
            "16384",
            "-O",
            FEATURES,
            "-E",
            "lazy_itable_init=1,lazy_journal_init=1",
            "-J",
            &journal,
        ],
    )
}

/// Formats `image` with mke2fs, which gets `arguments` besides those that all images share.
pub(crate) fn mke2fs(image: &Path, arguments: &[&str]) -> Result<(), CreateError> {
    let mut command = Command::new("mke2fs");
    // Ignore the node's mke2fs.conf, which is meant for other file systems.
    command.env("MKE2FS_CONFIG", "/dev/null");
    // mke2fs searches all mounts for the image, which is slow on a full node, and a new image is
    // never mounted. Pretending that it is skips the search, and a double `-F` formats it anyway.
    command.env("EXT2FS_PRETEND_RO_MOUNT", "1").args(["-F", "-F"]);
    // Blocks of 4 KiB, inodes of 256 bytes, and no blocks reserved for root.
    command.args(["-q", "-b", "4096", "-I", "256", "-m", "0"]).args(arguments).arg(image);

    let output = match command.output() {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Err(CreateError::NoMke2fs),
        result => result.map_err(failed("run mke2fs on", image))?,
    };
    if output.status.success() {
        return Ok(());
    }

    // The error is the last line. The first is a warning about the pretended mount.
    let message = String::from_utf8_lossy(&output.stderr)
        .trim()
        .lines()
        .last()
        .unwrap_or_default()
        .to_owned();
    Err(CreateError::Mke2fs { image: image.to_owned(), message })
}

/// Returns the ext4 journal size for a volume, in MiB. It is kept small, because the whole journal
/// is eventually written, so all of it is copied in a migration.
pub(crate) fn journal_mib(size_bytes: u64) -> u64 {
    (size_bytes >> 25).clamp(4, 64)
}

/// Removes `lost+found` unless e2fsck has put files there. Databases require an empty data
/// directory, and MySQL treats every subdirectory as a database.
pub(crate) fn remove_lost_and_found(root: &impl AsFd, image: &Path) -> Result<(), VolumeIoError> {
    match unlinkat(root, "lost+found", AtFlags::REMOVEDIR) {
        Err(Errno::NOENT | Errno::NOTEMPTY) => Ok(()),
        result => result.map_err(failed("remove lost+found from", image)),
    }
}

/// Makes the volume's root directory writable by every user of a container.
fn make_root_writable(image: &Path) -> Result<(), CreateError> {
    let device = LoopDevice::ensure(image).map_err(MountError::from)?;
    let root = mount_detached(&device, image)?;
    remove_lost_and_found(&root, image)?;
    chmodat(&root, ".", Mode::from_raw_mode(0o777), AtFlags::empty())
        .map_err(failed("chmod the root directory of", image))?;
    Ok(())
}

/// Syncs the parent directory of `path`, which makes the file's creation or rename durable.
///
/// # Errors
/// Fails if the directory can't be opened or fsync(2) fails. The change may then be lost in a
/// crash.
pub fn sync_parent(path: &Path) -> Result<(), VolumeIoError> {
    let parent =
        path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(parent).and_then(|parent| parent.sync_all()).map_err(failed("sync", parent))
}
