//! Waits until no process outside a container is ptracing the container's processes.
//!
//! CRIU outlives the agent that started it and keeps tracing the container's threads until it
//! notices that the agent is gone. On detaching, it refreezes the cgroup, because it found it
//! frozen. A restarted agent must wait for that before thawing the container (see
//! [`crate::freezer`]).

use std::fs;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use thiserror::Error;

use crate::freezer::{Freezer, FreezerError};

/// Interval between checks for outside processes that still ptrace the container. Short because the
/// task stays frozen meanwhile, but each check reads `/proc`.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// An error waiting for external tracers to detach. The container must not be thawed yet.
#[derive(Debug, Error)]
pub enum TracedError {
    #[error("failed to list the container's processes")]
    List(#[source] FreezerError),
    /// A process outside the container is still tracing one of the container's threads.
    #[error(
        "timed out after {waited_ms} ms waiting for tracer {tracer} to detach from container \
         process {pid}"
    )]
    StillTraced { pid: i32, tracer: i32, waited_ms: u128 },
}

/// Waits until no process outside a container traces any of the container's threads. Idempotent.
///
/// # Errors
/// Fails if a thread is still traced after `timeout`, or the processes cannot be listed.
pub fn wait_untraced(freezer: &Freezer, timeout: Duration) -> Result<(), TracedError> {
    let started = Instant::now();
    loop {
        let pids = freezer.pids().map_err(TracedError::List)?;
        let outside = |tracer: &i32| !pids.contains(tracer);
        let held =
            pids.iter().find_map(|pid| Some((*pid, tracers(*pid).into_iter().find(outside)?)));
        let Some((pid, tracer)) = held else { return Ok(()) };

        if started.elapsed() > timeout {
            return Err(TracedError::StillTraced {
                pid,
                tracer,
                waited_ms: started.elapsed().as_millis(),
            });
        }

        thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the PIDs of the tracers of a process's threads. Empty if the process has exited.
fn tracers(pid: i32) -> Vec<i32> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.filter_map(|thread| tracer(&thread.path().join("status"))).collect()
}

fn tracer(status: &Path) -> Option<i32> {
    // A thread's name need not be UTF-8.
    let bytes = fs::read(status).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let line = text.lines().find_map(|line| line.strip_prefix("TracerPid:"))?;
    line.trim().parse().ok().filter(|tracer| *tracer != 0)
}
