//! Tracks which blocks of a block device are written, using ftrace, and audits that against the
//! device's I/O counters to detect missed writes.
//!
//! ```text
//! request completes -> trace record -> device counter -> the writer is woken  (the kernel's order)
//!                           |                |
//!                           '--> blocks, and sectors tracked  ==?  sectors counted
//! ```
//!
//! The trace isn't trusted. Because a request is traced before it is counted, a trace that is
//! drained *after* the counters were read has at least as many sectors as they show. If it has
//! fewer, records were lost. While the device is busy, newer records can hide such a loss for a
//! moment. While its file system is frozen nothing is written, so the numbers must be equal, and
//! equality proves that every write was seen.
//!
//! ext4 keeps discarding free blocks while it is frozen. Discards must match exactly whenever the
//! device is idle; otherwise all that were counted before the drain must be tracked.

use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use thiserror::Error;

use crate::blocks::BlockSet;
use crate::counters::{CounterReading, DeviceCounters, Sectors};
use crate::trace::{BlockTrace, SECTOR_BYTES};

/// Size of the per-CPU trace ring buffer, which holds about 9,000 records. It is read every
/// [`DRAIN_INTERVAL`], so it keeps up with about 900,000 writes per second.
pub(crate) const TRACE_BUFFER_KIB: u32 = 512;

/// How often the ftrace buffer of block writes is read in the background. It could otherwise
/// overflow, because a pre-copy round may take minutes.
const DRAIN_INTERVAL: Duration = Duration::from_millis(10);

/// Number of attempts to match the traced block writes with the device's I/O counters, and the
/// delay between them. Retries are needed because an ftrace record is briefly invisible if an
/// interrupt wrote it while another record was being written. That is rare and brief, so a few
/// suffice.
const AUDIT_ATTEMPTS: usize = 3;
/// Far longer than writing a record takes, and short because the task may be frozen.
const AUDIT_PAUSE: Duration = Duration::from_millis(1);

/// Maximum number of attempts to read a block device's I/O counters at a moment when no request
/// completes, to get an exact baseline. Each takes a few microseconds. So all of them take only
/// milliseconds.
const BASELINE_ATTEMPTS: usize = 1000;

/// An error while tracking the writes to a block device.
#[derive(Debug, Error)]
pub enum TrackError {
    /// The ftrace instance that records block writes can't be created or read.
    #[error(
        "failed to trace block:block_rq_complete (requires CAP_SYS_ADMIN, tracefs and \
         CONFIG_EVENT_TRACING)"
    )]
    Trace(#[source] io::Error),
    /// The block device's I/O counters can't be read.
    #[error("failed to read the I/O counters of the volume's loop device")]
    Counters(#[source] io::Error),
    #[error("failed to spawn the volume write tracker thread")]
    Thread(#[source] io::Error),
}

/// Evidence that block writes may have been missed: ftrace and the device's I/O counters disagree
/// on how much was written since tracking started, or since the last such mismatch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrackingGap {
    /// Sectors written and discarded according to ftrace.
    pub tracked: Sectors,
    /// Sectors written and discarded according to the block device's I/O counters.
    pub counted: Sectors,
}

/// Whether the file system on a tracked block device is writable or frozen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Activity {
    Live,
    Frozen,
}

/// The blocks of a device that changed since the last [`WriteTracker::take`].
#[derive(Debug)]
pub(crate) struct TrackedChanges {
    pub(crate) blocks: BlockSet,
    /// Set if the traced writes don't match the device's I/O counters, in which case any other
    /// block may have changed too.
    pub(crate) gap: Option<TrackingGap>,
    /// The block device's I/O counters at that time. `blocks` covers at least the requests that
    /// they include.
    pub(crate) counters: Sectors,
}

/// Tracks the writes to a block device until dropped.
#[derive(Debug)]
pub(crate) struct WriteTracker(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    trace: BlockTrace,
    counters: DeviceCounters,
    blocks: BlockSet,
    /// The device's counters when `tracked` was zero.
    baseline: Sectors,
    tracked: Sectors,
}

/// The sectors written and discarded since the baseline, from three readings in this order: the
/// block device's I/O counters, the ftrace records, and the counters again.
#[derive(Debug, Clone, Copy)]
struct Sample {
    before: Sectors,
    tracked: Sectors,
    after: CounterReading,
}

impl WriteTracker {
    /// Starts tracking the writes to a block device. Every write after this call is reported.
    pub(crate) fn start(device: u64, buffer_kib: u32) -> Result<Self, TrackError> {
        let counters = DeviceCounters::open(device).map_err(TrackError::Counters)?;
        let trace = BlockTrace::start(device, buffer_kib).map_err(TrackError::Trace)?;
        let (blocks, baseline, tracked) = Default::default();
        let mut state = State { trace, counters, blocks, baseline, tracked };
        state.reset_baseline()?;

        let state = Arc::new(Mutex::new(state));
        let thread = thread::Builder::new().name("volume-tracker".to_owned());
        let shared = state.clone();
        thread.spawn(move || keep_draining(&shared)).map_err(TrackError::Thread)?;

        Ok(Self(state))
    }

    /// Returns the blocks that changed since the last call, and checks against the device's I/O
    /// counters that no write was missed.
    pub(crate) fn take(&self, activity: Activity) -> Result<TrackedChanges, TrackError> {
        let mut state = lock(&self.0);
        let sample = state.audit(activity)?;
        let baseline = state.baseline;
        let gap = sample.gap(activity);
        if gap.is_some() {
            state.reset_baseline()?;
        }

        Ok(TrackedChanges {
            blocks: std::mem::take(&mut state.blocks),
            gap,
            counters: baseline + sample.before,
        })
    }

    /// Reads the tracked block device's I/O counters.
    pub(crate) fn counters(&self) -> Result<CounterReading, TrackError> {
        lock(&self.0).counters.read().map_err(TrackError::Counters)
    }
}

/// Keeps reading block write events from ftrace on a background thread. The thread outlives the
/// [`WriteTracker`], so that a frozen task never waits for the slow teardown of the ftrace
/// instance.
fn keep_draining(state: &Arc<Mutex<State>>) {
    let mut was_failing = false;
    while Arc::strong_count(state) > 1 {
        // The next `take` reports a persistent error, and its audit detects any lost records.
        let drained = lock(state).drain();
        if !was_failing && let Err(error) = &drained {
            tracing::warn!(
                error = error as &dyn std::error::Error,
                "failed to read a volume's traced writes"
            );
        }
        was_failing = drained.is_err();

        thread::sleep(DRAIN_INTERVAL);
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl State {
    fn drain(&mut self) -> Result<(), TrackError> {
        let Self { trace, blocks, tracked, .. } = self;
        let drained = trace.drain(|request| {
            let sum =
                if request.is_discard { &mut tracked.discarded } else { &mut tracked.written };
            *sum += (request.sectors.end - request.sectors.start).cast_signed();
            blocks.insert(request.sectors.start * SECTOR_BYTES..request.sectors.end * SECTOR_BYTES);
        });
        drained.map_err(TrackError::Trace)
    }

    fn sample(&mut self) -> Result<Sample, TrackError> {
        let before = self.counters.read().map_err(TrackError::Counters)?.sectors - self.baseline;
        self.drain()?;
        let after = self.counters.read().map_err(TrackError::Counters)?;
        let after = CounterReading { sectors: after.sectors - self.baseline, ..after };
        Ok(Sample { before, tracked: self.tracked, after })
    }

    /// Compares the traced writes with the block device's I/O counters, retrying a few times.
    /// Returns the first sample in which they agree, or else the last one.
    fn audit(&mut self, activity: Activity) -> Result<Sample, TrackError> {
        let mut sample = self.sample()?;
        for _ in 1..AUDIT_ATTEMPTS {
            if sample.gap(activity).is_none() {
                break;
            }
            thread::sleep(AUDIT_PAUSE);
            sample = self.sample()?;
        }
        Ok(sample)
    }

    /// Restarts the comparison of traced writes with the device's I/O counters from the current
    /// counter values, at a moment when no request completes. If there is no such moment, this
    /// baseline is too low, which causes a needless mismatch later but can't hide a missed write.
    fn reset_baseline(&mut self) -> Result<(), TrackError> {
        let mut sample = self.sample()?;
        for _ in 1..BASELINE_ATTEMPTS {
            if sample.before == sample.after.sectors {
                break;
            }
            sample = self.sample()?;
        }

        self.baseline = self.baseline + sample.before;
        self.tracked = Sectors::default();
        Ok(())
    }
}

impl Sample {
    fn gap(&self, activity: Activity) -> Option<TrackingGap> {
        let Self { before, tracked, after } = *self;
        let is_behind = tracked.written < before.written || tracked.discarded < before.discarded;
        let is_ahead = after.is_idle && tracked.discarded > after.sectors.discarded;
        let is_exact =
            before.written == tracked.written && tracked.written == after.sectors.written;
        let has_gap = is_behind || is_ahead || (activity == Activity::Frozen && !is_exact);
        has_gap.then_some(TrackingGap { tracked, counted: after.sectors })
    }
}

impl fmt::Display for TrackingGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { tracked, counted } = self;
        write!(
            f,
            "the device counted {} written and {} discarded sectors, but {} and {} were tracked",
            counted.written, counted.discarded, tracked.written, tracked.discarded
        )
    }
}

#[cfg(test)]
impl WriteTracker {
    /// Runs `action` while the ftrace buffer isn't being read, so that a small buffer overruns.
    pub(crate) fn without_draining(&self, action: impl FnOnce()) {
        let _state = lock(&self.0);
        action();
    }

    /// Runs `action` with ftrace recording turned off, so that its block writes are silently
    /// missed.
    pub(crate) fn without_recording(&self, action: impl FnOnce()) {
        lock(&self.0).trace.set_recording(false);
        action();
        lock(&self.0).trace.set_recording(true);
    }
}

#[cfg(test)]
mod tests {
    use super::Activity::{Frozen, Live};
    use super::*;

    #[test]
    fn audit_requires_all_counted_sectors() {
        let sectors = |(written, discarded)| Sectors { written, discarded };
        for (activity, before, tracked, after, is_idle, passes, why) in [
            (Frozen, (80, 16), (80, 16), (80, 16), true, true, "equal"),
            (Frozen, (80, 16), (72, 16), (80, 16), true, false, "a write was lost"),
            (Frozen, (80, 16), (80, 8), (80, 16), true, false, "a discard was lost"),
            (Frozen, (80, 16), (88, 8), (80, 16), true, false, "only the totals are equal"),
            (Frozen, (0, 0), (80, 0), (0, 0), true, false, "the counters are off"),
            (Frozen, (80, 16), (80, 24), (80, 16), true, false, "more discards than counted"),
            (Frozen, (80, 16), (80, 24), (80, 32), false, true, "ext4 is discarding"),
            (Frozen, (80, 16), (80, 16), (88, 16), true, false, "a write during the freeze"),
            (Live, (80, 16), (88, 16), (96, 16), false, true, "busy"),
            (Live, (80, 16), (72, 16), (96, 16), false, false, "busy, and a write was lost"),
        ] {
            let after = CounterReading { sectors: sectors(after), is_idle };
            let sample = Sample { before: sectors(before), tracked: sectors(tracked), after };
            assert_eq!(sample.gap(activity).is_none(), passes, "{why}");
        }
    }
}
