//! Per-thread ptrace(2) requests for x86-64. All requests must come from the thread that seized the
//! tracee.

use std::io;
use std::ptr;

use nix::errno::Errno;

/// The general-purpose registers of a tracee.
pub type Registers = libc::user_regs_struct;

/// The set of signals that a tracee blocks, in the kernel's format.
pub type SignalMask = u64;

/// How to resume a stopped tracee.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResumeMode {
    /// Run until the next signal or ptrace event (`PTRACE_CONT`).
    Continue,
    /// Also stop at the next system call entry or exit (`PTRACE_SYSCALL`).
    UntilSyscall,
}

/// The reason why a tracee stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopReason {
    /// The tracee was interrupted, was just created, forked or entered a group stop. It hasn't
    /// checked for pending signals yet.
    Trap,
    /// The tracee is entering or leaving a system call.
    Syscall,
    /// This signal is about to be delivered to the tracee.
    Signal(i32),
}

/// What has happened to a tracee.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TraceEvent {
    Stopped(StopReason),
    /// The tracee has been released to its parent.
    Exited,
}

/// Stands for all tracees of this thread in [`next_event`].
pub const ANY_TRACEE: i32 = -1;

/// Attaches to a thread without stopping it.
///
/// # Errors
/// Fails with `ESRCH` if the thread doesn't exist, and with `EPERM` if it is a zombie, is already
/// traced, or may not be traced by the caller.
pub fn seize(tid: i32) -> io::Result<()> {
    request(libc::PTRACE_SEIZE, tid, 0, libc::PTRACE_O_TRACESYSGOOD as usize)
}

/// Attaches to a thread without stopping it. The kernel kills the tracee if the tracer exits
/// without detaching.
///
/// # Errors
/// Fails with `ESRCH` if the thread doesn't exist, and with `EPERM` if it is a zombie, is already
/// traced, or may not be traced by the caller.
pub fn seize_with_exit_kill(tid: i32) -> io::Result<()> {
    request(
        libc::PTRACE_SEIZE,
        tid,
        0,
        (libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_EXITKILL) as usize,
    )
}

/// Suspends the tracee's seccomp filters for as long as it is traced.
pub(crate) fn suspend_filters(tid: i32) -> io::Result<()> {
    let options = libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_SUSPEND_SECCOMP;
    request(libc::PTRACE_SETOPTIONS, tid, 0, options as usize)
}

/// Automatically traces all processes that the tracee forks from now on, and their descendants.
///
/// # Errors
/// Fails with `ESRCH` unless `tid` is a stopped tracee of the calling thread.
pub fn follow_forks(tid: i32) -> io::Result<()> {
    let options = libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_TRACEFORK;
    request(libc::PTRACE_SETOPTIONS, tid, 0, options as usize)
}

/// Takes over a tracee that must never run on its own: suspends its seccomp filters, traces its new
/// threads and children, and kills them all if the tracer exits.
///
/// # Errors
/// Fails with `ESRCH` unless `tid` is a stopped tracee of the calling thread. Fails with `EPERM` if
/// the caller lacks `CAP_SYS_ADMIN` or is under seccomp itself.
pub fn take_control(tid: i32) -> io::Result<()> {
    let options = libc::PTRACE_O_SUSPEND_SECCOMP
        | libc::PTRACE_O_TRACEFORK
        | libc::PTRACE_O_TRACECLONE
        | libc::PTRACE_O_EXITKILL;
    request(libc::PTRACE_SETOPTIONS, tid, 0, options as usize)
}

/// Reads the registers of a `kind` such as `NT_PRSTATUS`, and returns their size.
///
/// # Errors
/// Fails with `ESRCH` unless `tid` is a stopped tracee of the calling thread. Fails with `EINVAL`
/// or `ENODEV` if the kernel or the CPU lacks this `kind`.
pub fn register_set(tid: i32, kind: usize, into: &mut [u8]) -> io::Result<usize> {
    let mut iovec = [into.as_mut_ptr().expose_provenance(), into.len()];
    request(libc::PTRACE_GETREGSET, tid, kind, address_of(&mut iovec))?;
    Ok(iovec[1])
}

/// Writes the registers of a `kind`, in the format that `register_set` reads.
///
/// # Errors
/// Fails with `ESRCH` unless `tid` is a stopped tracee of the calling thread. Also fails if the
/// kernel or the CPU lacks this `kind`, or rejects the size or contents of `bytes`.
pub fn set_register_set(tid: i32, kind: usize, bytes: &[u8]) -> io::Result<()> {
    let mut iovec = [bytes.as_ptr().expose_provenance(), bytes.len()];
    request(libc::PTRACE_SETREGSET, tid, kind, address_of(&mut iovec))
}

/// Asks the tracee to stop at the next opportunity.
///
/// # Errors
/// Fails with `ESRCH` if the thread has exited, or the calling thread isn't its tracer.
pub fn interrupt(tid: i32) -> io::Result<()> {
    request(libc::PTRACE_INTERRUPT, tid, 0, 0)
}

/// Resumes the tracee and delivers `signal` to it, unless `signal` is 0.
///
/// # Errors
/// Fails with `ESRCH` unless `tid` is a stopped tracee of the calling thread. Also fails if
/// `signal` is invalid.
pub fn resume(tid: i32, how: ResumeMode, signal: i32) -> io::Result<()> {
    let what = match how {
        ResumeMode::Continue => libc::PTRACE_CONT,
        ResumeMode::UntilSyscall => libc::PTRACE_SYSCALL,
    };
    request(what, tid, 0, usize::try_from(signal).map_err(io::Error::other)?)
}

/// Detaches from the thread and resumes it.
///
/// # Errors
/// Fails with `ESRCH` unless `tid` is a stopped tracee of the calling thread.
pub fn detach(tid: i32) -> io::Result<()> {
    request(libc::PTRACE_DETACH, tid, 0, 0)
}

/// Reads the tracee's registers.
///
/// # Errors
/// Fails with `ESRCH` unless `tid` is a stopped tracee of the calling thread.
pub fn registers(tid: i32) -> io::Result<Registers> {
    // SAFETY: the struct contains only integers, so all zeros is valid.
    let mut registers: Registers = unsafe { std::mem::zeroed() };
    request(libc::PTRACE_GETREGS, tid, 0, address_of(&mut registers))?;
    Ok(registers)
}

/// Returns whether the tracee entered its system call through the 64-bit ABI. System call numbers
/// differ under `int 0x80`.
pub(crate) fn is_in_native_call(tid: i32) -> io::Result<bool> {
    const AUDIT_ARCH_X86_64: u32 = 0xc000_003e;
    // The architecture is the second word of `struct ptrace_syscall_info`. The kernel writes no
    // more than the given size.
    let mut words = [0_u32; 2];
    request(libc::PTRACE_GET_SYSCALL_INFO, tid, size_of_val(&words), address_of(&mut words))?;
    Ok(words[1] == AUDIT_ARCH_X86_64)
}

/// Sets the tracee's registers.
///
/// # Errors
/// Fails with `ESRCH` unless `tid` is a stopped tracee of the calling thread. Fails with `EIO` for
/// an invalid segment selector or base.
pub fn set_registers(tid: i32, registers: &Registers) -> io::Result<()> {
    request(libc::PTRACE_SETREGS, tid, 0, ptr::from_ref(registers).expose_provenance())
}

/// Returns the tracee's signal mask. If the tracee is blocked in a system call with a temporary
/// mask, returns the mask that will be restored afterwards.
///
/// # Errors
/// Fails with `ESRCH` unless `tid` is a stopped tracee of the calling thread.
pub fn signal_mask(tid: i32) -> io::Result<SignalMask> {
    let mut mask: SignalMask = 0;
    request(libc::PTRACE_GETSIGMASK, tid, size_of::<SignalMask>(), address_of(&mut mask))?;
    Ok(mask)
}

/// Sets the tracee's signal mask.
///
/// # Errors
/// Fails with `ESRCH` unless `tid` is a stopped tracee of the calling thread.
pub fn set_signal_mask(tid: i32, mask: SignalMask) -> io::Result<()> {
    request(
        libc::PTRACE_SETSIGMASK,
        tid,
        size_of::<SignalMask>(),
        ptr::from_ref(&mask).expose_provenance(),
    )
}

/// Returns the address of the tracee's rseq area, if it has registered one (rseq(2)).
pub(crate) fn rseq(tid: i32) -> io::Result<Option<u64>> {
    // SAFETY: the struct contains only integers, so all zeros is valid.
    let mut found: libc::ptrace_rseq_configuration = unsafe { std::mem::zeroed() };
    let size = size_of::<libc::ptrace_rseq_configuration>();
    request(libc::PTRACE_GET_RSEQ_CONFIGURATION, tid, size, address_of(&mut found))?;
    Ok((found.rseq_abi_pointer != 0).then_some(found.rseq_abi_pointer))
}

/// Returns the stop reason if the tracee has stopped, without blocking. Never reaps a process, not
/// even our own child.
///
/// # Errors
/// Fails with `ECHILD` if `tid` has exited, or is neither a tracee nor a child of this process.
pub fn poll_stop(tid: i32) -> io::Result<Option<StopReason>> {
    let found = wait(tid, libc::WSTOPPED | libc::WNOHANG)?;
    // SAFETY: `found` was filled in by waitid or is still zero, so the union holds the fields of a
    // child state change.
    let (pid, status) = unsafe { (found.si_pid(), found.si_status()) };
    Ok((pid != 0).then(|| decode_status(status)))
}

/// Waits for the tracee to stop.
///
/// # Errors
/// Fails if the tracee exits instead, and leaves it unreaped. Fails with `EINTR` if a signal
/// handler interrupts the wait.
pub fn await_stop(tid: i32) -> io::Result<StopReason> {
    wait(tid, libc::WSTOPPED | libc::WEXITED | libc::WNOWAIT)?;
    poll_stop(tid)?.ok_or_else(|| io::Error::from_raw_os_error(libc::ESRCH))
}

/// Waits for any tracee of this thread to stop. Tracees that exit are released to their parents.
///
/// # Errors
/// Fails with `ECHILD` if no tracee is left, and with `EINTR` if a signal handler interrupts the
/// wait.
pub fn await_any() -> io::Result<(i32, StopReason)> {
    loop {
        if let Some((tid, TraceEvent::Stopped(reason))) = next_event(ANY_TRACEE, 0)? {
            return Ok((tid, reason));
        }
    }
}

/// Waits for a tracee to stop or exit. Returns `None` only if `flags` is `WNOHANG`.
///
/// # Errors
/// Fails with `ECHILD` if this thread has no such tracee or child, and with `EINTR` if a signal
/// handler interrupts the wait.
pub fn next_event(tid: i32, flags: i32) -> io::Result<Option<(i32, TraceEvent)>> {
    let mut status = 0;
    // SAFETY: `status` outlives the call and is what waitpid(2) writes to.
    match unsafe { libc::waitpid(tid, &raw mut status, flags | libc::__WALL | libc::__WNOTHREAD) } {
        -1 => Err(io::Error::last_os_error()),
        0 => Ok(None),
        tid if libc::WIFSTOPPED(status) => {
            Ok(Some((tid, TraceEvent::Stopped(decode_status(status >> 8)))))
        }
        tid => Ok(Some((tid, TraceEvent::Exited))),
    }
}

fn wait(tid: i32, flags: i32) -> io::Result<libc::siginfo_t> {
    let id = libc::id_t::try_from(tid).map_err(io::Error::other)?;
    // SAFETY: the struct contains only integers, so all zeros is valid. It means "no event" until
    // the kernel fills it in.
    let mut found: libc::siginfo_t = unsafe { std::mem::zeroed() };
    // SAFETY: `found` outlives the call and is what waitid(2) writes to.
    Errno::result(unsafe { libc::waitid(libc::P_PID, id, &raw mut found, flags | libc::__WALL) })?;
    Ok(found)
}

fn address_of<T>(value: &mut T) -> usize {
    ptr::from_mut(value).expose_provenance()
}

fn decode_status(status: i32) -> StopReason {
    match (status >> 8, status & 0xff) {
        (libc::PTRACE_EVENT_STOP | libc::PTRACE_EVENT_FORK | libc::PTRACE_EVENT_CLONE, _) => {
            StopReason::Trap
        }
        (_, signal) if signal == libc::SIGTRAP | 0x80 => StopReason::Syscall,
        (_, signal) => StopReason::Signal(signal),
    }
}

fn request(what: libc::c_uint, tid: i32, address: usize, data: usize) -> io::Result<()> {
    // SAFETY: each request above takes either no pointer or a pointer to a live value of the size
    // that the kernel reads or writes. Changing a tracee's state is the caller's responsibility and
    // doesn't affect this process.
    let done = unsafe { libc::ptrace(what, tid, address, data) };
    if done == -1 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
