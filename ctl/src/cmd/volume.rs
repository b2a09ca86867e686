//! `volume`: works with volumes.

mod backup;
mod file;
mod snapshots;

use super::{dry_suffix, request_id};
use crate::client::Client;
use crate::object::{self, Kind, Object};
use crate::output::Out;
use crate::wait::within;
use anyhow::{Context, ensure};
use clap::Subcommand;
use dray_proto::v1::volumes_client::VolumesClient;
use dray_proto::v1::{AttachVolumeRequest, FailoverRequest, MoveVolumeRequest, Volume};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

/// How often `volume move` asks whether the volume has arrived.
const MOVE_POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The arguments of `volume`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

const ATTACH_EXAMPLES: &str = "\
Examples:
  clusterctl volume attach db-0/data.1 db-0/data        give db-0 back what it had before its node was lost
  clusterctl volume attach old-0/data new-0/data        let another workload have the data

No task may use either volume: scale the workloads to 0 first, and up again afterwards. If the second
name belongs to a volume already, the two change their names, and nothing is lost. Volumes with the
same number, such as db-0/data.1 and db-0/wal.1, are of one moment and are attached together.";

const FAILOVER_EXAMPLES: &str = "\
Examples:
  clusterctl describe task db-0           says how far behind the replica is
  clusterctl volume failover db-0

A task fails over by itself if its replica is no older than `maxLag`. This command accepts an older one.
What the lost node has is kept as another volume, such as db-0/data.1.";

const MOVE_EXAMPLES: &str = "\
Examples:
  clusterctl volume move db-0/data --to node-2

The task's other volumes move too. For the volumes of a running task, use `clusterctl migrate`. Ctrl-C
only ends the waiting; a move to the volume's present node cancels the move.";

const EXPORT_EXAMPLES: &str = "\
Examples:
  clusterctl volume export db-0/data -o data.volume
  clusterctl volume export db-0/data | zstd > data.volume.zst
  clusterctl volume export db-0 -o db.volumes           all volumes of the task

The file has whole file systems as they were at one moment, as a power cut would have left them. It isn't
encrypted: `clusterctl volume backup` does that.";

const IMPORT_EXAMPLES: &str = "\
Examples:
  clusterctl volume import db-0/data -i data.volume
  zstd -d < data.volume.zst | clusterctl volume import db-0/data
  clusterctl volume import db-0 -i db.volumes           all volumes in the file, with their names

Nothing is overwritten: if a name is taken, the new volumes get the next free number, and the command
prints how to give them to the task.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Give a task another volume
    #[command(after_help = ATTACH_EXAMPLES)]
    Attach {
        /// The volume, as `get volumes` names it
        #[arg(value_name = "VOLUME")]
        name: String,
        /// The task that gets the volume, and the name of the volume there
        #[arg(value_name = "TASK/NAME")]
        to: String,
        /// Check everything, change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Let a task whose node is lost continue from its replica, however old that is
    #[command(after_help = FAILOVER_EXAMPLES)]
    Failover {
        /// The task
        #[arg(value_name = "TASK")]
        task: String,
        /// Check everything, change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Move a volume whose task doesn't run to another node
    #[command(after_help = MOVE_EXAMPLES)]
    Move {
        /// The volume, as `get volumes` names it
        #[arg(value_name = "VOLUME")]
        name: String,
        /// The destination
        #[arg(long, value_name = "NODE")]
        to: String,
    },
    /// Save a volume to a file, while its task runs
    #[command(after_help = EXPORT_EXAMPLES)]
    Export {
        /// The volume, as `get volumes` names it, or a task for all of its volumes
        #[arg(value_name = "VOLUME")]
        name: String,
        /// The file; standard output if it is - or left out
        #[arg(short = 'o', long = "output", value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// Make a volume from a file that `export` has written
    #[command(after_help = IMPORT_EXAMPLES)]
    Import {
        /// The new volume's name, or only the task to keep the names in the file
        #[arg(value_name = "TASK[/NAME]")]
        name: String,
        /// The file; standard input if it is - or left out
        #[arg(short = 'i', long = "input", value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// Save volumes to an encrypted repository, while their tasks run
    #[command(after_help = backup::BACKUP_EXAMPLES)]
    Backup(backup::Backup),
    /// Make a volume from a backup
    #[command(after_help = backup::RESTORE_EXAMPLES)]
    Restore(backup::Restore),
}

/// Runs a command of `volume`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::Attach { name, to, dry_run } => attach(name, to, *dry_run, client, out).await?,
        Command::Failover { task, dry_run } => failover(task, *dry_run, client, out).await?,
        Command::Move { name, to } => move_to(name, to, client, out).await?,
        Command::Export { name, file } => {
            file::export(client, name, unless_dash(file.as_deref()), out).await?
        }
        Command::Import { name, file } => {
            file::import(client, name, unless_dash(file.as_deref()), out).await?
        }
        Command::Backup(args) => return backup::backup(args, client, out).await,
        Command::Restore(args) => backup::restore(args, client, out).await?,
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn attach(
    name: &str,
    to: &str,
    dry_run: bool,
    client: &Client,
    out: &mut Out,
) -> anyhow::Result<()> {
    let request = AttachVolumeRequest {
        name: name.to_owned(),
        to: to.to_owned(),
        request_id: request_id(),
        validate_only: dry_run,
    };
    let attached = client.call(|channel| {
        let request = request.clone();
        async move { VolumesClient::new(channel).attach(request).await }
    });
    let volume = attached.await?;
    let dry = dry_suffix(dry_run);
    Ok(out.line(format_args!("volume/{name} is now {}, on {}{dry}", volume.name, volume.node))?)
}

/// `-` means standard input or output, like no file at all.
fn unless_dash(file: Option<&Path>) -> Option<&Path> {
    file.filter(|path| *path != Path::new("-"))
}

async fn failover(task: &str, dry_run: bool, client: &Client, out: &mut Out) -> anyhow::Result<()> {
    let request = FailoverRequest { task: task.to_owned(), request_id: request_id(), validate_only: dry_run };
    let done =
        client.call(async |channel| VolumesClient::new(channel).failover(request.clone()).await).await?;
    for Volume { name, node, .. } in done.volumes {
        out.line(format_args!("volume/{name} failed over to {node}{}", dry_suffix(dry_run)))?;
    }
    Ok(())
}

/// Moves a volume and the rest of its group, and waits until they have arrived.
pub(super) async fn move_to(name: &str, node: &str, client: &Client, out: &mut Out) -> anyhow::Result<()> {
    let request = MoveVolumeRequest {
        name: name.into(),
        node: node.into(),
        request_id: request_id(),
        validate_only: false,
    };
    let mut volume =
        client.call(async |channel| VolumesClient::new(channel).r#move(request.clone()).await).await?;
    let what = format!("moving volume/{name} to {node}");
    within(client, &what, out, async |_| {
        while volume.node != node {
            ensure!(
                volume.destination == node,
                "volume/{name} stays on {}: a task uses it, or the move was cancelled",
                volume.node
            );
            ensure!(
                volume.replication_error.is_empty(),
                "volume/{name} hasn't moved yet, and the cluster keeps trying: {}",
                volume.replication_error
            );
            tokio::time::sleep(MOVE_POLL_INTERVAL).await;
            let found = list(client).await?.into_iter().find(|volume| volume.name == name);
            volume = found.with_context(|| format!("volume/{name} was deleted or renamed"))?;
        }
        Ok(())
    })
    .await?;
    Ok(out.line(format_args!("volume/{name} moved to {node}"))?)
}

/// All volumes of the cluster.
pub(super) async fn list(client: &Client) -> anyhow::Result<Vec<Volume>> {
    let all = object::list(client, Kind::Volume, "").await?.into_iter();
    Ok(all
        .filter_map(|object| if let Object::Volume(volume) = object { Some(volume) } else { None })
        .collect())
}
