//! Makes CRIU restore a container into the user and network namespaces of another container.
//!
//! The containers of a task share a network namespace. To restore a TCP connection, a process must
//! be in the user namespace that owns that network namespace. But CRIU always creates a new user
//! namespace: `--join-ns` takes effect only after the other namespaces are created, which then have
//! the wrong owner. So we ptrace CRIU while it creates the container's init and rewrite that one
//! syscall:
//!
//! ```text
//! CRIU:   clone3(new user namespace, ...) is skipped
//!         -> forks ----------------------------------------> reaps the helper
//! helper:             joins the namespaces -> clone3(...) -> is killed
//! init:                                       a child of CRIU, as CRIU expects
//! ```
//!
//! CRIU then writes `uid_map` and `gid_map`. The kernel rejects both writes, because the namespace
//! already has the same maps. We fake their success and detach. If anything fails, the kernel kills
//! CRIU before any container code has run.

use std::io;
use std::os::unix::fs::FileExt;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use dray_linux::process::open_memory;
use dray_process::sys::ptrace::{self, Registers, ResumeMode, SignalMask, StopReason};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

use crate::SharedNamespaces;

/// Timeout for the thread that ptraces CRIU to report a step that should already be complete. Only
/// meant to end a hang.
const TRACER_TIMEOUT: Duration = Duration::from_secs(10);

/// Length of the x86-64 `syscall` instruction.
const SYSCALL_BYTES: u64 = 2;

/// The syscall number -1. In `orig_rax`, it makes the kernel skip the syscall that a tracee is
/// entering, and not restart the one that it is leaving.
const NO_SYSCALL: u64 = u64::MAX;

/// The offset of `exit_signal` in `struct clone_args` (clone3(2)). The flags come first.
const EXIT_SIGNAL_OFFSET: u64 = 32;

/// Handle to the thread that ptraces CRIU to restore a container into another container's
/// namespaces.
#[derive(Debug)]
pub struct NamespaceJoiner {
    steps: mpsc::Receiver<io::Result<()>>,
    thread: JoinHandle<()>,
}

impl NamespaceJoiner {
    /// Starts ptracing a CRIU process that is waiting in its `pre-restore` hook. `main` is a
    /// process in the namespaces that the restored container must join.
    ///
    /// # Errors
    /// Fails if the tracer thread can't be spawned, or can't attach to CRIU within 10 seconds.
    pub fn start(criu: i32, main: i32, shares: SharedNamespaces) -> io::Result<Self> {
        let (sender, steps) = mpsc::channel();
        let thread = thread::Builder::new()
            .name("join".to_owned())
            .spawn(move || trace(criu, main, shares, &sender))?;

        let joining = Self { steps, thread };
        joining.await_step()?;
        Ok(joining)
    }

    /// Confirms that the restored init process has joined the namespaces of the task's main
    /// container. Call this in CRIU's `setup-namespaces` hook.
    ///
    /// # Errors
    /// Fails if a ptrace request or an injected syscall has failed, or CRIU doesn't make the
    /// expected syscalls within 10 seconds. The kernel kills CRIU when the tracer thread exits.
    pub fn finish(self) -> io::Result<()> {
        self.await_step()?;
        self.thread.join().map_err(|_| io::Error::other("the tracing thread panicked"))
    }

    /// Returns the error of the thread that ptraces CRIU, if it has failed.
    pub fn failure(self) -> Option<io::Error> {
        self.steps.try_recv().ok()?.err()
    }

    fn await_step(&self) -> io::Result<()> {
        let unexpected = |_| {
            io::Error::other(
                "unsupported CRIU version: it does not create the init process like CRIU 4",
            )
        };
        self.steps.recv_timeout(TRACER_TIMEOUT).map_err(unexpected)?
    }
}

/// Attaches to CRIU, redirects its clone, and reports the result of each of these steps.
fn trace(criu: i32, main: i32, shares: SharedNamespaces, steps: &mpsc::Sender<io::Result<()>>) {
    let attached = ptrace::seize_with_exit_kill(criu).and_then(|()| ptrace::interrupt(criu));
    // If the receiver is gone, the restore has already failed for another reason.
    let _sent = steps.send(attached);
    let _sent = steps.send(redirect_clone(criu, main, shares));
}

/// Replaces CRIU's clone3 call for the container's init, as the module's diagram shows, and
/// detaches. `main` is a process in the namespaces to join.
fn redirect_clone(criu: i32, main: i32, shares: SharedNamespaces) -> io::Result<()> {
    ptrace::await_stop(criu)?;
    let clone_registers = await_clone(criu)?;
    // CRIU would treat the helper's exit as a failure, so block signals until the helper has been
    // reaped.
    let original_mask = ptrace::signal_mask(criu)?;
    ptrace::set_signal_mask(criu, SignalMask::MAX)?;

    // Skip CRIU's own clone3 call.
    ptrace::set_registers(criu, &Registers { orig_rax: NO_SYSCALL, ..clone_registers })?;
    next_syscall_stop(criu)?;

    let criu = CloneTracee { pid: criu, clone_registers };
    let traced_fork_flags = to_register(libc::CLONE_PTRACE | libc::SIGCHLD);
    let same_stack = 0;
    let helper = criu.fork(libc::SYS_clone, [traced_fork_flags, same_stack])?;
    helper.join_namespaces(main, shares)?;
    let init = helper.clone_sibling()?;
    criu.kill_and_reap(&helper)?;

    // Make both sides see what the skipped call would have returned: 0 in the child, and the
    // child's PID in the parent.
    init.set_clone_result(0, original_mask)?;
    ptrace::detach(init.pid)?;
    criu.set_clone_result(to_register(init.pid), original_mask)?;
    // CRIU believes that it has created a user namespace, and writes its `uid_map` and `gid_map`.
    // The joined namespace has its maps already, so both writes fail. Make each appear to succeed.
    fake_id_map_write(criu.pid)?;
    fake_id_map_write(criu.pid)?;
    ptrace::detach(criu.pid)
}

/// Runs CRIU until it enters the clone3 call that would create a user namespace.
fn await_clone(criu: i32) -> io::Result<Registers> {
    loop {
        let call = next_syscall_stop(criu)?;
        if is_syscall_with_errno(&call, libc::SYS_clone3, libc::ENOSYS)
            && flags(criu, &call)? & to_register(libc::CLONE_NEWUSER) != 0
        {
            return Ok(call);
        }
    }
}

/// Runs the ptraced CRIU until a write (to `uid_map` or `gid_map`) fails with `EPERM`, and makes
/// that write appear to succeed.
fn fake_id_map_write(criu: i32) -> io::Result<()> {
    loop {
        let call = next_syscall_stop(criu)?;
        if is_syscall_with_errno(&call, libc::SYS_write, libc::EPERM) {
            return ptrace::set_registers(criu, &Registers { rax: call.rdx, ..call });
        }
    }
}

/// Returns whether a tracee is stopped in syscall `number` with error `errno`. On syscall entry,
/// the error is `ENOSYS`.
fn is_syscall_with_errno(call: &Registers, number: i64, errno: i32) -> bool {
    call.orig_rax.cast_signed() == number && call.rax.cast_signed() == -i64::from(errno)
}

/// Runs a tracee until its next syscall entry or exit.
fn next_syscall_stop(pid: i32) -> io::Result<Registers> {
    let mut signal = 0;
    loop {
        ptrace::resume(pid, ResumeMode::UntilSyscall, signal)?;
        signal = match ptrace::await_stop(pid)? {
            StopReason::Syscall => return ptrace::registers(pid),
            StopReason::Trap => 0,
            StopReason::Signal(signal) => signal,
        };
    }
}

/// Reads the flags of a clone3 call from the tracee's memory.
fn flags(pid: i32, clone: &Registers) -> io::Result<u64> {
    let mut bytes = [0; 8];
    open_memory(pid)?.read_exact_at(&mut bytes, clone.rdi)?;
    Ok(u64::from_ne_bytes(bytes))
}

fn to_register(value: i32) -> u64 {
    u64::from(value.cast_unsigned())
}

/// CRIU or one of its forks, ptrace-stopped just after the `syscall` instruction of CRIU's clone3
/// call.
struct CloneTracee {
    pid: i32,
    /// CRIU's registers at its original clone3 call.
    clone_registers: Registers,
}

impl CloneTracee {
    fn join_namespaces(&self, main: i32, shares: SharedNamespaces) -> io::Result<()> {
        let process = to_register(self.call(libc::SYS_pidfd_open, [to_register(main), 0])?);
        self.call(libc::SYS_setns, [process, to_register(shares.namespaces())])?;
        self.call(libc::SYS_close, [process, 0]).map(drop)
    }

    /// Repeats CRIU's clone3 call without `CLONE_NEWUSER`. The new process is a sibling of this
    /// tracee (`CLONE_PARENT`).
    fn clone_sibling(&self) -> io::Result<Self> {
        let kept = flags(self.pid, &self.clone_registers)? & !to_register(libc::CLONE_NEWUSER);
        let flags = kept | to_register(libc::CLONE_PARENT | libc::CLONE_PTRACE);
        let memory = open_memory(self.pid)?;
        memory.write_all_at(&flags.to_ne_bytes(), self.clone_registers.rdi)?;
        // With `CLONE_PARENT`, the exit signal is inherited and `exit_signal` must be zero.
        memory.write_all_at(&[0; 8], self.clone_registers.rdi + EXIT_SIGNAL_OFFSET)?;
        self.fork(libc::SYS_clone3, [self.clone_registers.rdi, self.clone_registers.rsi])
    }

    fn fork(&self, number: i64, arguments: [u64; 2]) -> io::Result<Self> {
        let pid = self.call(number, arguments)?;
        ptrace::await_stop(pid)?;
        Ok(Self { pid, clone_registers: self.clone_registers })
    }

    /// Kills and reaps a child of this tracee. The parent can reap it only after the tracer has
    /// seen it exit.
    fn kill_and_reap(&self, child: &Self) -> io::Result<()> {
        kill(Pid::from_raw(child.pid), Signal::SIGKILL)?;
        waitpid(Pid::from_raw(child.pid), Some(WaitPidFlag::__WALL))?;
        self.call(libc::SYS_wait4, [to_register(child.pid), 0]).map(drop)
    }

    /// Makes the ptraced process execute a syscall with two arguments, and returns its result.
    /// Arguments three to five are zero.
    fn call(&self, number: i64, [rdi, rsi]: [u64; 2]) -> io::Result<i32> {
        // Rewind to the `syscall` instruction, so that it runs again with the new registers.
        let rip = self.clone_registers.rip - SYSCALL_BYTES;
        let rax = number.cast_unsigned();
        let call = Registers {
            rip,
            rax,
            orig_rax: NO_SYSCALL,
            rdi,
            rsi,
            rdx: 0,
            r10: 0,
            r8: 0,
            ..self.clone_registers
        };
        ptrace::set_registers(self.pid, &call)?;
        // The tracee stops twice: on entry to the syscall, and on exit with the result.
        next_syscall_stop(self.pid)?;

        let result = i32::try_from(next_syscall_stop(self.pid)?.rax.cast_signed())
            .map_err(io::Error::other)?;
        if result < 0 { Err(io::Error::from_raw_os_error(-result)) } else { Ok(result) }
    }

    /// Sets up the tracee as if CRIU's original clone3 call had returned `result`, and restores its
    /// signal mask.
    fn set_clone_result(&self, result: u64, mask: SignalMask) -> io::Result<()> {
        ptrace::set_registers(
            self.pid,
            &Registers { rax: result, orig_rax: NO_SYSCALL, ..self.clone_registers },
        )?;
        ptrace::set_signal_mask(self.pid, mask)
    }
}
