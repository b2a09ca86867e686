//! Changes the cluster version (the version of the rules that all schedulers follow), and the
//! witness nodes that agents query before renewing their own leases while there is no Raft leader.

use std::collections::BTreeSet;

use dray_model::ids::NodeName;

use super::stale_assumption;
use crate::outcome::OpResult;
use crate::outcome::Reply;
use crate::state::State;
use crate::version::ClusterVersion;
use crate::witness::WitnessSets;

/// Raises the cluster version (the version of the rules that all schedulers follow) by one. The
/// leader has already checked that all members support the new version.
pub(super) fn raise(state: &mut State, to: ClusterVersion) -> OpResult {
    if to != state.cluster_version().next() {
        return Err(stale_assumption(format!("the next cluster version is {to}")));
    }
    state.set_cluster_version(to);
    Ok(Reply::Done)
}

pub(super) fn choose_witnesses(state: &mut State, members: &BTreeSet<NodeName>) -> OpResult {
    let known = members.iter().all(|name| state.node(name).is_some());
    if members.is_empty() || !known || state.witnesses().has_too_many_old_sets() {
        return Err(stale_assumption("the proposed witness set is valid".into()));
    }

    let entry = state.applied();
    let members = members.clone();
    state.edit_witnesses(|witness_sets| witness_sets.choose(entry, members));

    Ok(Reply::Done)
}

pub(super) fn prune_witness_sets(state: &mut State, since: u64) -> OpResult {
    if since > state.witnesses().since() {
        return Err(stale_assumption(format!("log entry {since} chose a witness set")));
    }
    state.edit_witnesses(|witness_sets| witness_sets.forget_before(since));
    Ok(Reply::Done)
}

/// Makes the cluster's first node its only witness (a node that agents query while there is no Raft
/// leader). This is safe because no node can know of another witness set.
pub(super) fn init_witnesses(state: &mut State, node: &NodeName) {
    if state.witnesses().current().next().is_none() {
        let entry = state.applied();
        let members = BTreeSet::from([node.clone()]);
        state.edit_witnesses(|witness_sets| {
            *witness_sets = WitnessSets::default();
            witness_sets.choose(entry, members);
        });
    }
}
