//! `describe`: shows the details of an object and its related objects.

use std::process::ExitCode;

use dray_client::Client;
use dray_host::clock::unix_ms;

use crate::object::{self, Object, ObjectKind, ObjectSelection, latest_related};
use crate::output::{Printer, Scope, describe};
use crate::usage::{fetch_task_usage, task_table};
use crate::{connections, render};

const EXAMPLES: &str = "\
Examples:
  # Show a task's status, IP address and last exit, or why it is not running
  clusterctl describe redis-0

  # Show a workload's spec and tasks
  clusterctl describe workload redis

  # Show a node's resources and tasks
  clusterctl describe node node-1

  # Show a migration's phases, steps and timings
  clusterctl describe migration m-3

  # Show a checkpoint's task, size and nodes
  clusterctl describe checkpoint redis-0-7

Without a kind, NAME is tried as a task, workload, node, migration, volume and checkpoint.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Objects, as `redis-0`, `task redis-0` or `task/redis-0`
    #[arg(required = true, value_name = "[KIND] NAME")]
    target: Vec<String>,
}

/// Runs `clusterctl describe`.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let target = ObjectSelection::find(client, &args.target, namespace).await?.require_names()?;
    describe_objects(client, target.kind, &target.names, out).await?;
    Ok(ExitCode::SUCCESS)
}

/// Prints the `clusterctl describe` output for the named objects of one kind.
async fn describe_objects(
    client: &Client,
    kind: ObjectKind,
    names: &[String],
    out: &mut Printer,
) -> anyhow::Result<()> {
    for (i, name) in names.iter().enumerate() {
        let object = object::get(client, kind, name).await?;
        let related = related_objects(client, &object).await?;
        if i > 0 {
            out.line("")?;
        }

        out.bytes(render::describe(&object, &related, unix_ms())?.as_bytes())?;

        // Usage and connections are best effort, and are left out if they can't be fetched.
        if let Some(section) = usage_section(client, &object).await {
            out.bytes(section.as_bytes())?;
        }
        if kind == ObjectKind::Node
            && let Ok(routed) = connections::routed_through(client, name).await
        {
            let summary = connections::summary(&routed).unwrap_or_else(|| "none".into());
            out.line(format_args!("External connections: {summary}"))?;
        }
    }

    Ok(())
}

/// Renders the CPU and memory usage and the recommended resource requests of a task, or of all
/// tasks of a workload or node. Best effort: returns `None` on error.
async fn usage_section(client: &Client, object: &Object) -> Option<String> {
    /// Maximum number of tasks in the usage table of `clusterctl describe`, which lists the busiest
    /// first. About a screenful.
    const MAX_USAGE_ROWS: usize = 20;

    let kind = object.kind();
    let name = object.name();
    let (workload, node) = match object {
        Object::Task(task) => (task.workload.as_str(), Some(task.node.as_str())),
        Object::Workload(_) => (name.as_str(), None),
        Object::Node(_) => ("", Some(name.as_str())),
        _ => return None,
    };
    let mut tasks = fetch_task_usage(client, workload, node).await.ok()?;
    tasks.retain(|task| kind != ObjectKind::Task || task.task == name);
    tasks.truncate(MAX_USAGE_ROWS);

    (!tasks.is_empty()).then(|| describe::section("Usage", &task_table(&tasks, Scope::FULL_NAMES)))
}

/// Fetches the objects related to `whole`, such as a workload's tasks and events.
async fn related_objects(
    client: &Client,
    whole: &Object,
) -> anyhow::Result<Vec<(ObjectKind, Vec<Object>)>> {
    let mut parts = Vec::new();
    for &kind in whole.kind().info().related {
        let all = object::list(client, kind, "").await?;
        parts.push((kind, latest_related(whole, kind, &all)));
    }
    Ok(parts)
}
