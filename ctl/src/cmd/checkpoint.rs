//! `checkpoint`: creates, restores, exports and imports checkpoints of tasks.

mod create;
mod file;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Subcommand;
use dray_api::Object as _;
use dray_client::{Client, request_id};
use dray_model::namespace;
use dray_proto::v1::RestoreCheckpointRequest;
use dray_proto::v1::checkpoint_service_client::CheckpointServiceClient;

use super::style;
use crate::error::UsageError;
use crate::flag_names::with_flag_names;
use crate::object::{Object, ObjectKind, bare_name};
use crate::output::text::dry_suffix;
use crate::output::{Format, Printer};
use crate::wait::{WaitFlags, wait_until_restored, with_timeout};

const EXAMPLES: &str = "\
Examples:
  clusterctl checkpoint create redis-0 --name before
  clusterctl get checkpoints
  clusterctl checkpoint restore before
  clusterctl delete checkpoint before

If other checkpoints are based on a deleted one, its file is kept until they are all deleted.
Deleting a checkpoint that is in progress cancels it.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

const RESTORE_EXAMPLES: &str = "\
Examples:
  # Restore a task to a checkpoint
  clusterctl checkpoint restore redis-0-57

  # Restore a task without waiting for it
  clusterctl checkpoint restore redis-0-57 --no-wait

  # Start a new workload from a checkpoint
  clusterctl checkpoint restore redis-0-57 --as redis-copy --allow-shared-random-state

Without --as, the task is stopped if it is running, then restored with the checkpoint's memory,
files and volumes. It keeps its IP address. With --as, the original task is unaffected, and the new
task gets its own IP address. Connections that were open in the checkpoint are closed.";

const EXPORT_EXAMPLES: &str = "\
Examples:
  clusterctl checkpoint export redis-0-57
  clusterctl checkpoint export redis-0-57 -o /backup/redis.ckpt

The exported file is self-contained. It holds all of the task's memory, including secrets, so it is
readable only by its owner.";

const IMPORT_EXAMPLES: &str = "\
Examples:
  clusterctl checkpoint import redis-0-57.ckpt
  clusterctl checkpoint import /backup/redis.ckpt --name before-upgrade

Only import files that you would trust with root access. A checkpoint contains process memory, and
CRIU restores the processes with root privileges.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a checkpoint from a running task
    Create(create::Args),
    /// Restore a task from a checkpoint, or start a new workload from one
    #[command(after_help = RESTORE_EXAMPLES)]
    Restore {
        /// Checkpoint name
        #[arg(value_name = "CHECKPOINT")]
        name: String,
        /// Restore into a new workload with this name, leaving the original task unchanged
        #[arg(long = "as", value_name = "NAME", default_value = "", hide_default_value = true)]
        as_workload: String,
        /// Restore a task with file locks or open databases although the new workload's files get
        /// other device numbers. The copy may then corrupt its data. Sets
        /// migration.allowFileRenumbering in the new workload
        #[arg(long, requires = "as_workload")]
        allow_file_renumbering: bool,
        /// Accept that the new workload may generate the same keys, tokens and IDs as the original,
        /// because it gets the state of the original's random number generators. Required by --as
        #[arg(long, requires = "as_workload")]
        allow_shared_random_state: bool,
        #[command(flatten)]
        wait: WaitFlags,
        /// Validate the request without making changes
        #[arg(long)]
        dry_run: bool,
    },
    /// Export a checkpoint to a file
    #[command(after_help = EXPORT_EXAMPLES)]
    Export {
        /// Checkpoint name
        #[arg(value_name = "CHECKPOINT")]
        name: String,
        /// File to write (default: CHECKPOINT.ckpt, without the namespace)
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Import a checkpoint from a file
    #[command(after_help = IMPORT_EXAMPLES)]
    Import {
        /// Checkpoint file to import
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Checkpoint name (default: the file name without its extension)
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
}

/// Runs a `clusterctl checkpoint` subcommand.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::Create(args) => create::run(args, client, out).await,
        Command::Restore {
            name,
            as_workload,
            allow_file_renumbering,
            allow_shared_random_state,
            wait,
            dry_run,
        } => {
            // A new workload belongs to the checkpoint's namespace. If `as_workload` is empty, the
            // original task is restored.
            let request = RestoreCheckpointRequest {
                as_workload: name_in_namespace_of(name, ObjectKind::Workload, as_workload)?,
                name: name.clone(),
                allow_file_renumbering: *allow_file_renumbering,
                allow_shared_random_state: *allow_shared_random_state,
                request_id: request_id(),
                validate_only: *dry_run,
                ..Default::default()
            };
            restore(client, &request, *wait, out).await?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Export { name, output } => {
            file::export(client, name, output.as_deref(), out).await
        }
        Command::Import { file, name, output } => {
            file::import(client, file, name.as_deref(), namespace, *output, out).await?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Starts to restore a checkpoint, and by default waits until its task is restored.
async fn restore(
    client: &Client,
    request: &RestoreCheckpointRequest,
    wait: WaitFlags,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let call = async |channel| {
        CheckpointServiceClient::new(channel).restore_checkpoint(request.clone()).await
    };
    let task = client.call(call).await.map_err(with_flag_names)?.name().to_owned();
    let dry = dry_suffix(request.validate_only);
    let how = if request.as_workload.is_empty() { "restoring from" } else { "starting from" };
    out.line(format_args!("task/{task} {how} checkpoint/{}{dry}", request.name))?;

    if wait.is_enabled() && !request.validate_only {
        let restored = async |out: &mut Printer| wait_until_restored(client, &task, out).await;
        with_timeout(client, "waiting for the task", out, restored).await?;
    }

    Ok(())
}

/// Resolves an optional argument relative to the namespace of the object `first`.
fn name_in_namespace_of(first: &str, kind: ObjectKind, arg: &str) -> Result<String, UsageError> {
    let name = bare_name(kind, arg)?;
    Ok(if name.is_empty() { name } else { kind.qualify(&name, namespace::of(first)) })
}

/// Prints a checkpoint in a machine-readable format.
fn print_machine_readable(
    checkpoint: dray_proto::v1::Checkpoint,
    format: Format,
    out: &mut Printer,
) -> anyhow::Result<()> {
    out.objects(&[Object::Checkpoint(checkpoint)], style(format))
}
