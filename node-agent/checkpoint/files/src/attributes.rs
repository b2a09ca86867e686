//! Extended attributes of an entry of a directory, which is never followed if it is a symlink.

use std::ffi::OsStr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::buffer::spare_capacity;
use rustix::fs::{XattrFlags, lgetxattr, llistxattr, lremovexattr, lsetxattr};
use rustix::io::Errno;

use crate::frame;
use crate::record::Attribute;

/// Attributes that mean nothing on another machine: what an overlay notes about its layers
/// (Documentation/filesystems/overlayfs.rst), labels, which belong to the machine's policy, and what XFS and btrfs add.
const LOCAL: [&[u8]; 13] = [
    b"trusted.overlay.origin",
    b"trusted.overlay.impure",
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

/// The longest list of names, and the longest value (xattr(7)).
const LONGEST: usize = 1 << 16;

/// How long they may be together: a record holds them, and all else that describes an entry.
const MOST: usize = frame::LONGEST / 2;

/// Reads all but the local ones, sorted by name; nothing if they are too long to be sent. On a tmpfs they can have hundreds
/// of megabytes.
pub(super) fn read(directory: &OwnedFd, name: &OsStr) -> Result<Option<Vec<Attribute>>, Errno> {
    let entry = path(directory, name);
    let (mut found, mut bytes) = (Vec::new(), 0);
    let mut value = Vec::new();
    for name in names(&entry)? {
        value.clear();
        value.reserve(LONGEST);
        lgetxattr(&entry, name.as_slice(), spare_capacity(&mut value))?;
        bytes += name.len() + value.len();
        if bytes > MOST {
            return Ok(None);
        }
        found.push(Attribute { name, value: value.clone() });
    }
    found.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    Ok(Some(found))
}

/// Makes the attributes equal to `wanted`; local ones stay as they are.
pub(super) fn write(directory: &OwnedFd, name: &OsStr, wanted: &[Attribute]) -> Result<(), Errno> {
    let entry = path(directory, name);
    for name in names(&entry)? {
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
    LOCAL.contains(&name)
}

fn names(entry: &Path) -> Result<Vec<Vec<u8>>, Errno> {
    let mut list = Vec::with_capacity(LONGEST);
    match llistxattr(entry, spare_capacity(&mut list)) {
        Ok(_) => {}
        Err(Errno::NOTSUP) => return Ok(Vec::new()),
        Err(cause) => return Err(cause),
    }
    let names = list.split(|byte| *byte == 0).filter(|name| !name.is_empty() && !is_local(name));
    Ok(names.map(<[u8]>::to_vec).collect())
}

/// There are no calls that take a directory and a name, only ones that take a path.
fn path(directory: &OwnedFd, name: &OsStr) -> PathBuf {
    Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(name)
}
