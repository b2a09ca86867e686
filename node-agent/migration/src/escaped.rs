//! Detects threads that could escape CRIU's control and run their own code during a dump, while
//! their seccomp filters are suspended.
//!
//! - A thread in **32-bit mode** truncates the address of CRIU's parasite code and may have its own
//!   code at the truncated address.
//! - CRIU resumes a thread with a **pending stop signal** until the signal stops it, but the kernel
//!   may discard the signal instead.
//!
//! `/proc` does not expose the mode of a frozen thread, so a BPF task iterator reads it.

use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::OnceLock;

use dray_criu::{HookRefusal, refusal};
use dray_linux::bpf::{self, IteratorScope, insn};
use dray_process::freezer::Freezer;
use dray_process::vmas::btf::BtfTypes;

/// Code segment selector of 64-bit user code on x86.
const USER_CS_64: u64 = 0x33;
const STOP_SIGNALS: u64 = 1 << (libc::SIGSTOP - 1) | 1 << (libc::SIGTSTP - 1);

/// Loads the BPF iterator that reads each thread's CPU mode and pending signals, on first use.
/// Loading is slow, so call this before freezing a container.
pub(crate) fn prepare() -> Result<&'static OwnedFd, HookRefusal> {
    static PROGRAM: OnceLock<OwnedFd> = OnceLock::new();
    if let Some(program) = PROGRAM.get() {
        return Ok(program);
    }

    let loaded = load().map_err(|cause| {
        HookRefusal::because(format!(
            "failed to load the BPF program that inspects threads: {cause}"
        ))
    })?;
    Ok(PROGRAM.get_or_init(|| loaded))
}

fn load() -> io::Result<OwnedFd> {
    let unsupported = || io::Error::other("it needs Linux 6.1 or newer, with BTF");
    let types = BtfTypes::of_kernel().ok_or_else(unsupported)?;

    // Before Linux 6.1, the task iterator cannot be restricted to one process.
    types.offset("bpf_iter_seq_task_common", "pid").ok_or_else(unsupported)?;
    let (program, function) =
        program(types).zip(types.function("bpf_iter_task")).ok_or_else(unsupported)?;
    bpf::load(&program, function)
}

/// Refuses to dump a frozen container that has a thread in 32-bit mode or with a pending stop
/// signal.
pub(crate) fn check(freezer: &Freezer) -> Result<(), HookRefusal> {
    let program = prepare()?;
    for pid in freezer.pids().map_err(|error| refusal(&error))? {
        if let Some(what) = find(program, pid).map_err(|error| refusal(&error))? {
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

fn find(program: &OwnedFd, pid: i32) -> io::Result<Option<&'static str>> {
    let mut records = Vec::with_capacity(4096);
    bpf::iterate(program.as_fd(), IteratorScope::AllOf(pid))?.read_to_end(&mut records)?;
    Ok(records.as_chunks::<8>().0.as_chunks().0.iter().find_map(|thread| {
        let [code, pending, blocked, shared] = thread.map(u64::from_ne_bytes);
        let is_stopping = (pending | shared) & !blocked & STOP_SIGNALS != 0;
        let foreign = (code != USER_CS_64).then_some("has a thread in 32-bit mode");
        foreign.or(is_stopping.then_some("has a pending stop signal (send SIGCONT to clear it)"))
    }))
}

/// Assembles the BPF iterator program:
/// `if (task) seq_write(meta->seq, {cs, pending, blocked, shared_pending})`.
fn program(types: &BtfTypes) -> Option<[u64; 22]> {
    use bpf::code::{ADD, CALL, EXIT, IF_EQUAL, LOAD, LOAD_SHORT, MOVE, SET, STORE};
    const STACK: u8 = 10;
    const TASK_REGISTERS: i32 = 175;

    let task = |member| types.offset("task_struct", member);
    let set = types.offset("sigpending", "signal")?;
    Some([
        insn(MOVE, 6, 1, 0, 0),
        insn(LOAD, 7, 6, 8, 0),
        insn(IF_EQUAL, 7, 0, 17, 0),
        insn(MOVE, 1, 7, 0, 0),
        insn(CALL, 0, 0, 0, TASK_REGISTERS),
        insn(LOAD_SHORT, 1, 0, types.offset("pt_regs", "cs")?, 0),
        insn(STORE, STACK, 1, -32, 0),
        insn(LOAD, 1, 7, task("pending")? + set, 0),
        insn(STORE, STACK, 1, -24, 0),
        insn(LOAD, 1, 7, task("blocked")?, 0),
        insn(STORE, STACK, 1, -16, 0),
        insn(LOAD, 1, 7, task("signal")?, 0),
        insn(LOAD, 1, 1, types.offset("signal_struct", "shared_pending")? + set, 0),
        insn(STORE, STACK, 1, -8, 0),
        insn(LOAD, 1, 6, 0, 0),
        insn(LOAD, 1, 1, 0, 0),
        insn(MOVE, 2, STACK, 0, 0),
        insn(ADD, 2, 0, 0, -32),
        insn(SET, 3, 0, 0, 32),
        insn(CALL, 0, 0, 0, bpf::SEQ_WRITE),
        insn(SET, 0, 0, 0, 0),
        insn(EXIT, 0, 0, 0, 0),
    ])
}

#[cfg(test)]
mod tests {
    use nix::sys::signal::{Signal, kill};
    use nix::sys::wait::{WaitPidFlag, waitpid};
    use nix::unistd::Pid;

    use super::*;

    #[test]
    fn detects_pending_stop_but_not_stopped_process() {
        let program = prepare().unwrap();
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let pid = Pid::from_raw(child.id().cast_signed());
        kill(pid, Signal::SIGSTOP)
            .and_then(|()| waitpid(pid, Some(WaitPidFlag::WUNTRACED)))
            .unwrap();

        let stopped = find(program, pid.as_raw());
        kill(pid, Signal::SIGSTOP).unwrap();
        let twice = find(program, pid.as_raw());
        child.kill().unwrap();
        child.wait().unwrap();

        assert_eq!([stopped, twice].map(|found| found.unwrap().is_some()), [false, true]);
    }
}
