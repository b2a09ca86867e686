//! Addresses of services, and the ports of nodes that lead to tasks.

use crate::refusal::Refusal;
use crate::state::State;
use dray_model::Workload;
use dray_model::ids::{TaskId, WorkloadName};
use dray_model::spec::{NetworkPolicy, Protocol, WorkloadSpec};
use dray_model::validate::Violation;

/// An address for a new workload, if it is one that others talk to.
pub(super) fn service_address(
    state: &mut State,
    name: &WorkloadName,
    spec: &WorkloadSpec,
) -> Option<std::net::Ipv4Addr> {
    if spec.kind.ends() { None } else { state.allocate_service_address(name) }
}

/// Refuses a new workload that `allowFrom` couldn't name.
pub(super) fn check_name(name: &WorkloadName) -> Result<(), Refusal> {
    if name.as_str() != NetworkPolicy::NODES {
        return Ok(());
    }
    let problem = format!("{name} means the cluster's nodes in `allowFrom`; choose another name");
    Err(Refusal::Invalid { violations: vec![Violation { field: "metadata.name".into(), problem }] })
}

/// Refuses to publish a port that another workload has published.
pub(super) fn check_ports(state: &State, name: &WorkloadName, spec: &WorkloadSpec) -> Result<(), Refusal> {
    let mut violations = Vec::new();
    for (field, (protocol, port)) in published(spec) {
        let has = |other: &&Workload| {
            other.name != *name && published(&other.spec).any(|(_, its)| its == (protocol, port))
        };
        let problem = match state.workloads().values().find(has) {
            Some(other) if other.deleting => Some(format!(
                "workload {} has {port} until its last task has ended; try again soon",
                other.name
            )),
            Some(other) => Some(format!("workload {} has published {port} already", other.name)),
            None => None,
        };
        if let Some(problem) = problem {
            let field = format!("{field}.publish");
            violations.push(Violation { field, problem: format!("{problem}; choose another one") });
        }
    }
    if violations.is_empty() { Ok(()) } else { Err(Refusal::Invalid { violations }) }
}

/// The published ports of a workload, each with its path in the manifest.
fn published(spec: &WorkloadSpec) -> impl Iterator<Item = (String, (Protocol, u16))> {
    spec.template.port_fields().filter_map(|(field, port)| Some((field, (port.protocol, port.publish?))))
}

/// Says so if a new workload takes the name of another one's task.
pub(super) fn shadow(state: &State, name: &WorkloadName) -> Option<String> {
    let task: TaskId = name.as_str().parse().ok()?;
    state.task(&task)?;
    Some(format!(
        "others reach this workload by the name {name} from now on, and no longer the task of {}",
        task.workload
    ))
}

/// Names the workloads that may connect, but don't exist.
pub(super) fn strangers(state: &State, name: &WorkloadName, spec: &WorkloadSpec) -> Option<String> {
    let allowed = spec.allow_from.iter().flatten();
    let unknown = allowed.filter(|allowed| {
        *allowed != name && allowed.as_str() != NetworkPolicy::NODES && state.workload(allowed).is_none()
    });
    let unknown: Vec<&str> = unknown.map(WorkloadName::as_str).collect();
    (!unknown.is_empty()).then(|| format!("allowFrom: there is no workload {} yet", unknown.join(", ")))
}
