//! Puts a cluster whose Raft log has lost entries on hold: all changes are refused until an operator resumes
//! it. See [`crate::admission`].

use super::abort::abort_where;
use super::{stale, users};
use crate::command::Op;
use crate::outcome::OpResult;
use crate::outcome::Reply;
use crate::refusal::Refusal;
use crate::state::State;
use dray_model::{LogMismatch, LogPosition, NodeName, Volume};

/// Size of the id range of each Raft log generation; a new generation starts when the cluster resumes from an
/// older log. Generation N allocates fencing epochs and migration ids from N times this value. The ids name
/// directories on the nodes, so ids used by lost log entries must not be reused.
const IDS_PER_GENERATION: u64 = 1_000_000;

/// Refuses all changes while the cluster is on hold because its Raft log has lost entries. Users can still
/// inspect tasks and export their data, and admins can revoke access that the old log has brought back.
pub(super) fn check_allows(state: &State, op: &Op) -> Result<(), Refusal> {
    if matches!(op, Op::IfMatch { .. } | Op::Transaction { .. }) {
        return op.nested().iter().try_for_each(|step| check_allows(state, step));
    }
    let is_harmless = users::is_about_user(op)
        || matches!(
            op,
            Op::HoldCluster { .. }
                | Op::ResumeCluster
                | Op::ChangeMembership(_)
                | Op::RecordEvent { .. }
                | Op::TakeSnapshot
                | Op::Compare { .. }
        );
    if is_harmless || state.identity().hold().is_none() { Ok(()) } else { Err(Refusal::ClusterOnHold) }
}

pub(super) fn start(state: &mut State, node: &NodeName, seen: LogPosition) -> OpResult {
    let Err(mismatch @ LogMismatch::Behind { .. }) = state.identity().check_contains(Some(&seen)) else {
        return Err(stale(format!("{node} is ahead of the log")));
    };
    let now_ms = state.clock_ms();
    state.identity_mut().put_on_hold(node.clone(), seen, now_ms);
    let message = format!("{mismatch}; the cluster is on hold");
    state.warn(node, "AheadOfLog", message);
    Ok(Reply::Done)
}

pub(super) fn resume(state: &mut State) -> OpResult {
    let hold = state.identity().hold().cloned().ok_or(Refusal::ClusterNotOnHold)?;
    state.identity_mut().resume();
    state.skip_ids_below(state.identity().generation() * IDS_PER_GENERATION);
    // The lost entries may have made a migration's target or a replica the only current copy of a volume, so
    // these must be neither removed nor overwritten. Forget them; they are recorded again when their nodes
    // report them.
    abort_where(state, "the cluster was resumed from an old log", |_| true);
    for volume in state.volumes().records().values().cloned().collect::<Vec<_>>() {
        state.put_volume(Volume { replica: None, retired_replica: None, replication_error: None, ..volume });
    }
    for node in state.nodes().keys().cloned().collect::<Vec<_>>() {
        state.forget_discarded_volumes(&node);
    }
    let message =
        format!("cluster resumed from the older log as generation {}", state.identity().generation());
    for node in hold.nodes.keys() {
        state.warn(node, "ClusterResumed", &message);
    }
    Ok(Reply::Done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::ClusterIdentity;
    use crate::testing::{cluster, run};
    use dray_model::{ClusterId, Epoch, VolumeDir, VolumeReplica};

    #[test]
    fn resume_preserves_possibly_current_replicas() {
        let mut state = cluster(2);
        *state.identity_mut() = ClusterIdentity::new(ClusterId(1));
        let [one, two]: [NodeName; 2] = ["node-1", "node-2"].map(|name| name.parse().unwrap());
        let dir: VolumeDir = "db-0.data.1@1".parse().unwrap();
        let replica = Some(VolumeReplica {
            node: two.clone(),
            dir: dir.for_replica(9),
            at_ms: Some(1),
            in_sync: false,
        });
        state.put_volume(Volume {
            replica,
            ..Volume::new("db-0/data".parse().unwrap(), one, dir.clone(), 1, 1)
        });
        state.discard_volume(&two, dir.for_import(5));
        assert_eq!(crate::assignment(&state, &two).volumes.len(), 2);

        let seen = LogPosition { cluster: ClusterId(1), generation: 4, leadership: 7, index: 99 };
        run(&mut state, Op::HoldCluster { node: two.clone(), seen }).unwrap();
        assert_eq!(run(&mut state, Op::Cordon { node: two.clone() }), Err(Refusal::ClusterOnHold));
        run(&mut state, Op::ResumeCluster).unwrap();
        assert!(crate::assignment(&state, &two).volumes.is_empty());
        assert_eq!(state.epoch_grants().next(&"db-0".parse().unwrap()), Epoch(5 * IDS_PER_GENERATION + 1));
        assert_eq!(run(&mut state, Op::ResumeCluster), Err(Refusal::ClusterNotOnHold));

        run(&mut state, Op::StartReplication { id: "db-0/data".parse().unwrap(), node: two.clone() })
            .unwrap();
        let replicas = crate::assignment(&state, &two).volumes;
        assert!(
            replicas.len() == 1 && !replicas.contains_key(&dir.for_replica(state.applied())),
            "{replicas:?}"
        );
    }
}
