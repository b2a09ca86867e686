//! Warnings for users about workloads that can't be scheduled. This module makes no placement
//! decisions.

use std::collections::BTreeMap;

use dray_model::ids::{NodeName, WorkloadName};
use dray_model::node::NodeInfo;
use dray_model::resources::ResourceAmounts;
use dray_model::spec::{Template, WorkloadKind, WorkloadSpec};

use super::{FilterSummary, TaskRequirements, feasible_with};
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
    let wanted = if spec.kind == WorkloadKind::Service { spec.replicas } else { 1 };
    let mut missing = wanted;
    let mut freed = BTreeMap::<&NodeName, ResourceAmounts>::new();
    for task in
        state.tasks_of(name).filter(|task| !state.is_vacant(task) && !state.has_exited(task))
    {
        match task.node.as_ref().filter(|_| replaces) {
            Some(node) => {
                // The replacement task reuses the volumes on this node.
                let own = ResourceAmounts {
                    disk_bytes: needs.amounts.disk_bytes,
                    ..state.needs(&task.id)
                };
                freed.entry(node).and_modify(|sum| *sum = sum.plus(own)).or_insert(own);
            }
            None => missing = missing.saturating_sub(1),
        }
    }

    let mut tally = FilterSummary::default();
    for node in state.nodes().values() {
        if missing == 0 {
            break;
        }

        let mut free = state.free(node).plus(freed.get(&node.name).copied().unwrap_or_default());
        while missing > 0 {
            if let Err(blocker) = feasible_with(&needs, node, free) {
                tally.count(&node.name, blocker);
                break;
            }
            free = free.minus(needs.amounts);
            // Tasks without requests all fit where one does.
            missing = if needs.amounts == ResourceAmounts::default() { 0 } else { missing - 1 };
        }
    }

    match missing {
        0 => None,
        all if all == wanted => {
            Some(format!("no node can currently run a task of this workload: {tally}"))
        }
        some => Some(format!("{some} of {wanted} tasks can't currently be scheduled: {tally}")),
    }
}

/// Returns warnings about placement rules that have no effect or can't be satisfied in this
/// cluster.
pub(crate) fn rule_warnings(
    state: &State,
    name: &WorkloadName,
    spec: &WorkloadSpec,
) -> Vec<String> {
    let Template { affinity, topology_spread, counted_resources, .. } = &spec.template;
    let no_node =
        |has: &dyn Fn(&NodeInfo) -> bool| !state.nodes().values().any(|node| has(&node.info));
    let mut warnings = Vec::new();
    for rule in
        topology_spread.iter().filter(|rule| no_node(&|info| info.labels.contains_key(&rule.key)))
    {
        let key = &rule.key;
        warnings.push(format!(
            "topologySpread: no node has the label {key}; set it with `clusterctl label node NODE \
             {key}=a`"
        ));
    }

    for rule in affinity.preferred().filter(|rule| no_node(&|info| rule.selects(&info.labels))) {
        warnings.push(format!("affinity.nodes: no node matches `{rule}`"));
    }

    for (resource, amount) in counted_resources {
        if no_node(&|info| info.capabilities.counted.get(resource).unwrap_or(&0) >= amount) {
            warnings.push(format!(
                "countedResources: no node offers {amount} {resource} (see `[capacity.counted]` \
                 in the node agent's config)"
            ));
        }
    }

    for other in affinity.with.union(&affinity.away_from).filter(|other| *other != name) {
        let Some(theirs) = state.workload(other).map(|other| &other.spec.template.affinity) else {
            if !state.expects_workload(other) {
                warnings.push(format!(
                    "affinity: workload {other} not found; the rule applies once it exists"
                ));
            }
            continue;
        };

        let mut pairs =
            [(affinity, other, theirs, name), (theirs, name, affinity, other)].into_iter();
        if pairs.any(|(one, partner, two, avoided)| {
            one.with.contains(partner) && two.away_from.contains(avoided)
        }) {
            warnings.push(format!(
                "affinity: {name} and {other} have conflicting rules: one sets `with`, the other \
                 `awayFrom`"
            ));
        }
    }

    if let Some(policy) = spec.autoscaling.filter(|_| spec.replicas > 0) {
        let bounded = policy.clamp(spec.replicas);
        let target = policy.target_cpu;
        if bounded != spec.replicas {
            warnings.push(format!(
                "autoscaling: the workload will be scaled to {bounded} replicas; change \
                 minReplicas or maxReplicas instead"
            ));
        }

        if no_node(&|info| info.capacity.cpu_millis >= target.0) {
            warnings.push(format!(
                "autoscaling.targetCpu: no node has {target} CPUs; specify an amount such as \
                 500m, not a percentage"
            ));
        }
    }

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
