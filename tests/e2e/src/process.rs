//! Inspects and signals this machine's processes through `/proc`.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_linux::mountinfo;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

/// A snapshot of one process.
#[derive(Debug, Clone)]
pub struct Process {
    pub pid: i32,
    /// The command line.
    pub arguments: Vec<String>,
}

/// Lists all processes, excluding kernel threads and zombies.
#[must_use]
pub fn all() -> Vec<Process> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter_map(read).collect()
}

/// Reads one process. Returns `None` if it has exited, or is a zombie or kernel thread.
fn read(pid: i32) -> Option<Process> {
    let line =
        std::fs::read(format!("/proc/{pid}/cmdline")).ok().filter(|line| !line.is_empty())?;
    let arguments = line.split(|byte| *byte == 0).filter(|part| !part.is_empty());
    Some(Process {
        pid,
        arguments: arguments.map(|part| String::from_utf8_lossy(part).into_owned()).collect(),
    })
}

impl std::fmt::Display for Process {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let line: String = self.arguments.join(" ").chars().take(120).collect();
        write!(f, "{} ({line})", self.pid)
    }
}

impl Process {
    /// Reads the process's cgroup path in each hierarchy. Empty if the process has exited.
    #[must_use]
    pub fn cgroups(&self) -> Vec<PathBuf> {
        let text =
            std::fs::read_to_string(format!("/proc/{}/cgroup", self.pid)).unwrap_or_default();
        text.lines().filter_map(|line| line.splitn(3, ':').nth(2)).map(PathBuf::from).collect()
    }

    /// Returns whether this process is a daemon whose config file is under `dir`.
    #[must_use]
    pub fn is_daemon_of(&self, dir: &Path) -> bool {
        let config = self.arguments.windows(2).find(|pair| pair[0] == "--config");
        config.is_some_and(|pair| Path::new(&pair[1]).starts_with(dir))
    }

    /// Returns whether the command line contains a path under `dir`.
    #[must_use]
    pub fn has_argument_under(&self, dir: &Path) -> bool {
        self.arguments.iter().any(|argument| Path::new(argument).starts_with(dir))
    }

    /// Returns the inode numbers of the process's network and mount namespaces.
    #[must_use]
    pub fn namespaces(&self) -> BTreeSet<u64> {
        namespaces(self.pid)
    }
}

/// Returns the PIDs of the daemons whose config files are under `dir`.
#[must_use]
pub fn daemons_of(dir: &Path) -> Vec<i32> {
    let is_daemon = |pid: i32| read(pid).is_some_and(|process| process.is_daemon_of(dir));
    let candidates = all().into_iter().filter(|process| process.is_daemon_of(dir));

    candidates
        .map(|process| process.pid)
        // Between fork and exec, a daemon's child looks like its parent.
        .filter(|pid| !parent_of(*pid).is_some_and(is_daemon))
        // A child that has exited meanwhile had no parent to tell it by.
        .filter(|pid| is_daemon(*pid))
        .collect()
}

fn parent_of(pid: i32) -> Option<i32> {
    field(pid, "PPid:")?.parse().ok()
}

/// Returns the PIDs of the CRIU processes that `parent` has started.
#[must_use]
pub fn criu_children(parent: i32) -> Vec<i32> {
    let theirs = |process: &Process| parent_of(process.pid) == Some(parent);
    // Once CRIU has received a request, its process title contains "--rpc".
    let is_criu = |process: &Process| process.arguments.iter().any(|title| title.contains("--rpc"));
    all()
        .into_iter()
        .filter(|process| is_criu(process) && theirs(process))
        .map(|process| process.pid)
        .collect()
}

/// Returns the total bytes that a process has written to any file descriptor (`wchar`).
pub fn written_bytes(pid: i32) -> Result<u64> {
    let path = format!("/proc/{pid}/io");
    let text = std::fs::read_to_string(&path).context(path)?;
    let written = text.lines().find_map(|line| line.strip_prefix("wchar: "));
    Ok(written.context("wchar not found in /proc/PID/io")?.trim().parse()?)
}

/// Returns whether the process is being ptraced.
#[must_use]
pub fn is_traced(pid: i32) -> bool {
    field(pid, "TracerPid:").is_some_and(|tracer| tracer != "0")
}

/// Reads a size from `/proc/PID/status`, such as `VmRSS:`.
pub fn status_kib(pid: i32, name: &str) -> Result<u64> {
    let value = field(pid, name).with_context(|| format!("no {name} in /proc/{pid}/status"))?;
    Ok(value.trim_end_matches(" kB").parse()?)
}

/// Reads one field of `/proc/PID/status`.
pub(crate) fn field(pid: i32, name: &str) -> Option<String> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix(name)).map(|value| value.trim().to_owned())
}

/// Keeps a process stopped with SIGSTOP, and sends SIGCONT on drop.
#[derive(Debug)]
pub struct StoppedProcess(OwnedFd);

impl StoppedProcess {
    /// Sends SIGSTOP to `pid`.
    pub fn stop(pid: i32) -> Result<StoppedProcess> {
        let known = Pid::from_raw(pid).with_context(|| format!("invalid PID {pid}"))?;
        let process = pidfd_open(known, PidfdFlags::empty())
            .with_context(|| format!("failed to open a pidfd for process {pid}"))?;
        pidfd_send_signal(&process, Signal::STOP)
            .with_context(|| format!("failed to send SIGSTOP to process {pid}"))?;
        Ok(StoppedProcess(process))
    }
}

impl Drop for StoppedProcess {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = pidfd_send_signal(&self.0, Signal::CONT);
    }
}

/// Returns the inode numbers of a process's network and mount namespaces.
#[must_use]
pub fn namespaces(pid: i32) -> BTreeSet<u64> {
    use std::os::unix::fs::MetadataExt;
    let inode =
        |kind: &str| std::fs::metadata(format!("/proc/{pid}/ns/{kind}")).map(|meta| meta.ino());
    ["net", "mnt"].into_iter().filter_map(|kind| inode(kind).ok()).collect()
}

/// Returns the mount points below `dirs` in a process's mount namespace.
pub(crate) fn mounts_below(pid: i32, dirs: &[PathBuf]) -> Result<Vec<PathBuf>> {
    let path = format!("/proc/{pid}/mountinfo");
    let table = std::fs::read_to_string(&path).context(path)?;

    let points = mountinfo::mounts(&table).map(|mount| mount.point);
    Ok(points.filter(|point| dirs.iter().any(|dir| point.starts_with(dir))).collect())
}

/// Returns whether a process has exited or has SIGKILL pending, so that it will execute no more
/// instructions.
#[must_use]
pub fn is_dying(pid: i32) -> bool {
    let Ok(status) = std::fs::read_to_string(format!("/proc/{pid}/status")) else { return true };
    let field = |name: &str| {
        status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().trim()
    };
    let pending = |name: &str| u64::from_str_radix(field(name), 16).unwrap_or(0);
    let ended = field("State:").starts_with(['Z', 'X']);
    ended || (pending("SigPnd:") | pending("ShdPnd:")) & (1 << 8) != 0
}

/// Returns whether the freezer has stopped a process's whole cgroup, and the process is alive.
#[must_use]
pub fn is_frozen(pid: i32) -> bool {
    freezer_has(pid, ("freezer.state", "FROZEN"), ("cgroup.events", "frozen 1")) && !is_dying(pid)
}

/// Returns whether a process's cgroup has been told to freeze. Also true if the process has exited.
///
/// Unlike [`is_frozen`], this holds while a killed process exits and the others stay frozen.
#[must_use]
pub fn is_set_to_freeze(pid: i32) -> bool {
    freezer_has(pid, ("freezer.self_freezing", "1"), ("cgroup.freeze", "1"))
}

/// Looks for a line in a file of a process's freezer. `v1` and `v2` are the file and the line for
/// each cgroup version.
fn freezer_has(pid: i32, v1: (&str, &str), v2: (&str, &str)) -> bool {
    let Ok(text) = std::fs::read_to_string(format!("/proc/{pid}/cgroup")) else { return true };
    let has = |top: &str, path: &str, (file, wanted): (&str, &str)| {
        std::fs::read_to_string(format!("/sys/fs/cgroup{top}{path}/{file}"))
            .is_ok_and(|text| text.lines().any(|line| line == wanted))
    };

    text.lines().filter_map(|line| line.split_once(':')).any(|(_, line)| {
        match line.split_once(':') {
            Some(("freezer", path)) => has("/freezer", path, v1),
            Some(("", path)) => has("", path, v2) || has("/unified", path, v2),
            Some(_) | None => false,
        }
    })
}

/// Sends SIGKILL and waits up to 10 s until all threads have exited.
pub fn kill_and_wait(pid: i32) -> Result<()> {
    end_and_wait(pid, Duration::from_secs(10), |process| {
        pidfd_send_signal(process, Signal::KILL)
            .with_context(|| format!("failed to send SIGKILL to process {pid}"))
    })
}

/// Calls `end`, and waits until all threads of a process have exited. Waits on a pidfd, because a
/// process with no memory or command line in `/proc` may still be closing its files.
pub(crate) fn end_and_wait(
    pid: i32,
    limit: Duration,
    end: impl FnOnce(&OwnedFd) -> Result<()>,
) -> Result<()> {
    let known = Pid::from_raw(pid).with_context(|| format!("invalid PID {pid}"))?;
    let process = match pidfd_open(known, PidfdFlags::empty()) {
        Err(rustix::io::Errno::SRCH) => return Ok(()),
        opened => opened.with_context(|| format!("failed to open a pidfd for process {pid}"))?,
    };
    end(&process)?;

    let wait = Timespec::try_from(limit)?;
    let ended = retry_on_intr(|| poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&wait)))?;
    ensure!(ended == 1, "process {pid} did not exit within {limit:?}");

    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::{Child, Command, Stdio};

    use super::*;

    /// Starts a process that has a daemon's arguments and forks until its stdin is closed.
    fn spawn_forking_daemon(dir: &Path) -> Result<Child> {
        let script = "echo; until read -t 0; do (:); done";
        let mut shell = Command::new("bash");
        shell.args(["-c", script, "--config"]).arg(dir.join("daemon.toml"));
        let mut daemon = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;

        daemon.stdout.as_mut().context("no stdout")?.read_exact(&mut [0])?;
        Ok(daemon)
    }

    #[test]
    fn daemons_are_told_from_their_forks() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let mut daemons = [spawn_forking_daemon(dir.path())?, spawn_forking_daemon(dir.path())?];
        let mut expected = [i32::try_from(daemons[0].id())?, i32::try_from(daemons[1].id())?];
        expected.sort_unstable();

        let found: BTreeSet<Vec<i32>> = (0..200).map(|_| daemons_of(dir.path())).collect();
        for daemon in &mut daemons {
            daemon.wait()?;
        }

        assert_eq!(found, BTreeSet::from([expected.to_vec()]));
        Ok(())
    }
}
