//! A container that stands still, and how this machine's numbers for its processes and users become its own.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::num::NonZero;
use std::os::fd::OwnedFd;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::buffer::spare_capacity;
use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags, Stat, openat, readlinkat, statat};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use super::snapshot::{Snapshot, Subject};
use checkpoint_memory::dirty::processes;
use checkpoint_process::bounded::TEXT_BYTES_MAX;
use checkpoint_process::freezer::Freezer;

/// How many threads look at a container at most.
const LOOKING_THREADS_MAX: usize = 8;

/// How long each part of a look may take. A container chooses how much there is to look at, and stands still meanwhile.
const LOOK_TIMEOUT: Duration = Duration::from_secs(10);

/// How many bytes of a file in `/proc` are read at a time.
const READ_BYTES: usize = 4096;

/// What the kernel shows for an id that the container doesn't have.
const NOBODY: u32 = 65534;

/// Where a container is looked at. The source leaves out what it can't know for sure. The target leaves out nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Source,
    Target,
}

/// A process of the container.
#[derive(Debug, Clone, Copy)]
pub(super) struct Process {
    /// The process's number in the container.
    pub(super) id: u32,
    /// The process's number on this machine.
    pub(super) pid: i32,
}

#[derive(Debug, Clone)]
pub(super) struct Container {
    pub(super) side: Side,
    pub(super) init: i32,
    /// In the order of their numbers in the container.
    pub(super) processes: Vec<Process>,
    ids_by_pid: BTreeMap<i32, u32>,
    pub(super) users: IdMap,
    pub(super) groups: IdMap,
}

impl Container {
    pub(super) fn find(init: i32, freezer: &Freezer, side: Side) -> io::Result<Self> {
        let found = processes(freezer).map_err(io::Error::other)?;
        let dir = ProcDir::of(init)?;
        Ok(Self {
            side,
            init,
            processes: found.iter().map(|(&id, &pid)| Process { id, pid }).collect(),
            ids_by_pid: found.iter().map(|(&id, &pid)| (pid, id)).collect(),
            users: IdMap::parse(&dir.read("uid_map")?),
            groups: IdMap::parse(&dir.read("gid_map")?),
        })
    }

    /// Whether the cgroup still has just these processes.
    pub(super) fn is_current(&self, freezer: &Freezer) -> bool {
        freezer.pids().is_ok_and(|pids| BTreeSet::from_iter(pids).iter().eq(self.ids_by_pid.keys()))
    }

    /// The container's number for a process of this machine. Zero if the process isn't in the container, or has ended.
    pub(super) fn id_of(&self, pid: i32) -> u32 {
        self.ids_by_pid.get(&pid).copied().unwrap_or(0)
    }

    /// This machine's number for the process to which a subject belongs.
    pub(super) fn pid_of(&self, subject: Subject) -> io::Result<i32> {
        let (Subject::Process(id) | Subject::Thread(id, _) | Subject::Descriptor(id, _)) = subject else {
            return Ok(self.init);
        };
        let found = self.processes.binary_search_by_key(&id, |process| process.id);
        found
            .map(|at| self.processes[at].pid)
            .map_err(|_| io::Error::other(format!("process {id} is missing")))
    }

    /// A duplicate of a process's descriptor.
    pub(super) fn fetch(&self, subject: Subject) -> io::Result<OwnedFd> {
        let Subject::Descriptor(_, fd) = subject else { return Err(io::ErrorKind::InvalidInput.into()) };
        Ok(pidfd_getfd(pidfd(self.pid_of(subject)?)?, fd, PidfdGetfdFlags::empty())?)
    }
}

pub(super) fn pidfd(pid: i32) -> io::Result<OwnedFd> {
    Ok(pidfd_open(Pid::from_raw(pid).ok_or(rustix::io::Errno::SRCH)?, PidfdFlags::empty())?)
}

/// The ranges of a user namespace: the first id inside, the first id outside, and how many (user_namespaces(7)).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct IdMap(pub(super) Vec<[u32; 3]>);

impl IdMap {
    fn parse(text: &str) -> Self {
        let numbers: Vec<u32> = text.split_ascii_whitespace().filter_map(|word| word.parse().ok()).collect();
        Self(numbers.as_chunks().0.to_vec())
    }

    pub(super) fn inside(&self, id: u32) -> u32 {
        self.0
            .iter()
            .find_map(|&[inside, outside, count]| shift(id, outside, inside, count))
            .unwrap_or(NOBODY)
    }

    pub(super) fn outside(&self, id: u32) -> Option<u32> {
        self.0.iter().find_map(|&[inside, outside, count]| shift(id, inside, outside, count))
    }
}

fn shift(id: u32, from: u32, to: u32, count: u32) -> Option<u32> {
    id.checked_sub(from).filter(|offset| *offset < count).map(|offset| to + offset)
}

/// An open directory below `/proc`. Looking up its path again for each file would take longer than reading the file.
pub(super) struct ProcDir {
    dir: OwnedFd,
    path: String,
}

impl ProcDir {
    /// What [`ProcDir::link`] says of a deleted file.
    pub(super) const DELETED: &str = "a deleted file";

    /// The directory of a process or thread.
    pub(super) fn of(pid: i32) -> io::Result<Self> {
        Self::open(format!("/proc/{pid}"))
    }

    pub(super) fn below(&self, name: impl Display) -> io::Result<Self> {
        Self::open(format!("{}/{name}", self.path))
    }

    fn open(path: String) -> io::Result<Self> {
        let dir = openat(CWD, &path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
        Ok(Self { dir: dir.map_err(|errno| failed(&path, "", errno))?, path })
    }

    pub(super) fn read(&self, name: &str) -> io::Result<String> {
        let failed = |errno| failed(&self.path, name, errno);
        let file = openat(&self.dir, name, OFlags::CLOEXEC, Mode::empty()).map_err(failed)?;
        let mut bytes = Vec::with_capacity(READ_BYTES);
        while rustix::io::read(&file, spare_capacity(&mut bytes)).map_err(failed)? > 0 {
            if bytes.len() as u64 > TEXT_BYTES_MAX {
                return Err(failed(rustix::io::Errno::FBIG));
            }
            bytes.reserve(READ_BYTES / 2);
        }
        Ok(String::from_utf8(bytes)
            .unwrap_or_else(|odd| String::from_utf8_lossy(odd.as_bytes()).into_owned()))
    }

    /// Where a link leads, in printable characters. CRIU may give a deleted file another name.
    pub(super) fn link(&self, name: &str) -> io::Result<String> {
        let target =
            readlinkat(&self.dir, name, Vec::new()).map_err(|errno| failed(&self.path, name, errno))?;
        let target = target.as_bytes();
        let is_deleted = target.ends_with(b" (deleted)") && !target.starts_with(b"/memfd:");
        Ok(if is_deleted { Self::DELETED.to_owned() } else { target.escape_ascii().to_string() })
    }

    /// Like [`ProcDir::link`], for a mapped file. CRIU maps all hard links of a file by one name, such as all applets of busybox.
    pub(super) fn mapped(&self, name: &str) -> io::Result<String> {
        let (path, stat) = (self.link(name)?, self.stat(name)?);
        let has_others = stat.st_nlink > 1 && path != Self::DELETED;
        Ok(if has_others { format!("a file of {} bytes with several names", stat.st_size) } else { path })
    }

    pub(super) fn stat(&self, name: &str) -> io::Result<Stat> {
        statat(&self.dir, name, AtFlags::empty()).map_err(|errno| failed(&self.path, name, errno))
    }

    /// The entries whose names are numbers.
    pub(super) fn numbers(&self) -> io::Result<Vec<i32>> {
        let mut numbers = Vec::new();
        for entry in Dir::read_from(&self.dir)? {
            numbers.extend(entry?.file_name().to_str().ok().and_then(|name| name.parse::<i32>().ok()));
        }
        Ok(numbers)
    }
}

fn failed(dir: &str, name: &str, errno: rustix::io::Errno) -> io::Error {
    io::Error::new(errno.kind(), format!("read {dir}/{name}: {errno}"))
}

/// The lines `Name: value` of a file such as `/proc/PID/status`.
pub(super) struct Fields<'a>(Vec<(&'a str, &'a str)>);

impl<'a> Fields<'a> {
    pub(super) fn of(text: &'a str) -> Self {
        Self(text.lines().filter_map(|line| line.split_once(':')).collect())
    }

    /// A field's value. It is empty if the kernel has no such field.
    pub(super) fn get(&self, name: &str) -> &'a str {
        self.0.iter().find(|field| field.0 == name).map_or("", |field| field.1.trim())
    }

    /// The last number of a field. In `NSpid` and its like, that is the number in the container.
    pub(super) fn innermost(&self, name: &str) -> u32 {
        self.get(name).rsplit('\t').next().and_then(|last| last.parse().ok()).unwrap_or(0)
    }

    pub(super) fn bits(&self, name: &str) -> io::Result<u64> {
        u64::from_str_radix(self.get(name), 16)
            .map_err(|_| io::Error::other(format!("the kernel tells no {name}")))
    }
}

/// Looks at all items, with as many threads as help. Returns what `look` returns, in the order of the items.
pub(super) fn look_at_each<T: Sync, R: Send>(
    items: &[T],
    into: &mut Snapshot,
    look: impl Fn(&T, &mut Snapshot) -> io::Result<R> + Sync,
) -> io::Result<Vec<R>> {
    let (next, began) = (AtomicUsize::new(0), Instant::now());
    let look = |item, into: &mut Snapshot| match began.elapsed() < LOOK_TIMEOUT {
        true => look(item, into),
        false => Err(io::Error::other(format!("it has more than can be looked at in {LOOK_TIMEOUT:?}"))),
    };
    let work = |into: &mut Snapshot| -> io::Result<BTreeMap<usize, R>> {
        let turns = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        turns.take_while(|at| *at < items.len()).map(|at| Ok((at, look(&items[at], into)?))).collect()
    };
    let help = || {
        let mut part = Snapshot::default();
        work(&mut part).map(|results| (results, part))
    };
    thread::scope(|scope| {
        // Without a helper the look only takes longer.
        let helpers =
            (1..items.len().min(processors())).map(|_| thread::Builder::new().spawn_scoped(scope, help));
        let helpers: Vec<_> = helpers.flatten().collect();
        let mut results = work(into)?;
        for helper in helpers {
            let (more, part) = helper.join().unwrap_or_else(|panic| resume_unwind(panic))?;
            results.extend(more);
            into.merge(part);
        }
        Ok(results.into_values().collect())
    })
}

fn processors() -> usize {
    static PROCESSORS: std::sync::OnceLock<usize> = std::sync::OnceLock::new();
    *PROCESSORS
        .get_or_init(|| thread::available_parallelism().map_or(1, NonZero::get).min(LOOKING_THREADS_MAX))
}

/// Runs `work` on a thread that ends afterwards, so that `work` may change the thread's namespaces or capabilities.
pub(super) fn on_own_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| {
        thread::Builder::new().spawn_scoped(scope, work)?.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// Work that a thread does while CRIU does its own.
pub(super) struct Meanwhile<T>(io::Result<thread::JoinHandle<io::Result<T>>>);

impl<T: Send + 'static> Meanwhile<T> {
    pub(super) fn begin(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Self {
        Self(thread::Builder::new().name("snapshot".to_owned()).spawn(work))
    }

    pub(super) fn end(self) -> io::Result<T> {
        self.0?.join().unwrap_or_else(|panic| resume_unwind(panic))
    }
}
