//! `task changes`: lists the changes to a container's filesystem.

use dray_client::{Client, RetryPolicy};
use dray_proto::v1::{FileChange, ListFileChangesRequest};
use serde_json::json;

use crate::connection::NO_ATTEMPT_TIMEOUT;
use crate::output::Printer;
use crate::output::escape::printable;
use crate::stream::container::{ContainerArgs, ReportFormat, container_client, next};

const EXAMPLES: &str = "\
Examples:
  # List the files that a task has added (A), changed (C) or deleted (D)
  clusterctl task changes redis-0

A container's files are compared with its image. Volumes and other mounts are excluded. To save the
changes as an image, run `clusterctl image commit`.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    #[command(flatten)]
    container: ContainerArgs,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: ReportFormat,
}

/// Runs `clusterctl task changes`.
pub(super) async fn run(args: &Args, client: &Client, out: &mut Printer) -> anyhow::Result<()> {
    let wanted = args.container.resolve(client).await?;
    let request = ListFileChangesRequest { task: wanted.task, container: wanted.container };
    let call = async |channel| container_client(channel).list_file_changes(request.clone()).await;
    let mut changes = client.call_with(RetryPolicy::FailFast, NO_ATTEMPT_TIMEOUT, call).await?;

    let mut items = Vec::new();
    while let Some(change) = next(&mut changes).await? {
        let (letter, word) = match change.change() {
            FileChange::Added => ('A', "added"),
            FileChange::Changed | FileChange::Unspecified => ('C', "changed"),
            FileChange::Deleted => ('D', "deleted"),
        };

        match args.output {
            ReportFormat::Table => {
                out.line(format_args!("{letter} {}", printable(&change.path)))?
            }
            ReportFormat::Json => items.push(json!({ "change": word, "path": change.path })),
        }
    }

    if args.output == ReportFormat::Json {
        out.json(&json!({ "items": items }))?;
    }

    Ok(())
}
