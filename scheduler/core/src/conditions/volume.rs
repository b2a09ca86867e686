//! The condition of a volume's replication.

use dray_model::{Condition, NodeName, Volume};

use crate::state::State;
use crate::volume_replication::VolumeGroup;

const REPLICATED: &str = "Replicated";

/// Returns whether a volume's replica is kept up to date, or `None` if the volume isn't replicated.
pub fn of_replication(state: &State, volume: &Volume) -> Option<Condition> {
    let group = VolumeGroup::of(state, volume);
    let is_wanted = group.policy().is_some();
    if !is_wanted && volume.replicas().next().is_none() && volume.replication_error.is_none() {
        return None;
    }

    // A node that doesn't respond reports no error, so the recorded one says nothing about it.
    let replica = volume.replica.as_ref();
    let stopped = stopped_by(state, &volume.node, "volume")
        .or_else(|| stopped_by(state, &replica?.node, "replica"));
    if stopped.is_some() {
        return stopped;
    }

    let current = replica.filter(|replica| replica.at_ms.is_some());
    Some(match (&volume.replication_error, current) {
        (Some(error), _) if group.complete_replica().is_none() => {
            Condition::failed(REPLICATED, "Failing", error)
        }
        (Some(error), _) => Condition::unmet(REPLICATED, "Failing", error),
        (None, None) => Condition::unmet(REPLICATED, "Initializing", ""),
        (None, Some(replica)) if replica.in_sync => Condition::met(REPLICATED, "InSync", ""),
        (None, Some(_)) if is_wanted || group.must_leave() => {
            Condition::met(REPLICATED, "Replicating", "")
        }
        (None, Some(_)) => {
            Condition::unmet(REPLICATED, "Stopped", "no workload asks for a replica")
        }
    })
}

/// Returns the condition if the node with one of the two copies doesn't respond.
fn stopped_by(state: &State, node: &NodeName, copy: &str) -> Option<Condition> {
    let message = |liveness| format!("{node}, which stores the {copy}, is {liveness}");
    match state.node(node).filter(|node| node.is_ready()) {
        None => Some(Condition::failed(REPLICATED, "Stopped", message("lost"))),
        Some(node) if node.silent => {
            Some(Condition::unmet(REPLICATED, "Stopped", message("silent")))
        }
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use dray_model::volume::VolumeDir;
    use dray_model::{Liveness, VolumeReplica};

    use super::*;
    use crate::testing::cluster;

    /// Builds a volume on `node-1` whose replica on `node-2` is in sync.
    fn replicated() -> Volume {
        let dir: VolumeDir = "db-0.data.1@1".parse().unwrap();
        let node = "node-2".parse().unwrap();
        let replica = VolumeReplica { node, dir: dir.clone(), at_ms: Some(1), in_sync: true };
        let volume =
            Volume::new("db-0/data".parse().unwrap(), "node-1".parse().unwrap(), dir, 1, 1);
        Volume { replica: Some(replica), ..volume }
    }

    #[test]
    fn replication_stops_with_either_node() {
        for (node, liveness, silent, expected) in [
            ("node-3", Liveness::Lost, false, "InSync: "),
            ("node-1", Liveness::Lost, false, "Stopped: node-1, which stores the volume, is lost"),
            ("node-2", Liveness::Lost, false, "Stopped: node-2, which stores the replica, is lost"),
            (
                "node-1",
                Liveness::Ready,
                true,
                "Stopped: node-1, which stores the volume, is silent",
            ),
        ] {
            let mut state = cluster(3);
            state.put_volume(replicated());
            state.edit_node(&node.parse().unwrap(), |node| {
                node.liveness = liveness;
                node.silent = silent;
            });

            let condition = of_replication(&state, &replicated()).unwrap();
            assert_eq!(format!("{}: {}", condition.reason, condition.message), expected);
            assert_eq!(condition.status, node == "node-3");
        }
    }
}
