//! `checkpoint`: saves running tasks to checkpoints, and restores them.

mod create;
mod file;

use super::delete::{self, How};
use super::{dry_suffix, get, request_id, style};
use crate::client::Client;
use crate::cmd::describe;
use crate::object::{Kind, Object, Target, bare};
use crate::output::{Format, Out};
use crate::wait::WaitFlags;
use crate::wait::{until_restored, within};
use clap::Subcommand;
use dray_proto::v1::RestoreCheckpointRequest;
use dray_proto::v1::checkpoints_client::CheckpointsClient;
use std::path::PathBuf;
use std::process::ExitCode;

/// The arguments of `checkpoint`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

const LIST_EXAMPLES: &str = "\
Examples:
  clusterctl checkpoint list
  clusterctl checkpoint list -l app=redis -o wide
  clusterctl checkpoint list -w                 print each change";

const DESCRIBE_EXAMPLES: &str = "\
Examples:
  clusterctl checkpoint describe redis-0-57";

const RESTORE_EXAMPLES: &str = "\
Examples:
  clusterctl checkpoint restore redis-0-57                  put the task back into this state
  clusterctl checkpoint restore redis-0-57 --wait           wait until the task runs again
  clusterctl checkpoint restore redis-0-57 --as redis-copy  start a new workload in this state

Without --as, the task is stopped if it runs. Then it starts with the memory, files and volumes of
the checkpoint, and keeps its IP address. With --as, the task stays as it is, and a new task with an
IP address of its own starts from the checkpoint. Connections that were open are closed.";

const DELETE_EXAMPLES: &str = "\
Examples:
  clusterctl checkpoint delete redis-0-57
  clusterctl checkpoint delete before after

If other checkpoints build on one that you delete, its file is kept until the last of them is
deleted. Deleting a checkpoint that is being taken cancels it.";

const EXPORT_EXAMPLES: &str = "\
Examples:
  clusterctl checkpoint export redis-0-57
  clusterctl checkpoint export redis-0-57 -o /backup/redis.ckpt

The file needs no other checkpoint. It contains all of the task's memory, including secrets, so only
its owner can read it.";

const IMPORT_EXAMPLES: &str = "\
Examples:
  clusterctl checkpoint import redis-0-57.ckpt
  clusterctl checkpoint import /backup/redis.ckpt --name before-upgrade

Only import files that you trust as you trust root. A checkpoint is the memory of processes, and CRIU
makes these processes again with root's rights.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Take a checkpoint of a running task
    Create(create::Args),
    /// List checkpoints
    #[command(after_help = LIST_EXAMPLES, visible_alias = "ls")]
    List(get::Listing),
    /// Show everything about checkpoints, with their recent events
    #[command(after_help = DESCRIBE_EXAMPLES)]
    Describe {
        /// The checkpoints
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Put a task back into the state of a checkpoint, or start a new workload from it
    #[command(after_help = RESTORE_EXAMPLES)]
    Restore {
        /// The checkpoint
        #[arg(value_name = "NAME")]
        name: String,
        /// Start a new workload with this name, and leave the task as it is
        #[arg(long = "as", value_name = "WORKLOAD", default_value = "", hide_default_value = true)]
        as_workload: String,
        #[command(flatten)]
        wait: WaitFlags,
        /// Check everything, change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Delete checkpoints
    #[command(after_help = DELETE_EXAMPLES, visible_alias = "rm")]
    Delete {
        /// The checkpoints
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Check everything, change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Write a checkpoint to a file
    #[command(after_help = EXPORT_EXAMPLES)]
    Export {
        /// The checkpoint
        #[arg(value_name = "NAME")]
        name: String,
        /// The file to write; NAME.ckpt if not given
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// Import a checkpoint from a file
    #[command(after_help = IMPORT_EXAMPLES)]
    Import {
        /// The file
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Name of the checkpoint; if not given, the name of the file without its ending
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
}

/// Runs a command of `checkpoint`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::Create(args) => return create::run(args, client, out).await,
        Command::List(listing) => return get::list(Kind::Checkpoint, listing, client, out).await,
        Command::Describe { names } => {
            describe::all(client, Kind::Checkpoint, &bare_all(names)?, out).await?
        }
        Command::Restore { name, as_workload, wait, dry_run } => {
            let task = restore(client, name, as_workload, *dry_run, out).await?;
            if wait.is_enabled() && !dry_run {
                let restored = async |out: &mut Out| until_restored(client, &task, out).await;
                within(client, "waiting for the task", out, restored).await?;
            }
        }
        Command::Delete { names, dry_run } => {
            let checkpoints = Target { kind: Kind::Checkpoint, names: bare_all(names)? };
            let how = How { dry_run: *dry_run, ..How::default() };
            return Ok(delete::all(client, &checkpoints, how, out).await?.1);
        }
        Command::Export { name, output } => {
            let name = bare(Kind::Checkpoint, name)?;
            file::export(client, &name, output.as_deref(), out).await?;
        }
        Command::Import { file, name, output } => {
            file::import(client, file, name.as_deref(), *output, out).await?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn bare_all(names: &[String]) -> anyhow::Result<Vec<String>> {
    Ok(names.iter().map(|name| bare(Kind::Checkpoint, name)).collect::<Result<_, _>>()?)
}

async fn restore(
    client: &Client,
    name: &str,
    as_workload: &str,
    validate_only: bool,
    out: &mut Out,
) -> anyhow::Result<String> {
    let request = RestoreCheckpointRequest {
        name: bare(Kind::Checkpoint, name)?,
        as_workload: bare(Kind::Workload, as_workload)?,
        request_id: request_id(),
        validate_only,
    };
    let call = async |channel| CheckpointsClient::new(channel).restore(request.clone()).await;
    let task = client.call(call).await?.id;
    let dry = dry_suffix(validate_only);
    let how = if as_workload.is_empty() { "goes back to" } else { "begins from" };
    out.line(format_args!("task/{task} {how} checkpoint/{}{dry}", request.name))?;
    Ok(task)
}

/// Prints one checkpoint in a format for programs.
fn show(checkpoint: dray_proto::v1::Checkpoint, format: Format, out: &mut Out) -> anyhow::Result<()> {
    out.objects(&[Object::Checkpoint(checkpoint)], style(format), true)
}
