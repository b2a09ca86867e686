//! `clusterctl top nodes` and `top tasks`: show used and reserved CPU and memory, from the same
//! metrics that the scheduler uses for load balancing.

use dray_api::Object as _;
use dray_api::json::Json;
use dray_client::{Client, Selection};
use dray_proto::v1::{ListTaskUsageResponse, Node, ResourceAmounts};
use serde_json::{Value, json};

use crate::object::{self, ObjectKind};
use crate::output::text::{bytes, cpu_cores, share};
use crate::output::{Printer, Scope};
use crate::stream::container::ReportFormat;
use crate::usage::{fetch_task_usage, task_table};

const NODE_COLUMNS: [&str; 5] =
    ["NODE", "CPU USED", "CPU RESERVED", "MEMORY USED", "MEMORY RESERVED"];

/// Prints the resource usage of all nodes, or of the named node.
pub(super) async fn nodes(
    client: &Client,
    name: Option<&str>,
    output: ReportFormat,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let all: Vec<Node> = match name {
        Some(name) => vec![client.get(name).await?],
        None => client.list(&Selection::default()).await?,
    };
    match output {
        ReportFormat::Table => Ok(out.table(&NODE_COLUMNS, all.iter().map(node_row))?),
        ReportFormat::Json => {
            out.json(&json!({ "items": all.iter().map(node_view).collect::<Vec<_>>() }))
        }
    }
}

/// Prints the resource usage of the tasks in `scope`, or of one workload's tasks, busiest first.
pub(super) async fn tasks(
    client: &Client,
    workload: Option<&str>,
    scope: Scope<'_>,
    output: ReportFormat,
    out: &mut Printer,
) -> anyhow::Result<()> {
    // An unknown workload should be an error, and not an empty list.
    if let Some(name) = workload {
        object::get(client, ObjectKind::Workload, name).await?;
    }

    // Without a workload's name, this fetches the tasks of all workloads.
    let node_filter = None;
    let mut usage = fetch_task_usage(client, workload.unwrap_or_default(), node_filter).await?;

    // A workload that the user has named is shown whatever its namespace.
    if workload.is_none() {
        usage.retain(|task| scope.contains(&task.task));
    }

    match output {
        ReportFormat::Table if usage.is_empty() => {
            out.note("no task metrics available yet; they appear a few seconds after a task starts")
        }
        ReportFormat::Table => out.bytes(task_table(&usage, scope).as_bytes())?,
        ReportFormat::Json => out.json(&Json::of(&ListTaskUsageResponse { items: usage }))?,
    }

    Ok(())
}

fn node_row(node: &Node) -> Vec<String> {
    let capacity = node.capacity.unwrap_or_default();
    let cpu = |part: ResourceAmounts| share(part.cpu_millis, capacity.cpu_millis, cpu_cores);
    let memory = |part: ResourceAmounts| share(part.memory_bytes, capacity.memory_bytes, bytes);

    vec![
        node.name().to_owned(),
        node.used.map_or("-".into(), cpu),
        node.reserved.map_or("-".into(), cpu),
        node.used.map_or("-".into(), memory),
        node.reserved.map_or("-".into(), memory),
    ]
}

fn node_view(node: &Node) -> Value {
    let amounts = |amounts: Option<ResourceAmounts>| amounts.as_ref().map(Json::of);
    json!({
        "node": node.name(),
        "used": amounts(node.used),
        "reserved": amounts(node.reserved),
        "capacity": amounts(node.capacity),
    })
}
