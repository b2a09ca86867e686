//! Finds lock files that identify their holder by its start time. A migration changes that, so
//! such a lock would look stale, and a second process could take it.
//!
//! The search of open files runs in the freeze too, where the kernel selects the few that are worth
//! reading ([`small_files`]). Closed files are searched only while the task runs ([`closed`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use dray_linux::clock::ClockOffsets;
use dray_linux::process::is_gone;
use dray_process::freezer::Freezer;
use dray_process::kernel::{KernelThread, SMALL_FILE_BYTES_MAX, small_files};
use nix::time::{ClockId, clock_gettime};
use rustix::fs::{Mode, OFlags, open};
use rustix::io::Errno;

use super::facts::{MemoryBudget, ProcessFacts};
use super::report::{Blocker, ProcessCondition};
use super::{PreflightError, facts};
use identity::{ProcessIdentities, possible_pids};

mod closed;
mod identity;

/// The unit of the start time in `/proc/PID/stat`.
const TICK_NS: u64 = 10_000_000;
/// Time limit for reading all of a container's candidates, which may be on a share whose server is
/// down. A judgment: it normally takes less than a millisecond, and the task may be frozen.
const LOCK_FILES_TIMEOUT: Duration = Duration::from_secs(5);

/// A process and one of its descriptors, which may be a lock file.
struct Candidate {
    pid: i32,
    fd: u64,
}

/// The contents of a file that may name a process.
struct SmallText {
    /// The file's path in the container.
    path: PathBuf,
    text: String,
}

/// Returns a blocker for each open file of a frozen container that names one of its processes by
/// PID and start time.
///
/// # Errors
/// Fails if the processes can't be listed, or a file that is still open can't be read in time.
pub fn find_lock_files(init: i32, freezer: &Freezer) -> Result<Vec<Blocker>, PreflightError> {
    find_among_frozen(init, &freezer.pids()?).map_err(|cause| PreflightError::Init { init, cause })
}

/// Returns a blocker for each file of a running container that is named like a lock, and that names
/// one of the processes `pids` by PID and start time. `upper_dir` is the container's writable layer.
///
/// # Errors
/// Fails if the container has exited, or one of its directories or files can't be read.
pub fn find_closed_lock_files(
    init: i32,
    pids: &[i32],
    upper_dir: &Path,
) -> Result<Vec<Blocker>, PreflightError> {
    let failed = |cause| PreflightError::Init { init, cause };
    let files = closed::read_named_like_locks(init, pids, upper_dir).map_err(failed)?;
    find_holders(init, pids, files).map_err(failed)
}

/// Like [`find_lock_files`], for a running container. It can't use [`small_files`], which may sleep
/// while it holds a descriptor's file: epoll would then report a socket that the task has closed.
pub(super) fn find_among_running(
    init: i32,
    processes: &[ProcessFacts],
) -> io::Result<Vec<Blocker>> {
    let pids: Vec<i32> = processes.iter().map(|process| process.pid).collect();
    find_among(init, &pids, running_candidates(processes))
}

fn find_among_frozen(init: i32, pids: &[i32]) -> io::Result<Vec<Blocker>> {
    find_among(init, pids, frozen_candidates(pids)?)
}

fn find_among(init: i32, pids: &[i32], candidates: Vec<Candidate>) -> io::Result<Vec<Blocker>> {
    if candidates.is_empty() {
        return Ok(Vec::new());
    }

    let files = read_within(LOCK_FILES_TIMEOUT, move || read_candidates(candidates))?;
    find_holders(init, pids, files)
}

/// Returns a blocker for each of the files that names one of the processes.
fn find_holders(init: i32, pids: &[i32], files: Vec<SmallText>) -> io::Result<Vec<Blocker>> {
    let mut named_pids = BTreeSet::new();
    for file in &files {
        named_pids.extend(possible_pids(&file.text));
    }
    if named_pids.is_empty() {
        return Ok(Vec::new());
    }

    let identities = read_identities(init, pids, &named_pids)?;
    let mut blockers = Vec::new();
    for SmallText { path, text } in files {
        if let Some(holder) = identities.named_in(&text) {
            let condition = ProcessCondition::LockFile(path);
            blockers.push(Blocker::Process { process: holder.clone(), condition });
        }
    }

    Ok(blockers)
}

/// Runs `read` on another thread, and leaves it behind after `timeout`. A call to a network file
/// system can't be canceled, and ignores `O_NONBLOCK`.
fn read_within(
    timeout: Duration,
    read: impl FnOnce() -> io::Result<Vec<SmallText>> + Send + 'static,
) -> io::Result<Vec<SmallText>> {
    let (sender, receiver) = mpsc::channel();
    // The send fails only after the timeout.
    thread::Builder::new().name("lock-files".into()).spawn(move || drop(sender.send(read())))?;

    match receiver.recv_timeout(timeout) {
        Ok(files) => files,
        Err(RecvTimeoutError::Timeout) => {
            let message = format!(
                "failed to search its open files for lock files within {} s: check that its \
                 shared paths respond",
                timeout.as_secs()
            );
            Err(io::Error::new(ErrorKind::TimedOut, message))
        }
        Err(RecvTimeoutError::Disconnected) => {
            Err(io::Error::other("the search for lock files panicked"))
        }
    }
}

fn read_candidates(candidates: Vec<Candidate>) -> io::Result<Vec<SmallText>> {
    let mut budget = MemoryBudget::default();
    let mut files = Vec::new();
    for Candidate { pid, fd } in candidates {
        let link = PathBuf::from(format!("/proc/{pid}/fd/{fd}"));
        match read_text(&link) {
            Ok(Some(file)) => {
                budget.spend(file.path.as_os_str().len() + file.text.len())?;
                files.push(file);
            }
            Ok(None) => {}
            // The file has been closed since it was listed.
            Err(cause) if is_gone(&cause) => {}
            // An NFS server may not trust root. Refusing would block every such file.
            Err(cause) if cause.kind() == ErrorKind::PermissionDenied => {}
            Err(cause) => {
                let message = format!("failed to read {}: {cause}", link.display());
                return Err(io::Error::new(cause.kind(), message));
            }
        }
    }

    Ok(files)
}

fn frozen_candidates(pids: &[i32]) -> io::Result<Vec<Candidate>> {
    let mut seen = BTreeSet::new();
    let mut candidates = Vec::new();
    for &pid in pids {
        for file in small_files(pid)? {
            if !is_output(file.fd) && seen.insert(file.inode) {
                candidates.push(Candidate { pid, fd: file.fd });
            }
        }
    }
    Ok(candidates)
}

/// Selects the same files as [`frozen_candidates`].
fn running_candidates(processes: &[ProcessFacts]) -> Vec<Candidate> {
    // A file with a kernel lock is no candidate, through whichever descriptor.
    let descriptors = processes.iter().flat_map(|process| &process.descriptors);
    let mut excluded: BTreeSet<_> =
        descriptors.filter(|one| !one.locks.is_empty()).map(|one| one.file).collect();

    let mut candidates = Vec::new();
    for process in processes {
        for descriptor in &process.descriptors {
            let fd = u64::from(descriptor.fd.cast_unsigned());
            let is_small = descriptor
                .named_file_bytes
                .is_some_and(|bytes| (1..=SMALL_FILE_BYTES_MAX).contains(&bytes));
            let is_overwritten = descriptor.flags & libc::O_ACCMODE != libc::O_RDONLY
                && descriptor.flags & libc::O_APPEND == 0;

            if is_small && is_overwritten && !is_output(fd) && excluded.insert(descriptor.file) {
                candidates.push(Candidate { pid: process.pid, fd });
            }
        }
    }
    candidates
}

fn is_output(fd: u64) -> bool {
    matches!(fd, 1 | 2)
}

/// Reads the file that a process has open at `link`. Returns `None` if it can't be a lock file.
fn read_text(link: &Path) -> io::Result<Option<SmallText>> {
    // A running process may replace the descriptor with a FIFO or a device, which must not be
    // opened. `O_PATH` pins the file without opening it.
    let pinned = File::from(open(link, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?);
    read_pinned(&pinned)
}

/// Reads a file that was opened with `O_PATH`. Returns `None` if it can't be a lock file.
fn read_pinned(pinned: &File) -> io::Result<Option<SmallText>> {
    let metadata = pinned.metadata()?;
    if !metadata.is_file() || !(1..=SMALL_FILE_BYTES_MAX).contains(&metadata.len()) {
        return Ok(None);
    }

    let own_link = format!("/proc/self/fd/{}", pinned.as_raw_fd());
    let path = fs::read_link(&own_link)?;
    if path.extension().is_some_and(|extension| extension == "log") {
        return Ok(None);
    }

    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOATIME | OFlags::CLOEXEC;
    let file = match open(&own_link, flags, Mode::empty()) {
        // The file has been leased since it was listed.
        Err(Errno::WOULDBLOCK) => return Ok(None),
        opened => File::from(opened?),
    };

    let mut bytes = Vec::new();
    file.take(metadata.len()).read_to_end(&mut bytes)?;

    Ok(String::from_utf8(bytes).ok().map(|text| SmallText { path, text }))
}

/// Reads what a container's processes see of each other in their PID and time namespaces. Covers
/// those of the host `pids` whose PID in the container is one of `named_pids`.
fn read_identities(
    init: i32,
    pids: &[i32],
    named_pids: &BTreeSet<i32>,
) -> io::Result<ProcessIdentities> {
    let offset_ns = ClockOffsets::of(init)?.boot_ns;

    let mut start_ticks = BTreeMap::new();
    for &pid in pids {
        let name = facts::name(pid);
        if !named_pids.contains(&name.pid) {
            continue;
        }

        // `/proc/PID/stat` would round the time before the offset is added.
        let Some(leader) = KernelThread::find(pid)? else { continue };
        let start_ns: u64 = leader.read()?.get("start_boottime")?;
        let ticks = start_ns.wrapping_add_signed(offset_ns) / TICK_NS;
        start_ticks.insert(name.pid.to_string(), (name, ticks));
    }

    Ok(ProcessIdentities { boot_seconds: boot_seconds(offset_ns)?, start_ticks })
}

/// Returns the `btime` that `/proc/stat` shows in a time namespace with this offset.
fn boot_seconds(offset_ns: i64) -> io::Result<u64> {
    let now = Duration::from(clock_gettime(ClockId::CLOCK_REALTIME)?);
    let uptime = Duration::from(clock_gettime(ClockId::CLOCK_BOOTTIME)?);
    let node_boot = now.saturating_sub(uptime);

    let offset = Duration::from_nanos(offset_ns.unsigned_abs());
    let boot = if offset_ns < 0 { node_boot + offset } else { node_boot.saturating_sub(offset) };
    Ok(boot.as_secs())
}

#[cfg(test)]
mod tests {
    use std::io::{Seek as _, Write as _};

    use dray_fixups::locks::LockEntry;
    use rustix::fs::{FlockOperation, fcntl_lock};

    use super::*;
    use crate::preflight::evaluate::tests::sample;

    /// Writes this process's PID and start time to a new file, which stays open.
    fn write_lock_file(path: &Path, options: &mut fs::OpenOptions) -> File {
        let stat = procfs::process::Process::myself().unwrap().stat().unwrap();
        let mut file = options.create_new(true).open(path).unwrap();
        writeln!(file, "{} {}", facts::name(stat.pid).pid, stat.starttime).unwrap();
        file
    }

    fn is_found(path: &Path) -> bool {
        let pid = std::process::id().cast_signed();
        let condition = ProcessCondition::LockFile(path.canonicalize().unwrap());
        let expected = Blocker::Process { process: facts::name(pid), condition };
        find_among_frozen(pid, &[pid]).unwrap().contains(&expected)
    }

    #[test]
    fn open_lock_file_is_found_and_left_as_it_was() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("held");
        let mut file = write_lock_file(&path, File::options().write(true));
        file.set_times(fs::FileTimes::new().set_accessed(std::time::UNIX_EPOCH)).unwrap();
        let position = file.stream_position().unwrap();

        assert!(is_found(&path));
        assert_eq!(file.stream_position().unwrap(), position);
        assert_eq!(file.metadata().unwrap().accessed().unwrap(), std::time::UNIX_EPOCH);
    }

    #[test]
    fn kernel_lock_makes_a_lock_file_safe() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("held");
        let file = write_lock_file(&path, File::options().write(true));

        file.lock().unwrap();
        assert!(!is_found(&path));
        file.unlock().unwrap();
        assert!(is_found(&path));
        fcntl_lock(&file, FlockOperation::LockExclusive).unwrap();
        assert!(!is_found(&path));
    }

    #[test]
    fn logs_and_large_files_are_not_lock_files() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["appended", "server.log", "large"].map(|name| dir.path().join(name));
        let _appended = write_lock_file(&paths[0], File::options().append(true));
        let _log = write_lock_file(&paths[1], File::options().write(true));
        let large = write_lock_file(&paths[2], File::options().write(true));
        large.set_len(SMALL_FILE_BYTES_MAX + 1).unwrap();

        for path in &paths {
            assert!(!is_found(path), "{path:?}");
        }
    }

    #[test]
    fn running_candidates_are_small_writable_and_unlocked() {
        let open = |fd, inode, flags, bytes| facts::Descriptor {
            fd,
            file: (1, inode),
            flags,
            named_file_bytes: Some(bytes),
            ..Default::default()
        };
        let lock = LockEntry::parse("1: FLOCK  ADVISORY  WRITE 7 00:01:7 0 EOF").unwrap();
        let descriptors = vec![
            open(1, 1, libc::O_WRONLY, 9),
            open(3, 3, libc::O_WRONLY, 9),
            open(4, 4, libc::O_RDONLY, 9),
            open(5, 5, libc::O_RDWR | libc::O_APPEND, 9),
            open(6, 6, libc::O_RDWR, SMALL_FILE_BYTES_MAX + 1),
            open(7, 7, libc::O_RDWR, 9),
            facts::Descriptor { locks: vec![lock], ..open(8, 7, libc::O_RDONLY, 9) },
            open(9, 3, libc::O_RDWR, 9),
        ];

        let candidates = running_candidates(&[ProcessFacts { descriptors, ..sample(101) }]);

        assert_eq!(candidates.iter().map(|one| one.fd).collect::<Vec<_>>(), [3]);
    }

    #[test]
    fn read_that_hangs_fails_the_check() {
        let (_server, replies) = mpsc::channel();
        let result = read_within(Duration::ZERO, move || replies.recv().map_err(io::Error::other));
        assert_eq!(result.err().map(|error| error.kind()), Some(ErrorKind::TimedOut));
    }

    #[test]
    fn start_time_is_read_only_for_a_named_process() {
        let pid = std::process::id().cast_signed();
        let other_pid = facts::name(pid).pid + 1;
        let identities = read_identities(pid, &[pid], &BTreeSet::from([other_pid])).unwrap();
        assert!(identities.start_ticks.is_empty());
    }

    #[test]
    fn boot_time_agrees_with_the_kernel() {
        let offset_ns = ClockOffsets::of(std::process::id().cast_signed()).unwrap().boot_ns;
        let btime = procfs::boot_time_secs().unwrap();
        assert_eq!(boot_seconds(offset_ns).unwrap(), btime);
        assert_eq!(boot_seconds(offset_ns + 5_000_000_000).unwrap(), btime - 5);
        assert_eq!(boot_seconds(offset_ns - 5_000_000_000).unwrap(), btime + 5);
    }
}
