//! Handles migrations that time out or whose source node is lost.

use std::time::Duration;

use dray_model::{Liveness, Migration, MigrationPhase};

use super::{Plan, PlannerConfig};
use crate::command::Op;
use crate::migration_group::{self, may_be_extended, may_be_forced};
use crate::state::State;

/// How long a migration's target node has, after the source node is lost, to report that it
/// received all data. Time for a target that has all data to reconnect to the leader, but the task
/// is down meanwhile.
const SOURCE_LOST_MAX_MS: u64 = 20_000;
/// How often a migration's progress is written to the Raft log. A judgment: a tenth of the default
/// stall timeout, and one log entry per migration each time.
const EXTENSION_INTERVAL_MS: u64 = 60_000;
/// Later pre-copy rounds are no progress: the task changes its data about as fast as it is sent.
/// With more, a migration that can't converge would put off its stall timeout for longer.
const PROGRESSING_ROUNDS_MAX: u32 = 8;

/// Forces completion of, or aborts, each migration that is past its deadline, and aborts those
/// whose source node is lost. Migrations that are already committed or aborted have no deadline,
/// because it is settled which node owns their task.
pub(super) fn plan_timeouts(state: &State, now_ms: u64, config: &PlannerConfig, plan: &mut Plan) {
    // The migrations of a group are committed or aborted together, so each group gets at most one
    // command. A migration without a group is its own only member.
    for members in migration_group::undecided(state) {
        if let Some(orphaned) = members.iter().find(|m| is_source_lost_too_long(state, m, now_ms)) {
            let op =
                Op::AbortMigration { id: orphaned.id, failure: failure_message(state, orphaned) };
            plan.push(op, "the source node has been lost for too long");
            continue;
        }

        // Progress restarts the timeout, so it is looked at before the deadline.
        if let Some(op) =
            members.iter().find_map(|member| extension_for_progress(state, member, now_ms, config))
        {
            plan.push(op, "the migration is making progress");
            continue;
        }

        let late =
            members.iter().find(|m| m.deadline_ms.is_some_and(|deadline_ms| deadline_ms <= now_ms));
        let Some(late) = late else { continue };

        if may_be_forced(state, members.iter().copied()) {
            let op = Op::ForceMigration { id: late.id };
            plan.push(op, "deadline exceeded; the migration policy forces completion");
        } else {
            let failure = failure_message(state, late);
            plan.push(Op::AbortMigration { id: late.id, failure }, "deadline exceeded");
        }
    }
}

fn extension_for_progress(
    state: &State,
    migration: &Migration,
    now_ms: u64,
    config: &PlannerConfig,
) -> Option<Op> {
    let status = config.transfers.get(&migration.id)?;
    let progress_bytes = status.sent.total().saturating_add(status.compared_bytes);
    let has_progressed =
        status.round <= PROGRESSING_ROUNDS_MAX && progress_bytes > migration.progress_bytes;
    let extended_ms = migration.deadline_ms?.saturating_sub(migration.params.timeout_ms);

    (has_progressed
        && now_ms >= extended_ms + EXTENSION_INTERVAL_MS
        && may_be_extended(state, migration))
    .then_some(Op::ExtendMigration { id: migration.id, progress_bytes })
}

/// Whether a migration's source has been lost for too long. The source may have sent all data
/// without notifying the leader, so the target gets a grace period to report that.
fn is_source_lost_too_long(state: &State, migration: &Migration, now_ms: u64) -> bool {
    let lost = state.node(&migration.source).filter(|node| node.liveness == Liveness::Lost);
    lost.is_some_and(|node| now_ms.saturating_sub(node.since_ms) >= SOURCE_LOST_MAX_MS)
}

/// Builds the failure message of a timed-out migration: which phase wasn't reached and, if known,
/// why.
fn failure_message(state: &State, migration: &Migration) -> String {
    let Migration { source, target, params, phase, .. } = migration;
    let format_ms = |ms| humantime::format_duration(Duration::from_millis(ms));
    let timeout = format_ms(params.timeout_ms);
    let freeze_timeout = format_ms(params.freeze_timeout_ms(migration.forced));

    if !state.is_ready(source) {
        return format!(
            "source {source} was lost before {target} received all data (phase {phase:?})"
        );
    }

    if migration.forced && *phase < MigrationPhase::Frozen {
        let forced_timeout = format_ms(params.forced_timeout_ms());
        return format!(
            "timed out: not frozen within {forced_timeout} of being forced (phase {phase:?})"
        );
    }

    match phase {
        MigrationPhase::Frozen | MigrationPhase::Restored if params.max_downtime_ms.is_some() => {
            format!(
                "timed out: the freeze exceeded the maxDowntime of {freeze_timeout} \
                 (phase {phase:?})"
            )
        }
        MigrationPhase::Frozen | MigrationPhase::Restored => {
            format!(
                "timed out: not committed within {freeze_timeout} of the freeze (phase {phase:?})"
            )
        }
        MigrationPhase::PreCopy if params.is_stall_timeout => format!(
            "timed out: pre-copy made no progress for {timeout}; check the disks of {source} and \
             {target}, or try a larger downtimeBudget, onTimeout: force, or a time of lower load"
        ),
        MigrationPhase::PreCopy => format!(
            "timed out: pre-copy did not converge within {timeout}, and {source} did not report \
             the remaining data; try a longer timeout, a larger downtimeBudget, onTimeout: force, \
             or a time of lower load"
        ),
        MigrationPhase::Converged => {
            format!(
                "timed out: not frozen within {timeout} while waiting for the rest of its \
                 migration group"
            )
        }
        MigrationPhase::Requested
        | MigrationPhase::Reserved
        | MigrationPhase::Prepared
        | MigrationPhase::Committed
        | MigrationPhase::Resumed
        | MigrationPhase::Filled
        | MigrationPhase::Cleaned
        | MigrationPhase::Aborted => {
            format!("timed out: not frozen within {timeout} (phase {phase:?})")
        }
    }
}
