//! Container lifecycle in the shim (the container's parent process): handling the container's exit,
//! and freezing it when its lease expires or at the agent's request.

use std::os::fd::AsFd;
use std::time::Duration;

use dray_host::clock::unix_ms;
use dray_migration::SharedNamespaces;
use rustix::process::{WaitId, WaitIdOptions, waitid};

use super::{Shim, UNKNOWN_EXIT_CODE, log_error, log_failure};
use crate::cgroup::{CgroupError, OomCounters};
use crate::protocol::ShimEvent;
use crate::state::{ContainerExit, ContainerPhase, exit_of, sync_state};
use crate::sys::set_link;

/// Delay before a container's exit state is synced to disk. A power failure within this window can
/// lose it. Long enough for the agent to delete a finished container first, which saves the sync.
const EXIT_SYNC_DELAY: Duration = Duration::from_millis(20);

/// Interval between attempts to freeze a container whose lease has expired. Far below the seconds
/// between a lease's expiry and the node's loss, after which the task may start elsewhere.
const FENCE_RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl Shim {
    /// Reaps the container's init process, and records the container's exit once its other
    /// processes are gone too. The kernel has killed those already if init had a PID namespace of
    /// its own.
    pub(super) fn on_init_exit(&mut self) {
        let Some(init) = self.init.take() else { return };
        // The gate held init back from executing its command, and has no use without init.
        self.gate = None;
        let status = waitid(WaitId::PidFd(init.as_fd()), WaitIdOptions::EXITED).ok().flatten();

        if self.state.phase == ContainerPhase::Prepared {
            // In this phase, init was only the empty process from which a pre-restore (building a
            // migrating container's processes ahead of the freeze) starts. The pre-restore has
            // failed, but CRIU may still restore the container, so no exit is recorded.
            self.state.init = None;
            return;
        }

        // In a shared PID namespace, init's exit does not kill the container's other processes.
        if self.bundle.role.shared_namespaces() == Some(SharedNamespaces::Processes) {
            log_failure(
                "failed to kill the container's remaining processes",
                self.bundle.cgroup.kill_all(),
            );
        }

        let code_and_signal = status.as_ref().map_or((UNKNOWN_EXIT_CODE, None), exit_of);
        // If the container was killed because its pager, which loads its memory after a restore,
        // has failed, record that failure as the reason.
        let pager_error = self.paging.take_error();
        self.record_exit(code_and_signal, pager_error);
    }

    /// Reaps the container's init process after it has been sent `SIGKILL`.
    pub(super) fn reap_init(&mut self) {
        if let Some(init) = self.init.take() {
            log_failure(
                "failed to reap init",
                waitid(WaitId::PidFd(init.as_fd()), WaitIdOptions::EXITED),
            );
        }
    }

    /// Records the container's exit. `error` is the reason it failed to start or had to be killed.
    pub(super) fn record_exit(
        &mut self,
        (code, signal): (i32, Option<i32>),
        error: Option<String>,
    ) {
        if let Some(mut output) = self.output.take() {
            log_failure("failed to write the container's log", output.drain());
            output.listeners.broadcast_exit(code);
        }

        let oom = self.bundle.cgroup.oom_kills().is_ok_and(|kills| kills > 0);
        // If the container was OOM-killed below its own limit, the node has run out of memory.
        let node_oom = oom && self.exceeded_own_limit().is_ok_and(|reached| !reached);
        let exit = ContainerExit { code, signal, oom, node_oom, finished_at_ms: unix_ms(), error };
        self.state.phase = ContainerPhase::Exited;
        // Any restore is over: CRIU no longer waits at a hook, and no more pages are loaded.
        self.state.held = None;
        self.state.loading_pages = false;
        self.state.exit = Some(exit.clone());

        // The exit is now visible to readers, but not durable until [`EXIT_SYNC_DELAY`] has passed.
        self.persist_state();
        self.broadcast(&ShimEvent::Exited { exit });
        self.schedule_sync();
    }

    /// Starts counting the OOMs of a new cgroup. Only a message depends on them, so a failure
    /// doesn't keep the container from starting.
    pub(super) fn start_oom_counters(&mut self) {
        match OomCounters::start(&self.bundle.cgroup) {
            Ok(counters) => self.oom_counters = counters,
            Err(error) => log_error("failed to count the container's OOMs", &error),
        }
    }

    fn exceeded_own_limit(&mut self) -> Result<bool, CgroupError> {
        match self.oom_counters.take() {
            Some(counters) => counters.exceeded_own_limit(),
            None => self.bundle.cgroup.has_reached_memory_limit(),
        }
    }

    /// Schedules an fsync of the container's state file. It is deferred because it takes
    /// milliseconds, and the agent may delete the container right away.
    fn schedule_sync(&mut self) {
        self.unsynced = true;
        if let Err(cause) = self.sync_timer.set(Some(EXIT_SYNC_DELAY)) {
            log_error("failed to set the timer", &cause);
            self.sync_state_if_pending();
        }
    }

    /// Syncs the container's state file to disk if a sync is pending.
    pub(super) fn sync_state_if_pending(&mut self) {
        if self.unsynced {
            self.unsynced = false;
            log_failure("failed to sync the container's state file to disk", sync_state(&self.dir));
        }
        log_failure("failed to set the timer", self.sync_timer.set(None));
    }

    /// Freezes the container because its lease has expired, and schedules a retry on failure.
    pub(super) fn on_lease_expired(&mut self) {
        let again = match self.fence() {
            Ok(()) => None,
            Err(error) => {
                log_error("failed to freeze the container after its lease expired", &error);
                Some(FENCE_RETRY_INTERVAL)
            }
        };
        log_failure("failed to set the timer", self.lease_timer.set(again));
    }

    /// Fences the container, whose lease has expired: freezes it and takes its network interface
    /// down. Returns the result of the freeze, which the caller retries.
    fn fence(&mut self) -> Result<(), CgroupError> {
        let freeze_result = match self.state.phase {
            ContainerPhase::Empty | ContainerPhase::Prepared | ContainerPhase::Exited => {
                return Ok(());
            }
            // There is nothing to freeze: the restored processes haven't run yet, and the shim
            // refuses to let CRIU continue the restore once `fenced` is set below.
            ContainerPhase::Restoring => Ok(()),
            ContainerPhase::Created | ContainerPhase::Running => self.bundle.cgroup.freeze(),
        };

        // Mark the container as fenced even if the freeze has timed out. A freeze that waits for
        // disk I/O still completes later, and a renewed lease thaws only a container with this
        // mark.
        if !self.state.fenced {
            self.set_link_up(false);
            self.state.fenced = true;
            self.persist_state();
            self.broadcast(&ShimEvent::Fenced);
        }

        freeze_result
    }

    /// Undoes the fencing that follows a lease expiry: brings the container's network interface
    /// back up, and thaws the container unless it is paused or being restored.
    pub(super) fn unfence(&mut self) -> Result<(), CgroupError> {
        if !self.state.fenced {
            return Ok(());
        }

        self.set_link_up(true);
        if !self.state.paused && self.state.phase != ContainerPhase::Restoring {
            self.bundle.cgroup.thaw()?;
        }

        self.state.fenced = false;
        self.persist_state();
        self.broadcast(&ShimEvent::Unfenced);

        Ok(())
    }

    /// Sets the container's host-side interface up or down. While a container is frozen, the kernel
    /// would still ACK incoming data, leaving peers waiting forever for a response.
    fn set_link_up(&self, up: bool) {
        if let Some(link) = &self.bundle.link {
            log_failure(
                "failed to set the container's network interface up or down",
                set_link(link, up),
            );
        }
    }

    /// Records that the agent is about to freeze the container for a dump, so that the shim doesn't
    /// thaw it.
    pub(super) fn record_pause(&mut self) {
        self.state.paused = true;
        self.persist_state();
    }

    /// Freezes the container at the agent's request.
    pub(super) fn pause(&mut self) -> Result<(), CgroupError> {
        // Persist the pause first, so a frozen container is never thawed because the reason is
        // missing.
        self.record_pause();
        self.bundle.cgroup.freeze()
    }

    /// Undoes [`Shim::pause`] and [`Shim::flush_output`].
    pub(super) fn resume(&mut self) -> Result<(), CgroupError> {
        log_failure("failed to reopen the container's log", self.resume_output());
        if !self.state.fenced {
            self.bundle.cgroup.thaw()?;
        }
        self.state.paused = false;
        self.persist_state();
        Ok(())
    }
}
