//! Keeps the effect of signals that arrive during a freeze, above all those of timers.
//!
//! CRIU rewinds each interrupted system call, so that its thread repeats it even after a signal's
//! handler has run. A read(2) with a timeout by alarm(2) would then block for good. This module
//! puts such a call back into its interrupted state, from which the kernel either repeats it or
//! fails it with `EINTR`. That takes time, so it covers only processes that expect a signal.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use dray_memory::dirty::process::container_pid;
use dray_process::freezer::Freezer;
use dray_process::interrupted::{REPEAT, REPEAT_IF_SA_RESTART};
use dray_process::kernel::timers::ArmedTimers;
use dray_process::kernel::{KernelThread, ThreadRecord, thread_records};
use serde::{Deserialize, Serialize};

use crate::waits::{RegisterWrites, write_registers};

/// The length of the `syscall` instruction, by which CRIU rewinds a thread.
const SYSCALL_BYTES: u64 = 2;

/// What the signals of a frozen container may yet affect.
#[derive(Debug, Default)]
pub struct ExpectedSignals {
    /// The processes with an armed timer, by their PID in the container.
    pub timers: BTreeMap<u32, ArmedTimers>,
    pub calls: BTreeSet<InterruptibleCall>,
}

/// A blocked system call that a signal's handler may end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InterruptibleCall {
    /// PID in the container.
    process: u32,
    /// The stack pointer, which identifies the thread.
    stack: u64,
    /// The address after the `syscall` instruction.
    next_instruction: u64,
    /// Whether the call is repeated after a handler that has `SA_RESTART`.
    honors_sa_restart: bool,
}

impl ExpectedSignals {
    /// Inspects a container whose threads CRIU has seized, but not rewound yet.
    ///
    /// # Errors
    /// Fails if the processes can't be listed, or the kernel's state of a thread can't be read.
    pub fn read(freezer: &Freezer) -> io::Result<Self> {
        let mut expected = Self::default();
        for pid in freezer.pids().map_err(io::Error::other)? {
            expected.add_process(pid)?;
        }
        Ok(expected)
    }

    fn add_process(&mut self, pid: i32) -> io::Result<()> {
        let Some(main) = KernelThread::find(pid)? else { return Ok(()) };
        let timers = main.armed_timers()?;
        let has_timers = timers != ArmedTimers::default();
        if !has_timers && !thread_records(pid)?.iter().any(has_deliverable_signal) {
            return Ok(());
        }

        let Some(process) = container_pid(pid)? else { return Ok(()) };
        if has_timers {
            self.timers.insert(process, timers);
        }
        for thread in KernelThread::all_of(pid)? {
            self.calls.extend(InterruptibleCall::of(process, thread)?);
        }
        Ok(())
    }
}

fn has_deliverable_signal(thread: &ThreadRecord) -> bool {
    thread.deliverable_signals() != 0
}

impl InterruptibleCall {
    fn of(process: u32, thread: KernelThread) -> io::Result<Option<Self>> {
        let is_in_call = thread.register("orig_ax")?.cast_signed() >= 0;
        let result = thread.register("ax")?.cast_signed();
        if !is_in_call || ![REPEAT, REPEAT_IF_SA_RESTART].contains(&result) {
            return Ok(None);
        }

        Ok(Some(Self {
            process,
            stack: thread.register("sp")?,
            next_instruction: thread.register("ip")?,
            honors_sa_restart: result == REPEAT_IF_SA_RESTART,
        }))
    }
}

/// Puts the `calls` that `criu` has rewound back into their interrupted state. Call this just
/// before it detaches from the dumped or the restored container.
///
/// # Errors
/// Fails if the threads can't be inspected, or syscall injection into `criu` fails. Each thread is
/// in a valid state all the same.
pub fn make_interruptible(
    criu: i32,
    freezer: &Freezer,
    calls: &BTreeSet<InterruptibleCall>,
) -> io::Result<()> {
    if calls.is_empty() {
        return Ok(());
    }

    let processes: BTreeSet<u32> = calls.iter().map(|call| call.process).collect();
    let mut writes = Vec::new();
    for pid in freezer.pids().map_err(io::Error::other)? {
        if let Some(process) = container_pid(pid)?.filter(|process| processes.contains(process)) {
            writes.extend(KernelThread::select(pid, |thread| undo_rewind(process, thread, calls))?);
        }
    }

    write_registers(criu, &writes)
}

/// Returns the writes for a thread that is about to repeat one of `calls`.
fn undo_rewind(
    process: u32,
    thread: KernelThread,
    calls: &BTreeSet<InterruptibleCall>,
) -> io::Result<Option<RegisterWrites>> {
    let stack = thread.register("sp")?;
    let next_instruction = thread.register("ip")?.wrapping_add(SYSCALL_BYTES);
    let is_listed = |honors_sa_restart| {
        calls.contains(&InterruptibleCall { process, stack, next_instruction, honors_sa_restart })
    };
    let result = if is_listed(true) {
        REPEAT_IF_SA_RESTART
    } else if is_listed(false) {
        REPEAT
    } else {
        return Ok(None);
    };

    // A rewound thread has the call's number in the register for its result.
    let number = thread.register("ax")?.cast_signed();
    let next_instruction = next_instruction.cast_signed();
    Ok(Some(vec![(libc::ORIG_RAX, number), (libc::RAX, result), (libc::RIP, next_instruction)]))
}
