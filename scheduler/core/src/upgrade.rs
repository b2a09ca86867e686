//! Decides whether an upgrade installs Dray on its machines before it drains any.
//!
//! Tasks migrate only between agents of one release. If each machine got the new release while it
//! is drained, the last one's tasks would have nowhere to go.

use std::collections::BTreeSet;

use dray_model::ids::NodeName;
use dray_model::maintenance::{MachineCommand, MaintenanceSpec};
use dray_model::node::is_older;

use crate::state::State;
use crate::version::ClusterVersion;

/// Whether a maintenance of `nodes` begins by installing Dray on all of them.
///
/// An upgrade does, unless it leaves out a node that isn't ahead of its own. Such a node keeps the
/// old release, so it can take the tasks only while their nodes have that release too.
pub(crate) fn installs_first(state: &State, spec: &MaintenanceSpec, nodes: &[NodeName]) -> bool {
    if spec.command != Some(MachineCommand::Upgrade) || state.cluster_version() < ClusterVersion::V2
    {
        return false;
    }

    let nodes: BTreeSet<&NodeName> = nodes.iter().collect();
    let mut selected = BTreeSet::new();
    let mut left_out = BTreeSet::new();
    for node in state.ready_nodes().filter(|node| !node.deleting) {
        let releases = if nodes.contains(&node.name) { &mut selected } else { &mut left_out };
        releases.insert(&node.info.capabilities.agent_version);
    }

    left_out.iter().all(|other| selected.iter().any(|own| is_older(own, other)))
}

/// Returns the state in which a maintenance of `nodes` would begin to drain. The release that an
/// upgrade installs isn't known yet, so those nodes are taken to be compatible with every other.
pub fn before_drains(state: &State, spec: &MaintenanceSpec, nodes: &[NodeName]) -> State {
    let mut draft = state.clone();
    if installs_first(state, spec, nodes) {
        for name in nodes {
            draft.edit_node(name, |node| node.info.capabilities.agent_version.clear());
        }
    }
    draft
}
