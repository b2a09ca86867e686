//! Finds eventfds in semaphore mode (eventfd(2)), which CRIU restores as plain counters.

use std::io;

use dray_process::kernel::KernelThread;

use crate::proc::Fields;

/// The fdinfo field that shows `EFD_SEMAPHORE`, since Linux 6.5.
pub(crate) const SEMAPHORE_FIELD: &str = "eventfd-semaphore";

/// Returns whether the descriptor with this fdinfo is an eventfd in semaphore mode.
pub(crate) fn is_semaphore(pid: i32, fd: i32, fdinfo: &str) -> io::Result<bool> {
    if !fdinfo.contains("eventfd-count") {
        return Ok(false);
    }

    match Fields::of(fdinfo).get(SEMAPHORE_FIELD) {
        "" => KernelThread::get(pid)?.is_semaphore(fd),
        shown => Ok(shown != "0"),
    }
}

/// Returns whether the descriptor with this fdinfo is a Unix socket with such an eventfd in its queue.
pub(crate) fn has_unread_semaphore(pid: i32, fd: i32, fdinfo: &str) -> io::Result<bool> {
    let has_files = fdinfo.contains("scm_fds:") && Fields::of(fdinfo).get("scm_fds") != "0";
    Ok(has_files && KernelThread::get(pid)?.has_unread_semaphore(fd)?)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use rustix::event::{EventfdFlags, eventfd};

    use super::*;

    #[test]
    fn mode_is_found_whether_or_not_fdinfo_shows_it() {
        let pid = std::process::id().cast_signed();

        for (flags, expected) in [(EventfdFlags::SEMAPHORE, true), (EventfdFlags::NONBLOCK, false)]
        {
            let file = eventfd(1, flags).unwrap();
            let fd = file.as_raw_fd();
            let fdinfo = std::fs::read_to_string(format!("/proc/self/fdinfo/{fd}")).unwrap();
            let of_older_kernel = fdinfo.replace(SEMAPHORE_FIELD, "other");

            assert_eq!(is_semaphore(pid, fd, &fdinfo).unwrap(), expected);
            assert_eq!(is_semaphore(pid, fd, &of_older_kernel).unwrap(), expected);
        }
    }
}
