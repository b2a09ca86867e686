//! Finds the write leases that a migration would break. It has to open every deleted file and every
//! file on a tmpfs to copy it, which would send a lease's holder `SIGIO`. Does no I/O.

use dray_process::locks::LockEntry;
use rustix::fs::{major, minor};

use crate::preflight::facts::{ContainerFacts, Mapping, ProcessFacts};
use crate::preflight::report::{Blocker, UnsupportedObject};

pub(super) fn write_lease_blocker(
    process: &ProcessFacts,
    facts: &ContainerFacts,
) -> Option<Blocker> {
    let object = || UnsupportedObject::Kernel { kind: "write lease".to_owned() };

    for fd in &process.descriptors {
        if let Some(lease) = fd.locks.iter().find(|entry| entry.lock.is_write_lease())
            && (fd.deleted_bytes.is_some() || is_on_tmpfs(lease, facts))
        {
            let process = process.name.clone();
            return Some(Blocker::Descriptor { process, fd: fd.fd, object: object() });
        }
    }

    // A mapping keeps a lease after its descriptor is closed. Only the node's list shows it then.
    for entry in &facts.locks {
        if entry.holder == process.pid
            && entry.lock.is_write_lease()
            && (is_on_deleted_file(entry, &process.mappings) || is_on_tmpfs(entry, facts))
        {
            return Some(Blocker::Mapped { process: process.name.clone(), object: object() });
        }
    }

    None
}

fn is_on_tmpfs(lease: &LockEntry, facts: &ContainerFacts) -> bool {
    let (device, _inode) = lease.file;
    let device = format!("{}:{}", major(device), minor(device));
    facts.mounts.iter().any(|mount| mount.kind == "tmpfs" && mount.device == device)
}

fn is_on_deleted_file(lease: &LockEntry, mappings: &[Mapping]) -> bool {
    let (_device, inode) = lease.file;
    mappings.iter().any(|mapping| mapping.deleted_bytes.is_some() && mapping.inode == inode)
}
