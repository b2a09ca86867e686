//! Handles the node agent's requests in the shim (a container's parent process).
//!
//! [`ShimRequest`] describes each request. A *blank* is the init process of a pre-restore, from
//! which a migrating container's processes are built while the original still runs.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use dray_host::clock::unix_ms;
use dray_linux::clock::boot_ms;

use super::create::{create, prepare_cgroup};
use super::log::LogWriter;
use super::output::{ContainerEnds, ContainerIo, pipe_inode};
use super::{RestoreVerdict, Shim, log_error, log_failure};
use crate::channel::Channel;
use crate::init::InitProgram;
use crate::protocol::{Refusal, ShimEvent, ShimReply, ShimRequest, refused};
use crate::state::{ContainerPhase, ProcessId};
use crate::sys::{send_signal, trim_heap};

impl Shim {
    /// Reads one request from `peer` and replies. Streaming requests keep the connection open.
    pub(super) fn on_request(&mut self, peer: Channel) {
        let (request, fds) = match peer.receive_with::<ShimRequest>() {
            Ok((Some(request), fds)) => (request, fds),
            Ok((None, _)) => return,
            Err(cause) => return log_error("failed to read a request", &cause),
        };

        match request {
            // These three take over the connection. If the container's state doesn't allow that,
            // they fall through to `perform`, which refuses them.
            ShimRequest::Subscribe => self.subscribe(peer),
            ShimRequest::SupplyPages if self.paging.accepts_pages() => self.supply_pages(peer),
            ShimRequest::Attach if self.state.phase == ContainerPhase::Running => self.attach(peer),
            ShimRequest::Destroy => match self.perform(ShimRequest::Destroy, fds) {
                // The reply is sent when the shim exits.
                Ok(()) => self.shutdown_waiters.push(peer),
                Err(refusal) => self.send_reply(&peer, Err(refusal)),
            },
            request => {
                let result = self.perform(request, fds);
                self.send_reply(&peer, result);
            }
        }
    }

    /// Answers a request with the container's state, or with the refusal.
    fn send_reply(&self, peer: &Channel, result: Result<(), Refusal>) {
        let reply = match result {
            Ok(()) => ShimReply::Done { state: Box::new(self.state.clone()) },
            Err(refusal) => ShimReply::Refused { refusal },
        };

        match peer.send(&reply) {
            // The agent hangs up without waiting for the reply when it renews a lease. So a refusal
            // would be lost unless it is logged.
            Err(cause) if cause.kind() == io::ErrorKind::BrokenPipe => {
                if let ShimReply::Refused { refusal } = reply {
                    log_error("refused a request", &refusal);
                }
            }
            sent => log_failure("failed to reply to a request", sent),
        }
    }

    fn subscribe(&mut self, peer: Channel) {
        let state = ShimEvent::State { state: Box::new(self.state.clone()) };
        if peer.send(&state).is_ok() {
            self.subscribers.push(peer);
        }
    }

    fn supply_pages(&mut self, peer: Channel) {
        let reply = ShimReply::Done { state: Box::new(self.state.clone()) };
        if peer.send(&reply).is_ok() {
            self.paging.supply(peer.into_fd());
        }
    }

    fn attach(&mut self, peer: Channel) {
        let Some(output) = &mut self.output else { return };
        let reply = ShimReply::Done { state: Box::new(self.state.clone()) };
        if peer.send_with(&reply, output.input().as_slice()).is_ok() {
            output.listeners.add(peer.into_fd());
        }
    }

    /// Carries out a request that needs only a plain reply. `fds` came with the request.
    fn perform(&mut self, request: ShimRequest, fds: Vec<OwnedFd>) -> Result<(), Refusal> {
        match request {
            // The reply itself carries the status. `on_request` serves `Subscribe` directly.
            ShimRequest::Status | ShimRequest::Subscribe => Ok(()),
            ShimRequest::Create => self.create(),
            ShimRequest::Prepare(params) => self.prepare_restore(&params),
            ShimRequest::Stage { permit } => self.stage_filesystems(&fds, permit),
            ShimRequest::StartCriu => self.ensure_criu().map(drop),
            ShimRequest::TakeLocks => self.take_locks(),
            ShimRequest::CreateBlank => self.create_blank(&fds),
            ShimRequest::DiscardBlank => self.discard_blank(),
            ShimRequest::AdoptBlank { locks } => self.adopt_pre_restored(locks),
            ShimRequest::Start => self.start(),
            ShimRequest::Signal { signal } => self.signal(signal),
            ShimRequest::KillAll => self.kill_all(),
            // The agent freezes the container itself. The shim only notes that it must not thaw it.
            ShimRequest::Hold => {
                self.record_pause();
                Ok(())
            }
            ShimRequest::Pause => self.pause().map_err(refused),
            ShimRequest::Resume => self.resume().map_err(refused),
            ShimRequest::FlushOutput => self.flush_output(),
            ShimRequest::Lease { until_ms } => self.set_lease(until_ms),
            ShimRequest::Restore { memfds } => self.start_restore(fds, memfds),
            // `on_request` has served these if the container's state allowed it.
            ShimRequest::Attach => Err(no_process("attach")),
            ShimRequest::SupplyPages => Err(no_process("supply pages")),
            ShimRequest::HookReply { hook, proceed } => self.on_hook_reply(hook, proceed),
            ShimRequest::Shutdown => self.shutdown(),
            ShimRequest::Destroy => {
                self.shutting_down = true;
                self.kill_all()
            }
        }
    }

    /// Rejects `request` unless the container is in the phase `wanted`.
    pub(super) fn require_phase(
        &self,
        request: &str,
        wanted: ContainerPhase,
    ) -> Result<(), Refusal> {
        if self.state.phase == wanted {
            return Ok(());
        }
        let reason = format!("the container is {:?}, not {wanted:?}", self.state.phase);
        Err(Refusal::phase(request, reason))
    }

    fn create(&mut self) -> Result<(), Refusal> {
        self.require_phase("create", ContainerPhase::Empty)?;
        self.state.created_at_ms = Some(unix_ms());
        self.try_create().inspect_err(|refusal| {
            self.record_exit((refusal.exit_code(), None), Some(refusal.to_string()))
        })
    }

    fn try_create(&mut self) -> Result<(), Refusal> {
        prepare_cgroup(&self.bundle).map_err(refused)?;
        self.start_oom_counters();

        let ends = self.open_output().map_err(refused)?;
        let main = self.find_main().map_err(refused)?;
        let waiting = create(&self.bundle, main.as_ref(), &ends, InitProgram::Command)?;
        if let Some(output) = &mut self.output {
            output.terminal = waiting.terminal;
            output.read_terminal().map_err(refused)?;
        }
        self.state.init = ProcessId::of(waiting.pid);
        self.state.externals = waiting.externals;
        self.state.phase = ContainerPhase::Created;
        self.init = Some(waiting.pidfd);
        self.gate = Some(waiting.gate);
        // Return the memory used during setup to the kernel.
        trim_heap();
        Ok(())
    }

    /// Opens the log, creates the stdio pipes, and returns the container's ends.
    pub(super) fn open_output(&mut self) -> io::Result<ContainerEnds> {
        let mut log = LogWriter::open(&self.dir.join("logs"), self.bundle.logs)?;
        log.journal = self.bundle.journal.as_ref().map(super::journal::Journal::new).transpose()?;
        let (mut output, mut ends) = ContainerIo::new(log, self.bundle.root_id())?;
        if self.bundle.has_input_pipe() {
            ends.stdin = Some(output.open_input(self.bundle.root_id())?);
        }

        let stdin = ends.stdin.as_ref().map(|pipe| pipe_inode(pipe.as_fd())).transpose()?;
        self.state.stdio =
            [stdin, Some(pipe_inode(ends.stdout.as_fd())?), Some(pipe_inode(ends.stderr.as_fd())?)];
        self.output = Some(output);

        Ok(ends)
    }

    /// Flushes the container's output to the log directory, so that logging can continue on any
    /// node.
    fn flush_output(&mut self) -> Result<(), Refusal> {
        if !self.state.paused {
            let reason = "the container is not paused, so it may still write output";
            return Err(Refusal::phase("flush output", reason));
        }

        let Some(output) = &mut self.output else { return Ok(()) };
        output.save_pending().map_err(refused)
    }

    /// Reopens the container's log, to append to whatever files are now in the log directory.
    pub(super) fn resume_output(&mut self) -> io::Result<()> {
        let Some(output) = &mut self.output else { return Ok(()) };
        output.restore_pending()
    }

    fn start(&mut self) -> Result<(), Refusal> {
        self.require_phase("start", ContainerPhase::Created)?;
        if self.state.fenced || self.state.paused {
            return Err(Refusal::phase("start", "the container is frozen"));
        }

        let Some(gate) = self.gate.take() else { return Err(no_process("start")) };
        gate.open().inspect_err(|refusal| self.start_failed(refusal))?;
        self.state.phase = ContainerPhase::Running;
        self.state.started_at_ms = Some(unix_ms());
        self.persist_state();

        Ok(())
    }

    /// Reaps the container's init process after a failed start, and records the exit with the
    /// error.
    fn start_failed(&mut self, refusal: &Refusal) {
        log_failure(
            "failed to kill the container after a failed start",
            self.bundle.cgroup.kill_all(),
        );
        self.reap_init();
        self.record_exit((refusal.exit_code(), None), Some(refusal.to_string()));
    }

    fn signal(&mut self, signal: i32) -> Result<(), Refusal> {
        let Some(init) = &self.init else { return Err(no_process("send a signal")) };
        send_signal(init.as_fd(), signal).map_err(refused)
    }

    /// Kills the container's init process first, which takes down its PID namespace, and then any
    /// other process in its cgroup.
    fn kill_all(&mut self) -> Result<(), Refusal> {
        self.gate = None;
        // Reject the current or next CRIU hook, so that CRIU kills the processes that it has
        // restored.
        self.restore_verdict = if self.state.phase == ContainerPhase::Restoring {
            RestoreVerdict::Abort
        } else {
            RestoreVerdict::Pending
        };
        if let Some(init) = &self.init {
            match send_signal(init.as_fd(), libc::SIGKILL) {
                Err(cause) if cause.raw_os_error() != Some(libc::ESRCH) => {
                    return Err(refused(cause));
                }
                _sent_or_gone => {}
            }
        }

        self.bundle.cgroup.kill_all().map_err(refused)
    }

    fn set_lease(&mut self, until_ms: Option<u64>) -> Result<(), Refusal> {
        if until_ms.is_some_and(|until_ms| until_ms <= boot_ms()) {
            // Renewals queue up while a freeze is slow, and must not each repeat it.
            if !self.state.fenced {
                self.on_lease_expired();
            }
            return Ok(());
        }

        self.lease_timer.set_until(until_ms).map_err(refused)?;
        self.unfence().map_err(refused)
    }

    fn shutdown(&mut self) -> Result<(), Refusal> {
        match self.state.phase {
            ContainerPhase::Empty | ContainerPhase::Prepared | ContainerPhase::Exited => {
                self.shutting_down = true;
                Ok(())
            }
            ContainerPhase::Created | ContainerPhase::Running | ContainerPhase::Restoring => {
                self.require_phase("shut down", ContainerPhase::Exited)
            }
        }
    }
}

/// Builds the [`Refusal`] for a request that needs a container process when there is none.
pub(super) fn no_process(request: &str) -> Refusal {
    Refusal::phase(request, "the container has no process")
}
