//! Records and repairs System V IPC objects (sysvipc(7)). CRIU doesn't preserve whether a shared
//! memory segment is locked or marked for removal.

use std::os::fd::AsFd;
use std::{fs, io};

use dray_linux::process::pidfd;
use dray_process::sys::process::control_segment;
use rustix::thread::{ThreadNameSpaceType, move_into_thread_name_spaces};

use super::property::Property;
use super::snapshot::{Fact, Snapshot};

/// The non-permission bits of a System V shared memory segment's mode, each with the property as
/// which it is recorded and the shmctl(2) command that sets it.
const SEGMENT_FLAGS: [(u32, Property<'_>, i32); 2] = [
    (0o2000, Property::LockedSegment, libc::SHM_LOCK),
    (0o1000, Property::RemovedSegment, libc::IPC_RMID),
];

/// Moves the calling thread to the IPC and UTS namespaces of a process.
pub(super) fn enter(pid: i32) -> io::Result<()> {
    let kinds = ThreadNameSpaceType::HOST_NAME_AND_NIS_DOMAIN_NAME
        | ThreadNameSpaceType::INTER_PROCESS_COMMUNICATION;
    Ok(move_into_thread_name_spaces(pidfd(pid)?.as_fd(), kinds)?)
}

/// Records the System V objects in the calling thread's IPC namespace.
pub(super) fn record(into: &mut Snapshot) -> io::Result<()> {
    for table in ["shm", "sem", "msg"] {
        for line in fs::read_to_string(format!("/proc/sysvipc/{table}"))?.lines().skip(1) {
            let [key, id, mode, size, ..] = line.split_ascii_whitespace().collect::<Vec<_>>()[..]
            else {
                continue;
            };

            let mode = u32::from_str_radix(mode, 8).map_err(io::Error::other)?;
            let object = format!("key {key}, mode {:o}, size {size}", mode & 0o777);
            into.record_namespace(Property::IpcObject(&format!("{table} {id}")), object);
            for &(_, property, _) in SEGMENT_FLAGS.iter().filter(|mark| mode & mark.0 != 0) {
                into.record_namespace(property, id);
            }
        }
    }

    Ok(())
}

/// Locks a System V shared memory segment or marks it for removal in the calling thread's IPC
/// namespace, as `fact` (a property recorded before the dump) says. Ignores unrelated facts.
pub(super) fn reapply(fact: &Fact<'_>) -> io::Result<()> {
    let mark = SEGMENT_FLAGS.iter().find(|mark| mark.1 == fact.property);
    let Some(&(_, _, command)) = mark else { return Ok(()) };

    let [segment] = fact.numbers::<_, 1>()?;
    control_segment(segment, command)
}
