//! Signal handlers and pending signals (signal(7)).

use dray_process::kernel::KernelStruct;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::Id;
use crate::container::{Process, words};
use crate::error::{Error, Result, Unsupported, require};
use crate::script::{Script, call};
use crate::x86_64::STUB_SIGNALS;

const MASK_BYTES: usize = 8;
const SIGINFO_BYTES: usize = 128;
/// `SIGQUEUE_PREALLOC`. The restored timer queues such a signal again.
const OF_POSIX_TIMER: u32 = 1;

/// A `struct sigaction`: handler, flags, restorer and mask.
type Action = [u64; 4];
const DEFAULT: Action = [0; 4];

/// The actions that aren't the default, by signal.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Handlers(Vec<(i32, Action)>);

/// Signals with their `siginfo_t`, in order.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Pending(Vec<(i32, ByteBuf)>);

/// Whom pending signals are for.
#[derive(Clone, Copy)]
pub(crate) enum Recipient {
    Process,
    Thread(Id),
}

/// Returns the signal mask of the copy's threads while they are built.
pub(crate) fn building_mask() -> u64 {
    STUB_SIGNALS.into_iter().fold(u64::MAX, |mask, signal| mask & !bit(signal))
}

/// Makes the blank init stop ignoring the signals that its ancestors ignore.
pub(crate) fn reset_handlers(script: &mut Script) {
    for signal in (1..=64).filter(|signal| ![libc::SIGKILL, libc::SIGSTOP].contains(signal)) {
        call!(script, rt_sigaction(signal, DEFAULT, 0, MASK_BYTES));
    }
}

impl Handlers {
    pub(crate) fn read(process: &Process) -> Result<Self> {
        let table = words(process.task().follow("sighand", "sighand_struct")?.bytes("action")?);

        let mut handlers = Vec::new();
        for (signal, &action) in (1..).zip(table.as_chunks().0) {
            // The kernel stops ignoring a signal when a fault raises it.
            let is_ignored = action[0] == libc::SIG_IGN as u64;
            require(!(is_ignored && STUB_SIGNALS.contains(&signal)), Unsupported::Signal(signal))?;
            if action != DEFAULT {
                handlers.push((signal, action));
            }
        }
        Ok(Self(handlers))
    }

    pub(crate) fn restore(&self, script: &mut Script) {
        // The first discards the signals of children that have exited while the copy was built.
        for &(signal, action) in [(libc::SIGCHLD, DEFAULT)].iter().chain(&self.0) {
            call!(script, rt_sigaction(signal, action, 0, MASK_BYTES));
        }
    }
}

impl Pending {
    /// Reads the pending signals of a thread or process, from the `struct sigpending` that is
    /// `member` of `owner`.
    pub(crate) fn read(owner: &KernelStruct, member: &str) -> Result<Self> {
        // This starts as the mask of all pending signals, and loses each that has a queued
        // `siginfo_t`. A signal without one couldn't be queued again as it was.
        let mut without_info: u64 = owner.get(&format!("{member}.signal"))?;
        let mut signals = Vec::new();
        if without_info == 0 {
            return Ok(Self(signals));
        }

        for queued in owner.list(&format!("{member}.list"), "sigqueue", "list")? {
            let signal = queued.get("info.si_signo")?;
            // The signal must stay pending while the copy is built, without stopping or killing it.
            require(can_stay_pending(signal), Unsupported::Signal(signal))?;
            without_info &= !bit(signal);

            // A POSIX timer's signal is left out, because the restored timer queues it again.
            if queued.get::<u32>("flags")? & OF_POSIX_TIMER == 0 {
                signals.push((signal, ByteBuf::from(queued.bytes("info")?)));
            }
        }

        if without_info != 0 {
            let lowest_signal = without_info.trailing_zeros().cast_signed() + 1;
            return Err(Unsupported::Signal(lowest_signal).into());
        }

        Ok(Self(signals))
    }

    /// Queues the signals for `process` or one of its threads. The script's current thread must be
    /// the recipient, because the kernel lets a thread forge the sender in a `siginfo_t` only when
    /// it signals itself.
    pub(crate) fn restore(
        &self,
        process: Id,
        recipient: Recipient,
        script: &mut Script,
    ) -> Result<()> {
        for (signal, info) in &self.0 {
            require(can_stay_pending(*signal), Error::Invalid("pending signal"))?;

            let mut info = info.to_vec();
            info.resize(SIGINFO_BYTES, 0);
            match recipient {
                Recipient::Thread(thread) => {
                    call!(script, rt_tgsigqueueinfo(process, thread, *signal, &info[..]))
                }
                Recipient::Process => call!(script, rt_sigqueueinfo(process, *signal, &info[..])),
            };
        }

        Ok(())
    }
}

/// Returns whether a signal can be pending, without any effect, while the copy is built.
pub(crate) fn can_stay_pending(signal: i32) -> bool {
    (1..=64).contains(&signal)
        && ![libc::SIGKILL, libc::SIGSTOP, libc::SIGCONT].contains(&signal)
        && !STUB_SIGNALS.contains(&signal)
}

fn bit(signal: i32) -> u64 {
    1 << (signal - 1)
}
