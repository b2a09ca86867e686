//! Lets every user of a container send pings without a capability.

#![expect(
    unsafe_code,
    reason = "the sysctl takes ids in the writer's user namespace, which only a separate process can join"
)]

use std::io;
use std::os::fd::AsFd;

use dray_linux::fork::exit_now;
use nix::sched::{CloneFlags, setns};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork, write};

use rustix::fs::{Mode, OFlags, open};

/// The sysctl that lists the groups allowed to open ICMP echo sockets (icmp(7)).
const PING_GROUP_RANGE: &std::ffi::CStr = c"/proc/sys/net/ipv4/ping_group_range";

/// The range of all group ids in a container.
const EVERY_GROUP: &[u8] = b"0 65535";

/// Allows all users in the container of the process `pidfd` to send pings. Blocks briefly.
///
/// # Errors
/// Fails if the process has exited or the kernel rejects the write.
pub fn allow_ping(pidfd: impl AsFd) -> io::Result<()> {
    // SAFETY: the child only makes system calls until it exits. It neither allocates nor takes locks.
    match unsafe { fork()? } {
        ForkResult::Child => {
            let done = setns(&pidfd, CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNET).is_ok()
                && open(PING_GROUP_RANGE, OFlags::WRONLY, Mode::empty())
                    .is_ok_and(|file| write(file, EVERY_GROUP).is_ok());
            exit_now(i32::from(!done))
        }
        ForkResult::Parent { child } => match waitpid(child, None)? {
            WaitStatus::Exited(_, 0) => Ok(()),
            _failed => Err(io::ErrorKind::PermissionDenied.into()),
        },
    }
}
