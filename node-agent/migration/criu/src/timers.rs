//! Keeps the expiry of a timer during a dump.
//!
//! CRIU reads a process's pending signals first, and its timers much later. A timer that expires in
//! between is dumped as disarmed and without its signal, so alarm(2) would never ring.

use std::collections::BTreeSet;
use std::path::Path;

use dray_process::kernel::timers::ArmedTimers;

use crate::image_file::{ImageFile, ImagePatchError};
use crate::messages::{Core, PosixTimer, Process, SignalQueue};
use crate::wire::MalformedMessage;

/// Makes those timers of a dumped process expire at once whose expiry the images lack. `process`
/// is its PID in the container, and `armed` its timers from before CRIU read the signals.
///
/// # Errors
/// Fails if the process's images are malformed, or can't be read or written.
pub fn repeat_lost_expiries(
    images: &Path,
    process: u32,
    armed: &ArmedTimers,
) -> Result<(), ImagePatchError> {
    let core_of = |thread: u32| ImageFile::load(images.join(format!("core-{thread}.img")));

    // Usually no timer has expired, and the threads' images needn't be read.
    let main = core_of(process)?;
    let expired = main.read_first(|core| expired_among(armed, core))?;
    if expired == ArmedTimers::default() {
        return Ok(());
    }

    let mut signaled = Vec::new();
    for thread in threads_of(images, process)? {
        signaled.extend(core_of(thread)?.read_first(|core: &Core<'_>| {
            let mut senders = senders_in(core.thread()?.pending_signals()?)?;
            if thread == process {
                senders.extend(senders_in(core.task()?.pending_signals()?)?);
            }
            Ok(senders)
        })?);
    }

    let unsignaled = ArmedTimers {
        has_alarm: expired.has_alarm && !signaled.contains(&Timer::Alarm),
        posix: BTreeSet::from_iter(
            expired.posix.into_iter().filter(|id| !signaled.contains(&Timer::Posix(*id))),
        ),
    };
    main.edit_each(|core| arm_again(core, &unsignaled))
}

/// Returns those of the `armed` timers that were dumped with no time left.
fn expired_among(armed: &ArmedTimers, core: &Core<'_>) -> Result<ArmedTimers, MalformedMessage> {
    let timers = core.task()?.timers()?;
    let alarm = timers.real()?;
    let has_alarm =
        armed.has_alarm && alarm.seconds_left()? == 0 && alarm.microseconds_left()? == 0;

    let mut posix = BTreeSet::new();
    for timer in timers.posix() {
        let timer = timer?;
        let has_expired = timer.seconds_left()? == 0 && timer.nanoseconds_left()? == 0;
        if has_expired && armed.posix.contains(&timer.id()?) {
            posix.insert(timer.id()?);
        }
    }

    Ok(ArmedTimers { has_alarm, posix })
}

/// The timer that has sent a signal.
#[derive(Debug, PartialEq, Eq)]
enum Timer {
    Alarm,
    Posix(u32),
}

fn threads_of(images: &Path, process: u32) -> Result<Vec<u32>, ImagePatchError> {
    let lists = ImageFile::load(images.join("pstree.img"))?.read_each(|entry: &Process<'_>| {
        if entry.pid()? == process { entry.threads().collect() } else { Ok(Vec::new()) }
    })?;
    Ok(lists.concat())
}

fn senders_in(queue: Option<SignalQueue<'_>>) -> Result<Vec<Timer>, MalformedMessage> {
    let mut senders = Vec::new();
    for signal in queue.iter().flat_map(SignalQueue::signals) {
        // A `siginfo_t` starts with `si_signo`, `si_errno`, `si_code`, padding and `si_timerid`.
        let signal = signal?;
        let (&[number, _, code, _, id, ..], _) = signal.info()?.as_chunks() else {
            return Err(MalformedMessage::Corrupt);
        };

        if i32::from_ne_bytes(code) == libc::SI_TIMER {
            senders.push(Timer::Posix(u32::from_ne_bytes(id)));
        } else if i32::from_ne_bytes(number) == libc::SIGALRM {
            senders.push(Timer::Alarm);
        }
    }

    Ok(senders)
}

/// Gives the timers of `wanted` the shortest time left.
fn arm_again(core: &mut Core<'_>, wanted: &ArmedTimers) -> Result<(), MalformedMessage> {
    let mut task = core.task()?;
    let mut timers = task.timers()?;

    if wanted.has_alarm {
        let mut alarm = timers.real()?;
        alarm.set_microseconds_left(1);
        timers.set_real(alarm);
    }

    timers.edit_posix(|timer: &mut PosixTimer<'_>| {
        if wanted.posix.contains(&timer.id()?) {
            timer.set_nanoseconds_left(1);
        }
        Ok(())
    })?;

    task.set_timers(timers);
    core.set_task(task);
    Ok(())
}
