//! `drain`: moves all tasks away from a node. First it prints which tasks can move, and why others can't.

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

/// How often the schedulers are asked whether a task can still move, while none moves.
const LOOK: Duration = Duration::from_secs(5);

/// How often it is looked whether connections still pass through the node.
const CONNECTIONS_LOOK: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Examples:
  clusterctl drain node-1 --dry-run      show which tasks would move, and which can't
  clusterctl drain node-1                move all tasks away, and return when no task is left
  clusterctl drain node-1 --timeout 10m  move all tasks away, but wait for 10 minutes at most
  clusterctl drain node-1 --no-wait      begin, and return at once
  clusterctl drain node-1 --connections 5m
                                         then wait until nobody outside needs the node any more
  clusterctl uncordon node-1             let tasks onto the node again

The exit code is 1 if tasks remain on the node or would remain, or if the node is lost before they have
moved. Ctrl-C only ends the waiting; the drain continues.";

const NOT_INSIDE: &str =
    "this doesn't look for obstacles inside of tasks; `clusterctl migrate TASK --dry-run` does";

const HOW_TO_FINISH: &str = "if a task can't move, `clusterctl restart WORKLOAD` starts all tasks of its workload \
    anew, without their memory; those without volumes then leave the node";

/// The arguments of `drain`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The node
    #[arg(value_name = "NODE")]
    node: String,
    #[command(flatten)]
    wait: WaitFlags,
    /// Wait as long as this for connections between tasks and the outside that still pass through the node
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, conflicts_with = "no_wait")]
    connections: Option<Duration>,
    /// Show what would move, and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// Runs `drain`.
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
    let what = format!("node/{node} goes on draining; waiting for it");
    let emptied = within(client, &what, out, async |out| until_empty(client, node, &plan, out).await);
    let Some(End { left, lost }) = unless_interrupted(emptied).await? else {
        out.note(goes_on(node));
        return Ok(ExitCode::from(INTERRUPTED));
    };
    for task in &lost {
        out.warning(format_args!("{node} was lost before {task} had moved: the task has lost its memory, and starts anew elsewhere if it can"));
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

/// Waits until no connection passes through the node any more, or until the time is up. Says which ones are left.
async fn outlive(client: &Client, node: &str, limit: Duration, out: &mut Out) -> anyhow::Result<ExitCode> {
    let ends = Instant::now() + limit;
    let mut waiting = Waiting::new(out);
    loop {
        // An agent that is gone has taken them along.
        let Ok(passing) = connections::through(client, node).await else { return Ok(ExitCode::SUCCESS) };
        let Some(left) = connections::summary(&passing) else { return Ok(ExitCode::SUCCESS) };
        let left = format!("connections to and from the outside that still pass through {node}: {left}");
        if Instant::now() >= ends {
            drop(waiting);
            out.warning(format_args!(
                "{left}; they end if the machine does (`--connections 5m` waits for them)"
            ));
            return Ok(if limit.is_zero() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        waiting.say(out, left);
        tokio::time::sleep(CONNECTIONS_LOOK).await;
    }
}

fn goes_on(node: &str) -> String {
    format!("node/{node} goes on draining; `clusterctl uncordon {node}` ends it")
}

async fn drain(client: &Client, request: &NodeRequest) -> anyhow::Result<DrainResponse> {
    Ok(client.call(async |channel| NodesClient::new(channel).drain(request.clone()).await).await?)
}

fn show(out: &mut Out, node: &str, plan: &DrainResponse, dry_run: bool) -> anyhow::Result<()> {
    let dry = dry_suffix(dry_run);
    out.line(format_args!("node/{node} draining{dry}"))?;
    let moving = plan.moving.iter().map(|task| [task.clone(), "moves".into(), String::new()]);
    match table::plan(moving, &plan.blocked) {
        Some(table) => out.bytes(table.as_bytes())?,
        None => out.line("nothing on it has to move")?,
    }
    Ok(())
}

/// The tasks that a drain hasn't moved.
struct End {
    /// Those that are still on the node.
    left: Vec<Blocked>,
    /// Those that were lost with the node.
    lost: Vec<String>,
}

/// Waits until no more tasks will move.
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
        // Dropping an arm loses nothing: a `next` holds no change across an await, and a tick that is due stays so.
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

/// Asks which tasks could move now, and which can't.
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
        let user = user.filter(|user| !user.is_empty()).unwrap_or("somebody");
        anyhow::bail!("node/{node} isn't being drained any more: {user} has uncordoned it");
    }
    drain(client, &node_request(node, true)?).await
}

fn names(blocked: &[Blocked]) -> BTreeSet<String> {
    blocked.iter().map(|blocked| blocked.task.clone()).collect()
}

/// What is known of a drain that is under way.
struct Drain<'a> {
    node: &'a str,
    /// Tasks that can't move.
    blocked: BTreeSet<String>,
    /// Tasks that run on the node, or will.
    there: BTreeSet<String>,
    /// Tasks that were taken from the node while they ran.
    taken: BTreeSet<String>,
    /// Tasks whose move from the node has succeeded.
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

    /// Remembers the state of a migration. Returns a message if a migration has just ended.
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
            format!("{task} didn't move ({name} aborted: {})", reason(failure))
        } else {
            self.moved.insert(task.clone());
            format!("{task} moved to {target} ({name}: {})", figures(&migration))
        })
    }

    /// The tasks that have neither moved nor stay. The watch may lag, so those that seem to be there count, too.
    fn unmoved(&self) -> Vec<String> {
        let all = self.taken.union(&self.there);
        all.filter(|task| !self.moved.contains(*task) && !self.blocked.contains(*task)).cloned().collect()
    }

    fn is_synced(&self) -> bool {
        self.tasks_synced && self.migrations_synced
    }

    /// Whether all tasks and migrations are known, and none of them moves.
    fn is_still(&self) -> bool {
        self.is_synced() && self.going().is_none()
    }

    /// A migration that is under way.
    fn going(&self) -> Option<&Migration> {
        self.migrations.values().find(|migration| !is_over(migration))
    }

    /// How many tasks still have to move.
    fn moving(&self) -> usize {
        self.there.difference(&self.blocked).count()
    }

    fn progress(&self) -> String {
        let left = format!("{} to move from {}", self.moving(), self.node);
        let leaving = self.migrations.values().find(|one| one.source == self.node && !is_over(one));
        let Some(migration) = leaving else { return left };
        let Migration { name, task, target, .. } = migration;
        format!("{left}; {task} goes to {target} ({name}: {})", doing(migration).unwrap_or_default())
    }
}

/// Whether a task has ended and won't run again on its node.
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
