//! Checks for pending signals.

use std::os::fd::{AsFd, OwnedFd};

use anyhow::{Result, ensure};

use crate::{KernelObject, sys};

/// Number of signals left queued between checks.
const QUEUED_SIGNALS: usize = 3;

/// Queued real-time signals with values, read through a signalfd.
pub(crate) struct QueuedSignals {
    fd: OwnedFd,
    next: usize,
}

impl QueuedSignals {
    pub(crate) fn new() -> Result<QueuedSignals> {
        let signal = libc::SIGRTMIN() + 3;
        sys::block(signal)?;
        let mut queued = QueuedSignals { fd: sys::signalfd(signal)?, next: 1 };
        queued.send()?;
        Ok(queued)
    }

    fn send(&mut self) -> Result<()> {
        for value in self.next..self.next + QUEUED_SIGNALS {
            sys::queue_signal(libc::SIGRTMIN() + 3, value)?;
        }
        Ok(())
    }
}

impl KernelObject for QueuedSignals {
    /// Checks that exactly the queued signals arrive, in order and with their values.
    fn check(&mut self) -> Result<()> {
        for value in self.next..self.next + QUEUED_SIGNALS {
            let (found, sender) = sys::next_signal(self.fd.as_fd())?;
            ensure!(
                usize::try_from(found) == Ok(value),
                "signal value is {found}, expected {value}"
            );
            ensure!(sender == std::process::id(), "signal has unexpected sender PID {sender}");
        }

        ensure!(sys::next_signal(self.fd.as_fd()).is_err(), "received more signals than were sent");
        self.next += QUEUED_SIGNALS;
        self.send()
    }
}

/// Two blocked signals: one that is always pending, and one that never is.
pub(crate) struct PendingSignal;

impl PendingSignal {
    pub(crate) fn new() -> Result<PendingSignal> {
        sys::block(libc::SIGUSR1)?;
        sys::block(libc::SIGWINCH)?;
        sys::raise(libc::SIGUSR1)?;
        Ok(PendingSignal)
    }
}

impl KernelObject for PendingSignal {
    fn check(&mut self) -> Result<()> {
        ensure!(sys::is_pending(libc::SIGUSR1)?, "pending SIGUSR1 was lost");
        ensure!(!sys::is_pending(libc::SIGWINCH)?, "SIGWINCH is pending but was never sent");
        Ok(())
    }
}
