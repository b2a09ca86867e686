//! Starts, tracks and stops the daemons of a local cluster, without ever signaling an unrelated
//! process.
//!
//! A process is identified by its PID *and* start time, because the kernel reuses PIDs. Processes
//! are never matched by name.

use std::ffi::{CString, OsStr};
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::libc;
use nix::spawn::{PosixSpawnAttr, PosixSpawnFileActions, PosixSpawnFlags, posix_spawn};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::stat::Mode;
use nix::unistd::Pid;
use procfs::net::TcpState;
use serde::{Deserialize, Serialize};

use super::files::replace;
use super::layout::{Layout, Member};

/// Polling interval while waiting for a process to exit. Short, because a check is cheap and the
/// user is waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A process, identified by PID and start time to guard against PID reuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Process {
    pub(crate) pid: i32,
    /// Start time, in clock ticks since boot.
    pub(crate) started: u64,
}

/// The contents of a `process.json` file.
#[derive(Debug, Serialize, Deserialize)]
struct ProcessRecord {
    process: Process,
    /// The path that this `process.json` was originally written to, used to detect that its
    /// directory was copied.
    file: PathBuf,
}

impl Process {
    /// Looks up the live process with this PID. Returns `None` if there is none or it is a zombie.
    pub(crate) fn find(pid: i32) -> Option<Self> {
        let stat = procfs::process::Process::new(pid).ok()?.stat().ok()?;
        (!['Z', 'X'].contains(&stat.state)).then_some(Self { pid, started: stat.starttime })
    }

    /// Returns the process of a local cluster's scheduler or node agent, or `None` if it isn't
    /// running.
    pub(crate) fn of(layout: &Layout, member: Member) -> Option<Self> {
        Self::load(&layout.process_record(member)).filter(|process| process.is_alive())
    }

    /// Whether the process is still running.
    pub(crate) fn is_alive(self) -> bool {
        Self::find(self.pid) == Some(self)
    }

    /// Whether a TCP socket listens on an IPv4 `port` in the process's network namespace.
    pub(crate) fn is_listening(self, port: u16) -> bool {
        let sockets = procfs::process::Process::new(self.pid).and_then(|process| process.tcp());
        sockets
            .unwrap_or_default()
            .iter()
            .any(|socket| socket.state == TcpState::Listen && socket.local_address.port() == port)
    }

    /// Sends a signal to the process. Returns `false` if it had already exited.
    pub(crate) fn signal(self, signal: Signal) -> Result<bool> {
        if !self.is_alive() {
            return Ok(false);
        }

        match nix::sys::signal::kill(Pid::from_raw(self.pid), signal) {
            Err(Errno::ESRCH) => Ok(false),
            sent => sent
                .map(|()| true)
                .with_context(|| format!("failed to send {signal} to process {}", self.pid)),
        }
    }

    /// Reads a daemon's PID and start time from a `process.json` file, or returns `None` if the
    /// file is missing or invalid. A file copied from another directory is invalid, because its
    /// process belongs to the original local cluster. A file moved with its directory stays valid.
    pub(crate) fn load(file: &Path) -> Option<Self> {
        let text = fs::read(file).ok()?;
        let record: ProcessRecord = serde_json::from_slice(&text).ok()?;
        (record.file == file || !record.file.exists()).then_some(record.process)
    }

    /// Atomically writes the process's PID and start time to `file`.
    pub(crate) fn store(self, file: &Path) -> Result<()> {
        replace(file, &serde_json::to_vec(&ProcessRecord { process: self, file: file.to_owned() })?)
    }
}

/// Starts a daemon in the namespaces of the calling thread. Its output is appended to `log`.
pub(crate) fn start(program: &Path, arguments: &[&OsStr], log: &Path) -> Result<Process> {
    let mut argv = vec![c_string(program.as_os_str())?];
    for argument in arguments {
        argv.push(c_string(argument)?);
    }

    let mut environment = Vec::new();
    for (key, value) in std::env::vars_os().filter(|(key, _)| key != "NO_COLOR") {
        environment.push(c_string(&[key, value].join(OsStr::new("=")))?);
    }
    // Disable colors, since the output goes to a file.
    environment.push(c"NO_COLOR=1".to_owned());

    let actions = streams(log)?;
    let pid = posix_spawn(program, &actions, &attributes()?, &argv, &environment)
        .with_context(|| format!("failed to start {}", program.display()))?;
    Process::find(pid.as_raw()).with_context(|| format!("{} exited immediately", program.display()))
}

fn c_string(text: &OsStr) -> Result<CString> {
    CString::new(text.as_bytes()).context("argument contains a NUL byte")
}

fn streams(log: &Path) -> Result<PosixSpawnFileActions> {
    let mut actions = PosixSpawnFileActions::init()?;
    actions.add_open(libc::STDIN_FILENO, "/dev/null", OFlag::O_RDONLY, Mode::empty())?;
    let append = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_APPEND;
    actions.add_open(libc::STDOUT_FILENO, log, append, Mode::S_IRUSR | Mode::S_IWUSR)?;
    actions.add_dup2(libc::STDOUT_FILENO, libc::STDERR_FILENO)?;
    Ok(actions)
}

/// Returns the spawn attributes of a daemon: a new session, with no signals blocked or ignored.
fn attributes() -> Result<PosixSpawnAttr> {
    let mut attributes = PosixSpawnAttr::init()?;
    let new_session = PosixSpawnFlags::from_bits_retain(libc::POSIX_SPAWN_SETSID.into());
    let signals = PosixSpawnFlags::POSIX_SPAWN_SETSIGDEF | PosixSpawnFlags::POSIX_SPAWN_SETSIGMASK;
    attributes.set_flags(new_session | signals)?;
    attributes.set_sigmask(&SigSet::empty())?;

    // Rust's runtime ignores SIGPIPE.
    attributes.set_sigdefault(&Signal::SIGPIPE.into())?;
    Ok(attributes)
}

/// Sends SIGTERM to processes, and SIGKILL to those still running after `grace`.
pub(crate) fn stop(processes: &[Process], grace: Duration) -> Result<()> {
    for process in processes {
        process.signal(Signal::SIGTERM)?;
    }
    if !wait_gone(processes, grace) {
        kill(processes)?;
    }
    Ok(())
}

/// Sends SIGKILL to processes and waits for them to exit.
pub(crate) fn kill(processes: &[Process]) -> Result<()> {
    for process in processes {
        process.signal(Signal::SIGKILL)?;
    }

    let timeout = Duration::from_secs(10);
    let pids: Vec<_> = processes.iter().map(|process| process.pid).collect();
    ensure!(
        wait_gone(processes, timeout),
        "some of the processes {pids:?} still run 10s after SIGKILL"
    );

    Ok(())
}

fn wait_gone(processes: &[Process], timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    loop {
        let left = processes.iter().any(|process| process.is_alive());
        if !left || Instant::now() > deadline {
            return !left;
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Lists all processes in the namespaces that are bind-mounted at `pins`, except the current
/// process.
pub(crate) fn members_of(pins: &[PathBuf]) -> Result<Vec<Process>> {
    let wanted: Vec<_> = pins.iter().filter_map(|pin| identity(pin).ok()).collect();
    let mut found = Vec::new();
    for pid in all_pids()? {
        let ours = ["net", "mnt"].iter().any(|kind| {
            identity(Path::new(&format!("/proc/{pid}/ns/{kind}")))
                .is_ok_and(|id| wanted.contains(&id))
        });
        if ours {
            found.extend(Process::find(pid));
        }
    }
    Ok(found)
}

/// Returns the device and inode numbers that identify a namespace.
fn identity(namespace: &Path) -> io::Result<(u64, u64)> {
    fs::metadata(namespace).map(|data| (data.dev(), data.ino()))
}

fn all_pids() -> Result<Vec<i32>> {
    let entries = fs::read_dir("/proc").context("failed to read /proc")?;
    let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    Ok(pids.filter(|&pid| pid != Pid::this().as_raw()).collect())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn script(dir: &Path, text: &str) -> PathBuf {
        let file = dir.join("program");
        fs::write(&file, format!("#!/bin/sh\n{text}\n")).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).unwrap();
        file
    }

    #[test]
    fn daemon_has_own_session_and_log() {
        let dir = tempfile::tempdir().unwrap();
        let program = script(dir.path(), "echo \"$1 $2\"; echo oops >&2; exec sleep 60");
        let log = dir.path().join("log");
        let arguments = ["--config", "/c.toml"].map(OsStr::new);
        let process = start(&program, &arguments, &log).unwrap();
        let deadline = Instant::now() + Duration::from_secs(5);

        while fs::read_to_string(&log).unwrap() != "--config /c.toml\noops\n"
            && Instant::now() < deadline
        {
            thread::sleep(POLL_INTERVAL);
        }

        assert_eq!(fs::read_to_string(&log).unwrap(), "--config /c.toml\noops\n");
        let session = nix::unistd::getsid(Some(Pid::from_raw(process.pid))).unwrap();
        assert_eq!(session.as_raw(), process.pid);
        stop(&[process], Duration::from_secs(5)).unwrap();
        assert!(!process.is_alive());

        assert!(!process.signal(Signal::SIGTERM).unwrap());
    }

    #[test]
    fn stop_kills_process_that_ignores_sigterm() {
        let dir = tempfile::tempdir().unwrap();
        let program = script(dir.path(), "trap '' TERM; echo ready; while :; do sleep 1; done");
        let log = dir.path().join("log");
        let process = start(&program, &[], &log).unwrap();
        while fs::read_to_string(&log).unwrap().is_empty() {
            thread::sleep(POLL_INTERVAL);
        }

        stop(&[process], Duration::from_millis(50)).unwrap();
        assert!(!process.is_alive());
    }

    #[test]
    fn reused_pid_is_not_signaled() {
        let this = Process::find(i32::try_from(std::process::id()).unwrap()).unwrap();
        let earlier = Process { started: this.started - 1, ..this };
        assert!(this.is_alive() && !earlier.is_alive());
        assert!(!earlier.signal(Signal::SIGKILL).unwrap());
    }

    #[test]
    fn record_round_trips_and_rejects_invalid() {
        let dir = tempfile::tempdir().unwrap();
        let record = dir.path().join("process.json");
        assert_eq!(Process::load(&record), None);

        let process = Process { pid: 7, started: 8 };
        process.store(&record).unwrap();
        assert_eq!(Process::load(&record), Some(process));

        let copy = dir.path().join("copy.json");
        fs::copy(&record, &copy).unwrap();
        assert_eq!(Process::load(&copy), None);
        fs::write(&record, "{").unwrap();

        assert_eq!(Process::load(&record), None);
    }

    #[test]
    fn connected_socket_does_not_count_as_listening() {
        let own = Process::find(std::process::id().cast_signed()).unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let client = std::net::TcpStream::connect(address).unwrap();

        assert!(own.is_listening(address.port()));
        assert!(!own.is_listening(client.local_addr().unwrap().port()));
    }
}
