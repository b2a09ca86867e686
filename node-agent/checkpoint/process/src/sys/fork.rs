//! Forks child processes that don't exec.

use std::io;
use std::mem::size_of;
use std::os::fd::{FromRawFd, IntoRawFd, OwnedFd, RawFd};
use std::panic::{AssertUnwindSafe, catch_unwind};

use nix::sys::signal::{SigSet, SigmaskHow};

/// Indicates whether [`fork_sharing_descriptors`] returned in the parent or in the child.
#[derive(Debug)]
pub enum Forked {
    Child,
    /// Returned in the parent, with a pidfd for the child.
    Parent(OwnedFd),
}

/// The part of `struct clone_args` that is needed here (clone3(2)).
#[repr(C)]
#[derive(Default)]
struct CloneArgs {
    flags: u64,
    pidfd: u64,
    child_tid: u64,
    parent_tid: u64,
    exit_signal: u64,
    stack: u64,
    stack_size: u64,
    tls: u64,
}

/// Forks a child that shares the caller's file descriptor table (`CLONE_FILES`). Opening or closing a
/// descriptor affects both processes, and no descriptor is closed when one of them exits, so the child must
/// only touch descriptors that it opened itself. The child must exit with [`exit_now`] instead of returning.
/// The caller must be single-threaded.
pub fn fork_sharing_descriptors() -> io::Result<Forked> {
    let mut pidfd: RawFd = -1;
    let args = CloneArgs {
        flags: u64::from((libc::CLONE_FILES | libc::CLONE_PIDFD).unsigned_abs()),
        pidfd: (&raw mut pidfd).expose_provenance() as u64,
        exit_signal: u64::from(libc::SIGCHLD.unsigned_abs()),
        ..CloneArgs::default()
    };
    // SAFETY: `args` is a live clone_args of the size passed, and `pidfd` is a live i32. Without a stack or
    // CLONE_VM, the child gets a copy of this memory, as with fork(2). The caller is single-threaded, so no
    // lock in that copy stays held forever.
    let pid = unsafe { libc::syscall(libc::SYS_clone3, &raw const args, size_of::<CloneArgs>()) };
    match pid {
        0 => Ok(Forked::Child),
        // SAFETY: clone3 returned a pid, so it stored a new descriptor that nobody else owns.
        1.. => Ok(Forked::Parent(unsafe { OwnedFd::from_raw_fd(pidfd) })),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Forks a child that runs `work` and exits. The child blocks all signals and closes every descriptor except
/// `keep` and stdio. `work` may make system calls but must not allocate, because locks held by the caller's
/// other threads are never released in the child.
pub(crate) fn fork_with(keep: [RawFd; 3], work: impl FnOnce()) -> io::Result<libc::pid_t> {
    // Block signals: the parent's handlers might write to descriptors that the child has closed.
    let before = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
    // SAFETY: the child never returns from this function, and callers guarantee that `work` is
    // async-signal-safe (signal-safety(7)).
    let pid = unsafe { libc::fork() };
    let forked = if pid < 0 { Err(io::Error::last_os_error()) } else { Ok(pid) };
    if pid == 0 {
        close_others(keep);
        // The child must not return: the frames further up on the stack belong to the parent.
        let ended = catch_unwind(AssertUnwindSafe(work));
        exit_now(i32::from(ended.is_err()));
    }
    before.thread_set_mask()?;
    forked
}

/// Closes all descriptors except `keep` and stdio.
fn close_others(mut keep: [RawFd; 3]) {
    keep.sort_unstable();
    let mut first = libc::STDERR_FILENO + 1;
    for kept in keep.into_iter().chain([RawFd::MAX]) {
        if first < kept {
            // SAFETY: close_range(2) takes three integers. Nothing uses the closed descriptors afterwards:
            // the forked child only runs its work function, which uses the kept ones.
            unsafe { libc::syscall(libc::SYS_close_range, first, kept - 1, 0) };
        }
        first = kept.saturating_add(1);
    }
}

/// Transfers ownership of a descriptor to the process that shares our descriptor table. That process must
/// [`adopt`] the returned number.
pub fn hand_over(fd: OwnedFd) -> RawFd {
    fd.into_raw_fd()
}

/// Takes ownership of a descriptor that the process sharing our descriptor table released with [`hand_over`].
pub fn adopt(number: RawFd) -> OwnedFd {
    // SAFETY: the number comes from `hand_over` in a process that shares this table and has given up ownership.
    // Each number is sent once, to a single adopter.
    unsafe { OwnedFd::from_raw_fd(number) }
}

/// Exits the process immediately, without running destructors or exit handlers.
pub fn exit_now(code: i32) -> ! {
    // SAFETY: _exit never returns and touches no memory of ours.
    unsafe { libc::_exit(code) }
}
