//! The summary of the cluster, and what it follows from.

use std::collections::BTreeMap;

use dray_proto::v1::{Cluster, SchedulerStatus, StatusLevel, StatusSummary};

/// Sums up the cluster. It is `Ready` if it has a leader, isn't on hold, and all schedulers and
/// nodes are available.
pub fn of(status: &Cluster) -> StatusSummary {
    let mut problems = Vec::new();
    for scheduler in status.schedulers.iter().filter(|one| !is_member(status, one)) {
        let problem = if scheduler.reachable { "is not a member" } else { "is unreachable" };
        problems.push(format!("scheduler {} {problem}", scheduler.id));
    }

    let (word, level) = if status.hold.is_some() {
        problems.push("the cluster is on hold, and refuses changes".into());
        ("OnHold", StatusLevel::Critical)
    } else if !has_leader(status) {
        problems.push("there is no leader, so nothing can change".into());
        ("NoLeader", StatusLevel::Critical)
    } else {
        problems.extend(node_problems(status));
        if problems.is_empty() {
            ("Ready", StatusLevel::Ok)
        } else {
            ("Degraded", StatusLevel::Warning)
        }
    };

    StatusSummary { message: problems.join("; "), ..super::new(word, level) }
}

fn node_problems(status: &Cluster) -> Vec<String> {
    let mut problems = Vec::new();
    if let Some(nodes) = status.nodes.filter(|nodes| nodes.ready < nodes.all) {
        problems.push(format!("{} of {} nodes ready", nodes.ready, nodes.all));
    }

    let refused = refused_nodes(status).len();
    if refused > 0 {
        problems.push(format!("nodes that the schedulers reject: {refused}"));
    }

    problems
}

/// Returns the cluster ID of the responding scheduler or, if it has no data, of the first other
/// scheduler that has one.
pub fn cluster_id(status: &Cluster) -> &str {
    let others = status.schedulers.iter().map(|one| &one.cluster_id);
    std::iter::once(&status.cluster_id)
        .chain(others)
        .find(|id| !id.is_empty())
        .map_or("", String::as_str)
}

/// Whether a scheduler responds, and belongs to the cluster.
pub fn is_member(status: &Cluster, scheduler: &SchedulerStatus) -> bool {
    scheduler.reachable
        && !scheduler.cluster_id.is_empty()
        && scheduler.cluster_id == cluster_id(status)
}

/// Returns the nodes that schedulers refuse to serve, with reasons. If the cluster has a leader,
/// schedulers that don't belong to the cluster are ignored.
pub fn refused_nodes(status: &Cluster) -> BTreeMap<&str, &str> {
    let schedulers =
        status.schedulers.iter().filter(|one| is_member(status, one) || !has_leader(status));
    schedulers.flat_map(|one| &one.refused_nodes).map(|(node, why)| (&**node, &**why)).collect()
}

/// Whether the responding scheduler can reach a quorum of the cluster's schedulers.
pub fn has_quorum(status: &Cluster) -> bool {
    let voters = || status.schedulers.iter().filter(|one| !one.learner);
    2 * voters().filter(|one| is_member(status, one)).count() > voters().count()
}

/// Whether the cluster has both a leader and a quorum.
pub fn has_leader(status: &Cluster) -> bool {
    has_quorum(status) && status.schedulers.iter().any(|one| one.leader && is_member(status, one))
}

#[cfg(test)]
mod tests {
    use dray_proto::v1::{ClusterHold, ReadyCount};

    use super::*;
    use crate::summary::spelled;

    /// Builds a cluster of three schedulers and three nodes. The first scheduler claims to lead.
    fn cluster(reachable: u64, ready: u32) -> Cluster {
        let scheduler = |id| SchedulerStatus {
            id,
            leader: id == 1,
            reachable: id <= reachable,
            cluster_id: "c".into(),
            ..Default::default()
        };
        Cluster {
            schedulers: (1..=3).map(scheduler).collect(),
            nodes: Some(ReadyCount { ready, all: 3 }),
            ..Default::default()
        }
    }

    #[test]
    fn cluster_is_ready_only_with_all_its_machines() {
        let on_hold = Cluster { hold: Some(ClusterHold::default()), ..cluster(3, 3) };
        for (cluster, expected, message) in [
            (cluster(3, 3), "Ok Ready", ""),
            (cluster(3, 1), "Warning Degraded", "1 of 3 nodes ready"),
            (cluster(2, 3), "Warning Degraded", "scheduler 3 is unreachable"),
            (cluster(1, 3), "Critical NoLeader", "there is no leader, so nothing can change"),
            (on_hold, "Critical OnHold", "the cluster is on hold, and refuses changes"),
        ] {
            let summary = of(&cluster);
            assert_eq!(spelled(&summary), expected);
            assert!(summary.message.ends_with(message), "{}", summary.message);
        }
    }
}
