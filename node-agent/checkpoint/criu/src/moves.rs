//! Makes moves between cgroups quick.
//!
//! Before the kernel moves a process to another cgroup, it makes sure that nobody forks. For that it waits for a grace
//! period of RCU: 8 to 16 ms, while the container stands still. It doesn't wait again if it has just waited for another
//! move. For 10 ms and more, the next move then takes only a twentieth of a millisecond. So a thread of ours keeps moving
//! itself to the cgroup that it is in.

use std::fs;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::cgroups::own_cgroups;

/// The pause between two moves.
const PAUSE: Duration = Duration::from_millis(4);

/// As long as this value lives, moving a process to another cgroup is quick, after the first 8 to 16 ms. It also makes
/// every fork on the machine a little slower, so it should not live for long.
#[derive(Debug)]
pub struct QuickMoves {
    stop: Option<Sender<()>>,
    quick: Receiver<()>,
    thread: Option<JoinHandle<()>>,
}

impl QuickMoves {
    /// Begins to move. `dirs` are cgroups, of which one must be in a hierarchy that this process is in, too.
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
                // Cgroup v2 refuses the move if the cgroup has children with controllers. The kernel has waited then, too.
                let _moved = fs::write(&door, "0");
                let _told = tell.send(());
                if stopped.recv_timeout(PAUSE) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
            }
        };
        // Without the thread, moves are slow, and nothing else happens.
        let thread = thread::Builder::new().name("moves".to_owned()).spawn(move_on).ok();
        Self { stop: Some(stop), quick, thread }
    }

    /// Waits until moves are quick.
    #[must_use]
    pub fn once_quick(self) -> Self {
        // If the thread doesn't run, there is nothing to wait for.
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
