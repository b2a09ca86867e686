//! `top`: lists the processes of a container, or what nodes and tasks use.

pub(super) mod usage;

use crate::client::Client;
use crate::error::Usage;
use crate::output::text::{bytes, span};
use crate::output::{Out, table};
use crate::stream::container::{Listing, Named, containers};
use dray_proto::v1::ContainerProcess;
use serde_json::json;
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  clusterctl top nodes            what each node uses, beside what is reserved on it
  clusterctl top tasks            the same for each task, the busiest first
  clusterctl top tasks web        only those of one workload
  clusterctl top redis-0          the processes of a task
  clusterctl top web-0 -c nginx -o json

Usage is that of the last ten seconds; memory is the working set. CPU PRESSURE is the share of the
time in which a task waited for a CPU. RECOMMENDED are requests that fit its last three hours.

The ids of processes and users are those that the container sees. TIME is the processor time since the
task came to its node. The image needs no ps. `clusterctl stats` shows what whole containers use.";

const COLUMNS: [&str; 8] = ["PID", "PPID", "UID", "STATE", "THREADS", "TIME", "MEMORY", "COMMAND"];

/// The arguments of `top`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    named: Named,
    /// After `nodes`: one node. After `tasks`: one workload
    name: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: Listing,
}

/// Runs `top`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let (wanted, name) = (args.named.reference()?, args.name.as_deref());
    match (wanted.task.as_str(), name) {
        ("nodes" | "node" | "no", _) => {
            return usage::nodes(client, name, args.output, out).await.map(|()| ExitCode::SUCCESS);
        }
        ("tasks" | "task" | "pods" | "pod", _) => {
            return usage::tasks(client, name, args.output, out).await.map(|()| ExitCode::SUCCESS);
        }
        (_, Some(_)) => {
            return Err(Usage("write `top nodes`, `top tasks`, or `top` and one task".into()).into());
        }
        (_, None) => {}
    }
    let all = client.call(async |channel| containers(channel).top(wanted.clone()).await).await?.processes;
    match args.output {
        Listing::Table => out.bytes(table::plain(&COLUMNS, all.into_iter().map(row).collect()).as_bytes())?,
        Listing::Json => out.json(&json!({ "items": all.iter().map(view).collect::<Vec<_>>() }))?,
    }
    Ok(ExitCode::SUCCESS)
}

fn row(process: ContainerProcess) -> Vec<String> {
    let ContainerProcess { pid, parent, uid, state, threads, cpu_ms, resident_bytes, command } = process;
    let [pid, parent, uid] = [pid, parent, uid].map(|id| id.to_string());
    vec![pid, parent, uid, state, threads.to_string(), span(cpu_ms), bytes(resident_bytes), command]
}

fn view(process: &ContainerProcess) -> serde_json::Value {
    let ContainerProcess { pid, parent, uid, state, threads, cpu_ms, resident_bytes, command } = process;
    json!({
        "pid": pid, "parent": parent, "uid": uid, "state": state, "threads": threads,
        "cpuMs": cpu_ms, "residentBytes": resident_bytes, "command": command,
    })
}
