//! Identifies processes, and detects those whose memory must be left to CRIU.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};

use dray_process::kernel::KernelThread;
use dray_process::sys::process::compare_memory;
use procfs::FromRead as _;
use procfs::process::Stat;

/// Identifies a process across PID reuse and `exec`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ProcessIdentity {
    /// PID in the container's PID namespace.
    pub(super) process: u32,
    started: u64,
    /// Start address of the main stack, which changes on `exec`.
    stack: u64,
}

impl ProcessIdentity {
    /// Reads the identity of process `pid`. Returns `None` for a zombie or a process that isn't
    /// 64-bit.
    pub(super) fn read(pid: i32) -> io::Result<Option<Self>> {
        let stat = fs::read(format!("/proc/{pid}/stat"))?;
        let Some(identity) = Self::parse(&stat, container_pid(pid)?) else { return Ok(None) };
        Ok(is_64_bit(pid)?.then_some(identity))
    }

    /// Parses the content of `/proc/PID/stat`. `process` is the container PID.
    fn parse(stat: &[u8], process: Option<u32>) -> Option<Self> {
        let stat = Stat::from_read(stat).ok()?;
        let identity = Self { process: process?, started: stat.starttime, stack: stat.startstack };
        (!['Z', 'X'].contains(&stat.state)).then_some(identity)
    }
}

/// Translates a host PID to the PID in the process's own PID namespace.
///
/// # Errors
/// Fails if `/proc/PID/status` can't be read: with `ENOENT` or `ESRCH` if the process is gone.
pub fn container_pid(pid: i32) -> io::Result<Option<u32>> {
    // The first line holds the process name, which need not be valid UTF-8.
    let status = fs::read(format!("/proc/{pid}/status"))?;
    Ok(parse_container_pid(&String::from_utf8_lossy(&status)))
}

/// Returns the last PID in the `NSpid` line (`proc_pid_status(5)`).
fn parse_container_pid(status: &str) -> Option<u32> {
    let numbers = status.lines().find_map(|line| line.strip_prefix("NSpid:"))?;
    numbers.split_ascii_whitespace().next_back()?.parse().ok()
}

/// Whether the process runs a 64-bit executable. Only then can Dray inject syscalls (with ptrace)
/// into the restored process on the target node.
fn is_64_bit(pid: i32) -> io::Result<bool> {
    const CLASS_64: u8 = 2;
    let mut header = [0; 5];
    File::open(format!("/proc/{pid}/exe"))?.read_exact(&mut header)?;
    Ok(header == [0x7f, b'E', b'L', b'F', CLASS_64])
}

/// Returns the processes in `pids` that share their address space with another process in `pids`.
pub fn sharing_address_space(pids: &[i32]) -> BTreeSet<i32> {
    let mut alone: Vec<i32> = Vec::new();
    let mut sharing = BTreeSet::new();
    for pid in pids {
        // If the comparison fails, the process has exited.
        match search(&alone, *pid) {
            Some(Ok(at)) => sharing.extend([*pid, alone[at]]),
            Some(Err(at)) => alone.insert(at, *pid),
            None => {}
        }
    }
    sharing
}

/// Whether only a stopped process's own threads use its address space. A reader of `/proc` may
/// count too.
pub(super) fn is_alone_in_memory(pid: i32) -> io::Result<bool> {
    Ok(!KernelThread::get(pid)?.is_memory_borrowed()?)
}

/// Binary-searches `ordered` for the address space of `pid`, like `slice::binary_search`. Returns
/// `None` if a comparison fails.
fn search(ordered: &[i32], pid: i32) -> Option<Result<usize, usize>> {
    let mut from = 0;
    let mut to = ordered.len();
    while from < to {
        let middle = usize::midpoint(from, to);
        match compare_memory(ordered[middle], pid).ok()? {
            Ordering::Equal => return Some(Ok(middle)),
            Ordering::Less => from = middle + 1,
            Ordering::Greater => to = middle,
        }
    }
    Some(Err(from))
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAT: &str = "77 (a (b) c) S 1 77 77 0 -1 4194560 100 0 0 0 1 2 0 0 20 0 1 0 5555 1000 \
                        200 18446744073709551615 94000 95000 140000 0 0 0 0 0 0 0 0 0 17 1 0 0 0 \
                        0 0 96000 97000 98000 1 2 3 4 0";

    #[test]
    fn parses_start_time_and_stack() {
        let process = parse_container_pid("Name:\ta\nNSpid:\t77\t12\nThreads:\t1\n");
        let expected = ProcessIdentity { process: 12, started: 5555, stack: 140_000 };
        assert_eq!(ProcessIdentity::parse(STAT.as_bytes(), process), Some(expected));
        assert_eq!(ProcessIdentity::parse(STAT.replace(" S ", " Z ").as_bytes(), process), None);
        assert_eq!(ProcessIdentity::parse(b"", process), None);
    }

    #[test]
    fn own_process_is_64_bit_with_private_address_space() {
        let me = std::process::id().cast_signed();
        assert!(ProcessIdentity::read(me).unwrap().is_some());
        let mut child = std::process::Command::new("sleep").arg("9").spawn().unwrap();
        let other = child.id().cast_signed();

        // The child shares our address space until its `exec` completes, and `spawn` returns
        // slightly before that.
        let is_alone = (0..1000).any(|_| {
            std::thread::yield_now();
            sharing_address_space(&[other, me]).is_empty()
        });
        let found = sharing_address_space(&[other, me, me]);
        child.kill().unwrap();
        child.wait().unwrap();

        assert_eq!((is_alone, found), (true, BTreeSet::from([me])));
    }

    #[test]
    fn child_with_clone_vm_is_noticed() {
        use std::process::{Command, Stdio};

        const SCRIPT: &str = include_str!("clone_child.py");

        for (flags, is_alone) in [(0, true), (libc::CLONE_VM, false)] {
            let mut python = Command::new("/usr/bin/python3")
                .args(["-c", SCRIPT, &(flags | libc::SIGCHLD).to_string()])
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            python.stdout.take().unwrap().read_exact(&mut [0]).unwrap();

            let found = (0..100).any(|_| is_alone_in_memory(python.id().cast_signed()).unwrap());
            python.wait().unwrap();
            assert_eq!(found, is_alone);
        }
    }
}
