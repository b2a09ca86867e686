//! Makes child processes that don't execute another program.

use std::io;
use std::mem::size_of;
use std::os::fd::{FromRawFd, IntoRawFd, OwnedFd, RawFd};
use std::panic::{AssertUnwindSafe, catch_unwind};

use nix::sys::signal::{SigSet, SigmaskHow};

/// In which process [`fork_sharing_descriptors`] has returned.
#[derive(Debug)]
pub enum Forked {
    /// In the new process.
    Child,
    /// In the old process, which gets a pidfd of the child.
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

/// Forks a child that shares our table of descriptors. What one process opens or closes, the other has opened or closed,
/// too. When one of them ends, no descriptor is closed. So the child must not touch descriptors that it hasn't opened
/// itself. It must not return from its function, and ends with [`exit_now`]. The caller must have one thread only.
pub fn fork_sharing_descriptors() -> io::Result<Forked> {
    let mut pidfd: RawFd = -1;
    let args = CloneArgs {
        flags: u64::from((libc::CLONE_FILES | libc::CLONE_PIDFD).unsigned_abs()),
        pidfd: (&raw mut pidfd).expose_provenance() as u64,
        exit_signal: u64::from(libc::SIGCHLD.unsigned_abs()),
        ..CloneArgs::default()
    };
    // SAFETY: `args` is a live clone_args of the size we name, `pidfd` a live i32. No stack and no CLONE_VM: the child gets
    // a copy of this memory, as after fork(2); the caller has one thread, so that no lock in it is held for ever.
    let pid = unsafe { libc::syscall(libc::SYS_clone3, &raw const args, size_of::<CloneArgs>()) };
    match pid {
        0 => Ok(Forked::Child),
        // SAFETY: clone3 returned a pid, so it stored a new descriptor that nobody else owns.
        1.. => Ok(Forked::Parent(unsafe { OwnedFd::from_raw_fd(pidfd) })),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Makes a child that does `work` and ends. The child has only the given descriptors and the standard ones, so that it
/// keeps nothing else open. It gets no signals. The caller may have other threads, whose locks are held for ever in the
/// child: `work` may make system calls, and must not allocate.
pub(crate) fn fork_with(keep: [RawFd; 3], work: impl FnOnce()) -> io::Result<libc::pid_t> {
    // Signal handlers belong to the parent. They might write to descriptors that the child doesn't have.
    let before = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
    // SAFETY: the child never returns from here, and `work` does only what may be done in a child of a process with threads
    // (signal-safety(7)), as its callers promise.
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

/// Closes all descriptors but the given ones and the standard ones.
fn close_others(mut keep: [RawFd; 3]) {
    keep.sort_unstable();
    let mut first = libc::STDERR_FILENO + 1;
    for kept in keep.into_iter().chain([RawFd::MAX]) {
        if first < kept {
            // SAFETY: close_range(2) takes three integers. Nobody is left who uses what it closes: the child of a fork does
            // nothing but its work, and that has been given the others.
            unsafe { libc::syscall(libc::SYS_close_range, first, kept - 1, 0) };
        }
        first = kept.saturating_add(1);
    }
}

/// Gives a descriptor to the process that shares our table of them. That process must [`adopt`] the number.
pub fn leave(fd: OwnedFd) -> RawFd {
    fd.into_raw_fd()
}

/// Takes over a descriptor that the other process has [left](leave) to us.
pub fn adopt(number: RawFd) -> OwnedFd {
    // SAFETY: the number was made by `leave` in a process with the same table, which has given up the descriptor, and each
    // number is sent to one adopter, once.
    unsafe { OwnedFd::from_raw_fd(number) }
}

/// Ends this process at once, without any clean-up.
pub fn exit_now(code: i32) -> ! {
    // SAFETY: _exit never returns and touches no memory of ours.
    unsafe { libc::_exit(code) }
}
