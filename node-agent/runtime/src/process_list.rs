//! Lists a container's processes and their usage from the host's `/proc`, without running anything
//! in the container.

use std::collections::BTreeMap;
use std::io::Read;

use procfs::process::Process;

use crate::cgroup::{Cgroup, CgroupError, IoUsage};

/// Maximum number of bytes read from a process's command line. More than a table of processes can
/// show.
const COMMAND_BYTES_MAX: u64 = 512;
/// Maximum number of bytes read from `/proc/<pid>/status`. A long group list may precede the PID
/// lines. This fits the kernel's maximum of 65,536 groups.
const STATUS_BYTES_MAX: u64 = 1 << 20;

/// One process of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessInfo {
    /// The PID in the container's PID namespace.
    pub pid: u32,
    /// The parent's PID in the container's PID namespace, or zero if the parent is outside the
    /// container.
    pub parent: u32,
    /// The effective UID inside the container.
    pub uid: u32,
    /// The process state code, as in ps(1).
    pub state: char,
    pub threads: u64,
    /// CPU time used on this node, in milliseconds.
    pub cpu_ms: u64,
    pub resident_bytes: u64,
    /// The command line, truncated if long.
    pub command: String,
    /// The name of the main thread, which starts as that of the executable.
    pub program: String,
}

impl Cgroup {
    /// Lists the container's processes, ordered by PID.
    ///
    /// # Errors
    /// Fails as [`Self::pids`] does. Processes that have exited or can't be read are left out.
    pub fn processes(&self) -> Result<Vec<ProcessInfo>, CgroupError> {
        let found: BTreeMap<_, _> =
            self.open_processes()?.filter_map(|one| Some((one.pid, read_process(&one)?))).collect();
        let with_parent = |(parent, facts): &(i32, ProcessInfo)| ProcessInfo {
            parent: found.get(parent).map_or(0, |(_, parent)| parent.pid),
            ..facts.clone()
        };
        let mut all: Vec<_> = found.values().map(with_parent).collect();
        all.sort_by_key(|facts| facts.pid);
        Ok(all)
    }

    /// Sums the disk I/O of the container's processes and their reaped children. A fallback for
    /// nodes without cgroup I/O accounting.
    #[must_use]
    pub fn process_io(&self) -> Option<IoUsage> {
        let each = self.open_processes().ok()?.filter_map(|process| process.io().ok());
        let (read_bytes, written_bytes) =
            each.map(|io| (io.read_bytes, io.write_bytes)).reduce(|a, b| (a.0 + b.0, a.1 + b.1))?;
        Some(IoUsage { read_bytes, written_bytes })
    }

    /// Returns the container's (received, sent) network bytes, excluding loopback.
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

/// Returns the host PID of a process's parent and the process's details, or `None` if it has
/// exited.
fn read_process(process: &Process) -> Option<(i32, ProcessInfo)> {
    let stat = process.stat().ok()?;
    let status = read_proc_file(process, "status", STATUS_BYTES_MAX)?;
    let status_values =
        |key| Some(status.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace());
    let cmdline = read_proc_file(process, "cmdline", COMMAND_BYTES_MAX)?;
    let command = cmdline.replace('\0', " ").trim_end().to_owned();

    // `NSpid` has the PID in each nested namespace, and ends with the container's.
    let pid = status_values("NSpid:")?.next_back()?.parse().ok()?;
    let uid_map = read_proc_file(process, "uid_map", STATUS_BYTES_MAX)?;
    // `Uid` starts with the real UID, followed by the effective one.
    let effective_host_uid = status_values("Uid:")?.nth(1)?.parse().ok()?;

    let info = ProcessInfo {
        pid,
        // The caller fills this in, once it knows the container PIDs of all processes.
        parent: 0,
        uid: to_container_id(&uid_map, effective_host_uid)?,
        state: stat.state,
        threads: stat.num_threads.unsigned_abs(),
        cpu_ms: (stat.utime + stat.stime) * 1000 / procfs::ticks_per_second(),
        resident_bytes: stat.rss * procfs::page_size(),
        command: if command.is_empty() { format!("[{}]", stat.comm) } else { command },
        program: stat.comm,
    };

    Some((stat.ppid, info))
}

/// Translates a host UID to a container UID using the contents of a `uid_map` (user_namespaces(7)).
fn to_container_id(map: &str, id: u32) -> Option<u32> {
    map.lines().find_map(|line| {
        let mut numbers = line.split_whitespace().flat_map(str::parse::<u32>);
        let inside = numbers.next()?;
        let outside = numbers.next()?;
        let count = numbers.next()?;
        Some(inside + id.checked_sub(outside).filter(|offset| *offset < count)?)
    })
}

/// Reads a `/proc/<pid>` file as lossy UTF-8. The `procfs` parsers fail on non-UTF-8 process names,
/// which would let a process hide from the process list.
fn read_proc_file(process: &Process, file: &str, bytes_max: u64) -> Option<String> {
    let mut bytes = Vec::new();
    process.open_relative(file).ok()?.take(bytes_max).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
