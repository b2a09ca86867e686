//! Changes the cluster version, and the witness nodes that agents query when there is no leader.

use super::overtaken;
use crate::council::Councils;
use crate::level::Level;
use crate::outcome::Reply;
use crate::refusal::Refusal;
use crate::state::State;
use dray_model::ids::NodeName;
use std::collections::BTreeSet;

/// Raises the cluster version by one. The leader has already checked that all members support the new
/// version.
pub(super) fn raise(state: &mut State, to: Level) -> Result<Reply, Refusal> {
    if to != state.level().next() {
        return Err(overtaken(format!("the next cluster version is {to}")));
    }
    state.set_level(to);
    Ok(Reply::Done)
}

pub(super) fn choose_council(state: &mut State, members: &BTreeSet<NodeName>) -> Result<Reply, Refusal> {
    let known = members.iter().all(|name| state.node(name).is_some());
    if members.is_empty() || !known || state.councils().is_full() {
        return Err(overtaken("the proposed witness set is valid".into()));
    }
    let (entry, members) = (state.applied(), members.clone());
    state.edit_councils(|councils| councils.choose(entry, members));
    Ok(Reply::Done)
}

pub(super) fn settle_council(state: &mut State, since: u64) -> Result<Reply, Refusal> {
    if since > state.councils().since() {
        return Err(overtaken(format!("log entry {since} chose a witness set")));
    }
    state.edit_councils(|councils| councils.forget_before(since));
    Ok(Reply::Done)
}

/// Makes the cluster's first node its only witness. This is safe because no node can know of another witness
/// set.
pub(super) fn seat_first(state: &mut State, node: &NodeName) {
    if state.councils().present().next().is_none() {
        let (entry, members) = (state.applied(), BTreeSet::from([node.clone()]));
        state.edit_councils(|councils| {
            *councils = Councils::default();
            councils.choose(entry, members);
        });
    }
}
