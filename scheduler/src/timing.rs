//! A startup check that all schedulers use the same lease settings.
//!
//! A leader reschedules a lost node's tasks after its own `loss_ms`. If the previous leader granted longer
//! leases, the node would still be running them, and each task would run twice.

use crate::cluster::{Voter, fetch_status};
use anyhow::{Result, bail};
use dray_proto::internal::VoterStatus;
use futures::future::join_all;
use scheduler_core::liveness::HeartbeatTiming;
use std::collections::BTreeMap;

/// Compares this scheduler's lease settings with those of all reachable schedulers.
///
/// # Errors
/// Fails if `lease_ms` or `loss_ms` differs on another scheduler.
pub async fn check(voters: &BTreeMap<u64, Voter>, own: HeartbeatTiming) -> Result<()> {
    let requests = voters.values().filter_map(|voter| voter.channel.as_ref()).map(fetch_status);
    match join_all(requests).await.iter().flatten().find_map(|other| difference(own, other)) {
        Some(difference) => bail!(difference),
        None => Ok(()),
    }
}

fn difference(own: HeartbeatTiming, other: &VoterStatus) -> Option<String> {
    let VoterStatus { id, lease_ms, loss_ms, .. } = *other;
    ((lease_ms, loss_ms) != (own.lease_ms, own.loss_ms)).then(|| {
        format!(
            "scheduler {id} runs with lease_ms = {lease_ms} and loss_ms = {loss_ms}, but this scheduler has {} and {}, so tasks of a \
            lost node could run twice; use the same [timing] on all schedulers. To change it, stop all schedulers, wait for the \
            longer lease_ms, and start them again",
            own.lease_ms, own.loss_ms
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mismatch_names_the_other_scheduler() {
        let own = HeartbeatTiming::default();
        let other = |lease_ms, loss_ms| VoterStatus { id: 2, lease_ms, loss_ms, ..VoterStatus::default() };
        assert_eq!(difference(own, &other(own.lease_ms, own.loss_ms)), None);
        for (lease_ms, loss_ms) in [(own.lease_ms + 1, own.loss_ms), (own.lease_ms, own.loss_ms + 1)] {
            let message = difference(own, &other(lease_ms, loss_ms)).unwrap();
            assert!(
                message.starts_with(&format!("scheduler 2 runs with lease_ms = {lease_ms}")),
                "{message}"
            );
        }
    }
}
