//! Gives a restored container back, from outside, what CRIU has lost.
//!
//! A failure here decides nothing. The comparison afterwards finds what is still missing, and names the failure as the reason.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileExt, fchown};
use std::path::Path;

use rustix::fs::{
    AtFlags, Gid, Mode, OFlags, Uid, chownat, fchmod, fcntl_getfl, fcntl_setfl, fstat, fstatfs, inotify,
    readlinkat, symlinkat, unlinkat,
};
use rustix::io::ioctl_fionread;
use rustix::net::{connect, connect_unspec, getsockname};
use rustix::process::Pid;
use rustix::thread::{CapabilitySet, CpuSet, capabilities, sched_setaffinity, set_capabilities};

use super::container::{Container, Fields, ProcDir, on_own_thread};
use super::look::namespaces::{LINK, directory};
use super::look::process::{COREDUMP_FILTER, LIMITS};
use super::look::sockets::ERROR;
use super::look::threads::{IO_PRIORITY, PROCESSORS, TIMER_SLACK};
use super::snapshot::{Fact, Snapshot, Subject, words};
use super::{Row, ipc, multicast, options, timers};
use checkpoint_process::inject::visit;
use checkpoint_process::sys::sched;

/// The first failure for each row and subject.
pub(super) type Failures = BTreeMap<(Row, Subject), io::Error>;

/// The capabilities that reaching into the container needs. Without the others, the kernel refuses what only the node's root
/// may do, such as raising a limit or loading a module.
const NEEDED: CapabilitySet = CapabilitySet::SYS_PTRACE
    .union(CapabilitySet::SYS_NICE)
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::CHOWN)
    .union(CapabilitySet::FOWNER);

/// The types of the file systems of sockets and of pipes (statfs(2)).
const NAMELESS: [i64; 2] = [0x534f_434b, 0x5049_5045];

/// The size of an inotify event without a name.
const EVENT_BYTES: u64 = 16;

/// Lowers the limits in a snapshot to those of this process, which no container of this node gets beyond.
pub(super) fn within_own_limits(mut had: Snapshot) -> Snapshot {
    for fact in had.take(Row::Limits).facts(Row::Limits) {
        let own = resource(&fact).and_then(|resource| sched::limit(0, resource, None));
        if let (Ok([_, most]), Ok(limits)) = (own, fact.numbers::<u64, 2>()) {
            had.note(Row::Limits, fact.subject, fact.name, words(limits.map(|limit| limit.min(most))));
        }
    }
    had
}

/// Has each process take the personality again that `setarch` has given it. Call this at `post-restore`.
pub(super) fn personalities(had: &Snapshot, container: &Container) -> io::Result<()> {
    /// `PER_LINUX32` and `UNAME26`. The seccomp filter allows no more.
    const ALLOWED: u64 = 0x2_0008;
    for fact in had.facts(Row::Scheduling).filter(|fact| fact.name == "personality") {
        let wanted = u64::from_str_radix(fact.value, 16).map_err(|_| fact.malformed())? & ALLOWED;
        if wanted != 0 {
            let set = visit(container.pid_of(fact.subject)?, |visit| {
                visit.call(libc::SYS_personality, [wanted, 0, 0, 0, 0, 0])
            });
            set.map_err(io::Error::other)?;
        }
    }
    Ok(())
}

pub(super) fn give_back(had: &Snapshot, container: &Container, scratch: &Path) -> io::Result<Failures> {
    on_own_thread(|| {
        ipc::enter(container.init)?;
        let mut own = capabilities(None)?;
        own.effective &= NEEDED;
        set_capabilities(None, own)?;
        let mut reach = Reach { container, open: None, threads: BTreeMap::new() };
        let mut failures = Failures::new();
        let mut each = |row, carry: &mut dyn FnMut(&Fact<'_>) -> io::Result<()>| {
            for fact in had.facts(row) {
                if let Err(cause) = carry(&fact) {
                    failures.entry((row, fact.subject)).or_insert(cause);
                }
            }
        };
        each(Row::Limits, &mut |fact| limit(container.pid_of(fact.subject)?, fact));
        each(Row::Tuning, &mut |fact| tune(reach.thread(fact.subject)?, fact));
        each(Row::Timers, &mut |fact| match timers::is_carried(fact) {
            true => timers::give_back(reach.descriptor(fact.subject)?, fact),
            false => Ok(()),
        });
        each(Row::Queues, &mut |fact| match fact.name == ERROR.1 {
            true => reset(reach.descriptor(fact.subject)?),
            false => Ok(()),
        });
        each(Row::Namespaces, &mut |fact| link_in_dev(container.init, fact).and(ipc::give_back(fact)));
        each(Row::Owners, &mut |fact| own_as_before(reach.descriptor(fact.subject)?, fact, container));
        each(Row::SocketOptions, &mut |fact| {
            options::give_back(reach.descriptor(fact.subject)?.as_fd(), fact)
        });
        each(Row::Multicast, &mut |fact| multicast::give_back(reach.descriptor(fact.subject)?.as_fd(), fact));
        // CRIU has caused events of its own. Several descriptors may lead to one queue, so all are emptied first.
        each(Row::UnreadEvents, &mut |fact| read_all_but(0, &container.fetch(fact.subject)?.into()));
        each(Row::UnreadEvents, &mut |fact| overflow(&container.fetch(fact.subject)?.into(), scratch));
        Ok(failures)
    })
}

/// Finds the subjects of facts. Facts of one subject come in a row, so the last one is remembered.
struct Reach<'a> {
    container: &'a Container,
    open: Option<(Subject, OwnedFd)>,
    threads: BTreeMap<u32, i32>,
}

impl Reach<'_> {
    fn descriptor(&mut self, subject: Subject) -> io::Result<&OwnedFd> {
        let known = self.open.take().filter(|open| open.0 == subject);
        let open = known.map_or_else(|| self.container.fetch(subject).map(|fd| (subject, fd)), Ok)?;
        Ok(&self.open.insert(open).1)
    }

    /// This machine's number for a thread or process.
    fn thread(&mut self, subject: Subject) -> io::Result<i32> {
        let pid = self.container.pid_of(subject)?;
        let Subject::Thread(process, thread) = subject else { return Ok(pid) };
        if !self.threads.contains_key(&process) {
            for tid in ProcDir::of(pid)?.below("task")?.numbers()? {
                self.threads.insert(Fields::of(&ProcDir::of(tid)?.read("status")?).innermost("NSpid"), tid);
            }
        }
        self.threads.get(&thread).copied().ok_or_else(|| io::Error::other("the thread is missing"))
    }
}

fn resource(fact: &Fact<'_>) -> io::Result<u32> {
    (0..).zip(LIMITS).find(|limit| limit.1 == fact.name).map(|limit| limit.0).ok_or_else(|| fact.malformed())
}

/// If a hard limit is above this node's, CRIU sets neither it nor the soft one.
fn limit(pid: i32, fact: &Fact<'_>) -> io::Result<()> {
    sched::limit(pid, resource(fact)?, Some(fact.numbers()?)).map(drop)
}

fn tune(tid: i32, fact: &Fact<'_>) -> io::Result<()> {
    match fact.name {
        PROCESSORS => {
            let mut set = CpuSet::new();
            fact.list()?
                .into_iter()
                .filter(|number| *number < CpuSet::MAX_CPU)
                .for_each(|number| set.set(number));
            Ok(sched_setaffinity(Pid::from_raw(tid), &set)?)
        }
        IO_PRIORITY => sched::set_io_priority(tid, fact.numbers::<_, 1>()?[0]),
        TIMER_SLACK => fs::write(format!("/proc/{tid}/{TIMER_SLACK}"), fact.value),
        COREDUMP_FILTER => fs::write(format!("/proc/{tid}/{COREDUMP_FILTER}"), format!("0x{}", fact.value)),
        _ => Err(fact.malformed()),
    }
}

/// CRIU's sockets belong to root. Only sockets of the same owner can share a port (`SO_REUSEPORT`).
fn own_as_before(fd: &OwnedFd, fact: &Fact<'_>, container: &Container) -> io::Result<()> {
    if !NAMELESS.contains(&fstatfs(fd)?.f_type) {
        return Ok(());
    }
    let [user, group, mode] = fact.numbers()?;
    fchown(fd, container.users.outside(user), container.groups.outside(group))?;
    Ok(fchmod(fd, Mode::from_raw_mode(mode & 0o777))?)
}

/// Makes a link again that the program has made in `/dev`, as entry points do for `/dev/log`.
fn link_in_dev(init: i32, fact: &Fact<'_>) -> io::Result<()> {
    let name = fact.name.strip_prefix("/dev/").filter(|name| !name.contains('/'));
    let Some((name, target)) = name.zip(fact.value.strip_prefix(LINK)) else { return Ok(()) };
    let dev = directory(init, "/dev")?;
    match readlinkat(&dev, name, []) {
        Ok(present) if present.as_bytes() == target.as_bytes() => return Ok(()),
        Err(rustix::io::Errno::NOENT) => {}
        _replaced => unlinkat(&dev, name, AtFlags::empty())?,
    }
    symlinkat(target, &dev, name)?;
    let owner = fstat(&dev)?;
    let (user, group) = (Uid::from_raw(owner.st_uid), Gid::from_raw(owner.st_gid));
    Ok(chownat(&dev, name, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Leaves `ECONNRESET` in a closed TCP socket. Without its error, a broken connection looks complete, and a refused one made.
///
/// The kernel does that when a connection is given up that was still being made. Nobody listens at port 0.
fn reset(socket: &OwnedFd) -> io::Result<()> {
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

/// Leaves one event in an inotify queue: `IN_Q_OVERFLOW`, which tells a program that it has missed some (inotify(7)).
///
/// Nobody can write an event. So this fills the queue until it overflows, and reads all that came before.
fn overflow(queue: &File, scratch: &Path) -> io::Result<()> {
    if ioctl_fionread(queue)? > 0 {
        return Ok(());
    }
    let room = fs::read_to_string("/proc/sys/fs/inotify/max_queued_events")?;
    let room: u64 = room.trim().parse().map_err(io::Error::other)?;
    let path = scratch.join("overflow");
    let file = File::create_new(&path)?;
    let watch = inotify::add_watch(queue, &path, inotify::WatchFlags::ACCESS | inotify::WatchFlags::MODIFY);
    fs::remove_file(&path)?;
    let watch = watch?;
    // The kernel makes one event of two equal ones, so writing and reading take turns.
    let filled =
        (0..=room / 2).try_for_each(|_| file.write_all_at(&[0], 0).and(file.read_exact_at(&mut [0], 0)));
    inotify::remove_watch(queue, watch)?;
    filled?;
    read_all_but(EVENT_BYTES, queue)
}

fn read_all_but(bytes: u64, queue: &File) -> io::Result<()> {
    let before = ioctl_fionread(queue)?.saturating_sub(bytes);
    io::copy(&mut queue.take(before), &mut io::sink()).map(drop)
}
