//! The container's own events: its exit, and the freezing that lease and agent ask for.

use crate::state::{Exit, Phase, exit_of, sync_state};
use dray_linux::clock::unix_ms;
use std::os::fd::AsFd;
use std::time::Duration;

use container_checkpoint::Shares;
use rustix::process::{WaitId, WaitIdOptions, waitid};

use super::{Shim, complain};
use crate::cgroup::CgroupError;
use crate::protocol::Event;
use crate::sys::set_link;

/// How long after its end a container's exit may still be lost to a power failure.
const SYNC_AFTER: Duration = Duration::from_millis(20);

/// After this time the shim tries again to freeze a container whose lease has run out.
const FENCE_RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl Shim {
    /// Reaps init. Its pid namespace is empty by now, so the output ends here.
    pub(super) fn on_init_exit(&mut self) {
        let Some(init) = self.init.take() else { return };
        self.gate = None;
        let status = waitid(WaitId::PidFd(init.as_fd()), WaitIdOptions::EXITED).ok().flatten();
        // In a shared pid namespace the kernel doesn't kill the other processes.
        if self.bundle.role.shares() == Some(Shares::Processes)
            && let Err(error) = self.bundle.cgroup.kill_all()
        {
            complain("kill what is left of the container", &error);
        }
        let reason = self.filling.reason();
        self.finish(status.as_ref().map_or((255, None), exit_of), reason);
    }

    /// Reaps an init that is being killed.
    pub(super) fn reap_init(&mut self) {
        if let Some(init) = self.init.take()
            && let Err(errno) = waitid(WaitId::PidFd(init.as_fd()), WaitIdOptions::EXITED)
        {
            complain("reap init", &std::io::Error::from(errno));
        }
    }

    /// Records the end of the container. `error` says why it never ran, or could not run on.
    pub(super) fn finish(&mut self, (code, signal): (i32, Option<i32>), error: Option<String>) {
        if let Some(output) = &mut self.output
            && let Err(cause) = output.drain()
        {
            complain("write the log", &cause);
        }
        if let Some(mut output) = self.output.take() {
            output.listeners.tell_exit(code);
        }
        let oom = self.bundle.cgroup.oom_kills().is_ok_and(|kills| kills > 0);
        let node_oom = oom && self.bundle.cgroup.has_reached_memory_limit().is_ok_and(|reached| !reached);
        let exit = Exit { code, signal, oom, node_oom, finished_at_ms: unix_ms(), error };
        self.state.phase = Phase::Exited;
        self.state.held = None;
        self.state.filling = false;
        self.state.exit = Some(exit.clone());
        // Every process that asks finds it from now on; a power loss could still undo it for a moment, see
        // [`SYNC_AFTER`].
        self.record();
        self.tell(&Event::Exited { exit });
        self.sync_soon();
    }

    /// Has the loop put the record on disk shortly. Not at once: a sync takes milliseconds, and the agent that has just
    /// been told may want to delete it all.
    fn sync_soon(&mut self) {
        self.unsynced = true;
        if let Err(cause) = self.sync.set(Some(SYNC_AFTER)) {
            complain("set the timer", &cause);
            self.sync_now();
        }
    }

    /// Puts the record on disk, if it isn't.
    pub(super) fn sync_now(&mut self) {
        if self.unsynced {
            self.unsynced = false;
            if let Err(error) = sync_state(&self.dir) {
                complain("write the record to the disk", &error);
            }
        }
        if let Err(cause) = self.sync.set(None) {
            complain("set the timer", &cause);
        }
    }

    /// The lease ran out: freezes what runs.
    pub(super) fn on_lease_end(&mut self) {
        let again = match self.fence() {
            Ok(()) => None,
            Err(error) => {
                complain("freeze the container at the end of its lease", &error);
                Some(FENCE_RETRY_INTERVAL)
            }
        };
        if let Err(cause) = self.lease.set(again) {
            complain("set the timer", &cause);
        }
    }

    fn fence(&mut self) -> Result<(), CgroupError> {
        let frozen = match self.state.phase {
            Phase::Empty | Phase::Prepared | Phase::Exited => return Ok(()),
            // Nothing of it has run, and nothing will: the hook is answered with no.
            Phase::Restoring => Ok(()),
            Phase::Created | Phase::Running => self.bundle.cgroup.freeze(),
        };
        // Also after a timeout: that freeze completes when the disk answers, and the next lease must undo it.
        if !self.state.fenced {
            self.set_link(false);
            self.state.fenced = true;
            self.record();
            self.tell(&Event::Fenced);
        }
        frozen
    }

    /// Thaws, if nothing else wants the container frozen.
    pub(super) fn unfence(&mut self) -> Result<(), CgroupError> {
        if !self.state.fenced {
            return Ok(());
        }
        self.set_link(true);
        if !self.state.paused && self.state.phase != Phase::Restoring {
            self.bundle.cgroup.thaw()?;
        }
        self.state.fenced = false;
        self.record();
        self.tell(&Event::Unfenced);
        Ok(())
    }

    /// Connects the container to the node's network, or cuts it off. Its kernel would still acknowledge what arrives, and who has sent
    /// that would wait for an answer for ever.
    fn set_link(&self, up: bool) {
        if let Some(link) = &self.bundle.link
            && let Err(cause) = set_link(link, up)
        {
            complain("change the container's link", &cause);
        }
    }

    /// Leaves the freezer to the agent.
    pub(super) fn hold(&mut self) {
        self.state.paused = true;
        self.record();
    }

    /// Freezes for the agent.
    pub(super) fn pause(&mut self) -> Result<(), CgroupError> {
        // Recorded first: what is frozen for a reason must never be thawed for the lack of one.
        self.hold();
        self.bundle.cgroup.freeze()
    }

    /// Undoes [`Shim::pause`] and [`Shim::put_aside`].
    pub(super) fn resume(&mut self) -> Result<(), CgroupError> {
        if let Err(cause) = self.take_up() {
            complain("open the log again", &cause);
        }
        if !self.state.fenced {
            self.bundle.cgroup.thaw()?;
        }
        self.state.paused = false;
        self.record();
        Ok(())
    }
}
