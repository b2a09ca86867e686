//! `migrate` moves running tasks to other nodes, `cancel` cancels such a move.

mod aborted;
mod begin;
pub(super) mod follow;
mod rehearse;

use super::{INTERRUPTED, request_id, style};
use crate::client::Client;
use crate::error::{CallError, Refusal, Usage};
use crate::object::{self, Kind, Object, bare};
use crate::output::{Format, Out};
use crate::wait::WaitFlags;
use clap::ValueEnum;
use dray_model::resources::{MemoryBytes, QuantityError};
use dray_model::validate::{BANDWIDTH_MIN, Violation};
use dray_proto::convert::Invalid;
use dray_proto::status::details;
use dray_proto::v1::migrations_client::MigrationsClient;
use dray_proto::v1::{self as wire, CancelMigrationRequest, Migration, MigrationPolicy};
use std::process::ExitCode;
use std::time::Duration;
use tonic::Status;

const EXAMPLES: &str = "\
Examples:
  clusterctl migrate redis-0 --to node-2 --wait    move a task, and show each phase
  clusterctl migrate redis-0                       let the scheduler choose the node
  clusterctl migrate redis-0 --to node-2 --dry-run
                                                   check whether the task can move, and how long it would pause
  clusterctl migrate web-0 db-0 --group --wait     move both tasks together, or none of them
  clusterctl migrate -l app=shop --group --to node-2
  clusterctl migrate redis-0 --mode precopy --downtime-budget 50ms
  clusterctl migrate redis-0 --copy-timeout 30m --on-timeout force --bandwidth 50Mi
  clusterctl migrate redis-0 --to node-2 --wait -o json

The flags --mode, --downtime-budget, --copy-timeout, --on-timeout and --bandwidth override the
`migration` settings of the workload for this move. docs/migration.md explains them.

Each node takes part in a few moves at a time, so a migration may have to wait for its turn.
`clusterctl get migrations -w` shows all migrations. `clusterctl cancel` cancels one.

If you name several tasks without --group, each moves by itself. If one is refused, the others move
all the same, and the exit code is 1.

With --wait, the exit code is 1 if a migration was aborted; the task then runs on its old node.
Ctrl-C only ends the waiting; the migration continues.";

/// The arguments of `migrate`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The tasks
    #[arg(value_name = "TASK", required_unless_present = "selector")]
    tasks: Vec<String>,
    /// Move the running tasks with these labels: key=value, key!=value, key, !key, 'key in (a,b)', separated by commas
    #[arg(short = 'l', long, value_name = "LABELS", conflicts_with = "tasks")]
    selector: Option<String>,
    /// The node to move to; if not given, the scheduler chooses one
    #[arg(long, value_name = "NODE", default_value = "", hide_default_value = true)]
    to: String,
    /// Move all tasks together, or none of them
    #[arg(short, long)]
    group: bool,
    #[command(flatten)]
    terms: TermsArgs,
    #[command(flatten)]
    wait: WaitFlags,
    /// Check whether the tasks can move, and how long they would pause; change nothing
    #[arg(long)]
    dry_run: bool,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

/// The flags that override a workload's `migration` settings.
#[derive(Debug, clap::Args)]
struct TermsArgs {
    /// How to copy the memory
    #[arg(long, value_enum)]
    mode: Option<Mode>,
    /// How long the task may pause; it is frozen when a shorter pause is expected: 50ms, 1s
    #[arg(long, value_name = "DURATION", value_parser = some_time)]
    downtime_budget: Option<Duration>,
    /// How long copying may take before the pause: 30s, 10m
    #[arg(long, value_name = "DURATION", value_parser = some_time)]
    copy_timeout: Option<Duration>,
    /// What to do if copying takes longer
    #[arg(long, value_enum)]
    on_timeout: Option<OnTimeout>,
    /// How many bytes per second to send at most while the task runs: 50Mi
    #[arg(long, value_name = "BYTES", value_parser = some_bandwidth)]
    bandwidth: Option<MemoryBytes>,
    /// What to compare between the nodes before the migration commits
    #[arg(long, value_enum)]
    verify: Option<Verification>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Verification {
    /// The kernel's state of the processes
    State,
    /// Also checksums of all memory, files and volumes; the task is frozen while both nodes read them
    Contents,
}

/// Reads a time of at least 1 ms. In a request, zero means that the workload's own setting counts.
fn some_time(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if time.as_millis() == 0 { Err("use 1ms or more".into()) } else { Ok(time) }
}

fn some_bandwidth(text: &str) -> Result<MemoryBytes, String> {
    let bandwidth: MemoryBytes = text.parse().map_err(|error: QuantityError| error.to_string())?;
    if bandwidth.0 < BANDWIDTH_MIN { Err("use 1Mi or more".into()) } else { Ok(bandwidth) }
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Mode {
    /// Choose the best mode that both nodes can do
    Auto,
    /// Copy while the task runs, then pause it for the rest
    Precopy,
    /// Pause the task while everything is copied
    Stopcopy,
    /// Copy once, move the task, and fetch the rest while it runs on the target. If the
    /// source is lost before all is fetched, the task loses its memory and is restarted
    Postcopy,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum OnTimeout {
    /// Cancel the migration; the task stays on its node
    Cancel,
    /// Pause the task for as long as copying the rest takes
    Force,
    /// Move the task, and fetch the rest while it runs on the target: see --mode
    Postcopy,
}

impl TermsArgs {
    fn policy(&self) -> MigrationPolicy {
        let millis = |time: Option<Duration>| {
            time.map_or(0, |time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
        };
        let mode = self.mode.map_or(wire::MigrationMode::Unspecified, |mode| match mode {
            Mode::Auto => wire::MigrationMode::Auto,
            Mode::Precopy => wire::MigrationMode::PreCopy,
            Mode::Stopcopy => wire::MigrationMode::StopCopy,
            Mode::Postcopy => wire::MigrationMode::PostCopy,
        });
        let on_timeout = self.on_timeout.map_or(wire::OnTimeout::Unspecified, |what| match what {
            OnTimeout::Cancel => wire::OnTimeout::Cancel,
            OnTimeout::Force => wire::OnTimeout::Force,
            OnTimeout::Postcopy => wire::OnTimeout::PostCopy,
        });
        let verify = self.verify.map_or(wire::Verification::Unspecified, |what| match what {
            Verification::State => wire::Verification::State,
            Verification::Contents => wire::Verification::Contents,
        });
        MigrationPolicy {
            automatic: None,
            mode: mode.into(),
            timeout_ms: millis(self.copy_timeout),
            downtime_budget_ms: millis(self.downtime_budget),
            on_timeout: on_timeout.into(),
            bandwidth_bytes_per_s: self.bandwidth.unwrap_or_default().0,
            verify: verify.into(),
        }
    }
}

/// Replaces the names of fields in a refusal by those of the flags that set them.
fn by_flag(error: CallError) -> CallError {
    let CallError::Refused(Refusal(status)) = &error else { return error };
    let named = details(status).violations.into_iter();
    let violations: Vec<_> =
        named.map(|v| Violation { field: flag(&v.field).to_owned(), problem: v.problem }).collect();
    if violations.is_empty() {
        error
    } else {
        CallError::Refused(Status::from(Invalid { violations }).into())
    }
}

fn flag(field: &str) -> &str {
    match field {
        "policy.mode" => "--mode",
        "policy.downtimeBudget" => "--downtime-budget",
        "policy.timeout" => "--copy-timeout",
        "policy.onTimeout" => "--on-timeout",
        "policy.bandwidth" => "--bandwidth",
        other => other,
    }
}

const CANCEL_EXAMPLES: &str = "\
Examples:
  clusterctl cancel m-3

The task of a cancelled migration stays on its node. A migration can be cancelled until it is
committed, also while it waits for its turn. If the migration belongs to a group, all migrations of
the group are cancelled.";

/// The arguments of `cancel`.
#[derive(Debug, clap::Args)]
#[command(after_help = CANCEL_EXAMPLES)]
pub(crate) struct CancelArgs {
    /// The migration
    #[arg(value_name = "MIGRATION")]
    migration: String,
}

/// Runs `migrate`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let target = bare(Kind::Node, &args.to)?;
    let tasks = tasks(args, &target, client).await?;
    if tasks.is_empty() {
        out.note(format_args!("all of these tasks run on {target} already"));
        return show(args, Vec::new(), out);
    }
    if args.dry_run {
        return rehearse::run(args, &tasks, &target, client, out).await;
    }
    let begun = begin::begin(args, &tasks, &target, client).await?;
    begun.warn(out);
    let all_begun = begun.refused.is_empty();
    let ended = follow_or_show(args, begun.migrations, client, out).await?;
    Ok(if all_begun { ended } else { ExitCode::FAILURE })
}

async fn follow_or_show(
    args: &Args,
    migrations: Vec<Migration>,
    client: &Client,
    out: &mut Out,
) -> anyhow::Result<ExitCode> {
    let quiet = !args.output.is_for_people();
    let follows = args.wait.is_enabled() && !migrations.is_empty();
    if quiet && !follows {
        return show(args, migrations, out);
    }
    if !quiet {
        for migration in &migrations {
            let begun = if args.wait.is_enabled() { "" } else { " begun" };
            out.line(format_args!("migration/{}{begun}: {}", migration.name, path(migration)))?;
        }
    }
    if follows { follow(args, &migrations, client, out).await } else { Ok(ExitCode::SUCCESS) }
}

/// Shows the progress of migrations to their end, and then the results.
async fn follow(
    args: &Args,
    begun: &[Migration],
    client: &Client,
    out: &mut Out,
) -> anyhow::Result<ExitCode> {
    let Some(ended) = follow::until_ended(begun, client, out).await? else {
        return Ok(ExitCode::from(INTERRUPTED));
    };
    let code = follow::exit_code(&ended);
    match args.output {
        Format::Table | Format::Wide => follow::sum_up(client, &ended, args.output, out).await?,
        Format::Data(_) | Format::Name => drop(show(args, ended, out)?),
    }
    Ok(code)
}

fn show(args: &Args, migrations: Vec<Migration>, out: &mut Out) -> anyhow::Result<ExitCode> {
    let objects: Vec<Object> = migrations.into_iter().map(Object::Migration).collect();
    out.objects(&objects, style(args.output), objects.len() == 1)?;
    Ok(ExitCode::SUCCESS)
}

/// The names of the tasks to move. With labels, these are the tasks that run on other nodes than the target.
async fn tasks(args: &Args, target: &str, client: &Client) -> anyhow::Result<Vec<String>> {
    let Some(selector) = &args.selector else {
        return Ok(args.tasks.iter().map(|task| bare(Kind::Task, task)).collect::<Result<_, _>>()?);
    };
    let mut running = object::list(client, Kind::Task, selector).await?;
    running.retain(|object| matches!(object, Object::Task(task) if task.phase() == wire::TaskPhase::Running));
    if running.is_empty() {
        return Err(Usage(format!("no task with labels {selector} runs")).into());
    }
    let elsewhere = |object: &Object| matches!(object, Object::Task(task) if task.node != target);
    Ok(running.iter().filter(|object| elsewhere(object)).map(|object| object.name()).collect())
}

/// Says what a migration moves: `redis-0 from node-1 to node-2`.
fn path(migration: &Migration) -> String {
    let group = if migration.group.is_empty() { String::new() } else { format!(" in {}", migration.group) };
    format!("{} from {} to {}{group}", migration.task, migration.source, migration.target)
}

/// Runs `cancel`.
pub(crate) async fn cancel(args: &CancelArgs, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let request =
        CancelMigrationRequest { name: bare(Kind::Migration, &args.migration)?, request_id: request_id() };
    let cancel = async |channel| MigrationsClient::new(channel).cancel(request.clone()).await;
    let migration = client.call(cancel).await?;
    out.line(format_args!(
        "migration/{} cancelled; {} stays on {}",
        migration.name, migration.task, migration.source
    ))?;
    if !migration.group.is_empty() {
        out.note(format_args!("all other migrations of {} are cancelled, too", migration.group));
    }
    Ok(ExitCode::SUCCESS)
}
