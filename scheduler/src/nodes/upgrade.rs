//! Raises the cluster version once all schedulers and agents support the next one.
//!
//! The leader queries the schedulers for their versions, and learns the agents' versions from their
//! sessions. An unreachable scheduler, or a ready node that hasn't reattached, blocks the upgrade.

use std::ops::RangeInclusive;
use std::time::Duration;

use dray_model::NodeName;
use dray_proto::status::Reason;
use dray_scheduler_core::{ClusterVersion, Op, State};
use tokio::time::sleep;
use tonic::Status;

use crate::cluster::{Cluster, upgrade_blocker};
use crate::nodes::session_registry::SessionRegistry;

/// Interval between checks whether the cluster version can be raised. The check is cheap, and an
/// upgrade ends up to this late.
const UPGRADE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The range of agent protocol versions that an agent supports.
pub type ProtocolRange = RangeInclusive<u32>;

/// Returns the agent protocol version for a cluster version. The two numbers increase together.
fn agent_protocol(cluster_version: ClusterVersion) -> u32 {
    cluster_version.number()
}

/// Checks that an agent supports the cluster's agent protocol version.
///
/// # Errors
/// Fails if the agent is too old or too new. The message names both versions.
pub fn check_agent(
    node: &NodeName,
    supported: &ProtocolRange,
    cluster_version: ClusterVersion,
) -> Result<(), Status> {
    let needed = agent_protocol(cluster_version);
    let (age, nearest) = match needed {
        _ if supported.contains(&needed) => return Ok(()),
        _ if needed > *supported.end() => ("old", supported.end()),
        _ => ("new", supported.start()),
    };

    let message = format!(
        "the agent on {node} is too {age} for this cluster: it supports version {nearest} of the \
         agent protocol, but the cluster uses version {needed}; install the same release as the \
         schedulers. The node's containers keep running"
    );
    Err(Reason::AgentVersion.status(message))
}

/// Raises the cluster version whenever this scheduler is the Raft leader and all schedulers and
/// node agents support the next one. Returns when this scheduler's Raft replica stops.
pub async fn run(cluster: Cluster, sessions: SessionRegistry) {
    let mut raft_status = cluster.handle().subscribe_status();
    while raft_status.wait_for(|raft_status| raft_status.is_leader).await.is_ok() {
        // A proposal fails if the state or the leader has changed. The next iteration checks again.
        if let Some(to) = next_cluster_version(&cluster, &sessions).await
            && cluster.propose_as_leader(Op::RaiseClusterVersion { to }).await.is_ok()
        {
            tracing::info!(cluster_version = %to, "raised the cluster version");
        }
        sleep(UPGRADE_CHECK_INTERVAL).await;
    }
}

/// Returns the next cluster version if all schedulers and agents support it.
async fn next_cluster_version(
    cluster: &Cluster,
    sessions: &SessionRegistry,
) -> Option<ClusterVersion> {
    let next = cluster.handle().view(State::cluster_version).next();
    let protocol = agent_protocol(next);
    let is_known_here = upgrade_blocker(&cluster.local_status(), next).is_none();
    if !is_known_here || !cluster.handle().view(|state| sessions.all_support(state, protocol)) {
        return None;
    }

    let schedulers = cluster.statuses().await;
    schedulers.iter().all(|one| upgrade_blocker(one, next).is_none()).then_some(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incompatible_agent_error_names_both_versions() {
        let check = |speaks, cluster_version| {
            let checked = check_agent(&"node-1".parse().unwrap(), &speaks, cluster_version);
            checked.err().map(|refused| refused.message().to_owned()).unwrap_or_default()
        };

        assert_eq!(
            check(1..=1, ClusterVersion::FIRST)
                + &check(1..=2, ClusterVersion::FIRST)
                + &check(1..=2, ClusterVersion::V2),
            ""
        );

        let old = check(1..=1, ClusterVersion::V2);
        assert!(
            old.contains("too old") && old.contains("version 1 of") && old.contains("version 2;"),
            "{old}"
        );

        let new = check(2..=3, ClusterVersion::FIRST);
        assert!(
            new.contains("too new") && new.contains("version 2 of") && new.contains("version 1;"),
            "{new}"
        );
    }
}
