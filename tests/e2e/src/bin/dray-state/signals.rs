//! Checks for pending signals.

use crate::{Object, sys};
use anyhow::{Result, ensure};
use std::os::fd::{AsFd, OwnedFd};

/// Number of signals left queued between checks.
const WAITING: usize = 3;

/// Queued real-time signals with values, read through a signalfd.
pub(crate) struct Queued {
    fd: OwnedFd,
    next: usize,
}

impl Queued {
    pub(crate) fn begin() -> Result<Queued> {
        let signal = libc::SIGRTMIN() + 3;
        sys::block(signal)?;
        let mut queued = Queued { fd: sys::signalfd(signal)?, next: 1 };
        queued.send()?;
        Ok(queued)
    }

    fn send(&mut self) -> Result<()> {
        for value in self.next..self.next + WAITING {
            sys::queue_signal(libc::SIGRTMIN() + 3, value)?;
        }
        Ok(())
    }
}

impl Object for Queued {
    /// Checks that exactly the queued signals arrive, in order and with their values.
    fn check(&mut self) -> Result<()> {
        for value in self.next..self.next + WAITING {
            let (found, sender) = sys::next_signal(self.fd.as_fd())?;
            ensure!(usize::try_from(found) == Ok(value), "signal value is {found}, expected {value}");
            ensure!(sender == std::process::id(), "signal has unexpected sender PID {sender}");
        }
        ensure!(sys::next_signal(self.fd.as_fd()).is_err(), "received more signals than were sent");
        self.next += WAITING;
        self.send()
    }
}

/// Two blocked signals: one that is always pending, and one that never is.
pub(crate) struct Pending;

impl Pending {
    pub(crate) fn begin() -> Result<Pending> {
        sys::block(libc::SIGUSR1)?;
        sys::block(libc::SIGWINCH)?;
        sys::raise(libc::SIGUSR1)?;
        Ok(Pending)
    }
}

impl Object for Pending {
    fn check(&mut self) -> Result<()> {
        ensure!(sys::is_pending(libc::SIGUSR1)?, "pending SIGUSR1 was lost");
        ensure!(!sys::is_pending(libc::SIGWINCH)?, "SIGWINCH is pending but was never sent");
        Ok(())
    }
}
