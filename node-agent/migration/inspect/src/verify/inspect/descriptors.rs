//! Records the symlink target and fdinfo (proc_pid_fdinfo(5)) of each file descriptor of a process,
//! for comparison after a restore.

use std::io;

use dray_fixups::locks::LockEntry;
use rustix::fs::{FileType, Stat};

use super::objects::{OpenObject, ProcessFd};
use crate::directory::DirectoryPosition;
use crate::eventfd;
use crate::proc::{ProcDir, open_flags};
use crate::verify::container::{Container, Process};
use crate::verify::property::Property;
use crate::verify::snapshot::{FactSubject, Snapshot};
use crate::verify::{Row, tmpfiles, watches};

/// The open(2) flags that remain meaningful after a file is opened.
const PERSISTENT_FLAGS: i32 = libc::O_ACCMODE
    | libc::O_APPEND
    | libc::O_ASYNC
    | libc::O_CLOEXEC
    | libc::O_DIRECT
    | libc::O_NOATIME
    | libc::O_NONBLOCK
    | libc::O_PATH
    | libc::O_SYNC;

/// The events that epoll adds to each watch. A one-shot watch loses them when it fires, and CRIU
/// adds them again.
const ALWAYS_WATCHED: u32 = (libc::EPOLLERR | libc::EPOLLHUP).cast_unsigned();

/// The namespace types (namespaces(7)).
const NAMESPACES: [&str; 8] = ["cgroup", "ipc", "mnt", "net", "pid", "time", "user", "uts"];

/// Records the state of the file descriptors `fds`, and returns the kernel objects behind them
/// (pipes, sockets and the like) that need further inspection.
pub(super) fn record(
    container: &Container,
    process: Process,
    dir: &ProcDir,
    fds: &[i32],
    into: &mut Snapshot,
) -> io::Result<Vec<OpenObject>> {
    let links = dir.subdir("fd")?;
    let infos = dir.subdir("fdinfo")?;
    let mut objects = Vec::new();
    for &fd in fds {
        let holder = ProcessFd { process: process.id, fd };
        let name = fd.to_string();
        let link = links.link(&name)?;
        let subject = holder.subject();
        record_object(subject, dir, &link, into);

        // For a deleted file, also record whether it can still be linked, as an `O_TMPFILE` file
        // can.
        if link == ProcDir::DELETED {
            tmpfiles::record(process, fd, into)?;
        }

        let info = infos.read(&name)?;
        let stat = links.stat(&name)?;
        let file = OpenFile { link: &link, stat: &stat, info: &info };
        let (property, value) = file.position(process, fd)?;
        into.record(Row::Descriptors, subject, property, value);
        file.record_inodes(container, subject, into);
        let flags = open_flags(&info);
        if !is_pseudoterminal(&link) {
            record_flags(subject, flags, into);
        }
        record_fdinfo(subject, &info, into);
        if eventfd::is_semaphore(process.pid, fd, &info)?
            || eventfd::has_unread_semaphore(process.pid, fd, &info)?
        {
            into.record(Row::Events, subject, Property::Kernel(eventfd::SEMAPHORE_FIELD), 1);
        }

        // An `O_PATH` descriptor only names its object, whose state can't be read through it.
        if flags & libc::O_PATH == 0 {
            objects.extend(OpenObject::of(holder, &link, &info, stat));
        }
    }

    Ok(objects)
}

/// Records the flags of the pseudoterminals among `fds`, which [`record`] leaves out. CRIU's dump
/// makes them nonblocking while it reads their queued data.
pub(super) fn record_terminal_flags(
    process: Process,
    dir: &ProcDir,
    fds: &[i32],
    into: &mut Snapshot,
) -> io::Result<()> {
    let links = dir.subdir("fd")?;
    for &fd in fds {
        if is_pseudoterminal(&links.link(&fd.to_string())?) {
            // A terminal opened with `TIOCGPTPEER` always shows that call's `O_CLOEXEC`, regardless
            // of the descriptor's actual flag.
            let flags = open_flags(&dir.read(&format!("fdinfo/{fd}"))?) & !libc::O_CLOEXEC;
            record_flags(FactSubject::Descriptor(process.id, fd), flags, into);
        }
    }

    Ok(())
}

/// Records what a descriptor refers to, given the target of its symlink in `/proc/PID/fd`.
fn record_object(subject: FactSubject, dir: &ProcDir, link: &str, into: &mut Snapshot) {
    // A link such as `socket:[123]` has an inode number, which a migration changes.
    let kind_without_inode = ["socket", "pipe"].into_iter().find(|kind| link.starts_with(kind));
    let namespace = namespace(dir, link);
    let object = kind_without_inode.or(namespace.as_deref()).unwrap_or(link);
    into.record(Row::Descriptors, subject, Property::Object, object);
}

fn is_pseudoterminal(link: &str) -> bool {
    link.starts_with("/dev/pts/")
}

/// Records those of a descriptor's open(2) flags that a migration must preserve.
fn record_flags(subject: FactSubject, flags: i32, into: &mut Snapshot) {
    let flags = flags & PERSISTENT_FLAGS;
    into.record(Row::Descriptors, subject, Property::Flags, format_args!("0{flags:o}"));
}

/// What `/proc` shows of a descriptor.
struct OpenFile<'a> {
    link: &'a str,
    stat: &'a Stat,
    info: &'a str,
}

impl OpenFile<'_> {
    fn position(&self, process: Process, fd: i32) -> io::Result<(Property<'_>, &str)> {
        let offset =
            self.info.lines().find_map(|line| line.strip_prefix("pos:")).unwrap_or_default().trim();
        if !FileType::from_raw_mode(self.stat.st_mode).is_dir() {
            return Ok((Property::Position, offset));
        }

        match DirectoryPosition::of(process.pid, fd, self.info)? {
            DirectoryPosition::Portable => Ok((Property::Position, offset)),
            DirectoryPosition::End => Ok((Property::DirectoryEnd, "reached")),
            DirectoryPosition::Midway => Err(io::Error::other(format!(
                "process {} is in the middle of reading the directory {}: try again",
                process.id, self.link
            ))),
        }
    }

    fn record_inodes(&self, container: &Container, subject: FactSubject, into: &mut Snapshot) {
        if self.link.starts_with('/')
            && let Some(inode) = container.compared_inode(self.link, self.stat)
        {
            into.record(Row::Inodes, subject, Property::InodeNumber, inode);
        }

        watches::record(container, subject, self.info, into);
    }
}

/// Describes a namespace symlink such as `net:[4026532288]` without its inode number, which a
/// migration changes.
fn namespace(dir: &ProcDir, link: &str) -> Option<String> {
    let (kind, _) = link.split_once(":[").filter(|(kind, _)| NAMESPACES.contains(kind))?;
    let is_own = dir.link(&format!("ns/{kind}")).is_ok_and(|own| own == link);
    Some(format!("{} {kind} namespace", if is_own { "its own" } else { "another" }))
}

/// Records the locks in a file descriptor's fdinfo, and the values that depend on its type.
fn record_fdinfo(subject: FactSubject, info: &str, into: &mut Snapshot) {
    for (name, value) in info.lines().filter_map(|line| line.split_once(':')) {
        let field = Property::Kernel(name);
        let value = value.trim();
        match name {
            "lock" => {
                if let Some(held) = LockEntry::parse(value) {
                    into.record(
                        Row::Locks,
                        subject,
                        Property::Lock(&held.lock.to_string()),
                        "held",
                    );
                }
            }
            "eventfd-count" | "sigmask" => into.record(Row::Events, subject, field, value),
            "scm_fds" if value != "0" => {
                into.record(Row::Queues, subject, Property::UnreadDescriptors, value)
            }
            "tfd" => record_epoll(subject, value, into),
            "inotify wd" => record_inotify(subject, value, into),
            "clockid" | "it_interval" => into.record(Row::Timers, subject, field, value),
            "tty-index" => into.record(Row::Terminals, subject, field, value),
            _ => {}
        }
    }
}

/// Records an epoll watch from a line like `9 events: 19 data: 74253d25 pos:0 ino:61af sdev:7`. The
/// first number may refer to a closed descriptor.
fn record_epoll(subject: FactSubject, watch: &str, into: &mut Snapshot) {
    let mut values = watch.split_ascii_whitespace().skip(2).step_by(2);
    let events = values.next().and_then(|events| u32::from_str_radix(events, 16).ok()).unwrap_or(0);
    let data = values.next().unwrap_or_default();
    into.record(Row::Events, subject, Property::EpollWatch(data), events & !ALWAYS_WATCHED);
}

/// Records an inotify watch from a line like `3 ino:9e7e sdev:800013 mask:800afce ignored_mask:0`.
fn record_inotify(subject: FactSubject, watch: &str, into: &mut Snapshot) {
    let mut fields = watch.split(' ');
    let number = fields.next().unwrap_or_default();
    let mask = fields.find_map(|field| u32::from_str_radix(field.strip_prefix("mask:")?, 16).ok());
    // CRIU loses `IN_EXCL_UNLINK`, which only suppresses some events. .NET always sets it.
    let mask = mask.unwrap_or(0) & !libc::IN_EXCL_UNLINK;

    into.record(
        Row::Events,
        subject,
        Property::InotifyWatch(number),
        format_args!("mask {mask:x}"),
    );
}
