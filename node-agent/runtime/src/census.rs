//! The processes of a container, read from the node's `/proc`. Nothing runs in the container for this.

use std::collections::BTreeMap;
use std::io::Read;

use procfs::process::Process;

use crate::cgroup::{Cgroup, CgroupError, Io};

/// How much of a command line is read.
const COMMAND_BYTES_MAX: u64 = 512;
/// How much of `/proc/<pid>/status` is read. A long list of groups comes before the pids.
const STATUS_BYTES_MAX: u64 = 1 << 20;

/// One process of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessFacts {
    /// The pid as the container sees it.
    pub pid: u32,
    /// The parent's pid as the container sees it. Zero if the parent is outside.
    pub parent: u32,
    /// The effective user id as the container sees it.
    pub uid: u32,
    /// The state's letter, as in ps(1).
    pub state: char,
    /// The number of threads.
    pub threads: u64,
    /// The processor time used on this node, in milliseconds.
    pub cpu_ms: u64,
    /// The resident memory, in bytes.
    pub resident_bytes: u64,
    /// The beginning of the command line.
    pub command: String,
}

impl Cgroup {
    /// The container's processes, ordered by pid.
    ///
    /// # Errors
    /// When the cgroup can't be read.
    pub fn processes(&self) -> Result<Vec<ProcessFacts>, CgroupError> {
        let found: BTreeMap<_, _> =
            self.open_processes()?.filter_map(|one| Some((one.pid, facts(&one)?))).collect();
        let with_parent = |(parent, facts): &(i32, ProcessFacts)| ProcessFacts {
            parent: found.get(parent).map_or(0, |(_, parent)| parent.pid),
            ..facts.clone()
        };
        let mut all: Vec<_> = found.values().map(with_parent).collect();
        all.sort_by_key(|facts| facts.pid);
        Ok(all)
    }

    /// What the processes, and the children that they have waited for, have read from disks and written. This is for nodes
    /// whose cgroups don't count that.
    #[must_use]
    pub fn io_of_processes(&self) -> Option<Io> {
        let each = self.open_processes().ok()?.filter_map(|process| process.io().ok());
        let (read_bytes, written_bytes) =
            each.map(|io| (io.read_bytes, io.write_bytes)).reduce(|a, b| (a.0 + b.0, a.1 + b.1))?;
        Some(Io { read_bytes, written_bytes })
    }

    /// How many bytes the container's network has received and sent, without its loopback.
    #[must_use]
    pub fn network_bytes(&self) -> Option<(u64, u64)> {
        let links = self.open_processes().ok()?.find_map(|process| process.dev_status().ok())?;
        let links = || links.values().filter(|link| link.name != "lo");
        Some((links().map(|link| link.recv_bytes).sum(), links().map(|link| link.sent_bytes).sum()))
    }

    fn open_processes(&self) -> Result<impl Iterator<Item = Process>, CgroupError> {
        Ok(self.pids()?.into_iter().filter_map(|pid| Process::new(pid).ok()))
    }
}

/// A process, and its parent's pid on the node. `None` if the process has ended.
fn facts(process: &Process) -> Option<(i32, ProcessFacts)> {
    let stat = process.stat().ok()?;
    let status = text(process, "status", STATUS_BYTES_MAX)?;
    let numbers = |key| Some(status.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace());
    let command = text(process, "cmdline", COMMAND_BYTES_MAX)?.replace('\0', " ").trim_end().to_owned();
    let facts = ProcessFacts {
        pid: numbers("NSpid:")?.next_back()?.parse().ok()?,
        parent: 0,
        uid: id_inside(&text(process, "uid_map", STATUS_BYTES_MAX)?, numbers("Uid:")?.nth(1)?.parse().ok()?)?,
        state: stat.state,
        threads: stat.num_threads.unsigned_abs(),
        cpu_ms: (stat.utime + stat.stime) * 1000 / procfs::ticks_per_second(),
        resident_bytes: stat.rss * procfs::page_size(),
        command: if command.is_empty() { format!("[{}]", stat.comm) } else { command },
    };
    Some((stat.ppid, facts))
}

/// Translates an id of the node by the lines of a `uid_map` (user_namespaces(7)).
fn id_inside(map: &str, id: u32) -> Option<u32> {
    map.lines().find_map(|line| {
        let mut numbers = line.split_whitespace().flat_map(str::parse::<u32>);
        let (inside, outside, count) = (numbers.next()?, numbers.next()?, numbers.next()?);
        Some(inside + id.checked_sub(outside).filter(|offset| *offset < count)?)
    })
}

/// Reads a file of a process. The parsers of `procfs` fail on a name that isn't UTF-8, by which a process could hide.
fn text(process: &Process, file: &str, bytes_max: u64) -> Option<String> {
    let mut bytes = Vec::new();
    process.open_relative(file).ok()?.take(bytes_max).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
