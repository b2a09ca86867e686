//! Node scoring: ranks the feasible nodes for a task.

use std::collections::BTreeMap;

use dray_model::Node;
use dray_model::balancer::BalancerMode;
use dray_model::ids::NodeName;
use dray_model::migration::DirtyTracking;
use dray_model::usage::millis;

use super::params::best_tracking;
use super::{ClusterSnapshot, Constraints, FilterSummary, Horizon, TaskRequirements};
use crate::load::NodeLoad;
use crate::refusal::PlacementBlocker;
use crate::state::Reservation;

/// A node's score for a task; lower is better. Fields are compared in order, and the node name
/// breaks ties.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Score<'a> {
    /// Whether migrating to this node would freeze the task for the whole transfer (no pre-copy).
    needs_stop_copy: bool,
    /// The node's score under the soft placement rules, which outrank load. See
    /// [`super::SoftRulePenalty::part_ranked_before_load`].
    soft_rule_penalty: (usize, u64, bool),
    /// Whether a rolling maintenance has yet to drain the node, so that the task would migrate
    /// again.
    awaits_maintenance: bool,
    /// Whether no task on the node is waiting to be co-located with this task.
    lacks_waiting_follower: bool,
    /// The resource contention that the task would add to the node, in hundredths of a CPU core.
    added_cost: u64,
    /// How much of the task's volumes would have to be sent.
    volume_gib_to_send: u64,
    /// Whether the task would bring an empty node into use while the balancer is in `consolidate`
    /// mode (packing tasks onto few nodes).
    activates_node: bool,
    /// Number of the workload's tasks on the node. Fewer is better, to limit the impact of losing
    /// the node.
    siblings: u64,
    /// Whether the leader is currently missing the node's heartbeats.
    is_silent: bool,
    /// Whether the node has no replica or base of the task's volumes, however small they are.
    lacks_volumes: bool,
    /// The node's free amount of the counted resources (like Kubernetes' extended resources) that
    /// the task needs. These are bin-packed, so that whole nodes stay free for large tasks.
    free_counted_resources: u64,
    /// Utilization of the node's scarcest resource with the task added, in thousandths: by
    /// reservations or by usage, whichever is higher.
    load_permille: u64,
    node: &'a NodeName,
}

/// The feasible nodes for tasks with the same constraints, best first.
#[derive(Debug, Clone)]
pub(crate) struct Ranking<'a> {
    pub(crate) constraints: Constraints,
    nodes: BTreeMap<Score<'a>, &'a Node>,
    tally: FilterSummary,
}

impl<'a> Ranking<'a> {
    /// Ranks all nodes except the task's current one.
    pub(crate) fn new(snapshot: &ClusterSnapshot<'a>, constraints: Constraints) -> Ranking<'a> {
        let mut fit = Vec::new();
        let mut tally = FilterSummary::default();
        let is_other = |node: &&Node| Some(&node.name) != constraints.needs.source_node.as_ref();
        for node in snapshot.state().nodes().values().filter(is_other) {
            match score(snapshot, node, &constraints) {
                Ok(score) => {
                    tally.count_fit();
                    fit.push((score, node));
                }
                Err(blocker) => tally.count(&node.name, blocker),
            }
        }

        Ranking { constraints, nodes: fit.into_iter().collect(), tally }
    }

    /// Returns the feasible nodes, best first.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &'a Node> {
        self.nodes.values().copied()
    }

    /// Reserves capacity on the best node for one task, and re-scores that node for the next task.
    /// Returns `None` if the best node is missing heartbeats: the task waits until the node
    /// responds or the Raft log records it as unresponsive.
    pub(crate) fn reserve_best(&mut self, snapshot: &mut ClusterSnapshot<'a>) -> Option<NodeName> {
        if self.nodes.first_key_value()?.0.is_silent {
            return None;
        }

        let (_, node) = self.nodes.pop_first()?;
        self.constraints.reserve(snapshot, &node.name);
        if let Ok(next) = score(snapshot, node, &self.constraints) {
            self.nodes.insert(next, node);
        }

        Some(node.name.clone())
    }

    /// Returns the reasons why the infeasible nodes were filtered out of the ranking.
    pub(crate) fn tally(&self) -> &FilterSummary {
        &self.tally
    }
}

/// Scores a node for placing a task, or returns the reason why the task can't run there. Lower is
/// better in every field, and [`Score`] declares the fields in order of importance.
fn score<'a>(
    snapshot: &ClusterSnapshot<'_>,
    node: &'a Node,
    constraints: &Constraints,
) -> Result<Score<'a>, PlacementBlocker> {
    constraints.check(snapshot, node, Horizon::Now)?;

    let state = snapshot.state();
    let needs = &constraints.needs;
    let name = &node.name;
    let penalty = constraints.soft_rule_penalty(snapshot, node);

    let reserved =
        snapshot.reserved(name, Horizon::Now).plus(Reservation::of_requests(needs.amounts));
    let mut load_permille = reserved.permille(node.info.allocatable());
    // If the node has reported its usage, also estimate the contention that the task would add (its
    // *cost*, in CPU cores), and use the utilization if it exceeds the reservations.
    let mut added_cost = 0;
    if let Some(before) = snapshot.load(name) {
        let after = before.with(&constraints.demand);
        // Rounding to hundredths of a core lets the later criteria decide between similar nodes.
        added_cost = millis(recent_cost(&after) - recent_cost(before)) / 10;
        load_permille = load_permille.max(after.utilization_permille());
    }

    Ok(Score {
        needs_stop_copy: needs_stop_copy(needs, node),
        soft_rule_penalty: penalty.part_ranked_before_load(),
        awaits_maintenance: state
            .open_maintenance()
            .is_some_and(|open| open.pending.contains(name)),
        lacks_waiting_follower: !constraints.has_waiting_follower(snapshot, name),
        added_cost,
        volume_gib_to_send: needs.volumes.bytes_to_send_to(name) >> 30,
        activates_node: state.balancer().mode == BalancerMode::Consolidate
            && !snapshot.is_in_use(name),
        siblings: penalty.siblings,
        is_silent: snapshot.is_silent(name),
        lacks_volumes: !needs.volumes.has_copy_on(name),
        free_counted_resources: free_counted_resources(snapshot, needs, node),
        load_permille,
        node: name,
    })
}

/// A node that has just become hot has little of that in its history.
fn recent_cost(load: &NodeLoad) -> f32 {
    load.cost().max(load.current_cpu_cost())
}

/// Whether the task is migrating, and `target` rules out pre-copy.
fn needs_stop_copy(needs: &TaskRequirements, target: &Node) -> bool {
    let Some(restore) = &needs.restore else { return false };

    needs.source_node.is_some()
        && best_tracking(&restore.source, &target.info.capabilities) == DirtyTracking::None
}

/// Sums what a node has left of the counted resources that the task needs.
fn free_counted_resources(
    snapshot: &ClusterSnapshot<'_>,
    needs: &TaskRequirements,
    node: &Node,
) -> u64 {
    needs
        .counted
        .iter()
        .filter(|(_, count)| **count > 0)
        .map(|(resource, _)| snapshot.free_count(node, resource, Horizon::Now))
        .fold(0, u64::saturating_add)
}
