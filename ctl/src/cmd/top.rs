//! `top`: shows the processes of a container, or the resource usage of nodes and tasks.

pub(super) mod usage;

use std::process::ExitCode;

use dray_api::json::Json;
use dray_client::Client;
use dray_model::namespace::{qualify, short};
use dray_proto::time::WireTime;
use dray_proto::v1::{ContainerProcess, TopRequest};

use crate::error::bail_usage;
use crate::output::Printer;
use crate::output::text::{bytes, span};
use crate::stream::container::{ContainerArgs, ReportFormat, containers};

const EXAMPLES: &str = "\
Examples:
  # Show used and reserved resources for each node
  clusterctl top nodes

  # Show used and reserved resources for each task, busiest first
  clusterctl top tasks

  # Show only the tasks of one workload
  clusterctl top tasks web

  # List the processes of a task
  clusterctl top redis-0

  # List the processes of a specific container as JSON
  clusterctl top web-0 -c nginx -o json

Usage covers the last 10 seconds, and memory is the working set. CPU PRESSURE is the share of time
that a task waited for a CPU. RECOMMENDED suggests resource requests based on the last 3 hours.

PIDs and UIDs are shown as seen inside the container. TIME is the CPU time since the task arrived on
its current node. The image does not need ps. For per-container totals, run `clusterctl stats`.";

const COLUMNS: [&str; 8] = ["PID", "PPID", "UID", "STATE", "THREADS", "TIME", "MEMORY", "COMMAND"];

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    container: ContainerArgs,
    /// Node name (with `top nodes`) or workload name (with `top tasks`)
    name: Option<String>,
    #[command(flatten)]
    scope: super::ScopeFlag,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: ReportFormat,
}

/// Runs `clusterctl top`.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let wanted = args.container.reference()?;
    let name = args.name.as_deref();
    match (short(&wanted.task).as_str(), name) {
        ("nodes" | "node" | "no", _) => {
            return usage::nodes(client, name, args.output, out).await.map(|()| ExitCode::SUCCESS);
        }
        ("tasks" | "task" | "pods" | "pod", _) => {
            let workload = name.map(|name| qualify(name, namespace));
            return usage::tasks(
                client,
                workload.as_deref(),
                args.scope.or(namespace),
                args.output,
                out,
            )
            .await
            .map(|()| ExitCode::SUCCESS);
        }
        (_, Some(_)) => {
            bail_usage!("expected `top nodes [NODE]`, `top tasks [WORKLOAD]` or `top TASK`");
        }
        (_, None) => {}
    }

    let request = TopRequest { task: wanted.task, container: wanted.container };
    let all = client.call(async |channel| containers(channel).top(request.clone()).await).await?;
    match args.output {
        ReportFormat::Table => out.table(&COLUMNS, all.items.into_iter().map(row))?,
        ReportFormat::Json => out.json(&Json::of(&all))?,
    }

    Ok(ExitCode::SUCCESS)
}

fn row(process: ContainerProcess) -> Vec<String> {
    let ContainerProcess {
        pid,
        parent,
        uid,
        state,
        threads,
        cpu_time,
        resident_bytes,
        command,
        ..
    } = process;
    let [pid, parent, uid] = [pid, parent, uid].map(|id| id.to_string());

    vec![
        pid,
        parent,
        uid,
        state,
        threads.to_string(),
        span(cpu_time.ms()),
        bytes(resident_bytes),
        command,
    ]
}
