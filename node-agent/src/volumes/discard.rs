//! Deletes the volumes that the cluster has discarded, and reports their deletion to the leader.

use super::VolumeService;
use crate::handle::publish;
use crate::instance::discard;
use dray_model::assignment::VolumeAction;
use std::collections::BTreeSet;
use std::time::Duration;

/// Delay before retrying a failed volume deletion.
const DISCARD_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Deletes the volumes that the scheduler tells this node to delete. Runs until the agent exits.
pub(super) async fn run(VolumeService { machine, node, discarded, .. }: &VolumeService) {
    let mut assignment = node.watch_assignment();
    loop {
        let assigned = assignment.borrow_and_update().clone();
        let (mut gone, mut missed) = (BTreeSet::new(), false);
        // Delete volumes only on an assignment from a leader: the persisted assignment may be stale.
        let orders = assigned.volumes.iter().filter(|_| assigned.generation > 0);
        for (dir, _) in orders.filter(|(_, action)| **action == VolumeAction::Discard) {
            let name = dir.clone();
            match machine.blocking(move |machine| discard(machine, &name)).await {
                Ok(()) => drop(gone.insert(dir.clone())),
                Err(error) => {
                    tracing::debug!(volume = %dir, "failed to remove volume: {error:#}");
                    missed = true;
                }
            }
        }
        publish(discarded, gone);
        tokio::select! {
            // Cancel-safe: if the timer fires first, the next call still sees the change.
            changed = assignment.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(DISCARD_RETRY_DELAY), if missed => {}
        }
    }
}
