//! Deletes the volumes that the cluster has discarded, and reports their deletion to the leader.
//!
//! This module also looks after *bases*. A base is an outdated copy of a volume, which is kept only
//! to shorten a later transfer.

use std::collections::BTreeSet;
use std::time::Duration;

use dray_model::VolumeDir;
use dray_model::assignment::{Assignment, VolumeAction};

use super::VolumeService;
use crate::handle::{NodeHandle, publish};
use crate::instance::{discard, local_volume};
use crate::machine::Machine;

/// Delay before retrying a failed volume deletion. The volume is usually busy only briefly, and the
/// scheduler already counts its space as free.
const DISCARD_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The outcome of one pass over the discarded volumes.
#[derive(Default)]
struct Deletions {
    gone: BTreeSet<VolumeDir>,
    has_failures: bool,
}

/// Deletes the volumes that the scheduler tells this node to delete, and marks unused bases so that
/// they are never mounted. Makes one pass for each new assignment, and repeats a pass in which
/// something failed. Runs until the agent exits.
pub(super) async fn run(VolumeService { machine, node, discarded, .. }: &VolumeService) {
    let mut assignment_updates = node.watch_assignment();
    let mut previous = node.assignment();
    loop {
        let assigned = assignment_updates.borrow_and_update().clone();
        // A cluster that is restored from a backup forgets its bases without discarding them. Such
        // a base is in the previous assignment, but missing from this one.
        remove_forgotten_bases(machine, &previous, &assigned).await;
        previous = assigned.clone();

        let Deletions { gone, has_failures } = delete_discarded(machine, &assigned).await;
        // The session reports these to the leader.
        publish(discarded, gone);

        let has_marked_all = mark_unused_bases(machine, node, &assigned).await;
        let needs_retry = has_failures || !has_marked_all;

        tokio::select! {
            // Cancel-safe: if the timer fires first, the next call still sees the change.
            changed = assignment_updates.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(DISCARD_RETRY_DELAY), if needs_retry => {}
        }
    }
}

/// Deletes the volumes that an assignment discards.
async fn delete_discarded(machine: &Machine, assigned: &Assignment) -> Deletions {
    let mut deletions = Deletions::default();
    // Delete volumes only on an assignment from a leader. Generation 0 is the persisted assignment,
    // which may be stale.
    if assigned.generation == 0 {
        return deletions;
    }

    for (dir, action) in &assigned.volumes {
        if *action != VolumeAction::Discard {
            continue;
        }

        let name = dir.clone();
        match machine.blocking(move |machine| discard(machine, &name)).await {
            Ok(()) => {
                deletions.gone.insert(dir.clone());
            }
            Err(error) => {
                tracing::debug!(volume = %dir, "failed to remove volume: {error:#}");
                deletions.has_failures = true;
            }
        }
    }
    deletions
}

/// Marks the unused bases as incomplete, and returns whether that has succeeded for all. A base is
/// outdated, so it must never be mounted as it is.
async fn mark_unused_bases(machine: &Machine, node: &NodeHandle, assigned: &Assignment) -> bool {
    let mut has_marked_all = true;
    for dir in assigned.volumes.keys().filter(|dir| is_unused_base(assigned, dir)) {
        let node = node.clone();
        let dir = dir.clone();
        let marked = machine.blocking(move |machine| mark_incomplete(machine, &node, &dir)).await;
        has_marked_all &= marked.is_ok();
    }
    has_marked_all
}

fn is_unused_base(assignment: &Assignment, dir: &VolumeDir) -> bool {
    assignment.generation > 0
        && assignment.volumes.get(dir) == Some(&VolumeAction::Base)
        && !assignment.migrates_into(dir)
}

/// Keeps a former primary or replica from ever being mounted as it is. Fails while it still is.
fn mark_incomplete(machine: &Machine, node: &NodeHandle, dir: &VolumeDir) -> anyhow::Result<()> {
    let local = local_volume(machine, dir);
    anyhow::ensure!(!local.is_mounted(), "the volume is still mounted");
    if local.exists() {
        let mut base = local.open_replica(machine, 0)?;
        if is_unused_base(&node.assignment(), dir) {
            base.forget_snapshot()?;
        }
    }
    Ok(())
}

/// Removes each base that `before` lists and `now` doesn't, if it has no complete image. A cluster
/// that was restored from a backup has forgotten its bases, and nobody would find such a one again.
async fn remove_forgotten_bases(machine: &Machine, before: &Assignment, now: &Assignment) {
    for (dir, action) in &before.volumes {
        if *action == VolumeAction::Base
            && !now.volumes.contains_key(dir)
            && matches!(local_volume(machine, dir).image().try_exists(), Ok(false))
        {
            let name = dir.clone();
            if let Err(error) = machine.blocking(move |machine| discard(machine, &name)).await {
                tracing::debug!(volume = %dir, "failed to remove base: {error:#}");
            }
        }
    }
}
