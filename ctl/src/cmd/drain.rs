//! `drain`: migrates all tasks off a node, after printing which tasks can migrate and what blocks the others.

use super::cordon::node_request;
use super::{INTERRUPTED, dry_suffix};
use crate::client::Client;
use crate::connections;
use crate::object::{self, Kind, Object};
use crate::output::migration::{figures, is_over, reason};
use crate::output::progress::{Waiting, doing};
use crate::output::{Out, table};
use crate::wait::WaitFlags;
use crate::wait::{unless_interrupted, within};
use crate::watch::{Change, Watch};
use dray_proto::v1::nodes_client::NodesClient;
use dray_proto::v1::{Blocked, DrainResponse, Liveness, Migration, MigrationPhase, NodeRequest, TaskPhase};
use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Interval for refreshing the drain plan while no migration is in progress.
const LOOK: Duration = Duration::from_secs(5);

/// Interval for checking whether external connections are still routed through the node.
const CONNECTIONS_LOOK: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Examples:
  # Show which tasks would migrate and which are blocked
  clusterctl drain node-1 --dry-run

  # Drain a node and wait until it is empty
  clusterctl drain node-1

  # Drain a node, waiting at most 10 minutes
  clusterctl drain node-1 --timeout 10m

  # Start a drain and return immediately
  clusterctl drain node-1 --no-wait

  # Also wait up to 5 minutes for external connections through the node to close
  clusterctl drain node-1 --connections 5m

  # Make the node schedulable again
  clusterctl uncordon node-1

The exit code is 1 if tasks remain (or would remain) on the node, or if the node is lost before
they have migrated. Ctrl-C only stops waiting; the drain continues.";

const NOT_INSIDE: &str =
    "tasks were not inspected for migration blockers; to check a task, run `clusterctl migrate TASK --dry-run`";

const HOW_TO_FINISH: &str = "if a task cannot be migrated, `clusterctl restart WORKLOAD` restarts all tasks of its \
    workload, discarding their memory; tasks without volumes then leave the node";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Node to drain
    #[arg(value_name = "NODE")]
    node: String,
    #[command(flatten)]
    wait: WaitFlags,
    /// Time to wait for external connections that are still routed through the node to close
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, conflicts_with = "no_wait")]
    connections: Option<Duration>,
    /// Show which tasks would migrate without making changes
    #[arg(long)]
    dry_run: bool,
}

/// Runs `clusterctl drain`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let request = node_request(&args.node, args.dry_run)?;
    let plan = drain(client, &request).await?;
    let node = &request.name;
    show(out, node, &plan, args.dry_run)?;
    if args.dry_run {
        out.note(NOT_INSIDE);
        return Ok(if plan.blocked.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }
    if !args.wait.is_enabled() {
        return Ok(ExitCode::SUCCESS);
    }
    let what = format!("waiting for node/{node} (still draining)");
    let emptied = within(client, &what, out, async |out| until_empty(client, node, &plan, out).await);
    let Some(End { left, lost }) = unless_interrupted(emptied).await? else {
        out.note(goes_on(node));
        return Ok(ExitCode::from(INTERRUPTED));
    };
    for task in &lost {
        out.warning(format_args!("{node} was lost before {task} was migrated: the task lost its memory and will restart on another node if possible"));
    }
    if left.is_empty() && lost.is_empty() {
        out.line(format_args!("node/{node} drained"))?;
        let outlived = outlive(client, node, args.connections.unwrap_or_default(), out);
        return Ok(unless_interrupted(outlived).await?.unwrap_or(ExitCode::from(INTERRUPTED)));
    }
    for Blocked { task, reason } in &left {
        out.warning(format_args!("{task} is still on {node}: {reason}"));
    }
    if !left.is_empty() {
        out.note(HOW_TO_FINISH);
    }
    out.note(goes_on(node));
    Ok(ExitCode::FAILURE)
}

/// Waits up to `limit` for external connections through the node to close, and warns about any that remain.
async fn outlive(client: &Client, node: &str, limit: Duration, out: &mut Out) -> anyhow::Result<ExitCode> {
    let ends = Instant::now() + limit;
    let mut waiting = Waiting::new(out);
    loop {
        // If the agent is gone, so are the connections.
        let Ok(passing) = connections::through(client, node).await else { return Ok(ExitCode::SUCCESS) };
        let Some(left) = connections::summary(&passing) else { return Ok(ExitCode::SUCCESS) };
        let left = format!("external connections still routed through {node}: {left}");
        if Instant::now() >= ends {
            drop(waiting);
            out.warning(format_args!(
                "{left}; they will break if the machine shuts down (use `--connections 5m` to wait for them)"
            ));
            return Ok(if limit.is_zero() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        waiting.say(out, left);
        tokio::time::sleep(CONNECTIONS_LOOK).await;
    }
}

fn goes_on(node: &str) -> String {
    format!("node/{node} is still draining; to cancel, run `clusterctl uncordon {node}`")
}

async fn drain(client: &Client, request: &NodeRequest) -> anyhow::Result<DrainResponse> {
    Ok(client.call(async |channel| NodesClient::new(channel).drain(request.clone()).await).await?)
}

fn show(out: &mut Out, node: &str, plan: &DrainResponse, dry_run: bool) -> anyhow::Result<()> {
    let dry = dry_suffix(dry_run);
    out.line(format_args!("node/{node} draining{dry}"))?;
    let moving = plan.moving.iter().map(|task| [task.clone(), "migrate".into(), String::new()]);
    match table::plan(moving, &plan.blocked) {
        Some(table) => out.bytes(table.as_bytes())?,
        None => out.line("no tasks to migrate")?,
    }
    Ok(())
}

/// The tasks that a drain failed to migrate.
struct End {
    /// Tasks that are still on the node.
    left: Vec<Blocked>,
    /// Tasks that were lost with the node.
    lost: Vec<String>,
}

/// Waits until every task has either left the node or is blocked.
async fn until_empty(
    client: &Client,
    node: &str,
    plan: &DrainResponse,
    out: &mut Out,
) -> anyhow::Result<End> {
    let mut tasks = Watch::open(client, Kind::Task, "").await?;
    let mut migrations = Watch::open(client, Kind::Migration, "").await?;
    let mut looks = tokio::time::interval(LOOK);
    looks.reset();
    let mut drain = Drain::new(node, &plan.blocked);
    let mut waiting = Waiting::new(out);
    loop {
        // Cancel-safe: `next` holds no change across an await, and a due tick stays due.
        let is_due = tokio::select! {
            change = tasks.next() => { drain.task(change?); false }
            change = migrations.next() => {
                if let Some(text) = drain.migration(change?) {
                    waiting.keep(out, &text);
                }
                false
            }
            _ = looks.tick() => true,
        };
        if drain.is_still() && (is_due || drain.moving() == 0) {
            let plan = look(client, node).await?;
            drain.blocked = names(&plan.blocked);
            if plan.moving.is_empty() {
                let found = object::get(client, Kind::Node, node).await?;
                let is_lost = matches!(found, Object::Node(found) if found.liveness() == Liveness::Lost);
                return Ok(End {
                    left: plan.blocked,
                    lost: if is_lost { drain.unmoved() } else { Vec::new() },
                });
            }
        }
        if drain.is_synced() {
            waiting.say_quietly(out, drain.progress());
        }
    }
}

/// Fetches the current drain plan with a dry run. Fails if the node has been uncordoned.
async fn look(client: &Client, node: &str) -> anyhow::Result<DrainResponse> {
    if let Object::Node(found) = object::get(client, Kind::Node, node).await?
        && !found.draining
    {
        let events = object::list(client, Kind::Event, "").await?;
        let user = events.iter().rev().filter(|event| event.is_part_of(Kind::Node, node)).find_map(|event| {
            match event {
                Object::Event(event) if event.reason == "Uncordoned" => Some(event.by.as_str()),
                _ => None,
            }
        });
        let user = user.filter(|user| !user.is_empty()).unwrap_or("an unknown user");
        anyhow::bail!("drain of node/{node} was canceled: the node was uncordoned by {user}");
    }
    drain(client, &node_request(node, true)?).await
}

fn names(blocked: &[Blocked]) -> BTreeSet<String> {
    blocked.iter().map(|blocked| blocked.task.clone()).collect()
}

/// The progress of a drain, built from the task and migration watches.
struct Drain<'a> {
    node: &'a str,
    /// Tasks that can't be migrated.
    blocked: BTreeSet<String>,
    /// Tasks that are running or about to run on the node.
    there: BTreeSet<String>,
    /// Tasks that were reassigned from the node while running, by migration or otherwise.
    taken: BTreeSet<String>,
    /// Tasks that migrated off the node successfully.
    moved: BTreeSet<String>,
    /// Migrations from and to the node, by name.
    migrations: BTreeMap<String, Migration>,
    tasks_synced: bool,
    migrations_synced: bool,
}

impl Drain<'_> {
    fn new<'a>(node: &'a str, blocked: &[Blocked]) -> Drain<'a> {
        Drain {
            node,
            blocked: names(blocked),
            there: BTreeSet::new(),
            taken: BTreeSet::new(),
            moved: BTreeSet::new(),
            migrations: BTreeMap::new(),
            tasks_synced: false,
            migrations_synced: false,
        }
    }

    fn task(&mut self, change: Change) {
        match change {
            Change::Now(Object::Task(task))
                if task.node == self.node && !task.seated && !has_ended(task.phase()) =>
            {
                self.there.insert(task.id);
            }
            Change::Now(Object::Task(task)) if task.node != self.node => {
                self.taken.extend(self.there.take(&task.id))
            }
            Change::Now(object) | Change::Removed(object) => drop(self.there.remove(&object.name())),
            Change::Synced => self.tasks_synced = true,
            Change::Restarted => (self.there, self.tasks_synced) = (BTreeSet::new(), false),
        }
    }

    /// Records a migration watch event. Returns a message if a migration off the node has just finished.
    fn migration(&mut self, change: Change) -> Option<String> {
        let migration = match change {
            Change::Now(Object::Migration(migration)) => migration,
            Change::Synced => {
                self.migrations_synced = true;
                return None;
            }
            Change::Restarted => {
                (self.migrations, self.migrations_synced) = (BTreeMap::new(), false);
                return None;
            }
            Change::Now(_) | Change::Removed(_) => return None,
        };
        if migration.source != self.node && migration.target != self.node {
            return None;
        }
        let over = is_over(&migration);
        let known = self.migrations.insert(migration.name.clone(), migration.clone());
        let was_going = known.is_some_and(|before| !is_over(&before));
        if !(over && was_going && migration.source == self.node) {
            return None;
        }
        let Migration { name, task, target, failure, .. } = &migration;
        Some(if migration.phase() == MigrationPhase::Aborted {
            format!("{task} failed to migrate ({name} aborted: {})", reason(failure))
        } else {
            self.moved.insert(task.clone());
            format!("{task} migrated to {target} ({name}: {})", figures(&migration))
        })
    }

    /// Returns the tasks that are neither migrated nor blocked. The watch may lag, so tasks that still appear
    /// to be on the node count too.
    fn unmoved(&self) -> Vec<String> {
        let all = self.taken.union(&self.there);
        all.filter(|task| !self.moved.contains(*task) && !self.blocked.contains(*task)).cloned().collect()
    }

    fn is_synced(&self) -> bool {
        self.tasks_synced && self.migrations_synced
    }

    /// Whether both watches are synced and no migration is in progress.
    fn is_still(&self) -> bool {
        self.is_synced() && self.going().is_none()
    }

    /// Returns any migration to or from the node that is in progress.
    fn going(&self) -> Option<&Migration> {
        self.migrations.values().find(|migration| !is_over(migration))
    }

    /// Returns the number of unblocked tasks that have yet to migrate.
    fn moving(&self) -> usize {
        self.there.difference(&self.blocked).count()
    }

    fn progress(&self) -> String {
        let left = format!("{} left to migrate from {}", self.moving(), self.node);
        let leaving = self.migrations.values().find(|one| one.source == self.node && !is_over(one));
        let Some(migration) = leaving else { return left };
        let Migration { name, task, target, .. } = migration;
        format!("{left}; migrating {task} to {target} ({name}: {})", doing(migration).unwrap_or_default())
    }
}

/// Whether a task has exited or stopped and won't run again on its node.
fn has_ended(phase: TaskPhase) -> bool {
    matches!(phase, TaskPhase::Exited | TaskPhase::Stopped)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_proto::v1::Task;

    #[test]
    fn a_task_that_left_without_a_move_is_known() {
        let mut drain = Drain::new("a", &[]);
        for (id, end) in [("web-0", MigrationPhase::Cleaned), ("web-1", MigrationPhase::Aborted)] {
            for (node, phase) in [("a", MigrationPhase::Prepared), ("b", end)] {
                let task = Task { id: id.into(), node: node.into(), ..Default::default() };
                let (name, source, phase) = (id.into(), "a".into(), phase.into());
                let migration = Migration { name, task: id.into(), source, phase, ..Default::default() };
                drain.task(Change::Now(Object::Task(task)));
                drain.migration(Change::Now(Object::Migration(migration)));
            }
        }
        assert_eq!(drain.unmoved(), ["web-1"]);
    }
}
