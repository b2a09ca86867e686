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

/// Interval between the no-op writes to `cgroup.procs` that keep cgroup attaches from waiting for an RCU
/// grace period.
const REATTACH_INTERVAL: Duration = Duration::from_millis(4);

/// RAII guard that lets processes be attached to cgroups without waiting for an RCU grace period. It takes 8
/// to 16 ms to take effect, and slightly slows every fork on the machine, so hold it only briefly.
#[derive(Debug)]
pub struct FastCgroupAttach {
    stop: Option<Sender<()>>,
    ready: Receiver<()>,
    thread: Option<JoinHandle<()>>,
}

impl FastCgroupAttach {
    /// Starts a background thread that keeps re-attaching this process to its own cgroup, so that other
    /// attaches skip the kernel's RCU wait. Uses the cgroup hierarchy of the first of `dirs`.
    #[must_use]
    pub fn enable(dirs: &[PathBuf]) -> Self {
        let own = own_cgroups(dirs.get(..1).unwrap_or_default()).unwrap_or_default();
        let (ready_sender, ready) = channel();
        let Some(procs_file) = own.first().map(|dir| dir.join("cgroup.procs")) else {
            return Self { stop: None, ready, thread: None };
        };
        let (stop, stopped) = channel();
        let reattach = move || {
            loop {
                // Cgroup v2 rejects the write if the cgroup has children with controllers, but only after the
                // RCU wait.
                let _moved = fs::write(&procs_file, "0");
                let _sent = ready_sender.send(());
                if stopped.recv_timeout(REATTACH_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        };
        // Failing to spawn the thread only makes cgroup attaches slower.
        let thread = thread::Builder::new().name("cgroup-attach".to_owned()).spawn(reattach).ok();
        Self { stop: Some(stop), ready, thread }
    }

    /// Blocks until the initial RCU grace period has passed and cgroup attaches are fast.
    #[must_use]
    pub fn wait_until_ready(self) -> Self {
        // Returns immediately if the thread is not running.
        let _quick = self.ready.recv();
        self
    }
}

impl Drop for FastCgroupAttach {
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
    fn stops_on_drop() {
        let tops = ["/sys/fs/cgroup/freezer", "/sys/fs/cgroup"].map(PathBuf::from);
        let top = tops.into_iter().find(|dir| dir.join("cgroup.procs").exists()).unwrap();
        let before = fs::read_to_string("/proc/self/cgroup").unwrap();
        let moves = FastCgroupAttach::enable(&[top]).wait_until_ready();
        assert!(moves.thread.is_some());
        thread::sleep(REATTACH_INTERVAL);
        drop(moves);
        drop(FastCgroupAttach::enable(&[]).wait_until_ready());
        assert_eq!(fs::read_to_string("/proc/self/cgroup").unwrap(), before);
    }
}
