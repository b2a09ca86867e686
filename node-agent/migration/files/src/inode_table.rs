//! Reads change times straight from the inode tables of a mounted ext4, which is far quicker than a
//! stat(2) for each file (the kernel's Documentation/filesystems/ext4).
//!
//! ext4 copies every change of an inode into its block device's page cache before the system call
//! returns, since no layer is mounted with `lazytime`. Reading the device therefore shows the
//! current values.

use std::fs::File;
use std::io::{Seek as _, SeekFrom};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use dray_linux::inodes::ext4_settings;
use dray_process::sys::mapped::MappedFile;

// The geometry of a writable layer.
const BLOCK_BYTES: usize = 4096;
const INODE_BYTES: usize = 256;
const GROUP_DESCRIPTOR_BYTES: usize = 32;

// Offsets on the device.
const LOG_BLOCK_SIZE: usize = 0x418;
const INODES_PER_GROUP: usize = 0x428;
const INODE_SIZE: usize = 0x458;
const INCOMPATIBLE_FEATURES: usize = 0x460;
const FIRST_GROUP_INODE_TABLE: usize = BLOCK_BYTES + 8;

/// `meta_bg` and `64bit`, which move the group descriptors.
const UNSUPPORTED_FEATURES: u32 = 0x10 | 0x80;

// Offsets in an inode.
const CTIME: usize = 0x0c;
const CTIME_EXTRA: usize = 0x84;

/// A mapping of the whole device, of which only the used inodes are touched.
#[derive(Debug)]
pub(super) struct InodeTable {
    device: MappedFile,
    blocks: usize,
}

/// The bytes of the device.
#[derive(Clone, Copy)]
pub(super) struct Ext4<'a>(&'a [u8]);

impl InodeTable {
    /// Returns `None` unless the device has an ext4 like a writable layer's.
    pub(super) fn open(number: u64) -> Option<Self> {
        let settings = ext4_settings(number).ok()?;
        let mut file = File::open(Path::new("/dev").join(settings.file_name()?)).ok()?;
        if file.metadata().ok()?.rdev() != number {
            return None;
        }

        let blocks = usize::try_from(file.seek(SeekFrom::End(0)).ok()?).ok()? / BLOCK_BYTES;
        let table = Self { device: MappedFile::new(file.as_fd(), blocks).ok()?, blocks };
        table.read(|ext4| ext4.is_supported())??.then_some(table)
    }

    /// Returns `None` after an I/O error.
    pub(super) fn read<T>(&self, read: impl FnOnce(Ext4<'_>) -> T) -> Option<T> {
        self.device.read(0..self.blocks, |bytes| read(Ext4(bytes))).ok()
    }
}

impl Ext4<'_> {
    /// Returns seconds and nanoseconds.
    #[inline]
    pub(super) fn change_time(self, inode: u64) -> Option<(i64, u64)> {
        let index = u32::try_from(inode - 1).ok()?;
        let per_group = self.word(INODES_PER_GROUP)?;
        let group = index.checked_div(per_group)? as usize;
        let table = self.word(FIRST_GROUP_INODE_TABLE + group * GROUP_DESCRIPTOR_BYTES)? as usize;
        let start = table * BLOCK_BYTES + (index % per_group) as usize * INODE_BYTES;

        let seconds = self.word(start + CTIME)?.cast_signed();
        let extra = self.word(start + CTIME_EXTRA)?;
        Some((i64::from(seconds) + (i64::from(extra & 3) << 32), (extra >> 2).into()))
    }

    fn is_supported(self) -> Option<bool> {
        Some(
            self.word(LOG_BLOCK_SIZE)? == (BLOCK_BYTES / 1024).ilog2()
                && (self.word(INODE_SIZE)? & 0xffff) as usize == INODE_BYTES
                && self.word(INCOMPATIBLE_FEATURES)? & UNSUPPORTED_FEATURES == 0,
        )
    }

    #[inline]
    fn word(self, offset: usize) -> Option<u32> {
        Some(u32::from_le_bytes(*self.0.get(offset..)?.first_chunk()?))
    }
}
