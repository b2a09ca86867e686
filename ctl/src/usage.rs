//! Fetches and renders the used and reserved resources of tasks, for `top` and `describe`.

use std::cmp::Reverse;

use dray_client::{Client, RESPONSE_BYTES_MAX};
use dray_proto::v1::balancer_service_client::BalancerServiceClient;
use dray_proto::v1::{ListTaskUsageRequest, MeasuredTask, ResourceAmounts};

use crate::output::text::{bytes, cpu_cores};
use crate::output::{Scope, table};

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
    let mut tasks = client.call(list).await?.items;
    tasks.sort_by_key(|task| Reverse(task.usage.unwrap_or_default().cpu_millis));

    Ok(tasks)
}

/// Renders the `top tasks` table.
pub(crate) fn task_table(tasks: &[MeasuredTask], scope: Scope<'_>) -> String {
    let rows = tasks.iter().map(|task| task_row(task, scope)).collect();
    table::plain(&[scope.namespace_column().as_slice(), &TASK_COLUMNS].concat(), rows)
}

fn task_row(task: &MeasuredTask, scope: Scope<'_>) -> Vec<String> {
    let usage = task.usage.unwrap_or_default();
    let reserved = task.reserved.unwrap_or_default();
    let limited = if usage.at_limit { " (at limit)" } else { "" };

    let mut cells = scope.cells(&task.task);
    cells.extend([
        task.node.clone(),
        format!("{}{limited}", cpu_cores(usage.cpu_millis)),
        cpu_cores(reserved.cpu_millis),
        bytes(usage.working_set_bytes),
        bytes(reserved.memory_bytes),
        usage.cpu_pressure_permille.map_or("-".into(), |permille| format!("{}%", permille / 10)),
        task.recommended.map_or("-".into(), format_requests),
    ]);
    cells
}

fn format_requests(requests: ResourceAmounts) -> String {
    format!("cpu: {}m, memory: {}Mi", requests.cpu_millis, requests.memory_bytes >> 20)
}
