//! Lists targets in the format of Prometheus' `http_sd_config`.

use dray_model::Task;
use dray_model::spec::Protocol;
use dray_scheduler_core::State;
use serde_json::{Value, json};

/// The name of the port on which a workload serves metrics.
const PORT_NAME: &str = "metrics";

pub(super) fn schedulers(state: &State) -> String {
    let all = state.members().current().iter();
    list(all.map(|(id, member)| {
        group(member.address, json!({ "instance": format!("scheduler-{id}") }))
    }))
}

pub(super) fn nodes(state: &State) -> String {
    let all = state.nodes().values();
    list(all.map(|node| {
        group(node.info.peer_address, json!({ "instance": node.name, "node": node.name }))
    }))
}

/// A task keeps its address and its labels when it migrates, and so its series.
pub(super) fn workloads(state: &State) -> String {
    let running =
        state.tasks().values().filter(|task| task.observed.phase == dray_model::TaskPhase::Running);
    list(running.flat_map(|task| of_task(state, task)))
}

fn of_task<'a>(state: &'a State, task: &'a Task) -> impl Iterator<Item = Value> + 'a {
    state.template_of(task).into_iter().flat_map(|template| &template.containers).filter_map(
        |container| {
            let port = container
                .ports
                .iter()
                .find(|port| port.name == PORT_NAME && port.protocol == Protocol::Tcp)?;

            let labels = json!({
                "instance": task.id.to_string(),
                "namespace": task.id.namespace(),
                "workload": task.id.workload.short(),
                "pod": task.id.short(),
                "container": container.name,
            });
            Some(group(format!("{}:{}", task.ip, port.port), labels))
        },
    )
}

fn group(address: impl ToString, labels: Value) -> Value {
    json!({ "targets": [address.to_string()], "labels": labels })
}

fn list(groups: impl Iterator<Item = Value>) -> String {
    groups.collect::<Value>().to_string()
}
