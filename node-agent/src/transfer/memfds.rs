//! Converts the announcement of a pre-copied memfd or deleted file to and from its message.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use dray_migration::pages::{MemfdKind, MemfdOrigin};
use dray_proto::internal::MigrateMemfd;

pub(crate) fn announce_memfd(process: u32, origin: &MemfdOrigin) -> MigrateMemfd {
    let message = MigrateMemfd {
        process,
        device: origin.device,
        inode: origin.inode,
        ..MigrateMemfd::default()
    };

    match origin.kind.clone() {
        MemfdKind::Memory { name, huge_page_bytes } => {
            MigrateMemfd { name: name.into(), huge_page_bytes, ..message }
        }
        MemfdKind::Deleted { mount } => {
            MigrateMemfd { deleted_from: mount.as_os_str().as_bytes().to_vec().into(), ..message }
        }
    }
}

pub(crate) fn announced_memfd(message: &MigrateMemfd) -> MemfdOrigin {
    let kind = if message.deleted_from.is_empty() {
        MemfdKind::Memory { name: message.name.to_vec(), huge_page_bytes: message.huge_page_bytes }
    } else {
        MemfdKind::Deleted { mount: OsStr::from_bytes(&message.deleted_from).into() }
    };
    MemfdOrigin { device: message.device, inode: message.inode, kind }
}
