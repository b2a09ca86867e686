//! `describe`: shows the details of an object and its related objects.

use super::top::usage::{measured, task_table};
use crate::client::Client;
use crate::object::{self, Kind, Object, Target};
use crate::output::{Out, describe};
use crate::{connections, render};
use dray_linux::clock::unix_ms;
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  # Show a task's status, IP address and last exit, or why it is not running
  clusterctl describe task redis-0

  # Show a workload's spec and tasks
  clusterctl describe workload redis

  # Show a node's resources and tasks
  clusterctl describe node node-1

  # Show a migration's phases, steps and timings
  clusterctl describe migration m-3

  # Show a checkpoint's task, size and nodes
  clusterctl describe checkpoint redis-0-7";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Object kind and names, as `task redis-0` or `task/redis-0`
    #[arg(required = true, value_name = "KIND NAME")]
    target: Vec<String>,
}

/// Runs `clusterctl describe`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let target = Target::parse_named(&args.target)?;
    all(client, target.kind, &target.names, out).await?;
    Ok(ExitCode::SUCCESS)
}

/// Describes objects of one kind.
pub(super) async fn all(client: &Client, kind: Kind, names: &[String], out: &mut Out) -> anyhow::Result<()> {
    for (i, name) in names.iter().enumerate() {
        let object = object::get(client, kind, name).await?;
        let parts = parts(client, &object).await?;
        if i > 0 {
            out.line("")?;
        }
        out.bytes(render::describe(&object, &parts, unix_ms())?.as_bytes())?;
        out.bytes(usage(client, &object).await.unwrap_or_default().as_bytes())?;
        if kind == Kind::Node
            && let Ok(passing) = connections::through(client, name).await
        {
            let passing = connections::summary(&passing);
            out.line(format_args!(
                "External connections: {}",
                passing.unwrap_or_else(|| "none".into())
            ))?;
        }
    }
    Ok(())
}

/// Renders the usage and recommended resource requests of an object's tasks. Best effort: returns `None` on
/// error.
async fn usage(client: &Client, object: &Object) -> Option<String> {
    /// Maximum number of tasks shown, busiest first.
    const ROWS_MAX: usize = 20;
    let (kind, name) = (object.kind(), object.name());
    let (workload, node) = match object {
        Object::Task(task) => (task.workload.as_str(), task.node.as_str()),
        Object::Workload(_) => (name.as_str(), ""),
        Object::Node(_) => ("", name.as_str()),
        _ => return None,
    };
    let mut tasks = measured(client, workload, node).await.ok()?;
    tasks.retain(|task| kind != Kind::Task || task.task == name);
    tasks.truncate(ROWS_MAX);
    (!tasks.is_empty()).then(|| describe::section("Usage", &task_table(&tasks)))
}

/// Fetches the objects related to `whole`, such as a workload's tasks and events.
async fn parts(client: &Client, whole: &Object) -> anyhow::Result<Vec<(Kind, Vec<Object>)>> {
    let mut parts = Vec::new();
    for &kind in whole.kind().facts().parts {
        let all = object::list(client, kind, "").await?;
        parts.push((kind, latest_parts(whole, kind, &all)));
    }
    Ok(parts)
}

/// Selects the most recent objects of `kind` that are related to `whole`, preserving their order.
pub(super) fn latest_parts(whole: &Object, kind: Kind, all: &[Object]) -> Vec<Object> {
    let (whole_kind, name) = (whole.kind(), whole.name());
    let parts = all.iter().rev().filter(|part| part.is_part_of(whole_kind, &name));
    let mut latest: Vec<Object> = parts.take(kind.facts().latest).cloned().collect();
    latest.reverse();
    latest
}
