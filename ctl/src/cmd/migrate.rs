//! `migrate` and `cancel`: start and cancel live migrations of running tasks.

mod dry_run;
mod start;

use std::process::ExitCode;
use std::time::Duration;

use clap::ValueEnum;
use dray_api::Object as _;
use dray_client::{Client, request_id};
use dray_model::resources::{MemoryBytes, QuantityError};
use dray_model::validate::BANDWIDTH_MIN;
use dray_proto::time;
use dray_proto::v1::migration_service_client::MigrationServiceClient;
use dray_proto::v1::{self as wire, CancelMigrationRequest, Migration, MigrationPolicy};

use super::{EXIT_INTERRUPTED, style};
use crate::error::bail_usage;
use crate::object::{Object, ObjectKind, only_task};
use crate::output::migration::format_route;
use crate::output::{Format, Printer};
use crate::wait::{self, WaitFlags};

const EXAMPLES: &str = "\
Examples:
  # Migrate a task to node-2 and show its progress
  clusterctl migrate redis-0 --to node-2

  # Let the scheduler choose the target node
  clusterctl migrate redis-0

  # Check for blockers and estimate the freeze time
  clusterctl migrate redis-0 --to node-2 --dry-run

  # Migrate tasks as a group: either all of them migrate or none does
  clusterctl migrate web-0 db-0 --group
  clusterctl migrate -l app=shop --group --to node-2

  # Use pre-copy and aim for at most 50ms of downtime
  clusterctl migrate redis-0 --mode precopy --downtime-budget 50ms

  # Copy at up to 50Mi per second, and force the migration after 30 minutes
  clusterctl migrate redis-0 --copy-timeout 30m --on-timeout force --bandwidth 50Mi

  # Print the result as JSON
  clusterctl migrate redis-0 --to node-2 -o json

--mode, --downtime-budget, --max-downtime, --copy-timeout, --on-timeout, --bandwidth, --engine and
--verify override the workload's `migration` settings for this migration. See docs/migration.md.

Each node handles a limited number of concurrent migrations, so a migration may be queued. Use
`clusterctl get migrations -w` to watch migrations and `clusterctl cancel` to cancel one.

Without --group, tasks are migrated independently. If a migration is rejected, the others still
start and the exit code is 1.

The exit code is 1 if a migration is aborted; the task then keeps running on its source
node. Ctrl-C only stops waiting; the migration continues.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Tasks to migrate
    #[arg(value_name = "TASK", required_unless_present = "selector")]
    tasks: Vec<String>,
    /// Migrate the running tasks that match a label selector: a comma-separated list of key=value,
    /// key!=value, key, !key or 'key in (a,b)'
    #[arg(short = 'l', long, value_name = "LABELS", conflicts_with = "tasks")]
    selector: Option<String>,
    #[command(flatten)]
    scope: super::ScopeFlag,
    /// Target node (default: chosen by the scheduler)
    #[arg(long, value_name = "NODE", default_value = "", hide_default_value = true)]
    to: String,
    /// Migrate the tasks as a group: either all of them migrate or none does
    #[arg(short, long)]
    group: bool,
    #[command(flatten)]
    params: MigrationParamsArgs,
    #[command(flatten)]
    wait: WaitFlags,
    /// Check for blockers and estimate the freeze time without migrating
    #[arg(long)]
    dry_run: bool,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

/// The flags that override a workload's `migration` settings.
#[derive(Debug, clap::Args)]
struct MigrationParamsArgs {
    /// Memory transfer mode; postcopy is experimental
    #[arg(long, value_enum)]
    mode: Option<Mode>,
    /// Target downtime, such as 50ms or 1s. The task is frozen once the estimated freeze time is
    /// below this
    #[arg(long, value_name = "DURATION", value_parser = parse_nonzero_duration)]
    downtime_budget: Option<Duration>,
    /// Hard limit on the freeze time, such as 2s. A longer freeze is aborted
    #[arg(long, value_name = "DURATION", value_parser = parse_nonzero_duration)]
    max_downtime: Option<Duration>,
    /// Maximum time to spend copying before the freeze, such as 30s or 10m
    #[arg(long, value_name = "DURATION", value_parser = parse_nonzero_duration)]
    copy_timeout: Option<Duration>,
    /// Action to take when --copy-timeout expires; postcopy is experimental
    #[arg(long, value_enum)]
    on_timeout: Option<OnTimeout>,
    /// Bandwidth limit in bytes per second while the task is running, such as 50Mi
    #[arg(long, value_name = "BYTES", value_parser = parse_bandwidth)]
    bandwidth: Option<MemoryBytes>,
    /// What recreates the processes on the target node
    #[arg(long, value_enum)]
    engine: Option<Engine>,
    /// What to verify on the target node before the migration commits
    #[arg(long, value_enum)]
    verify: Option<Verification>,
    /// Migrate a task with file locks or open databases even if its files get other device or inode
    /// numbers. The task may then corrupt its data
    #[arg(long)]
    allow_file_renumbering: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Verification {
    /// Compare the kernel state of the restored processes with that of the originals (CRIU only)
    State = wire::Verification::State as isize,
    /// Also compare checksums of all memory, files and volumes on the source and target nodes. The
    /// task stays frozen while both nodes read them
    Contents = wire::Verification::Contents as isize,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Engine {
    /// Use pre-restore if it supports the task, and otherwise CRIU
    Auto = wire::MigrationEngine::Auto as isize,
    /// Dump and restore the processes while the task is frozen
    Criu = wire::MigrationEngine::Criu as isize,
    /// Build the processes while the task runs, for a much shorter freeze
    Prerestore = wire::MigrationEngine::Prerestore as isize,
}

/// Parses a duration of at least 1 ms.
fn parse_nonzero_duration(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if time.as_millis() == 0 { Err("must be at least 1ms".into()) } else { Ok(time) }
}

fn parse_bandwidth(text: &str) -> Result<MemoryBytes, String> {
    let bandwidth: MemoryBytes = text.parse().map_err(|error: QuantityError| error.to_string())?;
    if bandwidth.0 < BANDWIDTH_MIN { Err("must be at least 1Mi".into()) } else { Ok(bandwidth) }
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Mode {
    /// Use the best memory transfer mode that both the source and the target node support
    Auto = wire::MigrationMode::Auto as isize,
    /// Copy memory while the task runs, then freeze it to copy the remainder
    Precopy = wire::MigrationMode::Precopy as isize,
    /// Freeze the task while all memory is copied
    Stopcopy = wire::MigrationMode::Stopcopy as isize,
    /// Experimental. Copy memory once, resume the task on the target, then fetch the remaining
    /// pages. If the source fails before they are all fetched, the task loses its memory and is
    /// restarted
    Postcopy = wire::MigrationMode::Postcopy as isize,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum OnTimeout {
    /// Cancel the migration, leaving the task on its current node
    Cancel = wire::OnTimeout::Cancel as isize,
    /// Freeze the task for as long as it takes to copy the remaining data, even beyond the downtime
    /// budget
    Force = wire::OnTimeout::Force as isize,
    /// Experimental. Switch to post-copy: resume the task on the target and fetch the remaining
    /// pages (see --mode)
    Postcopy = wire::OnTimeout::Postcopy as isize,
}

impl MigrationParamsArgs {
    fn policy(&self) -> MigrationPolicy {
        // Where a field is not set, the workload's setting applies.
        MigrationPolicy {
            automatic: None,
            fallback: 0,
            mode: self.mode.map_or(0, |mode| mode as i32),
            engine: self.engine.map_or(0, |engine| engine as i32),
            timeout: self.copy_timeout.and_then(time::duration),
            downtime_budget: self.downtime_budget.and_then(time::duration),
            max_downtime: self.max_downtime.and_then(time::duration),
            on_timeout: self.on_timeout.map_or(0, |action| action as i32),
            bandwidth: self.bandwidth.map(String::from).unwrap_or_default(),
            verify: self.verify.map_or(0, |what| what as i32),
            allow_file_renumbering: self.allow_file_renumbering,
        }
    }
}

const CANCEL_EXAMPLES: &str = "\
Examples:
  clusterctl cancel m-3

The task stays on its current node. A migration can be canceled at any time before it commits,
including while it is queued. Canceling a migration in a group cancels the whole group.";

#[derive(Debug, clap::Args)]
#[command(after_help = CANCEL_EXAMPLES)]
pub(crate) struct CancelArgs {
    /// Migration to cancel
    #[arg(value_name = "MIGRATION")]
    migration: String,
}

/// Runs `clusterctl migrate`.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    // The target is empty if the scheduler is to choose it.
    let target = &args.to;
    let tasks = tasks_to_migrate(args, target, client, namespace).await?;
    if tasks.is_empty() {
        out.note(format_args!("all selected tasks are already running on {target}"));
        // In a machine-readable format, this prints an empty list.
        print_migrations(args, Vec::new(), out)?;
        return Ok(ExitCode::SUCCESS);
    }

    if args.dry_run {
        return dry_run::run(args, &tasks, target, client, out).await;
    }

    let started = start::start_migrations(args, &tasks, target, client).await?;
    started.warn_about_refusals(out);
    for warning in started.migrations.iter().flat_map(|migration| &migration.warnings) {
        out.warning(warning);
    }

    let all_started = started.refused.is_empty();
    let exit_code = follow_or_show(args, started.migrations, client, out).await?;
    Ok(if all_started { exit_code } else { ExitCode::FAILURE })
}

/// Prints the migrations that have started, and by default follows them until they finish.
/// Machine-readable output must be a single document, so it is printed either by `follow`, once the
/// migrations have finished, or here if they aren't followed.
async fn follow_or_show(
    args: &Args,
    migrations: Vec<Migration>,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    if args.output.is_human_readable() {
        for migration in &migrations {
            let name = migration.name();
            let started = if args.wait.is_enabled() { "" } else { " started" };
            out.line(format_args!("migration/{name}{started}: {}", format_route(migration)))?;
        }
    }

    if args.wait.is_enabled() && !migrations.is_empty() {
        return follow(args, &migrations, client, out).await;
    }

    if !args.output.is_human_readable() {
        print_migrations(args, migrations, out)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Shows the progress of migrations until they finish, then prints the results.
async fn follow(
    args: &Args,
    started: &[Migration],
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let Some(ended) = wait::migration::wait_until_finished(started, client, out).await? else {
        return Ok(ExitCode::from(EXIT_INTERRUPTED));
    };

    let code = wait::migration::exit_code(&ended);
    match args.output {
        Format::Table | Format::Wide => {
            wait::migration::print_summaries(client, &ended, args.output, out).await?
        }
        Format::Data(_) | Format::Name => print_migrations(args, ended, out)?,
    }

    Ok(code)
}

fn print_migrations(
    args: &Args,
    migrations: Vec<Migration>,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let objects: Vec<Object> = migrations.into_iter().map(Object::Migration).collect();
    out.objects(&objects, style(args.output))
}

/// Returns the names of the tasks to migrate. A label selector matches only running tasks that
/// aren't already on the target node.
async fn tasks_to_migrate(
    args: &Args,
    target: &str,
    client: &Client,
    namespace: &str,
) -> anyhow::Result<Vec<String>> {
    let Some(selector) = &args.selector else {
        let mut tasks = Vec::new();
        for name in &args.tasks {
            tasks.push(only_task(client, name).await?);
        }
        return Ok(tasks);
    };

    let selection = ObjectKind::Task.selection(selector, args.scope.or(namespace));
    let mut running = client.list::<wire::Task>(&selection).await?;
    running.retain(|task| task.phase() == wire::TaskPhase::Running);
    if running.is_empty() {
        bail_usage!("no running tasks match the selector {selector}");
    }

    Ok(running
        .into_iter()
        .filter(|task| task.node != target)
        .map(|task| task.name().into())
        .collect())
}

/// Runs `clusterctl cancel`.
pub(crate) async fn cancel(
    args: &CancelArgs,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let request = CancelMigrationRequest {
        name: args.migration.clone(),
        request_id: request_id(),
        ..Default::default()
    };
    let cancel = async |channel| {
        MigrationServiceClient::new(channel).cancel_migration(request.clone()).await
    };
    let migration = client.call(cancel).await?;

    out.line(format_args!(
        "migration/{} canceled; {} stays on {}",
        migration.name(),
        migration.task,
        migration.source
    ))?;

    if !migration.group.is_empty() {
        out.note(format_args!(
            "the other migrations in group {} were also canceled",
            migration.group
        ));
    }

    Ok(ExitCode::SUCCESS)
}
