//! `describe`: shows everything about an object, and the objects that are part of it.

use super::top::usage::{measured, task_table};
use crate::client::Client;
use crate::object::{self, Kind, Object, Target};
use crate::output::{Out, describe};
use crate::{connections, render};
use dray_linux::clock::unix_ms;
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  clusterctl describe task redis-0          why the task doesn't run, its address, its last exit
  clusterctl describe workload redis        the workload's spec and its tasks
  clusterctl describe node node-1           the node's resources, and the tasks that run on it
  clusterctl describe migration m-3         the migration's phases and steps, with their times
  clusterctl describe checkpoint redis-0-7  the checkpoint's task, its size and its nodes";

/// The arguments of `describe`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// A kind and names: `task redis-0` or `task/redis-0`
    #[arg(required = true, value_name = "KIND NAME")]
    target: Vec<String>,
}

/// Runs `describe`.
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
                "Connections to and from the outside: {}",
                passing.unwrap_or_else(|| "none".into())
            ))?;
        }
    }
    Ok(())
}

/// What the tasks of an object use, and which requests would fit them. A description is useful without it.
async fn usage(client: &Client, object: &Object) -> Option<String> {
    /// Only the busiest tasks are shown.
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

/// Fetches the objects that are part of one.
async fn parts(client: &Client, whole: &Object) -> anyhow::Result<Vec<(Kind, Vec<Object>)>> {
    let mut parts = Vec::new();
    for &kind in whole.kind().facts().parts {
        let all = object::list(client, kind, "").await?;
        parts.push((kind, latest_parts(whole, kind, &all)));
    }
    Ok(parts)
}

/// Chooses the latest objects of a kind that are part of one, in their order.
pub(super) fn latest_parts(whole: &Object, kind: Kind, all: &[Object]) -> Vec<Object> {
    let (whole_kind, name) = (whole.kind(), whole.name());
    let parts = all.iter().rev().filter(|part| part.is_part_of(whole_kind, &name));
    let mut latest: Vec<Object> = parts.take(kind.facts().latest).cloned().collect();
    latest.reverse();
    latest
}
