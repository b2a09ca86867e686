//! Chooses and starts the engine with which an outgoing transfer begins, and decides whether CRIU
//! may take over from pre-restore.

use anyhow::{Context as _, Result};
use dray_migration::dirty::{DirtyPageTracker, DirtyTracking};
use dray_model::migration::MigrationParams;
use dray_model::spec::MigrationEngine;
use dray_prerestore::Unsupported;

use super::engine::{CriuEngine, Engine, EngineChoice, Fallback, is_plain_precopy};
use super::memory::MemorySender;
use super::outgoing::OutgoingTransfer;
use super::pre_restore::PreRestoreSender;
use crate::transfer::PageStreamWriter;

impl OutgoingTransfer<'_> {
    /// Chooses pre-restore if the task and the parameters allow it, and otherwise CRIU. Fails if
    /// pre-restore is impossible, and CRIU is forbidden or blocked.
    pub(super) fn choose_engine(&self) -> Result<Engine> {
        let params = self.request.params;
        let memory = dirty_tracking(params).map(|tracking| self.memory_sender(tracking));
        let criu = CriuEngine { memory, ..CriuEngine::default() };

        let is_plain_migration = self.request.migration.is_some() && is_plain_precopy(params);
        let machine = &self.source.machine;
        match EngineChoice::new(machine, &self.candidate, params.engine, is_plain_migration) {
            EngineChoice::Criu => Ok(Engine::Criu(criu)),
            EngineChoice::Unsupported(cause) => self.fallback(criu).switch_to_criu(&cause),
            EngineChoice::PreRestore(source) => {
                self.start_pre_restore(*source, self.fallback(criu))
            }
        }
    }

    /// Connects a pre-restore to the target. Uses the `fallback` instead if that fails, or if the
    /// task's last pre-restore was aborted.
    fn start_pre_restore(
        &self,
        mut pre_restore: dray_prerestore::Source,
        mut fallback: Fallback,
    ) -> Result<Engine> {
        // Some failures of a pre-restore come too late to fall back to CRIU, and abort the
        // migration. So that this attempt doesn't fail in the same way, use CRIU if it can migrate
        // the task.
        let has_aborted_before = self.source.aborted_pre_restores.take(self.id).is_some();
        if has_aborted_before && matches!(fallback, Fallback::Criu(_)) {
            let cause = dray_prerestore::Error::from(Unsupported::Aborted);
            return fallback.switch_to_criu(&cause.into());
        }

        // The task's vDSO needn't be replaced if the target's is identical, so give pre-restore the
        // target's to compare. Tests that have only one kernel use the failpoint to hide it,
        // which makes them exercise the replacement.
        if self.source.machine.failpoint_blocking("source-comparing-vdso").is_ok() {
            pre_restore.set_target_vdso(&self.stream.target_vdso);
        }

        let migration = self.request.migration.as_ref().context("a checkpoint has no target")?;
        let outbox = self.stream.outbox.clone();
        match PageStreamWriter::open(&self.source.machine.credentials, migration, &outbox) {
            Ok(pages) => {
                let sender = PreRestoreSender::new(pre_restore, outbox, pages);
                Ok(Engine::pre_restore(sender, fallback))
            }
            Err(cause) => fallback.switch_to_criu(&cause),
        }
    }

    /// Decides whether `criu` may take over if pre-restore can't migrate the task.
    fn fallback(&self, criu: CriuEngine) -> Fallback {
        let params = self.request.params;
        if params.engine == MigrationEngine::PreRestore {
            return Fallback::Forbidden;
        }

        let report = &self.candidate.report;
        let limit_ms = params.predicted_freeze_limit_ms();
        let too_slow = self.source.history.check_freeze(&self.id.task, &report.counts, limit_ms);
        match report.blockers.iter().chain(&too_slow).find(|blocker| blocker.timeout().is_none()) {
            Some(blocker) => Fallback::Blocked(blocker.clone()),
            None => Fallback::Criu(criu),
        }
    }

    /// Tracks the dirty pages of every container of the task.
    fn memory_sender(&self, dirty_tracking: DirtyTracking) -> MemorySender {
        let trackers = self.candidate.with_sidecars().map(|container| {
            let tracker = DirtyPageTracker::new(dirty_tracking, container.spec.freezer.clone());
            let tracker = if self.request.migration.is_some() {
                tracker.with_files(container.mount_points())
            } else {
                tracker
            };
            (container.member.number, tracker)
        });
        MemorySender::new(trackers.collect(), self.stream.outbox.clone())
    }
}

/// Selects the dirty page tracking method, or `None` if the CRIU images contain all memory. The
/// migration parameters only determine whether memory is sent as pages; the source picks the
/// tracking method itself.
fn dirty_tracking(params: MigrationParams) -> Option<DirtyTracking> {
    use dray_model::migration::DirtyTracking as ModelTracking;
    match params.dirty_tracking {
        ModelTracking::WriteProtect | ModelTracking::SoftDirty => Some(DirtyTracking::detect()),
        ModelTracking::None => None,
    }
}
