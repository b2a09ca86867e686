//! Records the target and fdinfo (proc_pid_fdinfo(5)) of each file descriptor of a process.

use std::io;

use super::objects::{Holder, Object};
use crate::verify::Row;
use crate::verify::container::{ProcDir, Process};
use crate::verify::snapshot::{OBJECT, Snapshot, Subject};
use checkpoint_fixups::locks::Entry;

/// The open(2) flags that remain meaningful after a file is opened.
const LASTING_FLAGS: i32 = libc::O_ACCMODE
    | libc::O_APPEND
    | libc::O_ASYNC
    | libc::O_CLOEXEC
    | libc::O_DIRECT
    | libc::O_NOATIME
    | libc::O_NONBLOCK
    | libc::O_PATH
    | libc::O_SYNC;

/// The events that epoll adds to each watch. A one-shot watch loses them when it fires, and CRIU adds them again.
const ALWAYS_WATCHED: u32 = (libc::EPOLLERR | libc::EPOLLHUP).cast_unsigned();

/// The namespace types (namespaces(7)).
const NAMESPACES: [&str; 8] = ["cgroup", "ipc", "mnt", "net", "pid", "time", "user", "uts"];

/// Records the descriptors `fds` and returns the objects that need further inspection.
pub(super) fn note(
    process: Process,
    dir: &ProcDir,
    fds: &[i32],
    into: &mut Snapshot,
) -> io::Result<Vec<Object>> {
    let (links, infos) = (dir.below("fd")?, dir.below("fdinfo")?);
    let mut objects = Vec::new();
    for &fd in fds {
        let (holder, name) = (Holder { process: process.id, fd }, fd.to_string());
        let link = links.link(&name)?;
        let numbered = ["socket", "pipe"].into_iter().find(|kind| link.starts_with(kind));
        let namespace = namespace(dir, &link);
        into.note(
            Row::Descriptors,
            holder.subject(),
            OBJECT,
            numbered.or(namespace.as_deref()).unwrap_or(&link),
        );
        // A terminal opened with `TIOCGPTPEER` always shows that call's `O_CLOEXEC`, regardless of the
        // descriptor's actual flag.
        let lasting =
            if link.starts_with("/dev/pts/") { LASTING_FLAGS & !libc::O_CLOEXEC } else { LASTING_FLAGS };
        let info = infos.read(&name)?;
        if note_info(holder.subject(), &info, lasting, into) & libc::O_PATH == 0 {
            objects.extend(Object::of(holder, &link, &info, links.stat(&name)?));
        }
    }
    Ok(objects)
}

/// Describes a link such as `net:[4026532288]` without its inode number, which differs on the target.
fn namespace(dir: &ProcDir, link: &str) -> Option<String> {
    let (kind, _) = link.split_once(":[").filter(|(kind, _)| NAMESPACES.contains(kind))?;
    let is_own = dir.link(&format!("ns/{kind}")).is_ok_and(|own| own == link);
    Some(format!("{} {kind} namespace", if is_own { "its own" } else { "another" }))
}

/// Records the facts in a descriptor's fdinfo and returns the descriptor's flags.
fn note_info(subject: Subject, info: &str, lasting: i32, into: &mut Snapshot) -> i32 {
    let mut flags = 0;
    for (name, value) in info.lines().filter_map(|line| line.split_once(':')) {
        let value = value.trim();
        match name {
            "pos" => into.note(Row::Descriptors, subject, "the position", value),
            "flags" => {
                flags = i32::from_str_radix(value, 8).unwrap_or(0) & lasting;
                into.note(Row::Descriptors, subject, "the set of flags", format_args!("0{flags:o}"));
            }
            "lock" => {
                Entry::parse(value).iter().for_each(|held| into.note(Row::Locks, subject, held.lock, "held"))
            }
            "eventfd-count" | "sigmask" => into.note(Row::Events, subject, name, value),
            // Older kernels don't report this field, so record it only when it is set.
            "eventfd-semaphore" if value != "0" => into.note(Row::Events, subject, name, value),
            "tfd" => note_epoll(subject, value, into),
            "inotify wd" => note_inotify(subject, value, into),
            "clockid" | "it_interval" => into.note(Row::Timers, subject, name, value),
            "tty-index" => into.note(Row::Terminals, subject, name, value),
            _ => {}
        }
    }
    flags
}

/// Records an epoll watch from a line like `9 events: 19 data: 74253d25 pos:0 ino:61af sdev:7`. The first
/// number may refer to a closed descriptor.
fn note_epoll(subject: Subject, watch: &str, into: &mut Snapshot) {
    let mut values = watch.split_ascii_whitespace().skip(2).step_by(2);
    let events = values.next().and_then(|events| u32::from_str_radix(events, 16).ok()).unwrap_or(0);
    let data = values.next().unwrap_or_default();
    into.note(Row::Events, subject, format_args!("the watch with data {data}"), events & !ALWAYS_WATCHED);
}

/// Records an inotify watch from a line like `3 ino:9e7e sdev:800013 mask:800afce ignored_mask:0`.
fn note_inotify(subject: Subject, watch: &str, into: &mut Snapshot) {
    let mut fields = watch.split(' ');
    let number = fields.next().unwrap_or_default();
    let mask = fields.find_map(|field| u32::from_str_radix(field.strip_prefix("mask:")?, 16).ok());
    // CRIU loses `IN_EXCL_UNLINK`, which only suppresses some events. .NET always sets it.
    let mask = mask.unwrap_or(0) & !libc::IN_EXCL_UNLINK;
    into.note(Row::Events, subject, format_args!("watch {number}"), format_args!("mask {mask:x}"));
}
