//! Reapplies state that CRIU loses to a restored container, from outside the container.
//!
//! A failure to reapply one recorded property isn't fatal by itself. The subsequent comparison with
//! the original container detects what is still missing and reports the failure as the cause.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileExt, fchown};
use std::path::Path;

use dray_linux::process::on_own_thread;
use dray_process::inject::inject_syscalls;
use dray_process::sys::sched;
use rustix::fs::{
    AtFlags, Gid, Mode, OFlags, Uid, chownat, fchmod, fcntl_getfl, fcntl_setfl, fstat, fstatfs,
    inotify, readlinkat, symlinkat, unlinkat,
};
use rustix::io::ioctl_fionread;
use rustix::net::{connect, connect_unspec, getsockname};
use rustix::process::Pid;
use rustix::thread::{CapabilitySet, CpuSet, capabilities, sched_setaffinity, set_capabilities};

use super::container::{Container, open_dir_no_symlinks};
use super::inspect::process::LIMITS;
use super::property::Property;
use super::snapshot::{Fact, FactSubject, Snapshot, join_values};
use super::watches::{discard_events, discard_events_except_last};
use super::{Row, ipc, multicast, options, timers};
use crate::proc::{Fields, ProcDir};

/// The first error from reapplying state that CRIU lost, per category of state and per process,
/// thread or descriptor.
pub(super) type ReapplyErrors = BTreeMap<(Row, FactSubject), io::Error>;

/// The capabilities needed to modify the container's processes. All others are dropped, so that the
/// kernel refuses operations reserved for the host's root, such as raising a limit or loading a
/// module.
const REQUIRED_CAPABILITIES: CapabilitySet = CapabilitySet::SYS_PTRACE
    .union(CapabilitySet::SYS_NICE)
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::CHOWN)
    .union(CapabilitySet::FOWNER);

/// File system magic numbers of sockfs and pipefs (statfs(2)).
const SOCKET_AND_PIPE_MAGICS: [i64; 2] = [0x534f_434b, 0x5049_5045];

/// The size of an inotify event without a name.
const EVENT_BYTES: u64 = 16;

/// Caps the resource limits in a container's recorded state at this process's hard limits, which no
/// container on this node may exceed.
pub(super) fn clamp_limits(mut expected: Snapshot) -> Snapshot {
    for fact in expected.take(Row::Limits).facts(Row::Limits) {
        let own = resource(&fact).and_then(|resource| sched::limit(0, resource, None));
        if let (Ok([_, most]), Ok(limits)) = (own, fact.numbers::<u64, 2>()) {
            expected.record(
                Row::Limits,
                fact.subject,
                fact.property,
                join_values(limits.map(|limit| limit.min(most))),
            );
        }
    }

    expected
}

/// Makes each process restore the personality that `setarch` gave it. Call this in CRIU's
/// `post-restore` hook.
pub(super) fn restore_personalities(expected: &Snapshot, container: &Container) -> io::Result<()> {
    /// `PER_LINUX32` and `UNAME26`, the only personality bits that the seccomp filter allows.
    const ALLOWED: u64 = 0x2_0008;

    for fact in
        expected.facts(Row::Scheduling).filter(|fact| fact.property == Property::Personality)
    {
        let wanted = u64::from_str_radix(fact.value, 16).map_err(|_| fact.malformed())? & ALLOWED;
        if wanted != 0 {
            let set = inject_syscalls(container.pid_of(fact.subject)?, |session| {
                session.syscall(libc::SYS_personality, [wanted, 0, 0, 0, 0, 0])
            });
            set.map_err(io::Error::other)?;
        }
    }

    Ok(())
}

pub(super) fn reapply_all(
    expected: &Snapshot,
    container: &Container,
    scratch: &Path,
) -> io::Result<ReapplyErrors> {
    on_own_thread(|| {
        ipc::enter(container.init)?;
        let mut own = capabilities(None)?;
        own.effective &= REQUIRED_CAPABILITIES;
        set_capabilities(None, own)?;

        Ok(reapply_rows(expected, container, scratch))
    })?
}

/// Reapplies the parts of the recorded state `expected` that can be set from outside the container,
/// and returns the failures. `scratch` is a directory for a temporary file.
///
/// A *fact* is one recorded property of a *subject*, such as a thread or a descriptor. A *row* is a
/// category of facts.
fn reapply_rows(expected: &Snapshot, container: &Container, scratch: &Path) -> ReapplyErrors {
    let mut resolver = SubjectResolver { container, open: None, threads: BTreeMap::new() };
    let mut reapplier = Reapplier { expected, failures: ReapplyErrors::new() };

    reapplier.each_fact(Row::Limits, |fact| set_limit(container.pid_of(fact.subject)?, fact));
    reapplier.each_fact(Row::Tuning, |fact| set_tuning(resolver.thread(fact.subject)?, fact));
    reapplier.each_fact(Row::Timers, |fact| {
        if timers::can_reapply(fact) {
            timers::reapply(resolver.descriptor(fact.subject)?, fact, container)
        } else {
            Ok(())
        }
    });
    reapplier.each_fact(Row::Queues, |fact| {
        if fact.property == Property::PendingError {
            set_reset_error(resolver.descriptor(fact.subject)?)
        } else {
            Ok(())
        }
    });
    reapplier.each_fact(Row::Namespaces, |fact| {
        // This row has both the symlinks in `/dev` and the flags of System V segments. Each
        // function ignores the facts that aren't its own.
        let symlink_result = restore_dev_symlink(container.init, fact);
        let ipc_result = ipc::reapply(fact);
        symlink_result.and(ipc_result)
    });
    reapplier.each_fact(Row::Owners, |fact| {
        restore_owner(resolver.descriptor(fact.subject)?, fact, container)
    });
    reapplier.each_fact(Row::SocketOptions, |fact| {
        options::reapply(resolver.descriptor(fact.subject)?.as_fd(), fact)
    });
    reapplier.each_fact(Row::Multicast, |fact| {
        multicast::reapply(resolver.descriptor(fact.subject)?.as_fd(), fact)
    });

    // These inotify queues had unread events, which can't be restored. Discard the events that CRIU
    // has caused, and leave one overflow event, which tells the application to rescan. Several
    // descriptors may share one queue, so drain all before overflowing any.
    reapplier.each_fact(Row::UnreadEvents, |fact| {
        discard_events(&container.fetch(fact.subject)?.into())
    });
    reapplier.each_fact(Row::UnreadEvents, |fact| {
        overflow_queue(&container.fetch(fact.subject)?.into(), scratch)
    });

    reapplier.failures
}

/// Goes through the facts of a snapshot, and keeps the first failure of each row and subject.
struct Reapplier<'a> {
    expected: &'a Snapshot,
    failures: ReapplyErrors,
}

impl Reapplier<'_> {
    fn each_fact(&mut self, row: Row, mut reapply: impl FnMut(&Fact<'_>) -> io::Result<()>) {
        for fact in self.expected.facts(row) {
            if let Err(cause) = reapply(&fact) {
                self.failures.entry((row, fact.subject)).or_insert(cause);
            }
        }
    }
}

/// Finds the restored file descriptor or thread that a recorded property belongs to. Caches the
/// last descriptor, because the properties of one descriptor are consecutive.
struct SubjectResolver<'a> {
    container: &'a Container,
    open: Option<(FactSubject, OwnedFd)>,
    threads: BTreeMap<u32, i32>,
}

impl SubjectResolver<'_> {
    fn descriptor(&mut self, subject: FactSubject) -> io::Result<&OwnedFd> {
        let known = self.open.take().filter(|open| open.0 == subject);
        let open =
            known.map_or_else(|| self.container.fetch(subject).map(|fd| (subject, fd)), Ok)?;
        Ok(&self.open.insert(open).1)
    }

    /// Returns the host TID of a thread or process.
    fn thread(&mut self, subject: FactSubject) -> io::Result<i32> {
        let pid = self.container.pid_of(subject)?;
        let FactSubject::Thread(process, thread) = subject else { return Ok(pid) };
        if !self.threads.contains_key(&process) {
            for tid in ProcDir::of(pid)?.subdir("task")?.numeric_entries()? {
                self.threads
                    .insert(Fields::of(&ProcDir::of(tid)?.read("status")?).innermost("NSpid"), tid);
            }
        }

        self.threads
            .get(&thread)
            .copied()
            .ok_or_else(|| io::Error::other("thread not found in the restored process"))
    }
}

fn resource(fact: &Fact<'_>) -> io::Result<u32> {
    (0..)
        .zip(LIMITS)
        .find(|limit| Property::Kernel(limit.1) == fact.property)
        .map(|limit| limit.0)
        .ok_or_else(|| fact.malformed())
}

/// Reapplies a resource limit to a restored process. This is needed because CRIU sets neither the
/// soft nor the hard limit if the hard limit exceeds this node's.
fn set_limit(pid: i32, fact: &Fact<'_>) -> io::Result<()> {
    sched::limit(pid, resource(fact)?, Some(fact.numbers()?)).map(drop)
}

fn set_tuning(tid: i32, fact: &Fact<'_>) -> io::Result<()> {
    match fact.property {
        Property::CpuAffinity => {
            let mut set = CpuSet::new();
            for number in fact.list()?.into_iter().filter(|number| *number < CpuSet::MAX_CPU) {
                set.set(number);
            }
            Ok(sched_setaffinity(Pid::from_raw(tid), &set)?)
        }
        Property::IoPriority => sched::set_io_priority(tid, fact.numbers::<_, 1>()?[0]),
        Property::TimerSlack => fs::write(format!("/proc/{tid}/timerslack_ns"), fact.value),
        Property::CoredumpFilter => {
            fs::write(format!("/proc/{tid}/coredump_filter"), format!("0x{}", fact.value))
        }
        _ => Err(fact.malformed()),
    }
}

/// Restores the owner and mode of a socket or pipe. CRIU creates sockets as root, and only sockets
/// with the same owner can share a port (`SO_REUSEPORT`).
fn restore_owner(fd: &OwnedFd, fact: &Fact<'_>, container: &Container) -> io::Result<()> {
    if !SOCKET_AND_PIPE_MAGICS.contains(&fstatfs(fd)?.f_type) {
        return Ok(());
    }
    let [user, group, mode] = fact.numbers()?;
    fchown(fd, container.users.outside(user), container.groups.outside(group))?;
    Ok(fchmod(fd, Mode::from_raw_mode(mode & 0o777))?)
}

/// Recreates a symlink that the application created in `/dev`, as entrypoints do for `/dev/log`.
fn restore_dev_symlink(init: i32, fact: &Fact<'_>) -> io::Result<()> {
    let Property::Symlink(path) = fact.property else { return Ok(()) };
    let Some(name) = path.strip_prefix("/dev/").filter(|name| !name.contains('/')) else {
        return Ok(());
    };

    let target = fact.value;
    let dev = open_dir_no_symlinks(init, "/dev")?;
    match readlinkat(&dev, name, []) {
        Ok(present) if present.as_bytes() == target.as_bytes() => return Ok(()),
        Err(rustix::io::Errno::NOENT) => {}
        _replaced => unlinkat(&dev, name, AtFlags::empty())?,
    }

    symlinkat(target, &dev, name)?;
    let owner = fstat(&dev)?;
    let user = Uid::from_raw(owner.st_uid);
    let group = Gid::from_raw(owner.st_gid);
    Ok(chownat(&dev, name, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Sets `ECONNRESET` as the pending error of a closed TCP socket. Without an error, a broken
/// connection would look cleanly closed and a refused one would look established.
///
/// The kernel sets this error when a connection attempt is aborted, so this function connects to
/// port 0, where nothing listens, and disconnects.
fn set_reset_error(socket: &OwnedFd) -> io::Result<()> {
    let mut nobody = SocketAddr::try_from(getsockname(socket)?)?;
    nobody.set_port(0);
    if nobody.is_ipv4() {
        nobody.set_ip(Ipv4Addr::LOCALHOST.into());
    }

    let flags = fcntl_getfl(socket)?;
    fcntl_setfl(socket, flags | OFlags::NONBLOCK)?;
    let _in_progress = connect_unspec(socket).and_then(|()| connect(socket, &nobody));
    Ok(connect_unspec(socket).and(fcntl_setfl(socket, flags))?)
}

/// Leaves a single `IN_Q_OVERFLOW` event in an inotify queue, which tells the application that it
/// missed events (inotify(7)).
///
/// Events can't be injected, so this function fills the queue until it overflows and then drains
/// all earlier events.
fn overflow_queue(queue: &File, scratch: &Path) -> io::Result<()> {
    // The caller has drained all queues, so an event means that this queue has already been
    // overflowed through another descriptor.
    if ioctl_fionread(queue)? > 0 {
        return Ok(());
    }

    let capacity = fs::read_to_string("/proc/sys/fs/inotify/max_queued_events")?;
    let capacity: u64 = capacity.trim().parse().map_err(io::Error::other)?;
    let path = scratch.join("overflow");
    let file = File::create_new(&path)?;
    let watch =
        inotify::add_watch(queue, &path, inotify::WatchFlags::ACCESS | inotify::WatchFlags::MODIFY);
    // The file is removed even if it couldn't be watched.
    fs::remove_file(&path)?;
    let watch = watch?;

    let filled = cause_events(&file, capacity);
    inotify::remove_watch(queue, watch)?;
    filled?;

    discard_events_except_last(EVENT_BYTES, queue)
}

/// Causes more than `count` inotify events on `file`.
fn cause_events(file: &File, count: u64) -> io::Result<()> {
    // The kernel coalesces identical consecutive events, so alternate between writes and reads.
    for _ in 0..=count / 2 {
        file.write_all_at(&[0], 0)?;
        file.read_exact_at(&mut [0], 0)?;
    }
    Ok(())
}
