//! Subscription to a container's lifecycle events.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::time::Duration;

use dray_linux::process::wait_readable;

use crate::channel::Channel;
use crate::protocol::ShimEvent;

/// A stream of container events, starting with the current state. The descriptor is readable when
/// [`ContainerEvents::next`] won't block, so async callers can poll it.
#[derive(Debug)]
pub struct ContainerEvents {
    channel: Channel,
}

impl AsFd for ContainerEvents {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.channel.as_fd()
    }
}

impl AsRawFd for ContainerEvents {
    fn as_raw_fd(&self) -> RawFd {
        self.channel.as_fd().as_raw_fd()
    }
}

impl ContainerEvents {
    pub(super) fn new(channel: Channel) -> Self {
        Self { channel }
    }

    /// Waits for the container's next lifecycle event. Returns `None` once the container's shim has
    /// exited.
    ///
    /// # Errors
    /// Fails if the socket can't be read, or a message is too large or isn't a valid event.
    #[expect(
        clippy::should_implement_trait,
        reason = "unlike Iterator::next, this blocks and can fail"
    )]
    pub fn next(&mut self) -> io::Result<Option<ShimEvent>> {
        self.channel.receive()
    }

    /// Like [`ContainerEvents::next`], but waits for at most `timeout`.
    ///
    /// # Errors
    /// Fails with `TimedOut` if no event arrives in time, and otherwise as [`Self::next`] does.
    pub fn next_within(&mut self, timeout: Duration) -> io::Result<Option<ShimEvent>> {
        if wait_readable(&self.channel, timeout)? {
            self.next()
        } else {
            Err(io::ErrorKind::TimedOut.into())
        }
    }
}
