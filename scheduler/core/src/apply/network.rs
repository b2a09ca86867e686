//! Validates published ports and network policy names.

use crate::refusal::Refusal;
use crate::state::State;
use dray_model::Workload;
use dray_model::ids::{TaskId, WorkloadName};
use dray_model::peer::Peer;
use dray_model::spec::WorkloadSpec;
use dray_model::validate::Violation;

/// Refuses `node` as a workload name, because in a network policy's `allowFrom` it means the nodes' host
/// processes.
pub(super) fn check_name(name: &WorkloadName) -> Result<(), Refusal> {
    if name.short() != Peer::NODES {
        return Ok(());
    }
    let problem = format!("{name} is reserved for the cluster's nodes in `allowFrom`; choose another name");
    Err(Refusal::invalid("metadata.name", problem))
}

/// Refuses to publish a port that another workload has published.
pub(super) fn check_ports(state: &State, name: &WorkloadName, spec: &WorkloadSpec) -> Result<(), Refusal> {
    let mut violations = Vec::new();
    for (field, (protocol, port)) in spec.template.published_ports() {
        let has = |other: &&Workload| {
            other.name != *name
                && other.spec.template.published_ports().any(|(_, its)| its == (protocol, port))
        };
        let Some(Workload { name: other, deleting, .. }) = state.workloads().values().find(has) else {
            continue;
        };
        let problem = match deleting {
            true => {
                format!("port {port} is in use until the last task of deleted workload {other} has stopped")
            }
            false => format!("port {port} is already published by workload {other}"),
        };
        let field = format!("{field}.publish");
        violations.push(Violation { field, problem: format!("{problem}; choose another port") });
    }
    Refusal::check_violations(violations)
}

/// Returns a warning if a new workload's DNS name shadows a task of another workload.
pub(super) fn shadowing_warning(state: &State, name: &WorkloadName) -> Option<String> {
    let task: TaskId = name.as_str().parse().ok()?;
    state.task(&task)?;
    Some(format!(
        "the DNS name {name} now resolves to this workload instead of the task of workload {}",
        task.workload
    ))
}

/// Returns a warning if `allowFrom` lists workloads that don't exist.
pub(super) fn unknown_peers_warning(
    state: &State,
    name: &WorkloadName,
    spec: &WorkloadSpec,
) -> Option<String> {
    let allowed = spec.allow_from.iter().flatten().filter_map(|peer| peer.workload(name));
    let unknown = allowed.filter(|allowed| allowed != name && !state.expects_workload(allowed));
    let unknown: Vec<String> = unknown.map(String::from).collect();
    (!unknown.is_empty()).then(|| format!("allowFrom: workload {} does not exist yet", unknown.join(", ")))
}
