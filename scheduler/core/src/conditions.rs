//! Computes the conditions of workloads, tasks, nodes, volumes, migrations and checkpoints, which
//! clients show and wait for.
//!
//! Conditions are computed on every read and never written to the Raft log. Each function always
//! returns the same kinds of condition, in the same order. A message doesn't start with its own
//! object's name.

mod containers;
mod node;
mod task;
mod volume;
mod workload;

pub(crate) use containers::down_sidecar;
use dray_model::{Checkpoint, CheckpointPhase, Condition, Migration, MigrationPhase};
pub use node::{DRAINED, is_node_ready, of_contention, of_node};
pub use task::of_task;
pub use volume::of_replication;
pub use workload::{has_succeeded, next_run_ms, of_workload};

const READY: &str = "Ready";
const PROGRESSING: &str = "Progressing";
const SUCCEEDED: &str = "Succeeded";

/// Returns a migration's conditions: `Progressing`, and `Succeeded` once the task runs on the
/// target with all its memory.
pub fn of_migration(migration: &Migration) -> Vec<Condition> {
    let Migration { task, target, phase, failure, .. } = migration;
    if *phase == MigrationPhase::Aborted {
        let why = failure.as_deref().and_then(|failure| failure.lines().next()).unwrap_or_default();
        return vec![
            Condition::unmet(PROGRESSING, "Aborted", why),
            Condition::failed(SUCCEEDED, "Aborted", why),
        ];
    }

    if migration.is_finished() {
        let message = format!("{task} migrated to {target}");
        return vec![
            Condition::unmet(PROGRESSING, "Migrated", &message),
            Condition::met(SUCCEEDED, "Migrated", message),
        ];
    }

    let reason = if *phase == MigrationPhase::Requested { "Queued" } else { "Migrating" };
    let message = format!("migrating {task} to {target}");
    vec![
        Condition::met(PROGRESSING, reason, &message),
        Condition::unmet(SUCCEEDED, reason, message),
    ]
}

/// Returns a checkpoint's condition: `Ready` if it can be restored.
pub fn of_checkpoint(checkpoint: &Checkpoint) -> Vec<Condition> {
    let Checkpoint { phase, deleted, failure, node, .. } = checkpoint;
    vec![match phase {
        CheckpointPhase::Taking => {
            Condition::unmet(READY, "Taking", format!("being taken on {node}"))
        }
        CheckpointPhase::Ready if *deleted => {
            Condition::failed(READY, "Deleted", "the checkpoint was deleted")
        }
        CheckpointPhase::Ready => Condition::met(READY, "Taken", ""),
        CheckpointPhase::Failed => {
            Condition::failed(READY, "Failed", failure.clone().unwrap_or_default())
        }
    }]
}
