//! Gets threads out of the vDSO (vdso(7)) before a dump.
//!
//! On a kernel with another vDSO, CRIU redirects only the entry points of the old one. A thread in
//! the middle of `clock_gettime` would read a clock that is no longer there. A thread that spins on
//! the clock is nearly always inside, so freezing again wouldn't help. Instead, each such thread is
//! interrupted with ptrace(2) until it stops outside. Single steps would be quicker, but their trap
//! flag would kill the thread if the tracer died.
//!
//! A signal handler that has interrupted the vDSO will return there. The freeze waits for those
//! that are quick to recognize, and the dump records all that may be running. A target with another
//! vDSO rejects them, and threads that are still inside.

mod frames;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::Range;
use std::time::{Duration, Instant};
use std::{io, thread};

use dray_memory::dirty::process::container_pid;
use dray_process::kernel::KernelThread;
use dray_process::sys::ptrace::{self, ResumeMode, StopReason};
use dray_process::vmas;
use procfs::process::Process;

/// How long a thread runs between two interruptions. Far longer than a call into the vDSO, yet the
/// task hardly advances.
const RUN_DURATION: Duration = Duration::from_micros(20);

/// How much of a stack is searched while the dump waits. Most handlers fit into `SIGSTKSZ`.
const QUICK_SEARCH_BYTES: u64 = 8 << 10;
/// How much is searched of a stack: the default of `RLIMIT_STACK`.
const STACK_BYTES_MAX: u64 = 8 << 20;
/// How much is searched in all, which takes a few seconds. Threads can point to the same memory.
const SEARCH_BYTES_MAX: u64 = 4 << 30;
/// Signals that don't interrupt the vDSO of a working program.
const FAULTS: [i32; 5] = [libc::SIGILL, libc::SIGABRT, libc::SIGBUS, libc::SIGFPE, libc::SIGSEGV];

/// The addresses in the vDSO to which signal handlers may return, by PID in the container.
pub type HandlerReturns = BTreeMap<u32, BTreeSet<u64>>;

/// A thread that was frozen inside the vDSO.
pub(crate) struct VdsoThread {
    pub(crate) tid: i32,
    /// Whether a signal has stopped the thread, so that it must not run.
    pub(crate) is_stopped: bool,
    vdso: VdsoCode,
}

/// The code that a call into the vDSO passes through.
#[derive(Debug, Clone)]
pub struct VdsoCode {
    current: Range<u64>,
    /// The vDSO that the process started with. After a change of kernel, it jumps to the current
    /// one.
    original: Range<u64>,
}

impl VdsoCode {
    /// Finds the code of a thread's process, by the thread's host ID.
    ///
    /// # Errors
    /// Fails if the thread has exited, or its kernel structs or auxiliary vector can't be read.
    pub fn of(tid: i32) -> io::Result<Self> {
        let current = KernelThread::get(tid)?.vdso()?;
        let auxv =
            Process::new(tid).and_then(|process| process.auxv()).map_err(io::Error::other)?;
        let start = auxv.get(&libc::AT_SYSINFO_EHDR).copied().unwrap_or_default();

        Ok(Self { original: start..start.saturating_add(current.end - current.start), current })
    }

    /// Returns whether a thread at this address is in the middle of such a call.
    pub fn contains(&self, address: u64) -> bool {
        self.current.contains(&address) || self.original.contains(&address)
    }
}

/// Searches the stacks of frozen processes, whose registers CRIU hasn't changed yet.
///
/// # Errors
/// Fails if a process that has memory can't be inspected, or if no node could restore a handler.
pub fn handler_returns(pids: &[i32]) -> io::Result<HandlerReturns> {
    let mut all = HandlerReturns::new();
    let mut budget_bytes = SEARCH_BYTES_MAX;
    for &pid in pids {
        let addresses = match handler_returns_of(pid, &mut budget_bytes) {
            // The freezer doesn't stop a process that is exiting.
            Err(_) if std::fs::read_link(format!("/proc/{pid}/exe")).is_err() => continue,
            found => found?,
        };
        if !addresses.is_empty() {
            all.extend(container_pid(pid)?.map(|process| (process, addresses)));
        }
    }

    Ok(all)
}

/// Returns the addresses in the vDSO to which a process's running signal handlers may return, by
/// searching its stacks for signal frames. Deducts the searched bytes from `budget_bytes`.
fn handler_returns_of(pid: i32, budget_bytes: &mut u64) -> io::Result<BTreeSet<u64>> {
    let all_use_signal_stack = all_handlers_use_signal_stack(pid)?;
    let vdso = VdsoCode::of(pid)?;
    let mappings = mappings(pid)?;
    let memory = File::open(format!("/proc/{pid}/mem"))?;

    let mut addresses = BTreeSet::new();
    for thread in KernelThread::all_of(pid)? {
        let stack_pointer = thread.register("sp")?;
        let signal_stack = thread.signal_stack()?;
        let is_off_signal_stack =
            !signal_stack.is_empty() && !signal_stack.contains(&stack_pointer);
        // If all handlers run on the signal stack, a thread that is off it is in no handler.
        // Skipping it avoids a search of Go's heap, which holds Go's stacks.
        if all_use_signal_stack && is_off_signal_stack {
            continue;
        }

        let stacks =
            ThreadStacks { memory: &memory, mappings: &mappings, tops: thread.stack_tops()? };
        stacks.add_vdso_returns(stack_pointer, &vdso, budget_bytes, &mut addresses)?;
    }

    if !addresses.is_empty() && vdso.original != vdso.current {
        // The process has already moved to another kernel, where CRIU added a second vDSO. CRIU
        // omits that vDSO from a dump, so a handler that returns into it couldn't be restored on
        // any node.
        return Err(io::Error::other(
            "one may return into a vDSO that can't be dumped: try again later, or restart the task",
        ));
    }
    Ok(addresses)
}

/// Whether all of a process's signal handlers, except those for [`FAULTS`], have `SA_ONSTACK`.
fn all_handlers_use_signal_stack(pid: i32) -> io::Result<bool> {
    let mut handlers = KernelThread::get(pid)?.handler_flags()?;
    handlers.retain(|signal, _| !FAULTS.contains(signal));
    Ok(handlers.values().all(|flags| flags & libc::SA_ONSTACK != 0))
}

/// What it takes to search the stacks of one thread.
struct ThreadStacks<'a> {
    memory: &'a File,
    mappings: &'a [Range<u64>],
    /// See [`KernelThread::stack_tops`].
    tops: [u64; 3],
}

impl ThreadStacks<'_> {
    /// Adds to `addresses` those in `vdso` to which the signal frames above `stack_pointer` return.
    /// Deducts the searched bytes from `budget_bytes`.
    fn add_vdso_returns(
        &self,
        stack_pointer: u64,
        vdso: &VdsoCode,
        budget_bytes: &mut u64,
        addresses: &mut BTreeSet<u64>,
    ) -> io::Result<()> {
        let mut stack = used_stack(stack_pointer, self.tops, self.mappings);

        // Search up to two stacks, because a handler on the signal stack may have interrupted
        // another handler on the ordinary stack.
        for _ in 0..2 {
            let bytes = stack.end - stack.start;
            if bytes > STACK_BYTES_MAX.min(*budget_bytes) {
                // A stack that is too large to search may hold a frame. Report the vDSO's first
                // address in its place, so that a target with another vDSO refuses the task.
                if !vdso.current.is_empty() {
                    addresses.insert(vdso.current.start);
                }
                break;
            }
            *budget_bytes -= bytes;

            let signal_frames = frames::search(self.memory, stack)?;
            for frame in &signal_frames {
                if vdso.contains(frame.instruction_pointer) {
                    addresses.insert(frame.instruction_pointer);
                }
            }

            match signal_frames.iter().rfind(|frame| frame.switches_stack) {
                Some(frame) => stack = used_stack(frame.stack_pointer, self.tops, self.mappings),
                None => break,
            }
        }

        Ok(())
    }
}

fn mappings(pid: i32) -> io::Result<Vec<Range<u64>>> {
    if let Ok(listed) = vmas::list(pid) {
        return Ok(listed.iter().map(|mapping| mapping.start..mapping.end).collect());
    }

    let maps = Process::new(pid).and_then(|process| process.maps()).map_err(io::Error::other)?;
    Ok(maps.iter().map(|mapping| mapping.address.0..mapping.address.1).collect())
}

/// Returns the memory from a stack pointer to the top of its stack.
fn used_stack(pointer: u64, tops: [u64; 3], mappings: &[Range<u64>]) -> Range<u64> {
    let Some(mapping) = mappings.iter().find(|mapping| mapping.contains(&pointer)) else {
        return 0..0;
    };

    // A coroutine's stack may end anywhere in its mapping.
    let top = tops.into_iter().filter(|top| (pointer..=mapping.end).contains(top)).min();
    pointer..top.unwrap_or(mapping.end)
}

/// Finds the threads of a frozen process that are inside the vDSO.
pub(crate) fn threads_inside(pid: i32) -> io::Result<Vec<VdsoThread>> {
    let is_stopped = KernelThread::get(pid)?.is_stopped()?;
    let vdso = VdsoCode::of(pid)?;
    let memory = File::open(format!("/proc/{pid}/mem"))?;
    let inside = KernelThread::select(pid, |thread| {
        Ok(is_inside(&vdso, thread, &memory)?.then(|| vdso.clone()))
    })?;

    Ok(inside.into_iter().map(|(tid, vdso)| VdsoThread { tid, is_stopped, vdso }).collect())
}

/// Leaves each thread stopped outside the vDSO. The caller must have seized and interrupted the
/// threads, and thawed them.
pub(crate) fn stop_outside(mut threads: Vec<VdsoThread>, deadline: Instant) {
    while !threads.is_empty() && Instant::now() < deadline {
        // An error means that the thread has exited.
        threads.retain(|thread| matches!(thread.try_stop_outside(), Ok(false)));
    }
}

fn is_inside(vdso: &VdsoCode, thread: KernelThread, memory: &File) -> io::Result<bool> {
    Ok(vdso.contains(thread.register("ip")?)
        || is_surely_in_handler(vdso, thread, memory).unwrap_or(false))
}

fn is_surely_in_handler(vdso: &VdsoCode, thread: KernelThread, memory: &File) -> io::Result<bool> {
    let blocked = thread.blocked_signals()?;
    if blocked == 0 {
        return Ok(false);
    }

    let pointer = thread.register("sp")?;
    let frames = frames::search(memory, pointer..pointer.saturating_add(QUICK_SEARCH_BYTES))?;

    Ok(frames
        .iter()
        .any(|frame| vdso.contains(frame.instruction_pointer) && frame.is_still_masked(blocked)))
}

impl VdsoThread {
    fn is_inside(&self) -> io::Result<bool> {
        let memory = File::open(format!("/proc/{}/mem", self.tid))?;
        is_inside(&self.vdso, KernelThread::get(self.tid)?, &memory)
    }

    fn try_stop_outside(&self) -> io::Result<bool> {
        let signal = match ptrace::poll_stop(self.tid)? {
            None => {
                thread::sleep(RUN_DURATION);
                return Ok(false);
            }
            Some(StopReason::Signal(signal)) => signal,
            Some(_) if self.is_inside()? => 0,
            Some(_) => return Ok(true),
        };

        ptrace::resume(self.tid, ResumeMode::Continue, signal)?;
        thread::sleep(RUN_DURATION);
        ptrace::interrupt(self.tid)?;

        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::{Child, Command, Stdio};

    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;

    use super::*;

    #[test]
    fn finds_a_handler_that_returns_into_the_vdso() {
        let (mut child, process) = start(include_str!("vdso/spin_on_clock.py"));

        // Each signal arrives inside or outside by chance.
        let mut outcomes = [false; 2];
        while outcomes != [true; 2] {
            signal_and_wait(&process, Signal::SIGUSR1, 'S');
            outcomes[threads_inside(process.pid).unwrap().len()] = true;
            signal_and_wait(&process, Signal::SIGUSR2, 'R');
        }

        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn finds_a_thread_in_the_vdso_of_an_earlier_kernel() {
        let (mut child, process) = start(include_str!("vdso/pause_in_original.py"));
        signal_and_wait(&process, Signal::SIGCONT, 'S');

        assert_eq!(threads_inside(process.pid).unwrap().len(), 1);

        child.kill().unwrap();
        child.wait().unwrap();
    }

    fn start(script: &str) -> (Child, Process) {
        let mut child =
            Command::new("python3").args(["-c", script]).stdout(Stdio::piped()).spawn().unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let process = Process::new(child.id().cast_signed()).unwrap();
        (child, process)
    }

    fn signal_and_wait(process: &Process, signal: Signal, wanted: char) {
        kill(Pid::from_raw(process.pid), signal).unwrap();
        loop {
            thread::sleep(Duration::from_millis(2));
            let status = process.status().unwrap();
            assert!(!status.state.starts_with('Z'), "every signal had the same outcome");
            if status.state.starts_with(wanted) && status.shdpnd == 0 {
                return;
            }
        }
    }
}
