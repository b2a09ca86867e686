//! Images: sparse files with an ext4 file system.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{AtFlags, CWD, Mode, OFlags, RenameFlags, chmodat, openat, renameat_with, unlinkat};
use rustix::io::Errno;
use thiserror::Error;

use crate::blocks::BLOCK_BYTES;
use crate::failure::{Failure, failed};
use crate::loop_device::LoopDevice;
use crate::mount::{MountError, Provisioning, Usage, mount_detached};
use crate::sys;

/// The smallest volume, in which a journal still leaves room for files.
pub const SIZE_BYTES_MIN: u64 = 16 << 20;

/// What a volume's file system can do. It is written out, because a volume moves between nodes, whose versions of mke2fs
/// each choose something else, and whose kernels each know something else.
const FEATURES: &str = "none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg,sparse_super,\
     large_file,huge_file,dir_nlink,extra_isize,metadata_csum";

/// A volume can't be made.
#[derive(Debug, Error)]
pub enum CreateError {
    /// It is too small.
    #[error("a volume of {size_bytes} bytes; the smallest has {SIZE_BYTES_MIN}")]
    TooSmall {
        /// What was asked for.
        size_bytes: u64,
    },
    /// There is one already.
    #[error("{image} exists")]
    Exists {
        /// Its image.
        image: PathBuf,
    },
    /// The program that makes file systems is missing.
    #[error("this node has no mke2fs; install e2fsprogs")]
    NoMke2fs,
    /// The program that makes file systems failed.
    #[error("mke2fs {image}: {message}")]
    Mke2fs {
        /// Where it should have made one.
        image: PathBuf,
        /// What it says.
        message: String,
    },
    /// The new file system can't be mounted.
    #[error(transparent)]
    Mount(#[from] MountError),
    /// A system call failed.
    #[error(transparent)]
    Failed(#[from] Failure),
}

/// A volume can't be made larger.
#[derive(Debug, Error)]
pub enum GrowError {
    /// It is larger already.
    #[error("{image} has {size_bytes} bytes; a volume can't become smaller")]
    Smaller {
        /// Its image.
        image: PathBuf,
        /// Its size.
        size_bytes: u64,
    },
    /// The kernel refuses it.
    #[error(
        "the kernel refuses to enlarge the file system of {image}: it needs CAP_SYS_RESOURCE, and no errors in there"
    )]
    Refused {
        /// Its image.
        image: PathBuf,
    },
    /// A program of e2fsprogs failed.
    #[error("{program} {image}: {message}")]
    Program {
        /// The program's name, for example `resize2fs`.
        program: &'static str,
        /// The volume's image.
        image: PathBuf,
        /// What it says.
        message: String,
    },
    /// It can't be mounted.
    #[error(transparent)]
    Mount(#[from] MountError),
    /// A system call failed.
    #[error(transparent)]
    Failed(#[from] Failure),
}

/// Makes the image of an empty volume. Its root directory is empty, and everybody may write to it. The size is rounded up to
/// whole blocks of 4 KiB. After a crash there is a whole image or none, and perhaps a file `IMAGE.new`, which the next
/// attempt replaces.
///
/// # Errors
/// When the image exists, the size is too small, mke2fs is missing, or the disk fails.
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
    let file = make_sparse(&new, size_bytes.next_multiple_of(BLOCK_BYTES))?;
    make_file_system(&new, size_bytes)?;
    open_to_everybody(&new)?;
    file.sync_all().map_err(failed("bring to the disk", &new))?;
    // Never over another volume, which may have been made meanwhile.
    match renameat_with(CWD, &new, CWD, image, RenameFlags::NOREPLACE) {
        Err(Errno::EXIST) => return Err(CreateError::Exists { image: image.to_owned() }),
        result => result.map_err(failed("give its name to", image))?,
    }
    Ok(sync_parent(image)?)
}

/// Whether there can be a volume in an image that somebody has sent. This says nothing about its files: only `e2fsck` does.
///
/// # Errors
/// When the image can't be read.
pub fn is_volume(image: &Path) -> Result<bool, Failure> {
    // The superblock begins at byte 1024. At 0x38 it has its magic number, and at 0x60 what a kernel must know
    // (Linux: Documentation/filesystems/ext4/super.rst). With the bit 0x100 (MMP), mounting waits as long as the image says.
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

/// How full a volume was when it was last unmounted or frozen.
///
/// # Errors
/// When the image can't be read.
pub fn usage_at_rest(image: &Path) -> Result<Usage, Failure> {
    // The offsets are those of `s_inodes_count`, `s_blocks_count`, `s_free_blocks_count`, `s_free_inodes_count` and
    // `s_overhead_clusters` (Linux: Documentation/filesystems/ext4/super.rst).
    let mut superblock = [0; 1024];
    let file = File::open(image).map_err(failed("open", image))?;
    file.read_exact_at(&mut superblock, 1024).map_err(failed("read", image))?;
    let (words, _) = superblock.as_chunks::<4>();
    let word = |offset: usize| u64::from(u32::from_le_bytes(words[offset / 4]));
    let blocks = |low, high| word(low) | (word(high) << 32);
    let size_bytes = blocks(0x4, 0x150).saturating_sub(word(0x248)).saturating_mul(BLOCK_BYTES);
    let free_bytes = blocks(0xc, 0x158).saturating_mul(BLOCK_BYTES);
    Ok(Usage {
        size_bytes,
        used_bytes: size_bytes.saturating_sub(free_bytes),
        free_bytes,
        disk_bytes: file.metadata().map_err(failed("look at", image))?.blocks() * 512,
        used_inodes: word(0x0).saturating_sub(word(0x10)),
        free_inodes: word(0x10),
    })
}

/// Makes a volume larger, also while it is mounted and written to; not while it is frozen, for then this waits. The size is
/// rounded up to whole blocks of 4 KiB. If it was interrupted, do it again.
///
/// # Errors
/// When the volume is larger already, or the kernel can't do it.
pub fn grow(image: &Path, size_bytes: u64) -> Result<(), GrowError> {
    let size_bytes = size_bytes.next_multiple_of(BLOCK_BYTES);
    let file = OpenOptions::new().write(true).open(image).map_err(failed("open", image))?;
    let present = file.metadata().map_err(failed("look at", image))?.len();
    if size_bytes < present {
        return Err(GrowError::Smaller { image: image.to_owned(), size_bytes: present });
    }
    file.set_len(size_bytes).map_err(failed("lengthen", image))?;
    let device = LoopDevice::ensure(image).map_err(MountError::from)?;
    device.adopt_size()?;
    let resized = resize_mounted(&device, image, size_bytes);
    if resized.is_err() {
        // The file system is what it was. So is its file, which says how large the volume is.
        file.set_len(present).map_err(failed("shorten", image))?;
        device.adopt_size()?;
    }
    resized
}

fn resize_mounted(device: &LoopDevice, image: &Path, size_bytes: u64) -> Result<(), GrowError> {
    // If the volume is mounted, this is one more mount of the same file system, which keeps its options.
    let volume = mount_detached(device, image, Provisioning::Thin)?;
    let root = openat(&volume, ".", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    let root = File::from(root.map_err(failed("open the root directory of", image))?);
    match sys::resize_ext4(&root, size_bytes / BLOCK_BYTES) {
        Err(Errno::PERM) => Err(GrowError::Refused { image: image.to_owned() }),
        result => Ok(result.map_err(failed("enlarge the file system of", image))?),
    }
}

/// Makes a volume larger that isn't mounted. This works on every kernel, but takes longer: all of the file system is checked before.
///
/// # Errors
/// When the file system is damaged, or the disk fails. The volume is what it was.
pub fn grow_unmounted(image: &Path, size_bytes: u64) -> Result<(), GrowError> {
    let size_bytes = size_bytes.next_multiple_of(BLOCK_BYTES);
    let file = OpenOptions::new().write(true).open(image).map_err(failed("open", image))?;
    let present = file.metadata().map_err(failed("look at", image))?.len();
    file.set_len(size_bytes).map_err(failed("lengthen", image))?;
    // A repairing e2fsck insists on creating `lost+found`, and fails if no inode or block is free. So it runs only if there is
    // damage; 1 means that it has repaired something. `-f`: resize2fs doesn't know of a check that wrote nothing.
    let checked = run("e2fsck", &["-f", "-n"], image, 0).or_else(|_| run("e2fsck", &["-f", "-p"], image, 1));
    let done = checked.and_then(|()| run("resize2fs", &["-f"], image, 0));
    if done.is_err() {
        file.set_len(present).map_err(failed("shorten", image))?;
        return done;
    }
    let device = LoopDevice::ensure(image).map_err(MountError::from)?;
    Ok(remove_lost_and_found(&mount_detached(&device, image, Provisioning::Thin)?, image)?)
}

fn run(program: &'static str, arguments: &[&str], image: &Path, most: i32) -> Result<(), GrowError> {
    let output = Command::new(program).args(arguments).arg(image).output();
    let output = output.map_err(failed("run e2fsprogs on", image))?;
    if output.status.code().is_some_and(|code| code <= most) {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned();
    Err(GrowError::Program { program, image: image.to_owned(), message })
}

/// Makes a file without content, which only root can read. One of an earlier attempt is replaced.
fn make_sparse(path: &Path, size_bytes: u64) -> Result<File, Failure> {
    match fs::remove_file(path) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => return Err(failed("replace", path)(cause)),
        Ok(()) | Err(_) => {}
    }
    let open = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path);
    let file = open.map_err(failed("create", path))?;
    file.set_len(size_bytes).map_err(failed("lengthen", path))?;
    Ok(file)
}

/// Makes an ext4 file system. A sparse file reads as zeroes, so nothing needs to be zeroed in it.
fn make_file_system(image: &Path, size_bytes: u64) -> Result<(), CreateError> {
    let mut command = Command::new("mke2fs");
    // What the node's administrator has configured is for other file systems.
    command
        .env("MKE2FS_CONFIG", "/dev/null")
        .args(["-q", "-F", "-b", "4096", "-I", "256", "-i", "16384", "-m", "0"]);
    command.args(["-O", FEATURES, "-E", "lazy_itable_init=1,lazy_journal_init=1"]);
    command.arg("-J").arg(format!("size={}", journal_mib(size_bytes))).arg(image);
    let output = match command.output() {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Err(CreateError::NoMke2fs),
        result => result.map_err(failed("run mke2fs on", image))?,
    };
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(CreateError::Mke2fs { image: image.to_owned(), message })
}

/// How large a journal should be. All of it is written to in time, so all of it moves with the volume.
fn journal_mib(size_bytes: u64) -> u64 {
    (size_bytes >> 25).clamp(4, 64)
}

/// Removes `lost+found` unless e2fsck has put files there: databases want an empty directory to begin in, and MySQL takes
/// every directory for a database.
fn remove_lost_and_found(root: &impl AsFd, image: &Path) -> Result<(), Failure> {
    match unlinkat(root, "lost+found", AtFlags::REMOVEDIR) {
        Err(Errno::NOENT | Errno::NOTEMPTY) => Ok(()),
        result => result.map_err(failed("remove lost+found from", image)),
    }
}

/// Lets every user of a container write.
fn open_to_everybody(image: &Path) -> Result<(), CreateError> {
    let device = LoopDevice::ensure(image).map_err(MountError::from)?;
    let root = mount_detached(&device, image, Provisioning::Thin)?;
    remove_lost_and_found(&root, image)?;
    chmodat(&root, ".", Mode::from_raw_mode(0o777), AtFlags::empty())
        .map_err(failed("set the root directory's mode of", image))?;
    Ok(())
}

/// Brings a file's name to the disk, after the file was made or renamed.
///
/// # Errors
/// When its directory can't be opened, or the disk fails.
pub fn sync_parent(path: &Path) -> Result<(), Failure> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(parent).and_then(|parent| parent.sync_all()).map_err(failed("bring to the disk", parent))
}
