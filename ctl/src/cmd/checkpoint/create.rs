//! `checkpoint create`: checkpoints a task and waits until the checkpoint is ready.

use std::process::ExitCode;

use anyhow::Context;
use dray_api::Object as _;
use dray_api::wait::READY;
use dray_client::{Client, request_id};
use dray_model::namespace::explicit;
use dray_proto::status::Reason;
use dray_proto::v1::checkpoint_service_client::CheckpointServiceClient;
use dray_proto::v1::{Checkpoint, CheckpointPhase, CreateCheckpointRequest};

use super::print_machine_readable;
use crate::cmd::EXIT_INTERRUPTED;
use crate::object::{ObjectKind, checkpoint_stats, only_task};
use crate::output::migration::reason;
use crate::output::progress::step;
use crate::output::{Format, Printer};
use crate::wait::{WaitFlags, unless_interrupted, with_timeout};

const EXAMPLES: &str = "\
Examples:
  # Checkpoint a task and stop it
  clusterctl checkpoint create redis-0

  # Checkpoint a task and leave it running
  clusterctl checkpoint create redis-0 --leave-running

  # Create a named checkpoint, then an incremental one based on it
  clusterctl checkpoint create redis-0 --name before-upgrade --leave-running
  clusterctl checkpoint create redis-0 --leave-running --base before-upgrade

Without --leave-running, the task's node first tries to restore the checkpoint. The task then stays
stopped until `clusterctl checkpoint restore`. If the checkpoint or that trial fails, the task keeps
running and the exit code is 1. Ctrl-C only stops waiting; to cancel the checkpoint, run
`clusterctl delete checkpoint NAME`.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Task to checkpoint
    #[arg(value_name = "TASK")]
    task: String,
    /// Checkpoint name (default: TASK-NUMBER)
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    name: String,
    /// Leave the task running after the checkpoint
    #[arg(long)]
    leave_running: bool,
    /// Save only the changes since this earlier checkpoint of the task
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    base: String,
    #[command(flatten)]
    wait: WaitFlags,
    /// Validate the request without making changes
    #[arg(long)]
    dry_run: bool,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

/// Runs `clusterctl checkpoint create`.
pub(super) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let started = start(args, client).await?;
    if args.wait.is_enabled() && !args.dry_run {
        return follow(args, &started, client, out).await;
    }

    if args.output.is_human_readable() {
        let outcome = if args.dry_run {
            // The name in a dry-run response isn't the one that a real checkpoint would get.
            "a checkpoint can be created".to_owned()
        } else {
            format!("checkpoint/{} started", started.name())
        };
        out.line(format_args!("{outcome}: {} on {}", task_name(&started), started.node))?;
    } else {
        print_machine_readable(started, args.output, out)?;
    }

    Ok(ExitCode::SUCCESS)
}

async fn start(args: &Args, client: &Client) -> anyhow::Result<Checkpoint> {
    let task = only_task(client, &args.task).await?;
    let request = CreateCheckpointRequest {
        name: super::name_in_namespace_of(&task, ObjectKind::Checkpoint, &args.name)?,
        leave_running: args.leave_running,
        base: super::name_in_namespace_of(&task, ObjectKind::Checkpoint, &args.base)?,
        task,
        request_id: request_id(),
        validate_only: args.dry_run,
    };
    let create = async |channel| {
        CheckpointServiceClient::new(channel).create_checkpoint(request.clone()).await
    };
    Ok(client.call(create).await?)
}

/// Waits until the checkpoint is ready or has failed, and prints the result. Ctrl-C only stops the
/// waiting.
async fn follow(
    args: &Args,
    started: &Checkpoint,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let name = started.name();
    let what = format!("waiting for checkpoint/{name} (still in progress)");
    let waiting = with_timeout(client, &what, out, async |out| {
        wait_until_finished(client, started, out).await
    });

    let Some(finished) = unless_interrupted(waiting).await? else {
        out.note(format_args!(
            "checkpoint/{name} is still in progress; to cancel it, run `clusterctl delete \
             checkpoint {}`",
            explicit(&name)
        ));
        return Ok(ExitCode::from(EXIT_INTERRUPTED));
    };

    let failed = finished.phase() == CheckpointPhase::Failed;
    if args.output.is_human_readable() {
        print_summary(out, &finished)?
    } else {
        print_machine_readable(finished, args.output, out)?
    }

    Ok(if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Returns the checkpoint once it is ready or has failed.
async fn wait_until_finished(
    client: &Client,
    started: &Checkpoint,
    out: &mut Printer,
) -> anyhow::Result<Checkpoint> {
    let name = started.name();
    let doing = format!("{} is creating checkpoint/{name} of {}", started.node, task_name(started));

    let finished = match step(out, doing, client.wait::<Checkpoint>(name, READY)).await {
        Ok(ready) => Some(ready),
        Err(error) if error.has_reason(Reason::ConditionFailed) => client.find(name).await?,
        Err(error) if error.has_reason(Reason::NotFound) => None,
        Err(error) => return Err(error).context("failed to wait for the checkpoint"),
    };
    finished.with_context(|| format!("checkpoint/{name} was deleted"))
}

/// Prints the outcome of a finished checkpoint, and what the user can do next.
fn print_summary(out: &mut Printer, checkpoint: &Checkpoint) -> anyhow::Result<()> {
    let Checkpoint { node, failure, .. } = checkpoint;
    let name = checkpoint.name();
    let task = task_name(checkpoint);
    if checkpoint.phase() == CheckpointPhase::Failed {
        out.warning(format_args!("checkpoint/{name} of {task} failed: {}", reason(failure)));
        // The lines after the first are the end of the CRIU log, which the warning leaves out.
        if failure.lines().nth(1).is_some() {
            out.note(format_args!(
                "run `clusterctl describe checkpoint {}` to see the end of the CRIU log",
                explicit(&name)
            ));
        }
        return Ok(());
    }

    out.line(format_args!(
        "checkpoint/{name} ready: {task} on {node}, {}",
        checkpoint_stats(checkpoint)
    ))?;

    if !checkpoint.leave_running {
        out.note(format_args!(
            "{task} is stopped; to resume it, run `clusterctl checkpoint restore {}`",
            explicit(&name)
        ));
    }

    Ok(())
}

fn task_name(checkpoint: &Checkpoint) -> &str {
    checkpoint.subject.as_ref().map(|subject| subject.task.as_str()).unwrap_or_default()
}
