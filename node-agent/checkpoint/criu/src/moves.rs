//! Keeps the cost of attaching a process to a cgroup out of the freeze time.
//!
//! Before the kernel attaches a process to a cgroup, it blocks forks, which waits for an RCU grace period: 8
//! to 16 ms while the container is frozen. For 10 ms or more after one attach, the next one skips that wait
//! and takes only 0.05 ms. So a background thread repeatedly re-attaches this process to its current cgroup.

use std::fs;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::cgroups::own_cgroups;

/// Interval between writes to `cgroup.procs`.
const PAUSE: Duration = Duration::from_millis(4);

/// RAII guard that makes attaching a process to a cgroup fast, after an initial 8 to 16 ms. It slightly slows
/// every fork on the machine, so hold it only briefly.
#[derive(Debug)]
pub struct QuickMoves {
    stop: Option<Sender<()>>,
    quick: Receiver<()>,
    thread: Option<JoinHandle<()>>,
}

impl QuickMoves {
    /// Starts the background thread that re-attaches this process to its own cgroup, in the hierarchy of the
    /// first of `dirs`.
    #[must_use]
    pub fn begin(dirs: &[PathBuf]) -> Self {
        let own = own_cgroups(dirs.get(..1).unwrap_or_default()).unwrap_or_default();
        let (tell, quick) = channel();
        let Some(door) = own.first().map(|dir| dir.join("cgroup.procs")) else {
            return Self { stop: None, quick, thread: None };
        };
        let (stop, stopped) = channel();
        let move_on = move || {
            loop {
                // Cgroup v2 rejects the write if the cgroup has children with controllers, but only after the
                // RCU wait.
                let _moved = fs::write(&door, "0");
                let _told = tell.send(());
                if stopped.recv_timeout(PAUSE) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        };
        // Failing to spawn the thread only makes cgroup attaches slower.
        let thread = thread::Builder::new().name("moves".to_owned()).spawn(move_on).ok();
        Self { stop: Some(stop), quick, thread }
    }

    /// Blocks until the initial RCU grace period has passed and cgroup attaches are fast.
    #[must_use]
    pub fn once_quick(self) -> Self {
        // Returns immediately if the thread is not running.
        let _quick = self.quick.recv();
        self
    }
}

impl Drop for QuickMoves {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ended = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_ends_when_it_is_dropped() {
        let tops = ["/sys/fs/cgroup/freezer", "/sys/fs/cgroup"].map(PathBuf::from);
        let top = tops.into_iter().find(|dir| dir.join("cgroup.procs").exists()).unwrap();
        let before = fs::read_to_string("/proc/self/cgroup").unwrap();
        let moves = QuickMoves::begin(&[top]).once_quick();
        assert!(moves.thread.is_some());
        thread::sleep(PAUSE);
        drop(moves);
        drop(QuickMoves::begin(&[]).once_quick());
        assert_eq!(fs::read_to_string("/proc/self/cgroup").unwrap(), before);
    }
}
