//! The ext4 file systems that hold the layers of a container's root: one for each layer of an
//! image, and one for each container's writable layer.
//!
//! A file system of its own makes a layer's inode numbers independent of the node. Each new file
//! gets the lowest free number, whatever the size of the file system and the version of mke2fs, so
//! unpacking the same archive gives the same numbers everywhere.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use dray_linux::inodes::{LOWEST_INODE, ext4_settings};
use dray_linux::mount::{attach, is_mount_point, remove_mount};
use rustix::fs::{CWD, FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;
use rustix::mount::{FsPickFlags, fsconfig_reconfigure, fsconfig_set_flag, fspick};

use crate::blocks::BLOCK_BYTES;
use crate::error::{VolumeIoError, failed};
use crate::health::MountedExt4;
use crate::image::{CreateError, create_sparse_file, mke2fs, remove_lost_and_found};
use crate::loop_device::LoopDevice;
use crate::mount::{MountError, detached_ext4, open_volume, sync, usage};
use crate::sys;
use crate::template::ImageTemplate;

/// Without backup superblocks and `flex_bg`, mke2fs writes only the first and the last block group.
const FEATURES: &str = "none,has_journal,ext_attr,dir_index,filetype,extent,sparse_super,\
     sparse_super2,large_file,huge_file,dir_nlink,extra_isize,metadata_csum";

/// With one `hash_seed` on all nodes, a directory lists its entries in the same order everywhere,
/// and a position in it stays valid.
const EXTENDED_OPTIONS: &str = "lazy_itable_init=1,lazy_journal_init=1,nodiscard,num_backup_sb=0,\
     hash_seed=64726179-6c61-7965-7273-000000000001";

/// The smallest journal that ext4 allows, at the start of the image.
const JOURNAL: &str = "size=4,location=0";

/// Space for the journal, and for the metadata that doesn't grow with the capacity.
const OVERHEAD_BYTES: u64 = 16 << 20;

/// Each layer of an image counts its inodes from a number between this and twice this. overlayfs
/// puts the layer into the upper half of `st_ino`, but CRIU compares only the lower half.
const IMAGE_INODE_MIN: u64 = 1 << 22;

/// Keeps the image within 32-bit block and inode numbers.
const CAPACITY_BYTES_MAX: u64 = 8 << 40;

/// How much of a writable layer is allocated in advance, for its journal, first inode table and
/// first files. A container with few files then doesn't notice if the node's disk fills up.
const PREALLOCATED_BYTES_MIN: u64 = 8 << 20;
/// The most that is allocated in advance. Balances riding out a full disk against the space that
/// each container holds unused.
const PREALLOCATED_BYTES_MAX: u64 = 32 << 20;

/// How often, and at which interval, a layer is tried to be made read-only. Between fork and exec,
/// a child process holds the files that its parent was writing. Together, they wait for two
/// seconds, which is generous for that.
const SEAL_ATTEMPTS: usize = 200;
/// Short, because a fork's exec takes only milliseconds.
const SEAL_RETRY_DELAY: Duration = Duration::from_millis(10);

/// A directory with a layer's disk image (`image`) and its mount point (`files`). The directory can
/// be renamed while the layer is mounted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LayerDisk {
    dir: PathBuf,
}

impl LayerDisk {
    pub fn at(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into() }
    }

    /// Returns the existing layer whose mount point is `files`.
    #[must_use]
    pub fn with_files(files: &Path) -> Option<Self> {
        Some(Self::at(files.parent()?))
            .filter(|layer| layer.files() == files && layer.image().exists())
    }

    /// Returns the path of the disk image.
    #[must_use]
    pub fn image(&self) -> PathBuf {
        self.dir.join("image")
    }

    /// Returns the mount point.
    #[must_use]
    pub fn files(&self) -> PathBuf {
        self.dir.join("files")
    }

    /// Creates and mounts an empty layer of a container image. overlayfs refers to the layer by
    /// `id`, which must be the same on all nodes.
    ///
    /// # Errors
    /// Fails if mke2fs, loop devices or ext4 are missing, or on I/O errors.
    pub fn create_for_image(&self, id: u128, capacity_bytes: u64) -> Result<(), CreateError> {
        let hex = format!("{id:032x}");
        let uuid = [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-");

        let skipped_bytes = 2 * IMAGE_INODE_MIN * BLOCK_BYTES;
        self.format(capacity_bytes.saturating_add(skipped_bytes), &["-i", "4096", "-U", &uuid])?;
        // `seal` makes the layer durable, so the journal needn't flush the disk for each
        // transaction.
        self.mount_new("nobarrier")?;

        self.limit(capacity_bytes.max(BLOCK_BYTES))?;
        let offset = u64::try_from(id % u128::from(IMAGE_INODE_MIN)).unwrap_or(0);
        Ok(self.number_from(IMAGE_INODE_MIN + offset)?)
    }

    /// Creates and mounts an empty writable layer with somewhat more than `capacity_bytes` of
    /// space.
    ///
    /// # Errors
    /// As for [`Self::create_for_image`].
    pub fn create_writable(&self, capacity_bytes: u64) -> Result<(), CreateError> {
        self.format_writable(capacity_bytes)?;
        self.allocate(PREALLOCATED_BYTES_MIN)?;
        self.mount_new("nodiscard")
    }

    /// Mounts an existing layer of a container image, unless it is mounted.
    ///
    /// # Errors
    /// Fails if the disk image is missing or corrupt.
    pub fn ensure_read_only(&self) -> Result<(), MountError> {
        self.ensure_mounted("ro")
    }

    /// Mounts an existing writable layer, unless it is mounted.
    ///
    /// # Errors
    /// Fails if the disk image is missing or corrupt.
    pub fn ensure_writable(&self) -> Result<(), MountError> {
        self.ensure_mounted("nodiscard")
    }

    /// Makes the layer read-only and durable.
    ///
    /// # Errors
    /// Fails if anything that was written to the layer didn't reach the disk.
    pub fn seal(&self) -> Result<(), MountError> {
        let files = self.files();
        sync(&files)?;
        make_read_only(&files).map_err(failed("set the read-only flag on", &files))?;

        let image = self.image();
        Ok(File::open(&image).and_then(|image| image.sync_all()).map_err(failed("sync", &image))?)
    }

    /// Unmounts the layer in all mount namespaces. Containers that use it keep it.
    ///
    /// # Errors
    /// Fails if umount(2) is refused or the mount point can't be removed. A layer that is in use or
    /// isn't mounted is no error.
    pub fn unmount(&self) -> Result<(), VolumeIoError> {
        let files = self.files();
        remove_mount(&files).map_err(failed("unmount", &files))
    }

    /// Makes new files get the lowest free inode number from `inode` upward.
    ///
    /// # Errors
    /// Fails if the layer isn't mounted, or its `inode_goal` in sysfs can't be written.
    pub fn number_from(&self, inode: u64) -> Result<(), MountError> {
        self.set("inode_goal", inode)
    }

    /// Makes writes fail with `ENOSPC` once the layer holds `limit_bytes`.
    ///
    /// # Errors
    /// Fails if the layer isn't mounted, or its `reserved_clusters` in sysfs can't be written. The
    /// previous limit then stays.
    pub fn limit(&self, limit_bytes: u64) -> Result<(), MountError> {
        let sizes = statvfs(self.files()).map_err(failed("query the size of", &self.dir))?;
        let excess =
            sizes.f_blocks.saturating_sub(limit_bytes.min(CAPACITY_BYTES_MAX) / BLOCK_BYTES);
        self.set("reserved_clusters", excess)
    }

    /// Returns the space that the layer's files take, including deleted ones that are still open.
    ///
    /// # Errors
    /// Fails if the layer isn't mounted or its disk image is gone.
    pub fn used_bytes(&self) -> Result<u64, MountError> {
        Ok(usage(&self.image(), &self.files())?.used_bytes)
    }

    /// Estimates how much of the node's disk the layer's files will take once they are written
    /// back.
    ///
    /// # Errors
    /// Fails if the layer isn't mounted or its disk image is gone.
    pub fn unwritten_bytes(&self) -> Result<u64, MountError> {
        let usage = usage(&self.image(), &self.files())?;
        Ok(usage.used_bytes.saturating_sub(usage.disk_bytes))
    }

    /// Allocates room on the node's disk in which a small layer's files can be rewritten.
    ///
    /// # Errors
    /// Fails if the disk is full.
    pub fn preallocate(&self) -> Result<(), MountError> {
        // ext4 reuses freed blocks only after a commit, and sets 2 MiB aside for each CPU.
        let room_bytes = 4 * (self.used_bytes()? >> 20 << 20);
        Ok(self.allocate((PREALLOCATED_BYTES_MIN + room_bytes).min(PREALLOCATED_BYTES_MAX))?)
    }

    /// Gives the space of deleted files back to the node's disk, if there is much of it.
    ///
    /// # Errors
    /// Fails if the layer isn't mounted, its disk image is gone, or the kernel rejects `FITRIM`.
    pub fn trim(&self) -> Result<(), MountError> {
        let usage = usage(&self.image(), &self.files())?;
        if usage.disk_bytes > usage.used_bytes + PREALLOCATED_BYTES_MAX {
            let (root, _) = open_volume(&self.files())?;
            sys::trim(&root, PREALLOCATED_BYTES_MAX..u64::MAX)
                .map_err(failed("trim", &self.dir))?;
        }
        Ok(())
    }

    /// Whether ext4 has given up on the layer, because the node's disk was full or has failed.
    ///
    /// # Errors
    /// As for [`crate::has_lost_writes`].
    pub fn has_failed(&self) -> Result<bool, MountError> {
        // Unlike a volume, a layer doesn't recover with the next mount.
        let files = self.files();
        let ext4 = MountedExt4::open(&files)?;
        Ok(ext4.has_errors()? || ext4.has_journal_error()?)
    }

    /// A node's writable layers all have one capacity, so the first is the template for the others.
    /// They share its UUID, by which nothing refers to them.
    fn format_writable(&self, capacity_bytes: u64) -> Result<(), CreateError> {
        static FIRST: OnceLock<(u64, ImageTemplate)> = OnceLock::new();

        if let Some((_, template)) = FIRST.get().filter(|(capacity, _)| *capacity == capacity_bytes)
        {
            return Ok(template.write(&self.image())?);
        }
        self.format(capacity_bytes, &["-i", "16384"])?;
        if let Some(template) = ImageTemplate::read(&self.image())? {
            FIRST.get_or_init(|| (capacity_bytes, template));
        }
        Ok(())
    }

    fn format(&self, capacity_bytes: u64, arguments: &[&str]) -> Result<(), CreateError> {
        // Inode tables take up to a sixteenth.
        let size_bytes = capacity_bytes.min(CAPACITY_BYTES_MAX) / 8 * 9 + OVERHEAD_BYTES;
        create_sparse_file(&self.image(), size_bytes.next_multiple_of(BLOCK_BYTES))?;

        let common = ["-O", FEATURES, "-E", EXTENDED_OPTIONS, "-J", JOURNAL];
        mke2fs(&self.image(), &[&common, arguments].concat())
    }

    fn allocate(&self, bytes: u64) -> Result<(), VolumeIoError> {
        let image = self.image();
        let file = File::options().write(true).open(&image).map_err(failed("open", &image))?;

        match fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes) {
            Ok(()) | Err(Errno::OPNOTSUPP) => Ok(()),
            Err(cause) => Err(failed("preallocate", &image)(cause)),
        }
    }

    fn mount_new(&self, flag: &str) -> Result<(), CreateError> {
        let device = LoopDevice::attach(&self.image()).map_err(MountError::from)?;
        self.mount(&device, flag)?;

        let root = File::open(self.files()).map_err(failed("open", &self.dir))?;
        remove_lost_and_found(&root, &self.image())?;
        Ok(self.number_from(LOWEST_INODE)?)
    }

    fn ensure_mounted(&self, flag: &str) -> Result<(), MountError> {
        if is_mount_point(&self.files()) {
            return Ok(());
        }

        let lock = File::open(&self.dir).map_err(failed("open", &self.dir))?;
        lock.lock().map_err(failed("lock", &self.dir))?;
        if !is_mount_point(&self.files()) {
            self.mount(&LoopDevice::ensure(&self.image())?, flag)?;
        }
        Ok(())
    }

    fn mount(&self, device: &LoopDevice, flag: &str) -> Result<(), MountError> {
        let options = [
            (flag, None),
            // These three keep ext4 at the start of a large, sparse image.
            ("noinit_itable", None),
            ("no_prefetch_block_bitmaps", None),
            ("mb_optimize_scan", Some("0")),
        ];
        let mount = detached_ext4(device, &self.image(), &options)?;

        let files = self.files();
        Ok(attach(&mount, &files).map_err(failed("mount a layer at", &files))?)
    }

    fn set(&self, name: &str, value: u64) -> Result<(), MountError> {
        let setting = self.setting(name)?;
        Ok(fs::write(&setting, value.to_string()).map_err(failed("write", &setting))?)
    }

    fn setting(&self, name: &str) -> Result<PathBuf, MountError> {
        let (_, device) = open_volume(&self.files())?;
        let settings = ext4_settings(device).map_err(failed("find the device of", &self.dir))?;
        Ok(settings.join(name))
    }
}

fn make_read_only(mount_point: &Path) -> Result<(), Errno> {
    for _ in 0..SEAL_ATTEMPTS {
        let context = fspick(CWD, mount_point, FsPickFlags::FSPICK_CLOEXEC)?;
        fsconfig_set_flag(&context, "ro")?;
        match fsconfig_reconfigure(&context) {
            Err(Errno::BUSY) => std::thread::sleep(SEAL_RETRY_DELAY),
            result => return result,
        }
    }

    Err(Errno::BUSY)
}
