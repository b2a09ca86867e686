//! Requests of ptrace(2) for one thread, on x86-64. All of them must come from the thread that has seized the tracee.

use std::io;
use std::ptr;

/// The general registers of a tracee.
pub type Registers = libc::user_regs_struct;

/// The blocked signals of a tracee, as the kernel keeps them.
pub type SignalMask = u64;

/// How a tracee goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resume {
    /// The tracee runs until it stops for a reason of its own.
    Freely,
    /// The tracee runs at most until it enters or leaves a system call.
    ToCall,
}

/// Why a tracee has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// The tracee was interrupted, is new, has forked, or its whole process is stopped. It hasn't looked for signals yet.
    Trap,
    /// The tracee enters or leaves a system call.
    Call,
    /// This signal is about to be delivered to the tracee.
    Signal(i32),
}

/// Begins to trace a thread without stopping it.
pub fn seize(tid: i32) -> io::Result<()> {
    request(libc::PTRACE_SEIZE, tid, 0, libc::PTRACE_O_TRACESYSGOOD as usize)
}

/// Begins to trace a thread without stopping it. The kernel kills the tracee if the tracer ends without having detached.
pub fn seize_or_kill(tid: i32) -> io::Result<()> {
    request(libc::PTRACE_SEIZE, tid, 0, (libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_EXITKILL) as usize)
}

/// Suspends the tracee's seccomp filters for as long as it is traced.
pub(crate) fn suspend_filters(tid: i32) -> io::Result<()> {
    let options = libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_SUSPEND_SECCOMP;
    request(libc::PTRACE_SETOPTIONS, tid, 0, options as usize)
}

/// Has the kernel trace all processes that the tracee forks from now on, and their children.
pub fn follow_forks(tid: i32) -> io::Result<()> {
    let options = libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_TRACEFORK;
    request(libc::PTRACE_SETOPTIONS, tid, 0, options as usize)
}

/// Asks the tracee to stop at the next opportunity.
pub fn interrupt(tid: i32) -> io::Result<()> {
    request(libc::PTRACE_INTERRUPT, tid, 0, 0)
}

/// Lets the tracee go on, and delivers `signal` to it unless that is 0.
pub fn resume(tid: i32, how: Resume, signal: i32) -> io::Result<()> {
    let what = match how {
        Resume::Freely => libc::PTRACE_CONT,
        Resume::ToCall => libc::PTRACE_SYSCALL,
    };
    request(what, tid, 0, usize::try_from(signal).map_err(io::Error::other)?)
}

/// Stops tracing the thread, and lets it run.
pub fn detach(tid: i32) -> io::Result<()> {
    request(libc::PTRACE_DETACH, tid, 0, 0)
}

/// The tracee's registers.
pub fn registers(tid: i32) -> io::Result<Registers> {
    // SAFETY: a structure of integers, for which zero is a value.
    let mut registers: Registers = unsafe { std::mem::zeroed() };
    request(libc::PTRACE_GETREGS, tid, 0, ptr::from_mut(&mut registers).expose_provenance())?;
    Ok(registers)
}

/// Whether the tracee has entered its system call as a 64-bit call. After `int 0x80` the same number means another call.
pub(crate) fn is_in_native_call(tid: i32) -> io::Result<bool> {
    const AUDIT_ARCH_X86_64: u32 = 0xc000_003e;
    // The architecture is the second word of `struct ptrace_syscall_info`. The kernel writes no more than it is asked for.
    let mut words = [0_u32; 2];
    request(
        libc::PTRACE_GET_SYSCALL_INFO,
        tid,
        size_of_val(&words),
        ptr::from_mut(&mut words).expose_provenance(),
    )?;
    Ok(words[1] == AUDIT_ARCH_X86_64)
}

/// Sets the tracee's registers.
pub fn set_registers(tid: i32, registers: &Registers) -> io::Result<()> {
    request(libc::PTRACE_SETREGS, tid, 0, ptr::from_ref(registers).expose_provenance())
}

/// The signals that the tracee blocks. If it waits in a call that has its own set, these are the signals that it will block
/// again afterwards.
pub fn signal_mask(tid: i32) -> io::Result<SignalMask> {
    let mut mask: SignalMask = 0;
    request(
        libc::PTRACE_GETSIGMASK,
        tid,
        size_of::<SignalMask>(),
        ptr::from_mut(&mut mask).expose_provenance(),
    )?;
    Ok(mask)
}

/// Sets the signals that the tracee blocks.
pub fn set_signal_mask(tid: i32, mask: SignalMask) -> io::Result<()> {
    request(libc::PTRACE_SETSIGMASK, tid, size_of::<SignalMask>(), ptr::from_ref(&mask).expose_provenance())
}

/// The address at which the tracee has registered its rseq structure, if it has (rseq(2)).
pub(crate) fn rseq(tid: i32) -> io::Result<Option<u64>> {
    // SAFETY: a structure of integers, for which zero is a value.
    let mut found: libc::ptrace_rseq_configuration = unsafe { std::mem::zeroed() };
    let size = size_of::<libc::ptrace_rseq_configuration>();
    request(libc::PTRACE_GET_RSEQ_CONFIGURATION, tid, size, ptr::from_mut(&mut found).expose_provenance())?;
    Ok((found.rseq_abi_pointer != 0).then_some(found.rseq_abi_pointer))
}

/// Why the tracee has stopped, if it has. This never reaps a process, not even a child of ours.
pub(crate) fn stop(tid: i32) -> io::Result<Option<Stop>> {
    let id = libc::id_t::try_from(tid).map_err(io::Error::other)?;
    // SAFETY: a structure of integers, for which zero is a value; it says "nothing" until the kernel fills it in.
    let mut found: libc::siginfo_t = unsafe { std::mem::zeroed() };
    // SAFETY: `found` outlives the call and is what waitid(2) writes to.
    let done = unsafe {
        libc::waitid(libc::P_PID, id, &raw mut found, libc::WSTOPPED | libc::WNOHANG | libc::__WALL)
    };
    if done != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: filled in by waitid (or still zero), so that the fields are those of a child's change of state.
    let (pid, status) = unsafe { (found.si_pid(), found.si_status()) };
    Ok((pid != 0).then(|| meaning(status)))
}

/// Waits until the tracee stops. An error if it ends instead; it isn't reaped then.
pub fn await_stop(tid: i32) -> io::Result<Stop> {
    let id = libc::id_t::try_from(tid).map_err(io::Error::other)?;
    // SAFETY: a structure of integers, for which zero is a value.
    let mut found: libc::siginfo_t = unsafe { std::mem::zeroed() };
    let flags = libc::WSTOPPED | libc::WEXITED | libc::WNOWAIT | libc::__WALL;
    // SAFETY: `found` outlives the call and is what waitid(2) writes to.
    if unsafe { libc::waitid(libc::P_PID, id, &raw mut found, flags) } != 0 {
        return Err(io::Error::last_os_error());
    }
    stop(tid)?.ok_or_else(|| io::Error::from_raw_os_error(libc::ESRCH))
}

/// Waits until any tracee of this thread stops. A tracee that ends is passed on to its parent. An error if none is left.
pub fn await_any() -> io::Result<(i32, Stop)> {
    loop {
        let mut status = 0;
        // SAFETY: `status` outlives the call and is what waitpid(2) writes to.
        match unsafe { libc::waitpid(-1, &raw mut status, libc::__WALL | libc::__WNOTHREAD) } {
            -1 => return Err(io::Error::last_os_error()),
            tid if libc::WIFSTOPPED(status) => return Ok((tid, meaning(status >> 8))),
            _ended => {}
        }
    }
}

fn meaning(status: i32) -> Stop {
    match (status >> 8, status & 0xff) {
        (libc::PTRACE_EVENT_STOP | libc::PTRACE_EVENT_FORK, _) => Stop::Trap,
        (_, signal) if signal == libc::SIGTRAP | 0x80 => Stop::Call,
        (_, signal) => Stop::Signal(signal),
    }
}

fn request(what: libc::c_uint, tid: i32, address: usize, data: usize) -> io::Result<()> {
    // SAFETY: the requests above either take no pointer, or one to a living value of the size that the kernel reads or
    // writes for that request. What a tracee does with its new state is the caller's affair and not this process's.
    let done = unsafe { libc::ptrace(what, tid, address, data) };
    if done == -1 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
