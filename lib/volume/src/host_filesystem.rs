//! What images need of the file system that stores them.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{
    CWD, FallocateFlags, IFlags, RenameFlags, fallocate, fstatfs, ioctl_getflags, ioctl_setflags,
    renameat_with,
};
use rustix::io::Errno;
use thiserror::Error;

/// `f_type` in statfs(2).
const BTRFS_MAGIC: i64 = 0x9123_683e;
const ZFS_MAGIC: i64 = 0x2fc1_2fc1;

/// Far more than an empty file occupies on any file system.
const PROBE_BYTES: u64 = 1 << 20;

/// Something that volumes need, and a file system can't do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum MissingFeature {
    /// As in NFS, and in ZFS before 2.2.
    #[error("can't swap two files atomically, so volumes couldn't be created")]
    RenameFlags,
    /// ZFS only pretends to support fallocate(2).
    #[error("can't allocate space in advance, so volumes would lose writes on a full disk")]
    Allocation,
    #[error("can't punch holes into files, so volumes couldn't be copied")]
    Holes,
}

/// Tries in `dir` what volumes need of its file system. A full or failed disk lacks nothing: every
/// write reports that.
#[must_use]
pub fn find_missing_feature(dir: &Path) -> Option<MissingFeature> {
    let paths = ["feature-probe.1", "feature-probe.2"].map(|name| dir.join(name));
    let missing = match paths.each_ref().map(File::create) {
        [Ok(file), Ok(_)] => probe(&file, &paths[0], &paths[1]),
        _ => None,
    };

    for path in &paths {
        let _replaced_by_next_probe = fs::remove_file(path);
    }
    missing
}

/// Has btrfs overwrite an image in place, without checksums. The image must still be empty.
///
/// Its allocated blocks would otherwise be useless, because each write takes new ones.
pub(crate) fn disable_copy_on_write(image: &File) {
    if magic(image) != Some(BTRFS_MAGIC) {
        return;
    }

    // btrfs refuses the flag while the file has one for compression, from its directory. After a
    // failure, `allows_direct_io` still keeps the image's contents safe.
    let _ = ioctl_setflags(image, IFlags::empty());
    let _ = ioctl_setflags(image, IFlags::NOCOW);
}

/// Whether a page may change while it is written directly to an image, which ext4 lets happen.
///
/// The checksum of such a block is wrong. btrfs before Linux 6.15 stores it, and then fails to read
/// the block. ZFS from 2.3 fails the write.
pub(crate) fn allows_direct_io(image: &File) -> bool {
    match magic(image) {
        Some(BTRFS_MAGIC) => ioctl_getflags(image).is_ok_and(|flags| flags.contains(IFlags::NOCOW)),
        Some(ZFS_MAGIC) | None => false,
        Some(_) => true,
    }
}

fn probe(file: &File, path: &Path, other: &Path) -> Option<MissingFeature> {
    let is_unsupported = |result| matches!(result, Err(Errno::OPNOTSUPP | Errno::INVAL));
    if is_unsupported(renameat_with(CWD, path, CWD, other, RenameFlags::EXCHANGE)) {
        return Some(MissingFeature::RenameFlags);
    }

    let allocated = fallocate(file, FallocateFlags::empty(), 0, PROBE_BYTES);
    let is_sparse = file.metadata().is_ok_and(|file| file.blocks() * 512 < PROBE_BYTES);
    if is_unsupported(allocated) || (allocated.is_ok() && is_sparse) {
        return Some(MissingFeature::Allocation);
    }

    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    is_unsupported(fallocate(file, punch, 0, PROBE_BYTES)).then_some(MissingFeature::Holes)
}

fn magic(file: &File) -> Option<i64> {
    fstatfs(file).ok().map(|filesystem| filesystem.f_type)
}
