//! `clusterctl top nodes` and `top tasks`: show used and reserved CPU and memory, from the same metrics that
//! the scheduler uses for load balancing.

use crate::client::{Client, RESPONSE_BYTES_MAX};
use crate::object::{self, ObjectKind};
use crate::output::text::{bytes, cpu_cores, share};
use crate::output::{Printer, table};
use crate::stream::container::ReportFormat;
use dray_proto::v1::balancer_client::BalancerClient;
use dray_proto::v1::{ListTaskUsageRequest, MeasuredTask, Node, Quantities};
use serde_json::{Value, json};
use std::cmp::Reverse;

const NODE_COLUMNS: [&str; 5] = ["NODE", "CPU USED", "CPU RESERVED", "MEMORY USED", "MEMORY RESERVED"];
const TASK_COLUMNS: [&str; 8] = [
    "TASK",
    "NODE",
    "CPU USED",
    "CPU RESERVED",
    "MEMORY USED",
    "MEMORY RESERVED",
    "CPU PRESSURE",
    "RECOMMENDED",
];

/// Prints the resource usage of all nodes, or of the named node.
pub(super) async fn nodes(
    client: &Client,
    name: Option<&str>,
    output: ReportFormat,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let all: Vec<Node> = match name {
        Some(name) => vec![object::get_as(client, name).await?],
        None => object::list_as(client, "").await?,
    };
    match output {
        ReportFormat::Table => Ok(out.table(&NODE_COLUMNS, all.iter().map(node_row))?),
        ReportFormat::Json => out.json(&json!({ "items": all.iter().map(node_view).collect::<Vec<_>>() })),
    }
}

/// Prints the resource usage of all tasks, or of one workload's tasks, busiest first.
pub(super) async fn tasks(
    client: &Client,
    workload: Option<&str>,
    output: ReportFormat,
    out: &mut Printer,
) -> anyhow::Result<()> {
    if let Some(name) = workload {
        object::get(client, ObjectKind::Workload, name).await?;
    }
    let all = fetch_task_usage(client, workload.unwrap_or_default(), "").await?;
    match output {
        ReportFormat::Table if all.is_empty() => {
            out.note("no task metrics available yet; they appear a few seconds after a task starts")
        }
        ReportFormat::Table => out.bytes(task_table(&all).as_bytes())?,
        ReportFormat::Json => out.json(&json!({ "items": all.iter().map(task_view).collect::<Vec<_>>() }))?,
    }
    Ok(())
}

/// Fetches the resource usage of tasks, sorted by CPU usage in descending order. An empty `workload` or
/// `node` matches all.
pub(crate) async fn fetch_task_usage(
    client: &Client,
    workload: &str,
    node: &str,
) -> anyhow::Result<Vec<MeasuredTask>> {
    let request = ListTaskUsageRequest { workload: workload.into(), node: node.into() };
    let list = async |channel| {
        BalancerClient::new(channel)
            .max_decoding_message_size(RESPONSE_BYTES_MAX)
            .list_task_usage(request.clone())
            .await
    };
    let mut all = client.call(list).await?.tasks;
    all.sort_by_key(|task| Reverse(task.usage.unwrap_or_default().cpu_millis));
    Ok(all)
}

/// Renders the `top tasks` table.
pub(crate) fn task_table(tasks: &[MeasuredTask]) -> String {
    let row = |task: &MeasuredTask| {
        let (usage, reserved) = (task.usage.unwrap_or_default(), task.reserved.unwrap_or_default());
        let limited = if usage.at_limit { " (at limit)" } else { "" };
        let recommended = |requests: Quantities| {
            format!("cpu: {}m, memory: {}Mi", requests.cpu_millis(), requests.memory_bytes() >> 20)
        };
        vec![
            task.task.clone(),
            task.node.clone(),
            format!("{}{limited}", cpu_cores(usage.cpu_millis)),
            cpu_cores(reserved.cpu_millis()),
            bytes(usage.working_set_bytes),
            bytes(reserved.memory_bytes()),
            usage.cpu_pressure_permille.map_or("-".into(), |permille| format!("{}%", permille / 10)),
            task.recommended.map_or("-".into(), recommended),
        ]
    };
    table::plain(&TASK_COLUMNS, tasks.iter().map(row).collect())
}

fn node_row(node: &Node) -> Vec<String> {
    let capacity = node.capacity.unwrap_or_default();
    let cells = |of: fn(&Quantities) -> u64, text| {
        [node.measured, node.used]
            .map(|part| part.map_or("-".into(), |part| share(of(&part), of(&capacity), text)))
    };
    [
        &[node.name.clone()][..],
        &cells(Quantities::cpu_millis, cpu_cores),
        &cells(Quantities::memory_bytes, bytes),
    ]
    .concat()
}

fn amounts(amounts: Option<Quantities>) -> Option<Value> {
    amounts.map(|amounts| json!({ "cpuMillis": amounts.cpu_millis(), "memoryBytes": amounts.memory_bytes() }))
}

fn node_view(node: &Node) -> Value {
    json!({ "node": node.name, "used": amounts(node.measured), "reserved": amounts(node.used), "capacity": amounts(node.capacity) })
}

fn task_view(task: &MeasuredTask) -> Value {
    let usage = task.usage.unwrap_or_default();
    json!({
        "task": task.task, "node": task.node,
        "used": { "cpuMillis": usage.cpu_millis, "memoryBytes": usage.working_set_bytes },
        "reserved": amounts(task.reserved), "recommended": amounts(task.recommended), "atLimit": usage.at_limit,
        "cpuPressurePermille": usage.cpu_pressure_permille, "memoryPressurePermille": usage.memory_pressure_permille,
    })
}
