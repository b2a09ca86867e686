//! `task processes`: lists the processes of a container.

use dray_api::json::Json;
use dray_client::Client;
use dray_proto::time::WireTime;
use dray_proto::v1::{ContainerProcess, ListProcessesRequest};

use crate::output::Printer;
use crate::output::text::{bytes, span};
use crate::stream::container::{ContainerArgs, ReportFormat, container_client};

const EXAMPLES: &str = "\
Examples:
  # List the processes of a task
  clusterctl task processes redis-0

  # List the processes of a specific container as JSON
  clusterctl task processes web-0 -c nginx -o json

PIDs and UIDs are shown as seen inside the container. TIME is the CPU time since the task arrived on
its current node. The image does not need ps. For totals, run `clusterctl top containers`.";

const COLUMNS: [&str; 8] = ["PID", "PPID", "UID", "STATE", "THREADS", "TIME", "MEMORY", "COMMAND"];

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    #[command(flatten)]
    container: ContainerArgs,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: ReportFormat,
}

/// Runs `clusterctl task processes`.
pub(super) async fn run(args: &Args, client: &Client, out: &mut Printer) -> anyhow::Result<()> {
    let wanted = args.container.resolve(client).await?;
    let request = ListProcessesRequest { task: wanted.task, container: wanted.container };
    let all = client
        .call(async |channel| container_client(channel).list_processes(request.clone()).await)
        .await?;

    match args.output {
        ReportFormat::Table => Ok(out.table(&COLUMNS, all.items.into_iter().map(row))?),
        ReportFormat::Json => out.json(&Json::of(&all)),
    }
}

fn row(process: ContainerProcess) -> Vec<String> {
    vec![
        process.pid.to_string(),
        process.parent_pid.to_string(),
        process.uid.to_string(),
        process.state,
        process.threads.to_string(),
        span(process.cpu_time.ms()),
        bytes(process.resident_bytes),
        process.command,
    ]
}
