//! Reports the replicas that aren't on this node's disk, so that no failover relies on them.

use std::time::Duration;

use dray_model::VolumeDir;
use dray_model::assignment::ReplicationOutcome;

use super::VolumeService;
use crate::instance::local_volume;

/// A judgment: it trades the work of an idle node for how soon a missing volume is reported.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until the agent exits.
pub(super) async fn run(volumes: &VolumeService) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;

        for (dir, action) in &volumes.node.assignment().volumes {
            if action.is_replica() {
                check(volumes, dir).await;
            }
        }
    }
}

/// Reports the replica in `dir` as missing if it has no image, and withdraws that report once it
/// has one.
async fn check(volumes: &VolumeService, dir: &VolumeDir) {
    let reported = volumes.replicated.borrow().get(dir).cloned();
    let image = local_volume(&volumes.machine, dir).image();
    let Ok(exists) = tokio::fs::try_exists(image).await else { return };
    // The usual case: the image exists, and there is no report to withdraw.
    if exists && reported != Some(ReplicationOutcome::Missing) {
        return;
    }

    volumes.replicated.send_modify(|outcomes| {
        if outcomes.get(dir) != reported.as_ref() {
            // A snapshot was stored while the disk was being checked, so `exists` is outdated.
            return;
        }

        if exists {
            outcomes.remove(dir);
        } else {
            outcomes.insert(dir.clone(), ReplicationOutcome::Missing);
        }
    });
}
