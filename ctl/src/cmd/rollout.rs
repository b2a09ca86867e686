//! `rollout`: watches, pauses, resumes and rolls back the rolling update of a workload.

use std::process::ExitCode;

use clap::Subcommand;
use dray_api::Object;
use dray_api::wait::describe;
use dray_client::{Client, request_id};
use dray_host::clock::unix_ms;
use dray_proto::time::WireTime;
use dray_proto::v1::workload_service_client::WorkloadServiceClient;
use dray_proto::v1::{
    PauseRolloutRequest, Revision, RevisionOrigin, UndoWorkloadRequest, Workload, WorkloadStatus,
};

use crate::object::{is_job, runs_table, workload_status};
use crate::output::Printer;
use crate::output::text::{age, dry_suffix};
use crate::wait::{WaitFlags, WaitGoal, exit_code_after_rollback, wait_until_ready};

const STATUS_EXAMPLES: &str = "\
Examples:
  # Wait until all tasks are ready
  clusterctl rollout status web

  # Wait at most 5 minutes
  clusterctl rollout status web --timeout 5m

If the most recently applied revision failed, its last log lines are printed. A rollback is awaited
first: the exit code is 3 if the previous release serves again, and otherwise 1.";

const HISTORY_EXAMPLES: &str = "\
Examples:
  clusterctl rollout history web

The last 10 revisions are kept. To roll back to one, run `clusterctl rollout undo web --to N`.";

const UNDO_EXAMPLES: &str = "\
Examples:
  # Roll back to the previous revision and wait
  clusterctl rollout undo web

  # Roll back to revision 3
  clusterctl rollout undo web --to 3

The rollback uses the image digest of that revision, even if the tag has changed since. Tasks that
already run that revision are not restarted.";

const PAUSE_EXAMPLES: &str = "\
Examples:
  # Stop replacing tasks
  clusterctl rollout pause web

  # Continue the rollout
  clusterctl rollout resume web";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Wait for a rollout to finish and report the result
    #[command(after_help = STATUS_EXAMPLES)]
    Status {
        /// Workload name
        workload: String,
    },
    /// List recent revisions and the reasons for failed ones
    #[command(after_help = HISTORY_EXAMPLES)]
    History {
        /// Workload name
        workload: String,
    },
    /// Roll back to a previous revision
    #[command(after_help = UNDO_EXAMPLES)]
    Undo(UndoArgs),
    /// Pause a rollout
    #[command(after_help = PAUSE_EXAMPLES)]
    Pause {
        /// Workload name
        workload: String,
    },
    /// Resume a paused rollout
    #[command(after_help = PAUSE_EXAMPLES)]
    Resume {
        /// Workload name
        workload: String,
    },
}

#[derive(Debug, clap::Args)]
struct UndoArgs {
    /// Workload name
    workload: String,
    /// Revision to roll back to (default: the latest one that differs from the current one and did
    /// not fail)
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..))]
    to: Option<u64>,
    #[command(flatten)]
    wait: WaitFlags,
    /// Validate the request without making changes
    #[arg(long)]
    dry_run: bool,
}

/// Runs a `clusterctl rollout` subcommand.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::Status { workload } => {
            let found = client.get(workload).await?;
            let goals = vec![WaitGoal::last_applied(&found)];
            if let Err(error) = wait_until_ready(client, goals, out).await {
                return exit_code_after_rollback(error, workload, client, out).await;
            }
        }
        Command::History { workload } => history(&client.get(workload).await?, out)?,
        Command::Undo(args) => undo(args, client, out).await?,
        Command::Pause { workload } => set_paused(workload, true, client, out).await?,
        Command::Resume { workload } => set_paused(workload, false, client, out).await?,
    }

    Ok(ExitCode::SUCCESS)
}

/// Rolls a workload back, which creates a new revision as a copy of an earlier one.
async fn undo(args: &UndoArgs, client: &Client, out: &mut Printer) -> anyhow::Result<()> {
    let request = UndoWorkloadRequest {
        name: args.workload.clone(),
        // With 0, the scheduler chooses the latest different revision that hasn't failed.
        revision: args.to.unwrap_or_default(),
        etag: String::new(),
        request_id: request_id(),
        validate_only: args.dry_run,
    };
    let undo =
        async |channel| WorkloadServiceClient::new(channel).undo_workload(request.clone()).await;
    let undone: Workload = client.call(undo).await?;
    let status = workload_status(&undone);
    let copied_revision = status.revisions.last().map_or(0, |revision| revision.copy_of);

    let name = undone.name();
    let dry = dry_suffix(args.dry_run);
    out.line(format_args!(
        "workload/{name} rolling back to revision {copied_revision} (new revision {}){dry}",
        status.revision
    ))?;

    if args.wait.is_enabled() && !args.dry_run {
        wait_until_ready(client, vec![WaitGoal::for_workload(&undone)], out).await?;
    }

    Ok(())
}

async fn set_paused(
    name: &str,
    paused: bool,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let request = PauseRolloutRequest {
        name: name.into(),
        paused: Some(paused),
        request_id: request_id(),
        ..Default::default()
    };

    client
        .call(async |channel| {
            WorkloadServiceClient::new(channel).pause_rollout(request.clone()).await
        })
        .await?;
    out.line(format_args!("workload/{name} {}", if paused { "paused" } else { "resumed" }))?;

    Ok(())
}

/// Prints a workload's revisions, followed by the last log lines of those that failed. For a job,
/// prints its runs instead.
fn history(workload: &Workload, out: &mut Printer) -> anyhow::Result<()> {
    let now_ms = unix_ms();
    if is_job(workload) {
        out.bytes(runs_table(workload, now_ms).as_bytes())?;
        return Ok(());
    }

    let status = workload_status(workload);
    // A workload that has never been updated has no history, so its only revision is derived.
    let initial = [first_revision(workload)];
    let revisions = if status.revisions.is_empty() { &initial[..] } else { &status.revisions };

    let rows = revisions.iter().map(|revision| history_row(status, revision, now_ms));
    out.table(&["REVISION", "AGE", "IMAGE", "CHANGE CAUSE", "STATUS"], rows)?;

    for revision in revisions {
        if let Some(failure) = &revision.failure
            && !failure.last_logs.is_empty()
        {
            out.line(format_args!("\nrevision {}: {}", revision.number, describe(failure)))?;
        }
    }

    Ok(())
}

fn history_row(status: &WorkloadStatus, revision: &Revision, now_ms: u64) -> Vec<String> {
    vec![
        revision.number.to_string(),
        age(revision.created_at.ms(), now_ms),
        revision.image.clone(),
        origin(revision),
        revision_status(status, revision),
    ]
}

/// Returns the only revision of a workload that has never been updated, and so has no history.
fn first_revision(workload: &Workload) -> Revision {
    let template = workload.spec.as_ref().and_then(|spec| spec.template.as_ref());
    let main = template.and_then(|template| template.containers.first());

    Revision {
        number: workload_status(workload).revision,
        created_at: workload.metadata().created_at,
        origin: RevisionOrigin::Apply.into(),
        image: main.map(|container| container.image.clone()).unwrap_or_default(),
        ..Default::default()
    }
}

/// Describes the operation that created a workload revision, such as `apply` or `undo to 3`.
fn origin(revision: &Revision) -> String {
    match revision.origin() {
        RevisionOrigin::Unspecified => "unknown".into(),
        RevisionOrigin::Apply => "apply".into(),
        RevisionOrigin::Restart => "restart".into(),
        RevisionOrigin::Undo => format!("undo to {}", revision.copy_of),
        RevisionOrigin::Rollback => format!("rollback to {}", revision.copy_of),
    }
}

/// Describes the rollout status of a workload revision, such as `current`, `replaced` or
/// `in progress`.
fn revision_status(status: &WorkloadStatus, revision: &Revision) -> String {
    if let Some(failure) = &revision.failure {
        return format!("failed: {}: {}", failure.task, failure.reason);
    }

    match status.rollout {
        _ if revision.number < status.revision => "replaced".into(),
        Some(rollout) if rollout.paused => "paused".into(),
        Some(_) => "in progress".into(),
        None => "current".into(),
    }
}
