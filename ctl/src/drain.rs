//! Migrates all tasks off a node, after printing which tasks can migrate and what blocks
//! the others.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use dray_api::Object as _;
use dray_client::{Client, Selection, WatchEvent, request_id};
use dray_proto::time::WireTime as _;
use dray_proto::v1::node_service_client::NodeServiceClient;
use dray_proto::v1::{
    BlockedTask, DrainMethod, DrainNodeRequest, DrainNodeResponse, Event, Liveness, Migration,
    MigrationPhase, Node, Task, TaskPhase,
};

use crate::connections;
use crate::output::migration::{is_finished, migration_stats, reason};
use crate::output::progress::{Spinner, current_activity};
use crate::output::text::{bytes, dry_suffix, manifest_duration};
use crate::output::{Printer, enum_name, table};
use crate::wait::{EXIT_INTERRUPTED, WaitFlags, unless_interrupted, with_timeout};

/// Interval for asking the scheduler again which tasks a drain can still migrate, while no
/// migration is in progress.
const PLAN_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Interval for checking whether connections from outside the cluster are still routed through a
/// drained node.
const CONNECTIONS_POLL_INTERVAL: Duration = Duration::from_secs(1);

const DRY_RUN_NOTE: &str = "migration blockers are from the last periodic check; to check a task \
                            now, run `clusterctl migrate TASK --dry-run`";

const BLOCKED_TASKS_HINT: &str = "if a task cannot be migrated, `clusterctl restart WORKLOAD` \
                                  restarts all tasks of its workload, discarding their memory; \
                                  tasks without volumes then leave the node. With \
                                  `migration.fallback: restart`, a drain does that";

/// The flags of `clusterctl drain`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct DrainOptions {
    #[command(flatten)]
    wait: WaitFlags,
    /// Time to wait for external connections that are still routed through the node to close
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, conflicts_with = "no_wait")]
    connections: Option<Duration>,
    /// Time until the machine goes down. Migrates several tasks at once, and freezes them longer if
    /// needed
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    deadline: Option<Duration>,
    /// Show which tasks would migrate without making changes
    #[arg(long)]
    dry_run: bool,
}

/// Drains a node, and shows the progress.
pub(crate) async fn run(
    node: &str,
    options: &DrainOptions,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let started = Instant::now();
    let plan = drain(client, node, options.deadline, options.dry_run).await?;
    show(out, node, &plan, options.dry_run)?;

    if options.dry_run {
        out.note(DRY_RUN_NOTE);
        let is_late = plan.fallbacks.iter().any(|fallback| fallback.method() == DrainMethod::Late);
        return Ok(if plan.blocked.is_empty() && !is_late {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        });
    }

    if !options.wait.is_enabled() {
        return Ok(ExitCode::SUCCESS);
    }

    let what = format!("waiting for node/{node} (still draining)");
    let emptied =
        with_timeout(client, &what, out, async |out| until_empty(client, node, &plan, out).await);
    let Some(DrainOutcome { remaining, lost }) = unless_interrupted(emptied).await? else {
        out.note(still_draining_note(node));
        return Ok(ExitCode::from(EXIT_INTERRUPTED));
    };

    for task in &lost {
        out.warning(format_args!(
            "{node} was lost before {task} was migrated: the task lost its memory and will \
             restart on another node if possible"
        ));
    }

    if remaining.is_empty() && lost.is_empty() {
        out.line(format_args!("node/{node} drained"))?;
        if let Some(late) =
            options.deadline.and_then(|deadline| started.elapsed().checked_sub(deadline))
        {
            out.warning(format_args!(
                "the drain missed its deadline by {:.1} s",
                late.as_secs_f32()
            ));
            return Ok(ExitCode::FAILURE);
        }

        let outlived =
            wait_for_connections(client, node, options.connections.unwrap_or_default(), out);
        return Ok(unless_interrupted(outlived).await?.unwrap_or(ExitCode::from(EXIT_INTERRUPTED)));
    }

    for BlockedTask { task, reason } in &remaining {
        out.warning(format_args!("{task} is still on {node}: {reason}"));
    }

    if !remaining.is_empty() {
        out.note(BLOCKED_TASKS_HINT);
    }

    out.note(still_draining_note(node));
    Ok(ExitCode::FAILURE)
}

/// Waits up to `limit` for external connections through the node to close, and warns about any that
/// remain.
async fn wait_for_connections(
    client: &Client,
    node: &str,
    limit: Duration,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let ends = Instant::now() + limit;
    let mut waiting = Spinner::new(out);
    loop {
        // If the agent is gone, so are the connections.
        let Ok(routed) = connections::routed_through(client, node).await else {
            return Ok(ExitCode::SUCCESS);
        };
        let Some(left) = connections::summary(&routed) else { return Ok(ExitCode::SUCCESS) };

        let left = format!("external connections still routed through {node}: {left}");
        if Instant::now() >= ends {
            drop(waiting);
            out.warning(format_args!(
                "{left}; they will break if the machine shuts down (use `--connections 5m` to \
                 wait for them)"
            ));
            return Ok(if limit.is_zero() { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }

        waiting.set_message(out, left);
        tokio::time::sleep(CONNECTIONS_POLL_INTERVAL).await;
    }
}

fn still_draining_note(node: &str) -> String {
    format!("node/{node} is still draining; to cancel, run `clusterctl uncordon {node}`")
}

async fn drain(
    client: &Client,
    node: &str,
    deadline: Option<Duration>,
    validate_only: bool,
) -> anyhow::Result<DrainNodeResponse> {
    let request = DrainNodeRequest {
        name: node.into(),
        request_id: request_id(),
        validate_only,
        deadline: deadline.and_then(dray_proto::time::duration),
        ..Default::default()
    };
    Ok(client
        .call(async |channel| NodeServiceClient::new(channel).drain_node(request.clone()).await)
        .await?)
}

fn show(
    out: &mut Printer,
    node: &str,
    plan: &DrainNodeResponse,
    dry_run: bool,
) -> anyhow::Result<()> {
    let dry = dry_suffix(dry_run);
    out.line(format_args!("node/{node} draining{dry}"))?;
    let moving = plan.migrating.iter().map(|task| {
        match plan.fallbacks.iter().find(|fallback| fallback.task == *task) {
            Some(fallback) => [
                task.clone(),
                enum_name::of(fallback.method()).to_string(),
                fallback.reason.clone(),
            ],
            None => [task.clone(), "migrate".into(), long_transfer(plan, task).unwrap_or_default()],
        }
    });
    match table::plan(moving, &plan.blocked) {
        Some(table) => out.bytes(table.as_bytes())?,
        None => out.line("no tasks to migrate")?,
    }

    Ok(())
}

fn long_transfer(plan: &DrainNodeResponse, task: &str) -> Option<String> {
    let transfer = plan.transfers.iter().find(|transfer| transfer.task == task)?;
    let seconds = transfer.duration.ms() / 1000;
    (seconds > 0).then(|| {
        format!(
            "{} to {}, about {}",
            bytes(transfer.bytes),
            transfer.target,
            manifest_duration(seconds * 1000)
        )
    })
}

/// The tasks that a drain failed to migrate.
struct DrainOutcome {
    /// Tasks that are still on the node.
    remaining: Vec<BlockedTask>,
    /// Tasks that were still on the node when it stopped responding and was marked lost.
    lost: Vec<String>,
}

/// Waits until every task has either left the draining node or turned out to be impossible to
/// migrate.
async fn until_empty(
    client: &Client,
    node: &str,
    plan: &DrainNodeResponse,
    out: &mut Printer,
) -> anyhow::Result<DrainOutcome> {
    let mut tasks = client.watch(Selection::default()).await?;
    let mut migrations = client.watch(Selection::default()).await?;
    let mut polls = tokio::time::interval(PLAN_POLL_INTERVAL);
    polls.reset();

    let mut drain = DrainTracker::new(node, &plan.blocked);
    let mut waiting = Spinner::new(out);
    loop {
        // Cancel-safe: `next` holds no change across an await, and a due tick stays due.
        let is_due = tokio::select! {
            change = tasks.next() => { drain.task(change?); false }
            change = migrations.next() => {
                if let Some(text) = drain.migration(change?) {
                    waiting.print_above(out, &text);
                }
                false
            }
            _ = polls.tick() => true,
        };

        if drain.is_idle() && (is_due || drain.pending_count() == 0) {
            let plan = refresh_plan(client, node).await?;
            drain.blocked = names(&plan.blocked);
            if plan.migrating.is_empty() {
                let is_lost = client.get::<Node>(node).await?.liveness() == Liveness::Lost;
                let lost = if is_lost { drain.unmigrated() } else { Vec::new() };
                return Ok(DrainOutcome { remaining: plan.blocked, lost });
            }
        }

        if drain.is_synced() {
            waiting.set_message_quietly(out, drain.progress());
        }
    }
}

/// Fetches which tasks a drain would still migrate and which are blocked, with a dry-run drain
/// request. Fails if the node has been uncordoned.
async fn refresh_plan(client: &Client, node: &str) -> anyhow::Result<DrainNodeResponse> {
    if !client.get::<Node>(node).await?.draining {
        let uncordons = Selection::filter(format!("object=node/{node},reason=Uncordoned"));
        let events = client.list::<Event>(&uncordons).await?;
        let uncordon = events.iter().max_by_key(|event| event.index);
        let user = uncordon
            .filter(|event| !event.by.is_empty())
            .map_or("an unknown user", |event| &event.by);
        anyhow::bail!("drain of node/{node} was canceled: the node was uncordoned by {user}");
    }
    drain(client, node, None, true).await
}

fn names(blocked: &[BlockedTask]) -> BTreeSet<String> {
    blocked.iter().map(|blocked| blocked.task.clone()).collect()
}

/// The progress of a drain, built from the task and migration watches.
#[derive(Default)]
struct DrainTracker<'a> {
    node: &'a str,
    /// Tasks that can't be migrated.
    blocked: BTreeSet<String>,
    /// Tasks that are running or about to run on the node.
    on_node: BTreeMap<String, TaskPhase>,
    /// Tasks that were running on the draining node and have since been assigned to another node,
    /// by live migration or otherwise.
    reassigned: BTreeSet<String>,
    /// Tasks that migrated off the node successfully.
    migrated: BTreeSet<String>,
    /// Migrations from and to the node, by name.
    migrations: BTreeMap<String, Migration>,
    tasks_synced: bool,
    migrations_synced: bool,
}

impl DrainTracker<'_> {
    fn new<'a>(node: &'a str, blocked: &[BlockedTask]) -> DrainTracker<'a> {
        DrainTracker { node, blocked: names(blocked), ..Default::default() }
    }

    fn task(&mut self, change: WatchEvent<Task>) {
        match change {
            WatchEvent::Updated(task)
                if task.node == self.node && !task.pinned && !is_terminated(task.phase()) =>
            {
                self.on_node.insert(task.name().into(), task.phase());
            }
            WatchEvent::Updated(task) if task.node != self.node => {
                self.reassigned.extend(self.on_node.remove_entry(task.name()).map(|(name, _)| name))
            }
            WatchEvent::Updated(task) | WatchEvent::Removed(task) => {
                self.on_node.remove(task.name());
            }
            WatchEvent::Synced => self.tasks_synced = true,
            WatchEvent::Restarted => {
                self.on_node.clear();
                self.tasks_synced = false;
            }
        }
    }

    /// Records a migration watch event. Returns a message if a migration off the node has just
    /// finished.
    fn migration(&mut self, change: WatchEvent<Migration>) -> Option<String> {
        let migration = match change {
            WatchEvent::Updated(migration) => migration,
            WatchEvent::Synced => {
                self.migrations_synced = true;
                return None;
            }
            WatchEvent::Restarted => {
                self.migrations = BTreeMap::new();
                self.migrations_synced = false;
                return None;
            }
            WatchEvent::Removed(_) => return None,
        };
        if migration.source != self.node && migration.target != self.node {
            return None;
        }

        let over = is_finished(&migration);
        let known = self.migrations.insert(migration.name().into(), migration.clone());
        let was_going = known.is_some_and(|before| !is_finished(&before));
        if !(over && was_going && migration.source == self.node) {
            return None;
        }

        let Migration { task, target, failure, .. } = &migration;
        let name = migration.name();
        Some(if migration.phase() == MigrationPhase::Aborted {
            format!("{task} failed to migrate ({name} aborted: {})", reason(failure))
        } else {
            self.migrated.insert(task.clone());
            format!("{task} migrated to {target} ({name}: {})", migration_stats(&migration))
        })
    }

    /// Returns the drained node's tasks that should have migrated but didn't; tasks known to be
    /// unmigratable are excluded. The task watch may lag, so tasks that still appear to be on the
    /// node count too.
    fn unmigrated(&self) -> Vec<String> {
        let all: BTreeSet<_> = self.reassigned.iter().chain(self.on_node.keys()).collect();
        all.into_iter()
            .filter(|task| !self.migrated.contains(*task) && !self.blocked.contains(*task))
            .cloned()
            .collect()
    }

    fn is_synced(&self) -> bool {
        self.tasks_synced && self.migrations_synced
    }

    /// Whether the task and migration watches have delivered their initial lists, and no migration
    /// to or from the draining node is in progress.
    fn is_idle(&self) -> bool {
        self.is_synced() && self.active_migration().is_none()
    }

    /// Returns any migration to or from the node that is in progress.
    fn active_migration(&self) -> Option<&Migration> {
        self.migrations.values().find(|migration| !is_finished(migration))
    }

    /// Returns the number of tasks that are still on the draining node and can be migrated.
    fn pending_count(&self) -> usize {
        self.on_node.keys().filter(|task| !self.blocked.contains(*task)).count()
    }

    fn progress(&self) -> String {
        let left = format!("{} left to migrate from {}", self.pending_count(), self.node);
        let leaving =
            self.migrations.values().find(|one| one.source == self.node && !is_finished(one));
        let Some(migration) = leaving else {
            return match self.on_node.iter().find(|(_, phase)| **phase == TaskPhase::Stopping) {
                Some((task, _)) => {
                    format!("{left}; {task} is stopping, within its `terminationGracePeriod`")
                }
                None => left,
            };
        };

        let Migration { task, target, .. } = migration;
        let name = migration.name();
        format!(
            "{left}; migrating {task} to {target} ({name}: {})",
            current_activity(migration).unwrap_or_default()
        )
    }
}

/// Whether a task has exited or stopped and won't run again on its node.
fn is_terminated(phase: TaskPhase) -> bool {
    matches!(phase, TaskPhase::Exited | TaskPhase::Stopped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_names_a_stopping_task() {
        let mut drain = DrainTracker::new("a", &[]);
        let task =
            Task { node: "a".into(), phase: TaskPhase::Stopping.into(), ..Task::named("web-0") };
        drain.task(WatchEvent::Updated(task));

        assert!(drain.progress().contains("web-0 is stopping"));
    }

    #[test]
    fn detects_task_reassigned_without_migration() {
        let mut drain = DrainTracker::new("a", &[]);
        for (id, end) in [("web-0", MigrationPhase::Cleaned), ("web-1", MigrationPhase::Aborted)] {
            for (node, phase) in [("a", MigrationPhase::Prepared), ("b", end)] {
                let task = Task { node: node.into(), ..Task::named(id) };
                let source = "a".into();
                let phase = phase.into();
                let migration =
                    Migration { task: id.into(), source, phase, ..Migration::named(id) };
                drain.task(WatchEvent::Updated(task));
                drain.migration(WatchEvent::Updated(migration));
            }
        }

        assert_eq!(drain.unmigrated(), ["web-1"]);
    }
}
