//! Access to a frozen container through `/proc`, and translation between host and container PIDs, UIDs and
//! GIDs.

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

use super::snapshot::{FactSubject, Snapshot};
use checkpoint_memory::dirty::processes;
use checkpoint_process::bounded::TEXT_BYTES_MAX;
use checkpoint_process::freezer::Freezer;

/// Maximum number of threads that inspect a container in parallel.
const INSPECTION_THREADS_MAX: usize = 8;

/// Time limit for each phase of an inspection. The container controls how much there is to inspect and stays
/// frozen throughout.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Read buffer size for files in `/proc`.
const READ_BYTES: usize = 4096;

/// The overflow ID that the kernel shows for a UID or GID that isn't mapped in the container.
const NOBODY: u32 = 65534;

/// The side of a migration on which a container is inspected. The source omits facts that it can't determine
/// reliably; the target omits nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    Source,
    Target,
}

/// A process of the container.
#[derive(Debug, Clone, Copy)]
pub(super) struct Process {
    /// PID inside the container.
    pub(super) id: u32,
    /// Host PID.
    pub(super) pid: i32,
}

#[derive(Debug, Clone)]
pub(super) struct Container {
    pub(super) side: Side,
    pub(super) init: i32,
    /// Sorted by PID inside the container.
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

    /// Returns whether the cgroup still contains exactly the recorded processes.
    pub(super) fn is_current(&self, freezer: &Freezer) -> bool {
        freezer.pids().is_ok_and(|pids| BTreeSet::from_iter(pids).iter().eq(self.ids_by_pid.keys()))
    }

    /// Translates a host PID to a container PID. Returns 0 if the process isn't in the container or has
    /// exited.
    pub(super) fn id_of(&self, pid: i32) -> u32 {
        self.ids_by_pid.get(&pid).copied().unwrap_or(0)
    }

    /// Returns the host PID of the process that a subject belongs to.
    pub(super) fn pid_of(&self, subject: FactSubject) -> io::Result<i32> {
        let (FactSubject::Process(id) | FactSubject::Thread(id, _) | FactSubject::Descriptor(id, _)) =
            subject
        else {
            return Ok(self.init);
        };
        let found = self.processes.binary_search_by_key(&id, |process| process.id);
        found
            .map(|at| self.processes[at].pid)
            .map_err(|_| io::Error::other(format!("process {id} not found")))
    }

    /// Duplicates a descriptor of a container process into this process.
    pub(super) fn fetch(&self, subject: FactSubject) -> io::Result<OwnedFd> {
        let FactSubject::Descriptor(_, fd) = subject else { return Err(io::ErrorKind::InvalidInput.into()) };
        Ok(pidfd_getfd(pidfd(self.pid_of(subject)?)?, fd, PidfdGetfdFlags::empty())?)
    }
}

pub(super) fn pidfd(pid: i32) -> io::Result<OwnedFd> {
    Ok(pidfd_open(Pid::from_raw(pid).ok_or(rustix::io::Errno::SRCH)?, PidfdFlags::empty())?)
}

/// The ID ranges of a user namespace, each as first ID inside, first ID outside and length
/// (user_namespaces(7)).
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

/// An open directory under `/proc`. Resolving its path again for each file would take longer than reading the
/// file.
pub(super) struct ProcDir {
    dir: OwnedFd,
    path: String,
}

impl ProcDir {
    /// The placeholder that [`ProcDir::link`] returns for a deleted file.
    pub(super) const DELETED: &str = "a deleted file";

    /// Opens the `/proc` directory of a process or thread.
    pub(super) fn of(pid: i32) -> io::Result<Self> {
        Self::open(format!("/proc/{pid}"))
    }

    pub(super) fn subdir(&self, name: impl Display) -> io::Result<Self> {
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

    /// Returns a symlink's target as printable ASCII. Deleted files get a placeholder, because CRIU may
    /// rename them.
    pub(super) fn link(&self, name: &str) -> io::Result<String> {
        let target =
            readlinkat(&self.dir, name, Vec::new()).map_err(|errno| failed(&self.path, name, errno))?;
        let target = target.as_bytes();
        let is_deleted = target.ends_with(b" (deleted)") && !target.starts_with(b"/memfd:");
        Ok(if is_deleted { Self::DELETED.to_owned() } else { target.escape_ascii().to_string() })
    }

    /// Like [`ProcDir::link`], but describes a file with several hard links by its size. CRIU maps all hard
    /// links of a file, such as the busybox applets, under one name.
    pub(super) fn mapped(&self, name: &str) -> io::Result<String> {
        let (path, stat) = (self.link(name)?, self.stat(name)?);
        let has_others = stat.st_nlink > 1 && path != Self::DELETED;
        Ok(if has_others { format!("a file of {} bytes with several names", stat.st_size) } else { path })
    }

    pub(super) fn stat(&self, name: &str) -> io::Result<Stat> {
        statat(&self.dir, name, AtFlags::empty()).map_err(|errno| failed(&self.path, name, errno))
    }

    /// Lists the directory entries that have numeric names.
    pub(super) fn numeric_entries(&self) -> io::Result<Vec<i32>> {
        let mut numbers = Vec::new();
        for entry in Dir::read_from(&self.dir)? {
            numbers.extend(entry?.file_name().to_str().ok().and_then(|name| name.parse::<i32>().ok()));
        }
        Ok(numbers)
    }
}

fn failed(dir: &str, name: &str, errno: rustix::io::Errno) -> io::Error {
    io::Error::new(errno.kind(), format!("failed to read {dir}/{name}: {errno}"))
}

/// The `Name: value` lines of a file such as `/proc/PID/status`.
pub(super) struct Fields<'a>(Vec<(&'a str, &'a str)>);

impl<'a> Fields<'a> {
    pub(super) fn of(text: &'a str) -> Self {
        Self(text.lines().filter_map(|line| line.split_once(':')).collect())
    }

    /// Returns a field's value, or an empty string if the kernel doesn't provide the field.
    pub(super) fn get(&self, name: &str) -> &'a str {
        self.0.iter().find(|field| field.0 == name).map_or("", |field| field.1.trim())
    }

    /// Returns the last number in a field. For `NSpid` and similar fields, that is the ID inside the
    /// container.
    pub(super) fn innermost(&self, name: &str) -> u32 {
        self.get(name).rsplit('\t').next().and_then(|last| last.parse().ok()).unwrap_or(0)
    }

    pub(super) fn bits(&self, name: &str) -> io::Result<u64> {
        u64::from_str_radix(self.get(name), 16)
            .map_err(|_| io::Error::other(format!("missing or invalid field {name} in the process status")))
    }
}

/// Runs `look` on all items in parallel and returns the results in item order.
pub(super) fn inspect_each<T: Sync, R: Send>(
    items: &[T],
    into: &mut Snapshot,
    inspect_with_deadline: impl Fn(&T, &mut Snapshot) -> io::Result<R> + Sync,
) -> io::Result<Vec<R>> {
    let (next, started) = (AtomicUsize::new(0), Instant::now());
    let inspect_with_deadline = |item, into: &mut Snapshot| match started.elapsed() < INSPECTION_TIMEOUT {
        true => inspect_with_deadline(item, into),
        false => Err(io::Error::other(format!(
            "timed out after {INSPECTION_TIMEOUT:?}: the container has too much state to inspect"
        ))),
    };
    let work = |into: &mut Snapshot| -> io::Result<BTreeMap<usize, R>> {
        let turns = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        turns
            .take_while(|at| *at < items.len())
            .map(|at| Ok((at, inspect_with_deadline(&items[at], into)?)))
            .collect()
    };
    let help = || {
        let mut part = Snapshot::default();
        work(&mut part).map(|results| (results, part))
    };
    thread::scope(|scope| {
        // Ignore spawn failures: fewer threads only make the inspection slower.
        let helpers =
            (1..items.len().min(worker_count())).map(|_| thread::Builder::new().spawn_scoped(scope, help));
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

fn worker_count() -> usize {
    static WORKER_COUNT: std::sync::OnceLock<usize> = std::sync::OnceLock::new();
    *WORKER_COUNT
        .get_or_init(|| thread::available_parallelism().map_or(1, NonZero::get).min(INSPECTION_THREADS_MAX))
}

/// Runs `work` on a temporary thread, so that `work` may change the thread's namespaces or capabilities.
pub(super) fn on_own_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| {
        thread::Builder::new().spawn_scoped(scope, work)?.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// A job that runs on a background thread, concurrently with CRIU.
pub(super) struct BackgroundJob<T>(io::Result<thread::JoinHandle<io::Result<T>>>);

impl<T: Send + 'static> BackgroundJob<T> {
    pub(super) fn spawn(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Self {
        Self(thread::Builder::new().name("snapshot".to_owned()).spawn(work))
    }

    pub(super) fn join(self) -> io::Result<T> {
        self.0?.join().unwrap_or_else(|panic| resume_unwind(panic))
    }
}
