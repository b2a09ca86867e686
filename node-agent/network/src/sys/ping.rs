//! Lets every user of a container send pings without a capability.

#![expect(
    unsafe_code,
    reason = "the setting takes ids of the writer's user namespace, which only a process of its own can join"
)]

use std::io;
use std::os::fd::AsFd;

use nix::sched::{CloneFlags, setns};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork, write};

use rustix::fs::{Mode, OFlags, open};

/// The groups whose members may open sockets for pings (icmp(7)).
const SETTING: &std::ffi::CStr = c"/proc/sys/net/ipv4/ping_group_range";

/// All groups that a container has.
const EVERY_GROUP: &[u8] = b"0 65535";

/// Lets every user of the container with this process send pings. Blocks for a moment.
///
/// # Errors
/// When the process is gone, or the kernel refuses.
pub fn let_ping(pidfd: impl AsFd) -> io::Result<()> {
    // SAFETY: until it ends, the child only makes system calls. It neither allocates nor locks.
    match unsafe { fork()? } {
        ForkResult::Child => {
            let done = setns(&pidfd, CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNET).is_ok()
                && open(SETTING, OFlags::WRONLY, Mode::empty())
                    .is_ok_and(|file| write(file, EVERY_GROUP).is_ok());
            // SAFETY: _exit(2) runs nothing of this program.
            unsafe { libc::_exit(i32::from(!done)) }
        }
        ForkResult::Parent { child } => match waitpid(child, None)? {
            WaitStatus::Exited(_, 0) => Ok(()),
            _failed => Err(io::ErrorKind::PermissionDenied.into()),
        },
    }
}
