//! `clusterctl top nodes` and `top tasks`: show used and reserved CPU and memory, from the same
//! metrics that the scheduler uses for load balancing.

use std::cmp::Reverse;

use dray_api::Object as _;
use dray_api::json::Json;
use dray_client::{Client, RESPONSE_BYTES_MAX, Selection};
use dray_proto::v1::balancer_service_client::BalancerServiceClient;
use dray_proto::v1::{
    ListTaskUsageRequest, ListTaskUsageResponse, MeasuredTask, Node, ResourceAmounts,
};
use serde_json::{Value, json};

use crate::object::{self, ObjectKind};
use crate::output::text::{bytes, cpu_cores, share};
use crate::output::{Printer, Scope, table};
use crate::stream::container::ReportFormat;

const NODE_COLUMNS: [&str; 5] =
    ["NODE", "CPU USED", "CPU RESERVED", "MEMORY USED", "MEMORY RESERVED"];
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
    if let Some(name) = workload {
        object::get(client, ObjectKind::Workload, name).await?;
    }

    let mut all = fetch_task_usage(client, workload.unwrap_or_default(), None).await?;
    all.retain(|task| workload.is_some() || scope.contains(&task.task));
    match output {
        ReportFormat::Table if all.is_empty() => {
            out.note("no task metrics available yet; they appear a few seconds after a task starts")
        }
        ReportFormat::Table => out.bytes(task_table(&all, scope).as_bytes())?,
        ReportFormat::Json => out.json(&Json::of(&ListTaskUsageResponse { items: all }))?,
    }

    Ok(())
}

/// Fetches the resource usage of tasks, sorted by CPU usage in descending order. An empty
/// `workload` matches all.
pub(crate) async fn fetch_task_usage(
    client: &Client,
    workload: &str,
    node: Option<&str>,
) -> anyhow::Result<Vec<MeasuredTask>> {
    let request = ListTaskUsageRequest {
        workload: workload.into(),
        nodes: node.map(String::from).into_iter().collect(),
    };

    let list = async |channel| {
        BalancerServiceClient::new(channel)
            .max_decoding_message_size(RESPONSE_BYTES_MAX)
            .list_task_usage(request.clone())
            .await
    };
    let mut all = client.call(list).await?.items;
    all.sort_by_key(|task| Reverse(task.usage.unwrap_or_default().cpu_millis));

    Ok(all)
}

/// Renders the `top tasks` table.
pub(crate) fn task_table(tasks: &[MeasuredTask], scope: Scope<'_>) -> String {
    let row = |task: &MeasuredTask| {
        let usage = task.usage.unwrap_or_default();
        let reserved = task.reserved.unwrap_or_default();
        let limited = if usage.at_limit { " (at limit)" } else { "" };
        let recommended = |requests: ResourceAmounts| {
            format!("cpu: {}m, memory: {}Mi", requests.cpu_millis, requests.memory_bytes >> 20)
        };

        let cells = vec![
            task.node.clone(),
            format!("{}{limited}", cpu_cores(usage.cpu_millis)),
            cpu_cores(reserved.cpu_millis),
            bytes(usage.working_set_bytes),
            bytes(reserved.memory_bytes),
            usage
                .cpu_pressure_permille
                .map_or("-".into(), |permille| format!("{}%", permille / 10)),
            task.recommended.map_or("-".into(), recommended),
        ];

        [scope.cells(&task.task), cells].concat()
    };

    table::plain(
        &[scope.column().as_slice(), &TASK_COLUMNS].concat(),
        tasks.iter().map(row).collect(),
    )
}

fn node_row(node: &Node) -> Vec<String> {
    let capacity = node.capacity.unwrap_or_default();
    let cells = |of: fn(&ResourceAmounts) -> u64, text| {
        [node.used, node.reserved]
            .map(|part| part.map_or("-".into(), |part| share(of(&part), of(&capacity), text)))
    };

    [
        &[node.name().to_owned()][..],
        &cells(|amounts| amounts.cpu_millis, cpu_cores),
        &cells(|amounts| amounts.memory_bytes, bytes),
    ]
    .concat()
}

fn node_view(node: &Node) -> Value {
    let amounts = |amounts: Option<ResourceAmounts>| amounts.as_ref().map(Json::of);
    json!({ "node": node.name(), "used": amounts(node.used), "reserved": amounts(node.reserved), "capacity": amounts(node.capacity) })
}
