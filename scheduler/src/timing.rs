//! All schedulers must count alike how long a node may run its tasks.
//!
//! A leader has a lost node's tasks started elsewhere after its own `loss_ms`. If the leader before it has granted longer leases, the
//! node still runs them, and there are two of each.

use crate::cluster::{Voter, ask_status};
use anyhow::{Result, bail};
use dray_proto::v1::SchedulerStatus;
use futures::future::join_all;
use scheduler_core::liveness::Timing;
use std::collections::BTreeMap;

/// Asks the other schedulers that run.
///
/// # Errors
/// One of them counts differently. It is named, and what to do.
pub async fn check(voters: &BTreeMap<u64, Voter>, own: Timing) -> Result<()> {
    let asked = voters.values().filter_map(|voter| voter.channel.as_ref()).map(ask_status);
    match join_all(asked).await.iter().flatten().find_map(|other| difference(own, other)) {
        Some(difference) => bail!(difference),
        None => Ok(()),
    }
}

fn difference(own: Timing, other: &SchedulerStatus) -> Option<String> {
    let SchedulerStatus { id, lease_ms, loss_ms, .. } = *other;
    ((lease_ms, loss_ms) != (own.lease_ms, own.loss_ms)).then(|| {
        format!(
            "scheduler {id} runs with lease_ms = {lease_ms} and loss_ms = {loss_ms}, and this one would with {} and {}: tasks of a \
             lost node could run twice; give all schedulers the same [timing]. To change it, stop all of them, wait for the \
             longer lease_ms, and start them",
            own.lease_ms, own.loss_ms
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_counts_differently_is_named() {
        let own = Timing::default();
        let other =
            |lease_ms, loss_ms| SchedulerStatus { id: 2, lease_ms, loss_ms, ..SchedulerStatus::default() };
        assert_eq!(difference(own, &other(own.lease_ms, own.loss_ms)), None);
        for (lease_ms, loss_ms) in [(own.lease_ms + 1, own.loss_ms), (own.lease_ms, own.loss_ms + 1)] {
            let said = difference(own, &other(lease_ms, loss_ms)).unwrap();
            assert!(said.starts_with(&format!("scheduler 2 runs with lease_ms = {lease_ms}")), "{said}");
        }
    }
}
