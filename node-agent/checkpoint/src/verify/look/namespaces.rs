//! What a container has in its namespaces, whether or not a process uses it.

use std::os::fd::AsFd;
use std::{fs, io};

use rustix::fs::{Dir, Mode, OFlags, ResolveFlags, fstatfs, open, openat2};
use rustix::thread::{ThreadNameSpaceType, move_into_thread_name_spaces};

use crate::verify::Row;
use crate::verify::confined::mounts;
use crate::verify::container::{Container, ProcDir, on_own_thread, pidfd};
use crate::verify::snapshot::{Snapshot, Subject, words};

/// The options of a mount that restrict a program.
const MOUNT_FLAGS: [&str; 5] = ["ro", "rw", "nosuid", "nodev", "noexec"];

/// The tables in `/proc/sysvipc`. Their first four columns are key, id, mode and size.
const IPC_TABLES: [&str; 3] = ["shm", "sem", "msg"];

/// The type of the file system that shows POSIX message queues (statfs(2)).
const MQUEUE_MAGIC: i64 = 0x1980_0202;

pub(super) fn note(container: &Container, into: &mut Snapshot) -> io::Result<()> {
    note_mounts(&ProcDir::of(container.init)?.read("mountinfo")?, into);
    for queue in message_queues(container.init).unwrap_or_default() {
        into.note(
            Row::Namespaces,
            Subject::Container,
            format_args!("the POSIX message queue {queue}"),
            "there",
        );
    }
    on_own_thread(|| {
        let kinds = ThreadNameSpaceType::HOST_NAME_AND_NIS_DOMAIN_NAME
            | ThreadNameSpaceType::INTER_PROCESS_COMMUNICATION;
        move_into_thread_name_spaces(pidfd(container.init)?.as_fd(), kinds)?;
        let host = nix::unistd::gethostname()?;
        into.note(
            Row::Namespaces,
            Subject::Container,
            "the host name",
            host.as_encoded_bytes().escape_ascii(),
        );
        for table in IPC_TABLES {
            for line in fs::read_to_string(format!("/proc/sysvipc/{table}"))?.lines().skip(1) {
                let object = words(line.split_ascii_whitespace().take(4));
                into.note(Row::Namespaces, Subject::Container, format_args!("a System V {table}"), object);
            }
        }
        Ok(())
    })
}

fn note_mounts(mountinfo: &str, into: &mut Snapshot) {
    for (point, options) in mounts(mountinfo) {
        let flags = words(options.split(',').filter(|option| MOUNT_FLAGS.contains(option)));
        into.note(Row::Namespaces, Subject::Container, format_args!("the mount at {point}"), flags);
    }
}

/// The names of the POSIX message queues. An error if the container's first process doesn't see them.
fn message_queues(init: i32) -> io::Result<Vec<String>> {
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    let root = open(format!("/proc/{init}/root"), flags, Mode::empty())?;
    let dir = openat2(root, "dev/mqueue", flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?;
    if fstatfs(&dir)?.f_type != MQUEUE_MAGIC {
        return Err(io::ErrorKind::NotFound.into());
    }
    let names = Dir::new(dir)?.flatten().map(|entry| entry.file_name().to_bytes().escape_ascii().to_string());
    Ok(names.filter(|name| name != "." && name != "..").collect())
}
