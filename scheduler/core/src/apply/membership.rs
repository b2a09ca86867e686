//! Changes the cluster's schedulers. [`crate::RaftReplica`] then makes Raft's configuration follow.

use crate::membership::MembershipChange;
use crate::outcome::{OpResult, Reply};
use crate::refusal::Refusal;
use crate::state::State;

pub(super) fn change(state: &mut State, change: &MembershipChange) -> OpResult {
    let members = state.members().with(change).map_err(Refusal::Membership)?;
    if members != *state.members() {
        let (reason, message) = match change {
            MembershipChange::Add { address, .. } => {
                ("Added", format!("joined as a learner at {address}"))
            }
            MembershipChange::Promote { .. } => ("Promoted", "has caught up, and votes".into()),
            MembershipChange::SetAddress { address, .. } => {
                ("AddressChanged", format!("is now at {address}"))
            }
            MembershipChange::Remove { .. } => ("Removed", "left the cluster".into()),
        };
        state.set_members(members);

        state.info(&format!("scheduler/{}", change.id()), reason, message);
    }

    Ok(Reply::Done)
}
