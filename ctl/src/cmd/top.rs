//! `top`: shows the resource usage of nodes, tasks and containers.

mod containers;
mod usage;

use std::process::ExitCode;

use dray_client::Client;

use super::ScopeFlag;
use crate::output::Printer;
use crate::stream::container::ReportFormat;

const NODES_EXAMPLES: &str = "\
Examples:
  clusterctl top nodes
  clusterctl top nodes node-1 -o json

Usage covers the last 10 seconds, and memory is the working set.";

const TASKS_EXAMPLES: &str = "\
Examples:
  # Show the tasks of the namespace
  clusterctl top tasks

  # Show only the tasks of one workload
  clusterctl top tasks web

Usage covers the last 10 seconds, and memory is the working set. CPU PRESSURE is the share of time
that a task waited for a CPU. RECOMMENDED suggests resource requests based on the last 3 hours.";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Show the used and reserved CPU and memory of nodes
    #[command(after_help = NODES_EXAMPLES, aliases = ["node", "no"])]
    Nodes {
        /// Show only this node
        node: Option<String>,
        /// Output format
        #[arg(short, long, value_enum, default_value_t)]
        output: ReportFormat,
    },
    /// Show the used and reserved CPU and memory of tasks, busiest first
    #[command(after_help = TASKS_EXAMPLES, aliases = ["task", "pods", "pod"])]
    Tasks {
        /// Show only the tasks of this workload
        workload: Option<String>,
        #[command(flatten)]
        scope: ScopeFlag,
        /// Output format
        #[arg(short, long, value_enum, default_value_t)]
        output: ReportFormat,
    },
    /// Measure the CPU, memory, network and disk usage of containers now
    #[command(alias = "container")]
    Containers(containers::Args),
}

/// Runs a `clusterctl top` subcommand.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::Nodes { node, output } => {
            usage::nodes(client, node.as_deref(), *output, out).await?;
        }
        Command::Tasks { workload, scope, output } => {
            usage::tasks(client, workload.as_deref(), scope.or(namespace), *output, out).await?;
        }
        Command::Containers(args) => return containers::run(args, client, namespace, out).await,
    }

    Ok(ExitCode::SUCCESS)
}
