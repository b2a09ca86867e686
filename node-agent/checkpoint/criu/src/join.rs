//! Has CRIU restore a container into the user and network namespaces of another container.
//!
//! The containers of a task share a network. To restore a TCP connection, a process must be in the user namespace that owns this
//! network. But CRIU always makes a new user namespace: its option `--join-ns` takes effect only after the other namespaces have
//! been made, which then have the wrong owner. So we trace CRIU for the moment in which it makes the container's first process,
//! and make that one call differently:
//!
//! ```text
//! CRIU:       clone3(new user namespace, ...) is held back -> forks -------------------------------> reaps the go-between
//! go-between:                                                 enters the namespaces -> clone3(...) -> is killed
//! init:                                                                                a child of CRIU, as CRIU expects
//! ```
//!
//! Next CRIU writes the two maps of ids. The kernel refuses, because the namespace has the same maps already. We tell CRIU that
//! the writes have succeeded, and stop tracing. If anything fails, the kernel kills CRIU; nothing of the container has run then.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;

use crate::Shares;
use checkpoint_process::sys::ptrace::{self, Registers, Resume, SignalMask, Stop};

/// How long the tracing thread may take for a step that is due.
const TRACER_TIMEOUT: Duration = Duration::from_secs(10);

/// The length of the instruction `syscall`.
const SYSCALL_BYTES: u64 = 2;

/// The offset of `exit_signal` in `struct clone_args` (clone3(2)). The flags come first.
const EXIT_SIGNAL_OFFSET: u64 = 32;

/// The thread that traces CRIU.
#[derive(Debug)]
pub struct Joining {
    steps: mpsc::Receiver<io::Result<()>>,
    thread: JoinHandle<()>,
}

impl Joining {
    /// Begins to trace a CRIU that waits in `pre-restore`. `main` is a process in the namespaces that are to be shared.
    pub fn begin(criu: i32, main: i32, shares: Shares) -> io::Result<Self> {
        let (tell, steps) = mpsc::channel();
        let trace = move || {
            // If nobody listens, the restore has failed for another reason.
            let _unheard = tell.send(ptrace::seize_or_kill(criu).and_then(|()| ptrace::interrupt(criu)));
            let _unheard = tell.send(steer(criu, main, shares));
        };
        let joining = Self { steps, thread: thread::Builder::new().name("join".to_owned()).spawn(trace)? };
        joining.await_step()?;
        Ok(joining)
    }

    /// Makes sure that the init is in the shared namespaces. Call this in `setup-namespaces`.
    pub fn end(self) -> io::Result<()> {
        self.await_step()?;
        self.thread.join().map_err(|_| io::Error::other("the tracing thread panicked"))
    }

    /// Why the thread has given up, if it has.
    pub fn failure(self) -> Option<io::Error> {
        self.steps.try_recv().ok()?.err()
    }

    fn await_step(&self) -> io::Result<()> {
        let unexpected = |_| io::Error::other("this CRIU doesn't make its first process as CRIU 4 does");
        self.steps.recv_timeout(TRACER_TIMEOUT).map_err(unexpected)?
    }
}

fn steer(criu: i32, main: i32, shares: Shares) -> io::Result<()> {
    ptrace::await_stop(criu)?;
    let clone = await_clone(criu)?;
    // CRIU would take the end of the go-between for a failure. It gets the signal when there is nothing left to reap.
    let mask = ptrace::signal_mask(criu)?;
    ptrace::set_signal_mask(criu, SignalMask::MAX)?;
    ptrace::set_registers(criu, &Registers { orig_rax: u64::MAX, ..clone })?;
    next_call(criu)?;

    let criu = Stopped { pid: criu, clone };
    let between = criu.fork(libc::SYS_clone, [word(libc::CLONE_PTRACE | libc::SIGCHLD), 0])?;
    between.enter(main, shares)?;
    let init = between.make_sibling()?;
    criu.reap(&between)?;

    init.returns(0, mask)?;
    ptrace::detach(init.pid)?;
    criu.returns(word(init.pid), mask)?;
    accept_map(criu.pid)?;
    accept_map(criu.pid)?;
    ptrace::detach(criu.pid)
}

/// Lets CRIU run until it is about to make a user namespace.
fn await_clone(criu: i32) -> io::Result<Registers> {
    loop {
        let call = next_call(criu)?;
        if is(&call, libc::SYS_clone3, libc::ENOSYS) && flags(criu, &call)? & word(libc::CLONE_NEWUSER) != 0 {
            return Ok(call);
        }
    }
}

/// Lets CRIU run until the kernel has refused it a write, and makes that write a success.
fn accept_map(criu: i32) -> io::Result<()> {
    loop {
        let call = next_call(criu)?;
        if is(&call, libc::SYS_write, libc::EPERM) {
            return ptrace::set_registers(criu, &Registers { rax: call.rdx, ..call });
        }
    }
}

/// Whether a tracee is in this call, with this result. A call that only begins has the result `ENOSYS`.
fn is(call: &Registers, number: i64, errno: i32) -> bool {
    call.orig_rax.cast_signed() == number && call.rax.cast_signed() == -i64::from(errno)
}

/// Lets a tracee run until it enters or leaves a system call.
fn next_call(pid: i32) -> io::Result<Registers> {
    let mut signal = 0;
    loop {
        ptrace::resume(pid, Resume::ToCall, signal)?;
        signal = match ptrace::await_stop(pid)? {
            Stop::Call => return ptrace::registers(pid),
            Stop::Trap => 0,
            Stop::Signal(signal) => signal,
        };
    }
}

/// The flags of a call of clone3.
fn flags(pid: i32, clone: &Registers) -> io::Result<u64> {
    let mut bytes = [0; 8];
    memory(pid)?.read_exact_at(&mut bytes, clone.rdi)?;
    Ok(u64::from_ne_bytes(bytes))
}

fn memory(pid: i32) -> io::Result<File> {
    File::options().read(true).write(true).open(format!("/proc/{pid}/mem"))
}

fn word(value: i32) -> u64 {
    u64::from(value.cast_unsigned())
}

/// CRIU or a fork of it, stopped right behind CRIU's call of clone3.
struct Stopped {
    pid: i32,
    /// The registers with which CRIU has made that call.
    clone: Registers,
}

impl Stopped {
    fn enter(&self, main: i32, shares: Shares) -> io::Result<()> {
        let process = word(self.call(libc::SYS_pidfd_open, [word(main), 0])?);
        self.call(libc::SYS_setns, [process, word(shares.namespaces())])?;
        self.call(libc::SYS_close, [process, 0]).map(drop)
    }

    /// Makes CRIU's call without the new user namespace. The new process is a child of this one's parent.
    fn make_sibling(&self) -> io::Result<Self> {
        let kept = flags(self.pid, &self.clone)? & !word(libc::CLONE_NEWUSER);
        let flags = kept | word(libc::CLONE_PARENT | libc::CLONE_PTRACE);
        let memory = memory(self.pid)?;
        memory.write_all_at(&flags.to_ne_bytes(), self.clone.rdi)?;
        // A sibling inherits the signal that tells of its end, and may not name one.
        memory.write_all_at(&[0; 8], self.clone.rdi + EXIT_SIGNAL_OFFSET)?;
        self.fork(libc::SYS_clone3, [self.clone.rdi, self.clone.rsi])
    }

    fn fork(&self, number: i64, arguments: [u64; 2]) -> io::Result<Self> {
        let pid = self.call(number, arguments)?;
        ptrace::await_stop(pid)?;
        Ok(Self { pid, clone: self.clone })
    }

    /// Kills a child and reaps it. A parent can do that only after the tracer has seen the end.
    fn reap(&self, child: &Self) -> io::Result<()> {
        kill(Pid::from_raw(child.pid), Signal::SIGKILL)?;
        waitpid(Pid::from_raw(child.pid), Some(WaitPidFlag::__WALL))?;
        self.call(libc::SYS_wait4, [word(child.pid), 0]).map(drop)
    }

    /// Makes a system call. All arguments but the first two are zero.
    fn call(&self, number: i64, [rdi, rsi]: [u64; 2]) -> io::Result<i32> {
        let (rip, rax) = (self.clone.rip - SYSCALL_BYTES, number.cast_unsigned());
        let call = Registers { rip, rax, orig_rax: u64::MAX, rdi, rsi, rdx: 0, r10: 0, r8: 0, ..self.clone };
        ptrace::set_registers(self.pid, &call)?;
        next_call(self.pid)?;
        let result = i32::try_from(next_call(self.pid)?.rax.cast_signed()).map_err(io::Error::other)?;
        if result < 0 { Err(io::Error::from_raw_os_error(-result)) } else { Ok(result) }
    }

    /// Makes it look as if CRIU's own call of clone3 had returned this result.
    fn returns(&self, result: u64, mask: SignalMask) -> io::Result<()> {
        ptrace::set_registers(self.pid, &Registers { rax: result, orig_rax: u64::MAX, ..self.clone })?;
        ptrace::set_signal_mask(self.pid, mask)
    }
}
