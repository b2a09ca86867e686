//! Waiting until nobody outside of a container traces its processes any more.
//!
//! CRIU outlives the agent that started it. It traces the container's threads until it has noticed that the agent is gone.
//! When it lets go, it freezes the cgroup again, because it found it frozen. So the agent's successor waits for that before
//! it thaws the container (see [`crate::freezer`]).

use std::fs;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use thiserror::Error;

use crate::freezer::{Freezer, FreezerError};

/// The pause between two looks.
const PAUSE: Duration = Duration::from_millis(5);

/// Why a container can't be thawed yet.
#[derive(Debug, Error)]
pub enum TracedError {
    /// The container's processes can't be listed.
    #[error("list the container's processes")]
    List(#[source] FreezerError),
    /// A process outside of the container still traces one of its threads.
    #[error("process {tracer} still holds process {pid} of the container after {waited_ms} ms")]
    Held {
        /// The traced process.
        pid: i32,
        /// The process that traces it.
        tracer: i32,
        /// How long was waited.
        waited_ms: u128,
    },
}

/// Waits until nobody outside of a container traces any of its threads. Safe to repeat.
///
/// # Errors
/// When a thread is still traced after `patience`, or the processes can't be listed.
pub fn wait_untraced(freezer: &Freezer, patience: Duration) -> Result<(), TracedError> {
    let begun = Instant::now();
    loop {
        let pids = freezer.pids().map_err(TracedError::List)?;
        let outside = |tracer: &i32| !pids.contains(tracer);
        let held = pids.iter().find_map(|pid| Some((*pid, tracers(*pid).into_iter().find(outside)?)));
        let Some((pid, tracer)) = held else { return Ok(()) };
        if begun.elapsed() > patience {
            return Err(TracedError::Held { pid, tracer, waited_ms: begun.elapsed().as_millis() });
        }
        thread::sleep(PAUSE);
    }
}

/// The process ids of those who trace a process's threads. A process that has ended has no threads.
fn tracers(pid: i32) -> Vec<i32> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.filter_map(|thread| tracer(&thread.path().join("status"))).collect()
}

fn tracer(status: &Path) -> Option<i32> {
    let text = fs::read_to_string(status).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("TracerPid:"))?;
    line.trim().parse().ok().filter(|tracer| *tracer != 0)
}
