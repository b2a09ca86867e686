//! `top`: lists the processes of a container.

use super::container::{Listing, Named, containers};
use crate::client::Client;
use crate::output::text::{bytes, span};
use crate::output::{Out, table};
use dray_proto::v1::ContainerProcess;
use serde_json::json;
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  clusterctl top redis-0
  clusterctl top web-0 -c nginx -o json

The ids of processes and users are those that the container sees. TIME is the processor time since the
task came to its node. The image needs no ps. `clusterctl stats` shows what whole containers use.";

const COLUMNS: [&str; 8] = ["PID", "PPID", "UID", "STATE", "THREADS", "TIME", "MEMORY", "COMMAND"];

/// The arguments of `top`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    named: Named,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: Listing,
}

/// Runs `top`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let wanted = args.named.reference()?;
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
