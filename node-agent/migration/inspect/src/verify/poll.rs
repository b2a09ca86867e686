//! Polls a single descriptor of the container.

use std::io;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};

/// Polls a descriptor for up to `wait` and returns the events that poll(2) reports.
pub(super) fn events(
    fd: BorrowedFd<'_>,
    wanted: PollFlags,
    wait: Duration,
) -> io::Result<PollFlags> {
    let mut asked = [PollFd::new(&fd, wanted)];
    let wait = wait.try_into().map_err(io::Error::other)?;
    rustix::io::retry_on_intr(|| poll(&mut asked, Some(&wait)))?;
    Ok(asked[0].revents())
}
