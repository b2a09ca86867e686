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

#[cfg(test)]
mod tests {
    use dray_model::maintenance::MaintenanceStep;
    use dray_model::{MigrationReason, TaskPhase};

    use super::*;
    use crate::command::{MaintenanceChange, Op};
    use crate::place::{ClusterSnapshot, choose_targets};
    use crate::testing;

    /// Schedulers of release 1.0 apply the same log, and know nothing of this module.
    #[test]
    fn first_cluster_version_applies_entries_as_release_1_0_does() {
        let mut state = testing::cluster(2);
        state.set_cluster_version(ClusterVersion::FIRST);
        testing::import_image(&mut state);
        let (task, source) = testing::place_task(&mut state, "web-0", testing::workload_spec());
        state.edit_task(&task, |task| task.observed.phase = TaskPhase::Running);
        let target: NodeName = "node-2".parse().unwrap();
        for (node, release) in [(&source, "1.0.0"), (&target, "1.1.0")] {
            state.edit_node(node, |node| node.info.capabilities.agent_version = release.into());
        }

        let tasks = BTreeSet::from([task]);
        let chosen = choose_targets(ClusterSnapshot::new(&state), &tasks, &Default::default());
        assert!(chosen.unwrap_err().to_string().contains("with Dray 1.1.0"));
        let migrate = Op::CreateMigration {
            tasks,
            target: Some(target.clone()),
            overrides: Box::default(),
            reason: MigrationReason::User,
            chosen: None,
        };
        testing::run(&mut state, migrate).unwrap();

        let spec = MaintenanceSpec {
            command: Some(MachineCommand::Upgrade),
            reboot: true,
            step_timeout: Default::default(),
            connections_timeout: Default::default(),
            cut_connections: false,
            allow_outage: false,
            allow_stop: false,
        };
        let start = MaintenanceChange::Start { spec, nodes: vec![source, target] };
        testing::run(&mut state, Op::Maintain(start)).unwrap();
        assert_eq!(state.maintenance().unwrap().next_step(), Some(MaintenanceStep::Draining));
    }
}
