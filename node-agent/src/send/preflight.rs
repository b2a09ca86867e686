//! The check before a migration or checkpoint. A *blocker* is something about the task that
//! prevents its transfer.

use std::sync::Arc;

use anyhow::Result;
use dray_migration::preflight::Blocker;
use dray_model::assignment::{Assignment, MigrationAssignment};
use dray_model::ids::InstanceId;
use dray_model::migration::MigrationParams;

use super::MigrationSource;
use super::history::MigrationHistory;
use super::task::{DumpCandidate, blocks_engine, ensure_no_blockers};
use super::throttle::lift_throttle;
use crate::instance::lift_io_limits;
use crate::machine::Machine;

/// Whether a transfer waits for transient blockers, and ends `exec` commands. Checkpoints and the
/// balancer don't.
pub(super) fn waits_for_blockers(migration: Option<&MigrationAssignment>) -> bool {
    migration.is_some_and(|migration| !migration.is_optional)
}

/// Checks that a container can be migrated or checkpointed, and prepares its dump directories.
pub(super) async fn preflight(
    source: &MigrationSource,
    id: &InstanceId,
    params: MigrationParams,
    migration: Option<&MigrationAssignment>,
) -> Result<DumpCandidate> {
    let check = Preflight {
        params,
        waits_for_blockers: waits_for_blockers(migration),
        is_checkpoint: migration.is_none(),
        history: source.history.clone(),
        assignment: source.node.assignment(),
        lowered_limit_blocker: if migration.is_some() {
            source.check_lowered_limits(id)?
        } else {
            None
        },
    };
    source.machine.blocking_for(id, move |machine, id| check.run(machine, id)).await
}

/// What [`preflight`] takes to its blocking thread.
struct Preflight {
    params: MigrationParams,
    waits_for_blockers: bool,
    is_checkpoint: bool,
    history: MigrationHistory,
    assignment: Arc<Assignment>,
    lowered_limit_blocker: Option<Blocker>,
}

impl Preflight {
    /// Inspects the task, and fails if anything blocks its transfer. Otherwise lifts its CPU
    /// throttle and its I/O limits for the pre-copy.
    fn run(self, machine: &Machine, id: &InstanceId) -> Result<DumpCandidate> {
        let params = self.params;
        let mut candidate = DumpCandidate::inspect(machine, id)?;
        candidate.set_dump_options(params);
        candidate.count_skipped_bytes(params)?;
        if self.is_checkpoint {
            // A migration pre-copies large deleted files and huge pages. A checkpoint leaves them
            // to CRIU, so count them with the *ghost files*: the deleted files whose contents
            // CRIU's images include.
            candidate.report.ghost_bytes +=
                candidate.report.deleted_bytes + candidate.report.huge_bytes;
        } else {
            candidate = candidate.for_migration(machine, &self.assignment)?;
        }

        // Clear leftovers of an earlier dump before the free space is measured.
        candidate.clear_dumps()?;
        ensure_no_blockers(&self.into_blockers(machine, id, &candidate)?)?;

        lift_throttle(machine, id)?;
        // Each round flushes the volumes. Under I/O limits that would be slow, and a flush can't be
        // canceled.
        lift_io_limits(machine, id);
        Ok(candidate)
    }

    /// Returns the blockers that make this transfer fail before it starts.
    fn into_blockers(
        self,
        machine: &Machine,
        id: &InstanceId,
        candidate: &DumpCandidate,
    ) -> Result<Vec<Blocker>> {
        let params = self.params;
        let mut blockers = candidate.blockers(machine, params)?;
        blockers.extend(self.lowered_limit_blocker);

        if self.waits_for_blockers {
            // A blocker with a timeout is transient, and pre-copy waits for it to go away.
            blockers.retain(|blocker| blocker.timeout().is_none());
        }
        if !self.is_checkpoint {
            let limit_ms = params.predicted_freeze_limit_ms();
            let too_slow = self.history.check_freeze(&id.task, &candidate.report.counts, limit_ms);
            blockers.extend(too_slow);
        }

        // Some blockers apply only to CRIU, and don't count if pre-restore may be used.
        blockers.retain(|blocker| blocks_engine(blocker, params.engine));
        Ok(blockers)
    }
}
