//! Forks single-threaded processes with clone3(2).
#![expect(unsafe_code, reason = "clone3(2) and _exit(2) have no safe wrapper")]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;

/// Options for [`clone3`].
#[derive(Debug, Default)]
pub struct CloneOptions<'a> {
    /// Any of `CLONE_NEW*`, `CLONE_PARENT` and `CLONE_FILES`.
    pub flags: u64,
    /// A cgroup v2 directory to create the child in.
    pub cgroup: Option<BorrowedFd<'a>>,
}

/// The result of [`clone3`] in each of the two processes.
#[derive(Debug)]
pub enum Forked {
    Child,
    /// Returned in the parent, with the child's PID and pidfd.
    Parent(i32, OwnedFd),
}

/// `struct clone_args`.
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
    set_tid: u64,
    set_tid_size: u64,
    cgroup: u64,
}

/// Forks the caller, and returns in both processes. Unless the caller is single-threaded, like the
/// shim, the child may only make system calls. It must end with an exec or [`exit_now`].
///
/// # Errors
/// See clone(2): for example, `EAGAIN` at a limit on processes, or `EPERM` without the capability
/// for a new namespace. No child exists then.
pub fn clone3(options: &CloneOptions<'_>) -> io::Result<Forked> {
    let widen = |value: i32| u64::from(value.cast_unsigned());
    assert_eq!(
        options.flags & widen(libc::CLONE_VM),
        0,
        "the child needs its own copy of the memory"
    );

    let mut pidfd: RawFd = -1;
    let args = CloneArgs {
        flags: options.flags
            | options.cgroup.map_or(0, |_| CLONE_INTO_CGROUP)
            | widen(libc::CLONE_PIDFD),
        pidfd: (&raw mut pidfd).expose_provenance() as u64,
        // With CLONE_PARENT the exit signal is inherited and must not be set.
        exit_signal: if options.flags & widen(libc::CLONE_PARENT) == 0 {
            widen(libc::SIGCHLD)
        } else {
            0
        },
        cgroup: options.cgroup.map_or(0, |fd| widen(fd.as_raw_fd())),
        ..CloneArgs::default()
    };

    // SAFETY: `args` is a live clone_args of the given size, and `pidfd` is a live i32. With no
    // stack and no CLONE_VM, the child gets a copy of this memory, as after fork. The caller is
    // single-threaded or its child takes no lock, so none that a missing thread holds is used.
    let pid = unsafe { libc::syscall(libc::SYS_clone3, &raw const args, size_of::<CloneArgs>()) };
    match i32::try_from(pid) {
        Ok(0) => Ok(Forked::Child),
        // SAFETY: clone3 returned a pid, so it stored a new file descriptor that nobody else owns.
        Ok(pid) if pid > 0 => Ok(Forked::Parent(pid, unsafe { OwnedFd::from_raw_fd(pidfd) })),
        _failed => Err(io::Error::last_os_error()),
    }
}

/// Exits immediately, without running destructors or flushing buffers. For use in a forked child.
pub fn exit_now(code: i32) -> ! {
    // SAFETY: _exit never returns and touches no memory of ours.
    unsafe { libc::_exit(code) }
}
