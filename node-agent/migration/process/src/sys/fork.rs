//! Forks child processes that don't exec.

use std::io;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::panic::{AssertUnwindSafe, catch_unwind};

use dray_linux::fork::exit_now;
use nix::sys::signal::{SigSet, SigmaskHow};

/// Forks a child that runs `work` and exits. The child blocks all signals and closes every
/// descriptor except `keep` and stdio. `work` may make system calls but must not allocate, because
/// locks held by the caller's other threads are never released in the child.
///
/// # Errors
/// Fails with `EAGAIN` at a limit on processes, or with `ENOMEM` (fork(2)). A panic in `work` shows
/// only as the child's exit status 1.
pub fn fork_with<const N: usize>(keep: [RawFd; N], work: impl FnOnce()) -> io::Result<libc::pid_t> {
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
fn close_others<const N: usize>(mut keep: [RawFd; N]) {
    keep.sort_unstable();
    let mut first = libc::STDERR_FILENO + 1;
    for kept in keep.into_iter().chain([RawFd::MAX]) {
        if first < kept {
            // SAFETY: close_range(2) takes three integers. Nothing uses the closed descriptors
            // afterwards: the forked child only runs its work function, which uses the kept ones.
            unsafe { libc::syscall(libc::SYS_close_range, first, kept - 1, 0) };
        }
        first = kept.saturating_add(1);
    }
}

/// Takes ownership of a descriptor that the process sharing our descriptor table has given up.
pub fn adopt(number: RawFd) -> OwnedFd {
    // SAFETY: the number comes from `into_raw_fd` in a process that shares this table and has given
    // up ownership. Each number is sent once, to a single adopter.
    unsafe { OwnedFd::from_raw_fd(number) }
}
