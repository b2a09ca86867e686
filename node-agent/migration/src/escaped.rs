//! Detects threads that could escape CRIU's control and run their own code during a dump, while
//! their seccomp filters are suspended.
//!
//! - A thread in **32-bit mode** truncates the address of CRIU's parasite code and may have its own
//!   code at the truncated address.
//! - CRIU resumes a thread with a **pending stop signal** until the signal stops it, but the kernel
//!   may discard the signal instead.
//!
//! `/proc` does not expose the mode of a frozen thread, so a BPF task iterator reads it.

use std::io;

use dray_criu::{HookRefusal, refusal};
use dray_process::freezer::Freezer;
use dray_process::kernel::{self, ThreadRecord};

/// Code segment selector of 64-bit user code on x86.
const USER_CS_64: u64 = 0x33;
const STOP_SIGNALS: u64 = 1 << (libc::SIGSTOP - 1) | 1 << (libc::SIGTSTP - 1);

/// Loads the BPF iterator that reads each thread's CPU mode and pending signals, on first use.
/// Loading is slow, so call this before freezing a container.
pub(crate) fn prepare() -> Result<(), HookRefusal> {
    kernel::ensure_readable().map_err(|error| refusal(&error))
}

/// Refuses to dump a frozen container that has a thread in 32-bit mode or with a pending stop
/// signal.
pub(crate) fn check(freezer: &Freezer) -> Result<(), HookRefusal> {
    for pid in freezer.pids().map_err(|error| refusal(&error))? {
        if let Some(what) = find(pid).map_err(|error| refusal(&error))? {
            // An exited thread has no registers left, so it only appears to be in 32-bit mode.
            if let Some(blocker) = dray_inspect::preflight::zombies::with_threads(&[pid]) {
                return Err(HookRefusal::because(blocker.to_string()));
            }
            let process = dray_inspect::preflight::facts::name(pid);
            return Err(HookRefusal::because(format!(
                "{process} {what}, which CRIU cannot checkpoint safely"
            )));
        }
    }

    Ok(())
}

fn find(pid: i32) -> io::Result<Option<&'static str>> {
    Ok(kernel::thread_records(pid)?.iter().find_map(describe_danger))
}

fn describe_danger(thread: &ThreadRecord) -> Option<&'static str> {
    if thread.code_segment != USER_CS_64 {
        return Some("has a thread in 32-bit mode");
    }
    if thread.deliverable_signals() & STOP_SIGNALS != 0 {
        return Some("has a pending stop signal (send SIGCONT to clear it)");
    }

    None
}

#[cfg(test)]
mod tests {
    use nix::sys::signal::{Signal, kill};
    use nix::sys::wait::{WaitPidFlag, waitpid};
    use nix::unistd::Pid;

    use super::*;

    #[test]
    fn detects_pending_stop_but_not_stopped_process() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let pid = Pid::from_raw(child.id().cast_signed());
        kill(pid, Signal::SIGSTOP)
            .and_then(|()| waitpid(pid, Some(WaitPidFlag::WUNTRACED)))
            .unwrap();

        let stopped = find(pid.as_raw());
        kill(pid, Signal::SIGSTOP).unwrap();
        let twice = find(pid.as_raw());
        child.kill().unwrap();
        child.wait().unwrap();

        assert_eq!([stopped, twice].map(|found| found.unwrap().is_some()), [false, true]);
    }
}
