//! Reads and writes the extended attributes of directory entries, without following symlinks.

use std::ffi::OsStr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::buffer::spare_capacity;
use rustix::fs::{XattrFlags, lgetxattr, llistxattr, lremovexattr, lsetxattr};
use rustix::io::Errno;

use crate::frame;
use crate::record::Attribute;

/// Node-local extended attributes, which are meaningless on another node: overlayfs layer
/// bookkeeping (Documentation/filesystems/overlayfs.rst), security labels from the node's policy,
/// and XFS and btrfs internals.
const NODE_LOCAL_XATTRS: [&[u8]; 11] = [
    b"trusted.overlay.nlink",
    b"trusted.overlay.upper",
    b"trusted.overlay.uuid",
    b"trusted.overlay.protattr",
    b"security.selinux",
    b"security.SMACK64",
    b"security.ima",
    b"security.evm",
    b"trusted.SGI_ACL_FILE",
    b"trusted.SGI_ACL_DEFAULT",
    b"btrfs.compression",
];

/// Names the file of the image from which a file was copied up, and whose inode number it shows.
pub(super) const ORIGIN: &[u8] = b"trusted.overlay.origin";

/// The length of an [`ORIGIN`] on ext4 (`struct ovl_fb`): a header, the layer's UUID, an inode
/// number and a generation.
pub(super) const ORIGIN_BYTES: usize = 29;

/// Where the generation starts. It is random on each node, and ext4 accepts zero for any.
const ORIGIN_GENERATION_AT: usize = 25;

/// Maximum size of an extended attribute's value, and of a file's list of attribute names
/// (xattr(7)).
const XATTR_BYTES_MAX: usize = 1 << 16;

/// Maximum total size of a file's extended attributes. They must fit in one file transfer record
/// with the rest of the file's metadata.
const TOTAL_BYTES_MAX: usize = frame::PAYLOAD_BYTES_MAX / 2;

/// Reads a file's extended attributes, sorted by name, except node-local ones such as SELinux
/// labels. Returns `None` if they are too large to send; on tmpfs they can reach hundreds of
/// megabytes.
pub(super) fn read(
    directory: &OwnedFd,
    file_name: &OsStr,
) -> Result<Option<Vec<Attribute>>, Errno> {
    let entry = proc_path(directory, file_name);
    let mut found = Vec::new();
    let mut total_bytes = 0;
    let mut value = Vec::new();
    for name in transferable_names(&entry)? {
        value.clear();
        value.reserve(XATTR_BYTES_MAX);
        lgetxattr(&entry, name.as_slice(), spare_capacity(&mut value))?;
        // overlayfs's origin attribute identifies the image's file from which this one was copied
        // up, by inode number and generation. The generation differs between nodes, so replace it
        // with zero, which ext4 accepts for any generation.
        if name == ORIGIN && value.len() == ORIGIN_BYTES {
            value[ORIGIN_GENERATION_AT..].fill(0);
        }

        total_bytes += name.len() + value.len();
        if total_bytes > TOTAL_BYTES_MAX {
            return Ok(None);
        }

        found.push(Attribute { name, value: value.clone() });
    }

    found.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    Ok(Some(found))
}

/// Replaces a file's extended attributes with `wanted`. Node-local ones, such as SELinux labels,
/// are left unchanged.
pub(super) fn write(
    directory: &OwnedFd,
    file_name: &OsStr,
    wanted: &[Attribute],
) -> Result<(), Errno> {
    let entry = proc_path(directory, file_name);
    for name in transferable_names(&entry)? {
        if wanted.iter().all(|attribute| attribute.name != name) {
            lremovexattr(&entry, name.as_slice())?;
        }
    }

    for attribute in wanted.iter().filter(|attribute| !is_local(&attribute.name)) {
        lsetxattr(&entry, attribute.name.as_slice(), &attribute.value, XattrFlags::empty())?;
    }

    Ok(())
}

pub(super) fn is_local(name: &[u8]) -> bool {
    NODE_LOCAL_XATTRS.contains(&name)
}

fn transferable_names(entry: &Path) -> Result<Vec<Vec<u8>>, Errno> {
    let mut list = Vec::with_capacity(XATTR_BYTES_MAX);
    match llistxattr(entry, spare_capacity(&mut list)) {
        Ok(_) => {}
        Err(Errno::NOTSUP) => return Ok(Vec::new()),
        Err(cause) => return Err(cause),
    }

    let names = list.split(|byte| *byte == 0).filter(|name| !name.is_empty() && !is_local(name));
    Ok(names.map(<[u8]>::to_vec).collect())
}

/// Builds a `/proc/self/fd` path to the file `name` in `directory`, because the xattr syscalls have
/// no variants that take a directory descriptor.
fn proc_path(directory: &OwnedFd, name: &OsStr) -> PathBuf {
    Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(name)
}
