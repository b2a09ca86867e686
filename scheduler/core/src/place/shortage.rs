//! Warnings for users about workloads that can't be scheduled. This module makes no placement
//! decisions.

use std::collections::BTreeMap;

use dray_model::ids::{NodeName, WorkloadName};
use dray_model::node::NodeInfo;
use dray_model::placement::Affinity;
use dray_model::resources::ResourceAmounts;
use dray_model::spec::{Template, WorkloadKind, WorkloadSpec};

use super::{FilterSummary, TaskRequirements, check_node_and_capacity};
use crate::state::State;

/// Returns a warning if some tasks of a spec won't fit on any node. If the spec `replaces` the
/// current tasks, their resources count as free.
pub(crate) fn capacity_warning(
    state: &State,
    name: &WorkloadName,
    spec: &WorkloadSpec,
    replaces: bool,
) -> Option<String> {
    let needs = TaskRequirements::of_spec(spec);
    // For other kinds than services, it is enough that one task fits.
    let wanted = if spec.kind == WorkloadKind::Service { spec.replicas } else { 1 };

    // Account for the tasks that hold resources on a node. If such a task is replaced, it frees
    // them for its successor. Otherwise it stays, and one task fewer needs a place.
    let mut to_place = wanted;
    let mut freed = BTreeMap::<&NodeName, ResourceAmounts>::new();
    for task in
        state.tasks_of(name).filter(|task| !state.is_vacant(task) && !state.has_exited(task))
    {
        if replaces && let Some(node) = &task.node {
            // The successor reuses the volumes on this node and needs no new disk space, so all the
            // disk space that it requires counts as freed.
            let released =
                ResourceAmounts { disk_bytes: needs.amounts.disk_bytes, ..state.needs(&task.id) };
            let sum = freed.entry(node).or_default();
            *sum = sum.plus(released);
        } else {
            to_place = to_place.saturating_sub(1);
        }
    }

    let (unplaced, tally) = fill_nodes(state, &needs, to_place, &freed);
    match unplaced {
        0 => None,
        count if count == wanted => {
            Some(format!("no node can currently run a task of this workload: {tally}"))
        }
        count => Some(format!("{count} of {wanted} tasks can't currently be scheduled: {tally}")),
    }
}

/// Fills one node after the other with `task_count` tasks, counting the `freed` resources as free.
/// Returns how many tasks are left over, and why each node took no more.
fn fill_nodes(
    state: &State,
    needs: &TaskRequirements,
    task_count: u32,
    freed: &BTreeMap<&NodeName, ResourceAmounts>,
) -> (u32, FilterSummary) {
    let mut unplaced = task_count;
    let mut tally = FilterSummary::default();
    for node in state.nodes().values() {
        if unplaced == 0 {
            break;
        }

        let mut free = state.free(node).plus(freed.get(&node.name).copied().unwrap_or_default());
        while unplaced > 0 {
            if let Err(blocker) = check_node_and_capacity(needs, node, free) {
                tally.count(&node.name, blocker);
                break;
            }
            free = free.minus(needs.amounts);
            // Tasks without requests all fit where one does.
            unplaced = if needs.amounts == ResourceAmounts::default() { 0 } else { unplaced - 1 };
        }
    }

    (unplaced, tally)
}

/// Returns warnings about placement rules that have no effect or can't be satisfied in this
/// cluster.
pub(crate) fn rule_warnings(
    state: &State,
    name: &WorkloadName,
    spec: &WorkloadSpec,
) -> Vec<String> {
    let affinity = &spec.template.affinity;
    let mut warnings = node_warnings(state, &spec.template);

    for other in affinity.with.union(&affinity.away_from).filter(|other| *other != name) {
        warnings.extend(affinity_warning(state, name, affinity, other));
    }
    warnings.extend(autoscaling_warnings(state, spec));

    let nodes = state.nodes().len();
    if affinity.away_from.contains(name) && spec.replicas as usize > nodes {
        warnings.push(format!(
            "affinity.awayFrom: allows one task per node, but there are only {nodes} nodes for {} \
             replicas",
            spec.replicas
        ));
    }

    warnings
}

/// Warns about the labels and counted resources that no node has.
fn node_warnings(state: &State, template: &Template) -> Vec<String> {
    let mut warnings = Vec::new();
    for rule in &template.topology_spread {
        let key = &rule.key;
        if no_node_matches(state, |info| info.labels.contains_key(key)) {
            warnings.push(format!(
                "topologySpread: no node has the label {key}; set it with `clusterctl label node \
                 NODE {key}=a`"
            ));
        }
    }

    for rule in template.affinity.preferred() {
        if no_node_matches(state, |info| rule.selects(&info.labels)) {
            warnings.push(format!("affinity.nodes: no node matches `{rule}`"));
        }
    }

    for (resource, amount) in &template.counted_resources {
        if no_node_matches(state, |info| {
            info.capabilities.counted.get(resource).unwrap_or(&0) >= amount
        }) {
            warnings.push(format!(
                "countedResources: no node offers {amount} {resource} (see `[capacity.counted]` \
                 in the node agent's config)"
            ));
        }
    }

    warnings
}

/// Warns if the workload `other`, which the rules `own` of workload `name` refer to, doesn't exist
/// or has the opposite rule.
fn affinity_warning(
    state: &State,
    name: &WorkloadName,
    own: &Affinity,
    other: &WorkloadName,
) -> Option<String> {
    let Some(workload) = state.workload(other) else {
        // The transaction in progress may create `other` in a later step.
        if state.expects_workload(other) {
            return None;
        }
        return Some(format!(
            "affinity: workload {other} not found; the rule applies once it exists"
        ));
    };

    let theirs = &workload.spec.template.affinity;
    let conflicts = (own.with.contains(other) && theirs.away_from.contains(name))
        || (theirs.with.contains(name) && own.away_from.contains(other));
    if !conflicts {
        return None;
    }

    Some(format!(
        "affinity: {name} and {other} have conflicting rules: one sets `with`, the other `awayFrom`"
    ))
}

/// Warns about a replica count that the autoscaler will override, and about a CPU target that no
/// task can reach.
fn autoscaling_warnings(state: &State, spec: &WorkloadSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    let Some(policy) = spec.autoscaling else { return warnings };
    // Zero replicas turn autoscaling off.
    if spec.replicas == 0 {
        return warnings;
    }

    let bounded = policy.clamp(spec.replicas);
    if bounded != spec.replicas {
        warnings.push(format!(
            "autoscaling: the workload will be scaled to {bounded} replicas; change minReplicas \
             or maxReplicas instead"
        ));
    }

    let target = policy.target_cpu;
    if no_node_matches(state, |info| info.capacity.cpu_millis >= target.0) {
        warnings.push(format!(
            "autoscaling.targetCpu: no node has {target} CPUs; specify an amount such as 500m, \
             not a percentage"
        ));
    }

    warnings
}

fn no_node_matches(state: &State, matches: impl Fn(&NodeInfo) -> bool) -> bool {
    !state.nodes().values().any(|node| matches(&node.info))
}
