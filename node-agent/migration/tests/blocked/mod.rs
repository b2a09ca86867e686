//! A test process with one thread that ptrace can't stop.
#![expect(unsafe_code, reason = "there is no safe wrapper for clone with CLONE_VFORK")]

use std::thread;

/// Blocks one thread in a vfork(2)-style wait for a child that exits only when the parent dies.
pub fn run(ready: impl Fn()) {
    thread::spawn(|| {
        let flags = libc::CLONE_VFORK | libc::SIGCHLD;
        // SAFETY: the child has its own address space, and only makes syscalls.
        if unsafe { libc::syscall(libc::SYS_clone, flags, 0, 0, 0, 0) } == 0 {
            loop {
                // SAFETY: neither call accesses memory.
                unsafe {
                    libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
                    libc::pause();
                }
            }
        }
    });
    ready();

    thread::park();
}
