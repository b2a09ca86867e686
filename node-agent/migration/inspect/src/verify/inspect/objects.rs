//! Records the state that can only be read through a duplicated descriptor, for pipes, sockets,
//! terminals, deleted files, timerfds and inotify.

pub(in crate::verify) mod sockets;

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;
use std::{fmt, io};

use nix::fcntl::{FcntlArg, fcntl};
use rustix::event::PollFlags;
use rustix::fs::{FileType, Stat, fcntl_get_seals, fstat, major, minor};
use rustix::io::ioctl_fionread;
use rustix::termios::{tcgetattr, tcgetwinsize};

use crate::manifest::StdioPipes;
use crate::preflight::diag::{UnixSocket, unix_sockets};
use crate::verify::container::Container;
use crate::verify::multicast::{self, MulticastGroup};
use crate::verify::poll::events;
use crate::verify::property::Property;
use crate::verify::snapshot::{FactSubject, Snapshot, join_values};
use crate::verify::timers::TimerSettings;
use crate::verify::{Row, timers};

/// The value of [`Property::PipeInput`] for a pipe that reports no hangup.
pub(in crate::verify) const PIPE_IS_OPEN: &str = "open";

/// The major number of pseudoterminal slaves, followed by the major and minor number of
/// `/dev/ptmx`.
const PTY_SLAVES: u32 = 136;
const PTY_MASTER: (u32, u32) = (5, 2);

/// Identifies a file descriptor by container PID and descriptor number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::verify) struct ProcessFd {
    pub(in crate::verify) process: u32,
    pub(in crate::verify) fd: i32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ObjectKind {
    Pipe,
    Socket,
    Terminal,
    Deleted,
    Inotify,
    Timer(TimerSettings),
}

/// The kernel object that a file descriptor refers to.
pub(super) struct OpenObject {
    pub(super) holder: ProcessFd,
    pub(super) stat: Stat,
    kind: ObjectKind,
}

/// Container-wide data needed to inspect each open pipe, socket or other kernel object.
pub(super) struct ObjectContext<'a> {
    pub(super) container: &'a Container,
    /// The first descriptor of each socket, keyed by the socket's inode.
    pub(super) sockets: BTreeMap<u64, ProcessFd>,
    pub(super) unix: BTreeMap<u64, UnixSocket>,
    pub(super) groups: Vec<MulticastGroup>,
    stdio: StdioPipes,
}

impl ProcessFd {
    pub(super) fn subject(self) -> FactSubject {
        FactSubject::Descriptor(self.process, self.fd)
    }
}

impl fmt::Display for ProcessFd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of process {}", self.fd, self.process)
    }
}

impl OpenObject {
    /// Classifies the object behind a descriptor. Returns `None` for regular files and other
    /// objects that `fdinfo` fully describes.
    pub(super) fn of(holder: ProcessFd, link: &str, info: &str, stat: Stat) -> Option<Self> {
        let device = (major(stat.st_rdev), minor(stat.st_rdev));
        let kind = match FileType::from_raw_mode(stat.st_mode) {
            _ if link == "anon_inode:inotify" => ObjectKind::Inotify,
            _ if link == "anon_inode:[timerfd]" => ObjectKind::Timer(TimerSettings::parse(info)?),
            FileType::Fifo => ObjectKind::Pipe,
            FileType::Socket => ObjectKind::Socket,
            FileType::CharacterDevice if device.0 == PTY_SLAVES || device == PTY_MASTER => {
                ObjectKind::Terminal
            }
            FileType::RegularFile if stat.st_nlink == 0 => ObjectKind::Deleted,
            _ => return None,
        };

        Some(Self { holder, stat, kind })
    }

    /// Returns the device and inode, if they uniquely identify this kernel object (a pipe, socket
    /// or deleted file).
    pub(super) fn identity(&self) -> Option<(u64, u64)> {
        matches!(self.kind, ObjectKind::Pipe | ObjectKind::Socket | ObjectKind::Deleted)
            .then_some((self.stat.st_dev, self.stat.st_ino))
    }
}

impl<'a> ObjectContext<'a> {
    pub(super) fn find(
        container: &'a Container,
        objects: &[OpenObject],
        stdio: StdioPipes,
    ) -> io::Result<Self> {
        let sockets = objects.iter().filter(|object| object.kind == ObjectKind::Socket);
        let sockets = sockets.map(|socket| (socket.stat.st_ino, socket.holder)).collect();
        let unix = unix_sockets(container.init)?;
        let groups = multicast::groups(container.init)?;
        Ok(Self { container, sockets, unix, groups, stdio })
    }
}

/// Records the state of one kernel object, through a duplicate of its descriptor.
pub(super) fn record(
    object: &OpenObject,
    context: &ObjectContext<'_>,
    into: &mut Snapshot,
) -> io::Result<()> {
    let subject = object.holder.subject();
    let container = context.container;
    let fd = container.fetch(subject)?;
    // Stat again: the object's owner may have been restored since the object was listed.
    let stat = fstat(&fd)?;
    // Only pipes, sockets and deleted files have an identity, and an owner of their own.
    if object.identity().is_some() {
        let owner_and_mode = [
            container.users.inside(stat.st_uid),
            container.groups.inside(stat.st_gid),
            stat.st_mode & 0o777,
        ];
        into.record(Row::Owners, subject, Property::Owner, join_values(owner_and_mode));
    }

    match object.kind {
        ObjectKind::Socket => sockets::record(object, &fd, context, into)?,
        // Skip the stdio pipes, which the shim drains and fills.
        ObjectKind::Pipe if context.stdio.contains(&Some(stat.st_ino)) => {}
        ObjectKind::Pipe => record_pipe(subject, &fd, into)?,
        ObjectKind::Timer(settings) => timers::record(&fd, settings, subject, container, into)?,
        ObjectKind::Terminal => record_terminal(subject, &fd, into),
        ObjectKind::Deleted => {
            into.record(Row::Descriptors, subject, Property::Size, stat.st_size);
            // Only a memfd has seals.
            let seals = fcntl_get_seals(&fd).map_or(0, |set| set.bits());
            into.record(Row::Descriptors, subject, Property::Seals, seals);
        }
        ObjectKind::Inotify => {
            // Record only that events are unread. The target replaces them with one
            // `IN_Q_OVERFLOW`, which tells the application to rescan.
            if ioctl_fionread(&fd)? > 0 {
                into.record(Row::UnreadEvents, subject, Property::UnreadEvent, "unread");
            }
        }
    }

    Ok(())
}

/// Records a pipe's capacity, its unread bytes, and whether it reports a hangup.
fn record_pipe(subject: FactSubject, pipe: &OwnedFd, into: &mut Snapshot) -> io::Result<()> {
    let capacity = fcntl(pipe, FcntlArg::F_GETPIPE_SZ)?;
    into.record(Row::Queues, subject, Property::PipeCapacity, capacity);
    into.record(Row::Queues, subject, Property::UnreadBytes, ioctl_fionread(pipe)?);

    let has_hangup = events(pipe.as_fd(), PollFlags::HUP, Duration::ZERO)?.contains(PollFlags::HUP);
    let input = if has_hangup { "ended" } else { PIPE_IS_OPEN };
    into.record(Row::Queues, subject, Property::PipeInput, input);

    Ok(())
}

/// Records a terminal's modes and window size. Records nothing for a terminal that has been hung
/// up.
fn record_terminal(subject: FactSubject, terminal: &OwnedFd, into: &mut Snapshot) {
    let (Ok(modes), Ok(size)) = (tcgetattr(terminal), tcgetwinsize(terminal)) else { return };
    let bits = [
        modes.input_modes.bits(),
        modes.output_modes.bits(),
        modes.control_modes.bits(),
        modes.local_modes.bits(),
    ];
    into.record(Row::Terminals, subject, Property::TerminalModes, join_values(bits));

    into.record(
        Row::Terminals,
        subject,
        Property::Size,
        format_args!("{}x{}", size.ws_col, size.ws_row),
    );
}
