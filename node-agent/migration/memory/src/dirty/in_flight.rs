//! Tells from the kernel's state when the direct reads that were in flight at some moment have
//! completed. Nothing here stops the process.

use std::collections::BTreeSet;
use std::time::Duration;
use std::{fs, io, thread};

use dray_process::kernel::{KernelThread, ReadCall, read_calls};

use super::read::is_process_gone;

/// A busy AIO context is idle only for moments, which more samples are more likely to meet. Each
/// one delays the scan of a process whose reads are in flight.
const SAMPLES_MAX: u32 = 10;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(1);

/// Something that may be writing to pinned pages of a process. Once a sample lacks it, all that it
/// had started before that sample has completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Writer {
    Thread(ReadCall),
    /// An AIO context with requests, by its kernel address. The kernel only counts them.
    Aio(u64),
    /// Another user of the address space of this PID, such as process_vm_writev(2).
    Borrower(i32),
}

/// The writers that may not have completed what they had started at some moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum InFlight {
    /// The kernel's state couldn't be read.
    Unknown,
    Writers(BTreeSet<Writer>),
}

impl InFlight {
    /// Finds what these processes have in flight now, without what completes within milliseconds.
    pub(super) fn find(pids: &[i32]) -> Self {
        let mut found = sample(pids);
        for _ in 1..SAMPLES_MAX {
            if found.is_complete() {
                break;
            }
            thread::sleep(SAMPLE_INTERVAL);
            found.narrow(&sample(pids));
        }
        found
    }

    /// Removes the writers that a later observation lacks.
    pub(super) fn narrow(&mut self, later: &Self) {
        let Self::Writers(remaining) = later else { return };
        match self {
            Self::Unknown => *self = later.clone(),
            Self::Writers(writers) => writers.retain(|writer| remaining.contains(writer)),
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        matches!(self, Self::Writers(writers) if writers.is_empty())
    }
}

fn sample(pids: &[i32]) -> InFlight {
    let mut all = BTreeSet::new();
    for &pid in pids {
        match writers(pid) {
            Ok(found) => all.extend(found),
            Err(error) if is_process_gone(&error) => {}
            Err(_) => return InFlight::Unknown,
        }
    }
    InFlight::Writers(all)
}

fn writers(pid: i32) -> io::Result<Vec<Writer>> {
    let leader = KernelThread::get(pid)?;
    let mut writers: Vec<_> = leader.busy_aio_contexts()?.into_iter().map(Writer::Aio).collect();
    if leader.is_memory_borrowed()? {
        writers.push(Writer::Borrower(pid));
    }

    for call in read_calls(pid)? {
        // A read outlasts its descriptor if another thread closes that.
        let info = fs::read_to_string(format!("/proc/{pid}/fdinfo/{}", call.fd));
        if info.ok().is_none_or(|info| is_direct(&info)) {
            writers.push(Writer::Thread(call));
        }
    }

    Ok(writers)
}

/// Whether the fdinfo text shows a file opened for reading with `O_DIRECT` (proc_pid_fdinfo(5)).
/// Write-only files don't change memory.
pub(super) fn is_direct(info: &str) -> bool {
    let flags = info.lines().find_map(|line| line.strip_prefix("flags:"));
    let flags = flags.and_then(|flags| i32::from_str_radix(flags.trim(), 8).ok()).unwrap_or(0);
    flags & libc::O_DIRECT != 0 && flags & libc::O_ACCMODE != libc::O_WRONLY
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::process::{Command, Stdio};
    use std::time::Instant;

    use super::*;

    /// A pipe with `O_DIRECT` stands in for a disk that doesn't respond.
    #[test]
    fn blocked_read_is_in_flight_until_it_returns() {
        let script = format!(
            "fcntl(STDIN, {}, {}) or die; sysread(STDIN, $byte, 1); sleep 60",
            libc::F_SETFL,
            libc::O_DIRECT
        );
        let mut perl =
            Command::new("perl").args(["-e", &script]).stdin(Stdio::piped()).spawn().unwrap();
        let pids = [perl.id().cast_signed()];

        let is_reading_stdin = |writer: &Writer| matches!(writer, Writer::Thread(c) if c.fd == 0);
        let was_found = eventually(|| match InFlight::find(&pids) {
            InFlight::Writers(writers) => writers.iter().any(is_reading_stdin),
            InFlight::Unknown => false,
        });
        perl.stdin.take().unwrap().write_all(b"x").unwrap();
        let has_completed = eventually(|| InFlight::find(&pids).is_complete());

        perl.kill().unwrap();
        perl.wait().unwrap();
        assert_eq!((was_found, has_completed), (true, true));
    }

    #[test]
    fn idle_aio_context_has_nothing_in_flight() {
        let script =
            format!("$ring = pack 'Q', 0; syscall({}, 8, $ring); sleep 60", libc::SYS_io_setup);
        let mut perl = Command::new("perl").args(["-e", &script]).spawn().unwrap();
        let pid = perl.id().cast_signed();

        let uses_aio = eventually(|| KernelThread::get(pid).unwrap().uses_aio().unwrap_or(false));
        let is_idle = eventually(|| InFlight::find(&[pid]).is_complete());

        perl.kill().unwrap();
        perl.wait().unwrap();
        assert_eq!((uses_aio, is_idle), (true, true));
    }

    fn eventually(condition: impl Fn() -> bool) -> bool {
        let deadline = Instant::now() + Duration::from_secs(20);
        while Instant::now() < deadline {
            if condition() {
                return true;
            }
            thread::sleep(SAMPLE_INTERVAL);
        }
        false
    }
}
