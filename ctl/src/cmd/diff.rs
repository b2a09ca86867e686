//! `diff`: with a task, lists the files that its container has changed. With manifests, `apply` does the work.

use super::apply;
use crate::client::{Client, Patience};
use crate::connection::Connection;
use crate::output::Out;
use crate::output::escape::printable;
use crate::stream::container::{Listing, containers, next, reference};
use dray_proto::v1::ContainerRef;
use dray_proto::v1::file_change::Kind;
use serde_json::json;
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  clusterctl diff -f redis.yaml     what applying the manifest would change
  clusterctl diff redis-0           files that the task has added (A), changed (C) and deleted (D)

Exit codes with manifests: 0 nothing would change, 1 something would change, 2 failure.
The files of a task are compared with its image. Volumes and other mounts are left out.";

/// The arguments of `diff`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
#[command(mut_arg("files", |files| files.required(false).required_unless_present("task")))]
pub(crate) struct Args {
    #[command(flatten)]
    manifests: apply::DiffArgs,
    /// The task whose files are compared with its image
    #[arg(value_name = "TASK", conflicts_with = "files")]
    task: Option<String>,
    /// The container, if the task has several
    #[arg(short, long, value_name = "NAME", conflicts_with = "files")]
    container: Option<String>,
    /// Output format for a task
    #[arg(short, long, value_enum, default_value_t, conflicts_with = "files")]
    output: Listing,
}

/// Runs `diff`.
pub(crate) async fn run(args: &Args, connection: &Connection, out: &mut Out) -> anyhow::Result<ExitCode> {
    let Some(task) = &args.task else { return apply::diff(&args.manifests, connection, out).await };
    list(&reference(task, args.container.as_deref())?, args.output, &Client::new(connection)?, out).await
}

async fn list(
    wanted: &ContainerRef,
    format: Listing,
    client: &Client,
    out: &mut Out,
) -> anyhow::Result<ExitCode> {
    let call = async |channel| containers(channel).diff(wanted.clone()).await;
    let mut changes = client.call_with(Patience::Short, None, call).await?;
    let mut items = Vec::new();
    while let Some(change) = next(&mut changes).await? {
        let (letter, word) = match change.kind() {
            Kind::Added => ('A', "added"),
            Kind::Changed | Kind::Unspecified => ('C', "changed"),
            Kind::Deleted => ('D', "deleted"),
        };
        match format {
            Listing::Table => out.line(format_args!("{letter} {}", printable(&change.path, "")))?,
            Listing::Json => items.push(json!({ "change": word, "path": change.path })),
        }
    }
    if format == Listing::Json {
        out.json(&json!({ "items": items }))?;
    }
    Ok(ExitCode::SUCCESS)
}
