//! The shim's part in a pre-restore. It creates a blank init, from which the agent builds the
//! container's processes, and holds those once they are complete.

use std::os::fd::OwnedFd;

use dray_migration::chain;
use dray_migration::locks::HeldLock;

use super::staging::attach;
use crate::init::InitProgram;
use crate::protocol::{Refusal, refused};
use crate::shim::create::create;
use crate::shim::requests::no_process;
use crate::shim::{RestoreVerdict, Shim};
use crate::state::{ContainerPhase, ProcessId, RestoreHook};

impl Shim {
    pub(in crate::shim) fn create_blank(&mut self, mounts: &[OwnedFd]) -> Result<(), Refusal> {
        let (Some(restore), None) = (&self.pending_restore, &self.init) else {
            return Err(Refusal::phase("begin a pre-restore", "no restore is waiting"));
        };

        // The agent has mounted these since the shim got its own mount namespace.
        for (mount, filesystem) in mounts.iter().zip(self.bundle.filesystems()) {
            attach(mount, &filesystem.mount)?;
        }

        let main = self.find_main().map_err(refused)?;
        let blank = create(&self.bundle, main.as_ref(), &restore.ends, InitProgram::Blank)?;
        self.state.init = ProcessId::of(blank.pid);
        self.init = Some(blank.pidfd);
        self.persist_state();
        blank.gate.open()
    }

    pub(in crate::shim) fn discard_blank(&mut self) -> Result<(), Refusal> {
        self.require_phase("discard a pre-restore", ContainerPhase::Prepared)?;

        // CRIU restores the task in the same cgroup.
        self.bundle.cgroup.kill_each().map_err(refused)?;
        self.reap_init();
        self.state.init = None;
        self.persist_state();
        Ok(())
    }

    /// The event loop calls [`Self::hold_pre_restored`] after replying to this request.
    pub(in crate::shim) fn adopt_pre_restored(
        &mut self,
        locks: Vec<HeldLock>,
    ) -> Result<(), Refusal> {
        self.require_phase("complete a pre-restore", ContainerPhase::Prepared)?;
        if self.init.is_none() {
            return Err(no_process("complete a pre-restore"));
        }

        self.resume_output().map_err(refused)?;
        self.defer_locks(locks);
        self.restore_verdict = RestoreVerdict::Pending;
        self.state.phase = ContainerPhase::Restoring;
        Ok(())
    }

    /// Waits for the commit.
    pub(super) fn hold_pre_restored(&mut self) {
        self.restorer_pidfd = self.init.take();
        let verdict = self.await_hook_reply(RestoreHook::PostRestore);
        let init = self.restorer_pidfd.take();

        if let Err(refusal) = verdict {
            return self.restore_failed(chain(&refusal));
        }
        if let Err(error) = self.bundle.cgroup.thaw() {
            return self.restore_failed(chain(&error));
        }

        self.init = init;
        self.on_resumed(self.state.init.map_or(0, |init| init.pid));
    }
}
