//! Migrates all tasks off a node, after printing which tasks can migrate and what blocks
//! the others.

use std::collections::BTreeSet;
use std::pin::pin;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use dray_api::Object as _;
use dray_api::wait::Verdict;
use dray_client::{CallError, Client, Selection, request_id};
use dray_proto::status::Reason;
use dray_proto::time::WireTime as _;
use dray_proto::v1::node_service_client::NodeServiceClient;
use dray_proto::v1::{
    BlockedTask, DrainMethod, DrainNodeRequest, DrainNodeResponse, Event, Liveness, Migration,
    MigrationPhase, Node,
};

use crate::connections;
use crate::output::migration::{is_finished, migration_stats, reason};
use crate::output::progress::{ReportedWaits, Spinner, current_activity};
use crate::output::text::{bytes, dry_suffix, manifest_duration};
use crate::output::{Printer, enum_name, table};
use crate::wait::{EXIT_INTERRUPTED, WaitFlags, WatchCache, unless_interrupted, with_timeout};

/// The node's condition that says whether a drain is complete.
const DRAINED: &str = "Drained";

/// Interval for checking whether connections from outside the cluster are still routed through a
/// drained node. The drain ends up to this late, and each check lists the node's conntrack table.
const CONNECTIONS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before waiting again for a `Drained` condition that has failed although tasks can migrate.
/// The leader needs up to a few seconds to notice that memory has become free.
const FAILED_CONDITION_RETRY_DELAY: Duration = Duration::from_millis(250);

const DRY_RUN_NOTE: &str = "migration blockers are from the last periodic check; to check a task \
                            now, run `clusterctl migrate TASK --dry-run`";

const BLOCKED_TASKS_HINT: &str = "a task that cannot be migrated can leave without its memory. If \
                                  it has no volumes, run `clusterctl restart TASK`, or set \
                                  `migration.fallback: restart`. If it has volumes, run \
                                  `clusterctl scale WORKLOAD --replicas 0`, drain again to move \
                                  them, and scale back up";

/// The flags of `clusterctl drain`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct DrainOptions {
    #[command(flatten)]
    wait: WaitFlags,
    /// Time to wait for external connections that are still routed through the node to close
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = humantime::parse_duration,
        conflicts_with = "no_wait"
    )]
    connections: Option<Duration>,
    /// Time until the machine goes down. Migrates several tasks at once, and freezes them longer if
    /// needed
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    deadline: Option<Duration>,
    /// Show which tasks would migrate without making changes
    #[arg(long)]
    dry_run: bool,
}

/// Drains a node, and shows the progress. The exit code is 1 if a task stays or is lost, if the
/// deadline is missed, or if connections outlast `--connections`. A dry run fails if a task is
/// blocked, or would miss the deadline.
pub(crate) async fn run(
    node: &str,
    options: &DrainOptions,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let started = Instant::now();

    if options.dry_run {
        return preview(node, options.deadline, client, out).await;
    }

    // The watch starts first, so that it tells this drain's migrations from earlier ones.
    let departures =
        if options.wait.is_enabled() { Some(Departures::open(client, node).await?) } else { None };

    let plan = request_drain(client, drain_request(node, options.deadline)).await?;
    print_plan(out, node, &plan, options.dry_run)?;

    // With `--no-wait` there is no watch, and the drain continues in the cluster.
    let Some(departures) = departures else { return Ok(ExitCode::SUCCESS) };

    let what = format!("waiting for node/{node} (still draining)");
    let draining = with_timeout(client, &what, out, async |out| {
        follow_drain(client, node, &plan, departures, out).await
    });
    let Some(outcome) = unless_interrupted(draining).await? else {
        out.note(still_draining_note(node));
        return Ok(ExitCode::from(EXIT_INTERRUPTED));
    };
    if !outcome.remaining.is_empty() || !outcome.lost.is_empty() {
        warn_about_incomplete_drain(node, &outcome, out);
        return Ok(ExitCode::FAILURE);
    }

    out.line(format_args!("node/{node} drained"))?;
    if let Some(deadline) = options.deadline
        && let Some(overrun) = started.elapsed().checked_sub(deadline)
    {
        out.warning(format_args!(
            "the drain missed its deadline by {:.1} s",
            overrun.as_secs_f32()
        ));
        return Ok(ExitCode::FAILURE);
    }

    let closing = wait_for_connections(client, node, options.connections.unwrap_or_default(), out);
    Ok(unless_interrupted(closing).await?.unwrap_or(ExitCode::from(EXIT_INTERRUPTED)))
}

/// Prints what a drain would do. The exit code is 1 if a task is blocked, or would miss the
/// deadline.
async fn preview(
    node: &str,
    deadline: Option<Duration>,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let dry_run = true;
    let request = DrainNodeRequest { validate_only: dry_run, ..drain_request(node, deadline) };
    let plan = request_drain(client, request).await?;
    print_plan(out, node, &plan, dry_run)?;
    out.note(DRY_RUN_NOTE);

    let is_late = plan.fallbacks.iter().any(|fallback| fallback.method() == DrainMethod::Late);
    Ok(if plan.blocked.is_empty() && !is_late { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Warns about each task that a drain has failed to migrate, and says what the user can do.
fn warn_about_incomplete_drain(node: &str, outcome: &DrainOutcome, out: &mut Printer) {
    for task in &outcome.lost {
        out.warning(format_args!(
            "{node} was lost before {task} was migrated: the task lost its memory and will \
             restart on another node if possible"
        ));
    }

    for BlockedTask { task, reason } in &outcome.remaining {
        out.warning(format_args!("{task} is still on {node}: {reason}"));
    }
    if !outcome.remaining.is_empty() {
        out.note(BLOCKED_TASKS_HINT);
    }

    out.note(still_draining_note(node));
}

/// Waits up to `limit` for external connections through the node to close, and warns about any that
/// remain. Those fail the exit code only if the user has asked to wait, with a nonzero `limit`.
async fn wait_for_connections(
    client: &Client,
    node: &str,
    limit: Duration,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let was_asked_to_wait = !limit.is_zero();
    let deadline = Instant::now() + limit;
    let mut spinner = Spinner::new(out);
    loop {
        let routed = match connections::routed_through(client, node).await {
            Ok(routed) => routed,
            // If the machine is gone, so are the connections.
            Err(_) if is_lost(client, node).await => return Ok(ExitCode::SUCCESS),
            Err(error) => {
                let failure =
                    format!("failed to check for external connections through {node}: {error}");
                if was_asked_to_wait {
                    anyhow::bail!(failure);
                }
                out.warning(failure);
                return Ok(ExitCode::SUCCESS);
            }
        };
        // There is no summary once no connection is left.
        let Some(summary) = connections::summary(&routed) else { return Ok(ExitCode::SUCCESS) };

        let message = format!("external connections still routed through {node}: {summary}");
        if Instant::now() >= deadline {
            drop(spinner);
            out.warning(format_args!(
                "{message}; they will break if the machine shuts down (use `--connections 5m` to \
                 wait for them)"
            ));
            return Ok(if was_asked_to_wait { ExitCode::FAILURE } else { ExitCode::SUCCESS });
        }

        spinner.set_message(out, message);
        tokio::time::sleep(CONNECTIONS_POLL_INTERVAL).await;
    }
}

/// Whether the cluster confirms that the node is lost.
async fn is_lost(client: &Client, node: &str) -> bool {
    client.get::<Node>(node).await.is_ok_and(|node| node.liveness() == Liveness::Lost)
}

fn still_draining_note(node: &str) -> String {
    format!("node/{node} is still draining; to cancel, run `clusterctl uncordon {node}`")
}

fn drain_request(node: &str, deadline: Option<Duration>) -> DrainNodeRequest {
    DrainNodeRequest {
        name: node.into(),
        request_id: request_id(),
        deadline: deadline.and_then(dray_proto::time::duration),
        ..Default::default()
    }
}

async fn request_drain(
    client: &Client,
    request: DrainNodeRequest,
) -> anyhow::Result<DrainNodeResponse> {
    Ok(client
        .call(async |channel| NodeServiceClient::new(channel).drain_node(request.clone()).await)
        .await?)
}

/// Prints a drain's plan: how each task will leave the node, or what blocks it.
fn print_plan(
    out: &mut Printer,
    node: &str,
    plan: &DrainNodeResponse,
    dry_run: bool,
) -> anyhow::Result<()> {
    let dry = dry_suffix(dry_run);
    out.line(format_args!("node/{node} draining{dry}"))?;

    let rows = plan.migrating.iter().map(|task| plan_row(plan, task));
    match table::plan(rows, &plan.blocked) {
        Some(table) => out.bytes(table.as_bytes())?,
        None => out.line("no tasks to migrate")?,
    }

    Ok(())
}

/// Returns the cells TASK, PLAN and REASON for a task that will leave the node. A *fallback* is a
/// method other than an ordinary migration, such as a restart.
fn plan_row(plan: &DrainNodeResponse, task: &str) -> [String; 3] {
    match plan.fallbacks.iter().find(|fallback| fallback.task == task) {
        Some(fallback) => [task.into(), enum_name::of(fallback.method()), fallback.reason.clone()],
        None => [task.into(), "migrate".into(), long_transfer(plan, task).unwrap_or_default()],
    }
}

/// Describes a task's transfer, if it is expected to take at least a second.
fn long_transfer(plan: &DrainNodeResponse, task: &str) -> Option<String> {
    let transfer = plan.transfers.iter().find(|transfer| transfer.task == task)?;
    let seconds = transfer.duration.ms() / 1000;
    (seconds > 0).then(|| {
        format!(
            "{} to {}, about {}",
            bytes(transfer.size_bytes),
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

/// Shows the progress of a drain until the node's `Drained` condition is met or has failed.
async fn follow_drain(
    client: &Client,
    node: &str,
    plan: &DrainNodeResponse,
    mut departures: Departures<'_>,
    out: &mut Printer,
) -> anyhow::Result<DrainOutcome> {
    let mut nodes = WatchCache::<Node>::open(client, Selection::any_of("name", [node])).await?;
    let mut pending_end = pin!(wait_for_drain_end(client, node));
    let mut drain_end = None;
    let mut spinner = Spinner::new(out);
    let mut waits = ReportedWaits::default();

    loop {
        for line in departures.take_newly_finished() {
            spinner.print_above(out, &line);
        }
        for migration in departures.migrations.objects.values() {
            if let Some(line) = waits.new_line(migration) {
                spinner.print_above(out, &line);
            }
        }

        // The watch may deliver the end of the last migration after the wait has returned.
        let active_migration = departures.active_migration();
        if active_migration.is_none()
            && let Some(end) = drain_end
        {
            return Ok(departures.outcome(plan, end));
        }

        if let Some(text) =
            nodes.objects.get(node).and_then(|node| progress_message(node, active_migration))
        {
            spinner.set_message_quietly(out, text);
        }

        // Cancel-safe: `pending_end` outlives the loop, and a cache holds no change across an
        // await.
        tokio::select! {
            end = &mut pending_end, if drain_end.is_none() => drain_end = Some(end?),
            changed = nodes.changed() => changed?,
            changed = departures.migrations.changed() => changed?,
        }
    }
}

/// How a drain has ended.
#[derive(Default)]
struct DrainEnd {
    blocked: Vec<BlockedTask>,
    is_node_lost: bool,
}

/// Waits until the node is drained or lost, or until no remaining task can migrate. Whenever the
/// `Drained` condition fails or a call times out, asks the cluster what is left on the node.
///
/// # Errors
/// Fails if the node has been uncordoned.
async fn wait_for_drain_end(client: &Client, node: &str) -> anyhow::Result<DrainEnd> {
    loop {
        let has_condition_failed = match client.wait_briefly::<Node>(node, DRAINED).await {
            Ok(_) => return Ok(DrainEnd::default()),
            Err(error) if error.has_reason(Reason::WaitTimeout) => false,
            Err(error) if error.has_reason(Reason::ConditionFailed) => true,
            Err(error) => return Err(error.into()),
        };

        let current: Node = client.get(node).await?;
        if !current.draining {
            let user = uncordoned_by(client, node).await?;
            anyhow::bail!("drain of node/{node} was canceled: the node was uncordoned by {user}");
        }

        // A dry run of the drain says what is blocked now. The condition can't: it names only the
        // first few blocked tasks, whose blockers may be gone by now.
        let deadline = None;
        let dry_run = DrainNodeRequest { validate_only: true, ..drain_request(node, deadline) };
        let plan = request_drain(client, dry_run).await?;
        let is_node_lost = current.liveness() == Liveness::Lost;
        // If nothing is blocked and the call has only timed out, the condition can still be met,
        // for example once a migration that involves the node has finished.
        let is_wait_futile =
            plan.migrating.is_empty() && (has_condition_failed || !plan.blocked.is_empty());
        if is_node_lost || is_wait_futile {
            return Ok(DrainEnd { blocked: plan.blocked, is_node_lost });
        }

        if has_condition_failed {
            tokio::time::sleep(FAILED_CONDITION_RETRY_DELAY).await;
        }
    }
}

async fn uncordoned_by(client: &Client, node: &str) -> anyhow::Result<String> {
    let uncordons = Selection::filter(format!("object=node/{node},reason=Uncordoned"));
    let events = client.list::<Event>(&uncordons).await?;
    let user = events.into_iter().max_by_key(|event| event.index).map(|event| event.by);
    Ok(user.filter(|user| !user.is_empty()).unwrap_or_else(|| "an unknown user".into()))
}

/// Returns what the `Drained` condition waits for, and what the active migration is doing.
fn progress_message(node: &Node, active_migration: Option<&Migration>) -> Option<String> {
    let Verdict::Pending(message) = Verdict::from(node.condition(DRAINED)?) else { return None };
    match active_migration.and_then(current_activity) {
        Some(activity) => Some(format!("{message}: {activity}")),
        None => Some(message),
    }
}

/// The migrations off a node.
struct Departures<'a> {
    migrations: WatchCache<'a, Migration>,
    /// The finished migrations that have been printed, or that predate the drain.
    already_finished: BTreeSet<String>,
    /// The tasks that have migrated during the drain.
    migrated: BTreeSet<String>,
}

impl<'a> Departures<'a> {
    async fn open(client: &'a Client, node: &str) -> Result<Departures<'a>, CallError> {
        let migrations = WatchCache::open(client, Selection::any_of("source", [node])).await?;
        let finished = migrations.objects.iter().filter(|(_, migration)| is_finished(migration));
        let already_finished = finished.map(|(name, _)| name.clone()).collect();
        Ok(Departures { migrations, already_finished, migrated: BTreeSet::new() })
    }

    fn active_migration(&self) -> Option<&Migration> {
        self.migrations.objects.values().find(|migration| !is_finished(migration))
    }

    /// Returns a line for each migration that has finished since the last call.
    fn take_newly_finished(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        for (name, migration) in &self.migrations.objects {
            if !is_finished(migration) || self.already_finished.contains(name) {
                continue;
            }
            self.already_finished.insert(name.clone());

            let Migration { task, target, failure, .. } = migration;
            if migration.phase() == MigrationPhase::Aborted {
                lines.push(format!(
                    "{task} failed to migrate ({name} aborted: {})",
                    reason(failure)
                ));
            } else {
                let stats = migration_stats(migration);
                lines.push(format!("{task} migrated to {target} ({name}: {stats})"));
                self.migrated.insert(task.clone());
            }
        }

        lines
    }

    /// Compares the end of a drain with its first plan.
    fn outcome(&self, plan: &DrainNodeResponse, end: DrainEnd) -> DrainOutcome {
        let mut lost = Vec::new();
        for task in &plan.migrating {
            let is_blocked = end.blocked.iter().any(|blocked| blocked.task == *task);
            let has_nothing_to_lose = plan.fallbacks.iter().any(|fallback| {
                fallback.task == *task
                    && matches!(fallback.method(), DrainMethod::MoveVolumes | DrainMethod::Finish)
            });
            if end.is_node_lost
                && !is_blocked
                && !has_nothing_to_lose
                && !self.migrated.contains(task)
            {
                lost.push(task.clone());
            }
        }
        DrainOutcome { remaining: end.blocked, lost }
    }
}
