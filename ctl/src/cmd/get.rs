//! `get`: lists or watches objects.

use std::process::ExitCode;

use dray_client::Client;

use crate::listing::{self, ListOptions, ObjectFilter};
use crate::object::known_kinds;
use crate::output::Printer;

const EXAMPLES: &str = "\
Examples:
  # List tasks
  clusterctl get tasks

  # List the tasks of the namespace shop, or of all namespaces
  clusterctl get tasks -n shop
  clusterctl get tasks -A

  # Filter by label and show more columns
  clusterctl get tasks -l app=redis -o wide

  # List two kinds, or sort by a field
  clusterctl get tasks,nodes
  clusterctl get tasks --sort-by .node

  # Print a workload as a manifest that can be edited and applied
  clusterctl get workload redis -o yaml

  # Print a single task as JSON
  clusterctl get task/redis-0 -o json

  # Print the node of each task
  clusterctl get tasks -o jsonpath='{range .items[*]}{.metadata.name} {.node}{\"\\n\"}{end}'

  # Watch migrations
  clusterctl get migrations -w

  # List all tasks on a node
  clusterctl get tasks -A --node node-1

  # List a workload's events from the last 24 hours, with the users who caused them
  clusterctl get events --for workload/redis --since 24h -o wide

If the schedulers have no quorum, `get` prints the last known state and exits with code 1.

Object kinds and their short names: ";

#[derive(Debug, clap::Args)]
#[command(after_help = format!(
    "{EXAMPLES}{}. `all`, and kubectl's `pods`, `deployments`, `configmaps` and `pvc` work too.",
    known_kinds()
))]
pub(crate) struct Args {
    /// Objects, as `tasks`, `redis-0`, `task redis-0` or `task/redis-0`
    #[arg(required = true, value_name = "KIND [NAME]")]
    target: Vec<String>,
    #[command(flatten)]
    listing: ListOptions,
    #[command(flatten)]
    filter: ObjectFilter,
}

/// Runs `clusterctl get`.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    listing::get(&args.target, &args.filter, &args.listing, client, namespace, out).await
}
