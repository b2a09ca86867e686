//! `diff`: lists the changes to a task's filesystem. `diff -f` is delegated to the `apply` module.

use std::process::ExitCode;

use dray_client::{Client, RetryPolicy};
use dray_proto::v1::{DiffRequest, FileChange};
use serde_json::json;

use super::apply;
use crate::connection::Connection;
use crate::output::Printer;
use crate::output::escape::printable;
use crate::stream::container::{ContainerRef, ReportFormat, containers, next, reference};

const EXAMPLES: &str = "\
Examples:
  # Show what applying a manifest would change
  clusterctl diff -f redis.yaml

  # List the files that a task has added (A), changed (C) or deleted (D)
  clusterctl diff redis-0

A task's files are compared with its image. Volumes and other mounts are excluded.

Exit codes with -f: 0 no differences, 1 differences found, 2 failure.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
#[command(mut_arg("files", |files| files.required(false).required_unless_present("task")))]
pub(crate) struct Args {
    #[command(flatten)]
    manifests: apply::DiffArgs,
    /// Task whose filesystem to compare with its image
    #[arg(value_name = "TASK", conflicts_with = "files")]
    task: Option<String>,
    /// Container name, for multi-container tasks
    #[arg(short, long, value_name = "NAME", conflicts_with = "files")]
    container: Option<String>,
    /// Output format for filesystem changes
    #[arg(short, long, value_enum, default_value_t, conflicts_with = "files")]
    output: ReportFormat,
}

/// Runs `clusterctl diff`.
pub(crate) async fn run(
    args: &Args,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let Some(task) = &args.task else { return apply::diff(&args.manifests, connection, out).await };
    list(&reference(task, args.container.as_deref())?, args.output, &connection.client()?, out)
        .await
}

async fn list(
    wanted: &ContainerRef,
    format: ReportFormat,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let request = DiffRequest { task: wanted.task.clone(), container: wanted.container.clone() };
    let call = async |channel| containers(channel).diff(request.clone()).await;
    let mut changes = client.call_with(RetryPolicy::FailFast, None, call).await?;
    let mut items = Vec::new();
    while let Some(change) = next(&mut changes).await? {
        let (letter, word) = match change.change() {
            FileChange::Added => ('A', "added"),
            FileChange::Changed | FileChange::Unspecified => ('C', "changed"),
            FileChange::Deleted => ('D', "deleted"),
        };

        match format {
            ReportFormat::Table => {
                out.line(format_args!("{letter} {}", printable(&change.path, "")))?
            }
            ReportFormat::Json => items.push(json!({ "change": word, "path": change.path })),
        }
    }

    if format == ReportFormat::Json {
        out.json(&json!({ "items": items }))?;
    }

    Ok(ExitCode::SUCCESS)
}
