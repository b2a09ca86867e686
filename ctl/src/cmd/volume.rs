//! `volume`: attaches, moves, fails over, exports, imports, backs up and restores volumes.

mod backup;
mod file;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Subcommand;
use dray_api::Object as _;
use dray_client::{Client, request_id};
use dray_proto::v1::FailoverVolumesRequest;
use dray_proto::v1::volume_service_client::VolumeServiceClient;

use crate::listing::{self, ListOptions};
use crate::object::{ObjectKind, only_task};
use crate::output::Printer;
use crate::output::text::dry_suffix;
use crate::volume::{attach, move_to};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

const ATTACH_EXAMPLES: &str = "\
Examples:
  # Give db-0 back the data it had before its node was lost
  clusterctl volume attach db-0/data.1 db-0/data

  # Hand a volume over to another workload
  clusterctl volume attach old-0/data new-0/data

Neither volume may be in use: scale the workloads to 0 first, and scale them up again afterwards. If
the target name is taken, the two volumes swap names, so no data is lost. Volumes with the same
suffix (db-0/data.1, db-0/wal.1) are from the same point in time and are attached together.";

const FAILOVER_EXAMPLES: &str = "\
Examples:
  # Check the replication lag, then fail over
  clusterctl describe task db-0
  clusterctl volume failover db-0

A task fails over automatically if its volume replica lags by at most `maxLag`. This command forces
a failover to an older replica. The data on the lost node is kept as a separate volume, such as
db-0/data.1.";

const MOVE_EXAMPLES: &str = "\
Examples:
  clusterctl volume move db-0/data --to node-2

The task's other volumes are moved as well. For a running task, use `clusterctl migrate` instead.
Ctrl-C only stops waiting; to cancel, move the volume to the node that it is currently on.";

const EXPORT_EXAMPLES: &str = "\
Examples:
  # Export a volume to a file
  clusterctl volume export db-0/data -o data.volume

  # Export to stdout and compress
  clusterctl volume export db-0/data | zstd > data.volume.zst

  # Export all volumes of a task
  clusterctl volume export db-0 -o db.volumes

The file contains a crash-consistent snapshot of each filesystem. It is not encrypted; for encrypted
backups, apply a BackupSchedule (see docs/backups.md).";

const IMPORT_EXAMPLES: &str = "\
Examples:
  # Import a volume from a file
  clusterctl volume import db-0/data -i data.volume

  # Import from stdin
  zstd -d < data.volume.zst | clusterctl volume import db-0/data

  # Import all volumes in a file under their original names
  clusterctl volume import db-0 -i db.volumes

Existing volumes are never overwritten. If a name is taken, the new volumes get the next free
numeric suffix, and the command prints how to attach them to the task.";

#[derive(Debug, Subcommand)]
enum Command {
    /// List volumes, like `clusterctl get volumes`
    #[command(visible_alias = "ls", after_help = "Examples:\n  clusterctl volume list -o wide")]
    List(ListOptions),
    /// Attach a different volume to a task
    #[command(after_help = ATTACH_EXAMPLES)]
    Attach {
        /// Volume name, as shown by `get volumes`
        #[arg(value_name = "VOLUME")]
        name: String,
        /// Task to attach the volume to, and the volume's name in that task
        #[arg(value_name = "TASK/NAME")]
        to: String,
        /// Validate the request without making changes
        #[arg(long)]
        dry_run: bool,
    },
    /// Restart a task whose node is lost from the copy of its volumes on another node (the volume
    /// replica), regardless of replication lag
    #[command(after_help = FAILOVER_EXAMPLES)]
    Failover {
        /// Task to fail over
        #[arg(value_name = "TASK")]
        task: String,
        /// Validate the request without making changes
        #[arg(long)]
        dry_run: bool,
    },
    /// Move the volume of a stopped task to another node
    #[command(after_help = MOVE_EXAMPLES)]
    Move {
        /// Volume name, as shown by `get volumes`
        #[arg(value_name = "VOLUME")]
        name: String,
        /// Target node
        #[arg(long, value_name = "NODE")]
        to: String,
    },
    /// Export a snapshot of a volume to a file without stopping its task
    #[command(after_help = EXPORT_EXAMPLES)]
    Export {
        /// Volume name as shown by `get volumes`, or a task name to export all its volumes
        #[arg(value_name = "VOLUME")]
        name: String,
        /// File to write, or - for stdout (default: stdout)
        #[arg(short = 'o', long = "output", value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// Create a volume from a file written by `volume export`
    #[command(after_help = IMPORT_EXAMPLES)]
    Import {
        /// Name of the new volume, or a task name to keep the volume names from the file
        #[arg(value_name = "TASK[/NAME]")]
        name: String,
        /// File to read, or - for stdin (default: stdin)
        #[arg(short = 'i', long = "input", value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// Take the backups of a backup schedule now, without stopping any task
    #[command(after_help = backup::BACKUP_EXAMPLES)]
    Backup(backup::BackupArgs),
    /// List the backups in a backup schedule's repository
    #[command(after_help = backup::LIST_EXAMPLES)]
    ListBackups(backup::ListArgs),
    /// Restore volumes from a backup
    #[command(after_help = backup::RESTORE_EXAMPLES)]
    Restore(backup::RestoreArgs),
}

/// Runs a `clusterctl volume` subcommand.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::List(options) => {
            return listing::list(ObjectKind::Volume, options, client, namespace, out).await;
        }
        Command::Attach { name, to, dry_run } => attach(name, to, *dry_run, client, out).await?,
        Command::Failover { task, dry_run } => failover(task, *dry_run, client, out).await?,
        Command::Move { name, to } => move_to(name, to, client, out).await?,
        Command::Export { name, file } => {
            file::export(client, name, unless_dash(file.as_deref()), out).await?
        }
        Command::Import { name, file } => {
            file::import(client, name, unless_dash(file.as_deref()), namespace, out).await?
        }
        Command::Backup(args) => return backup::backup(args, client, out).await,
        Command::ListBackups(args) => backup::list(args, client, out).await?,
        Command::Restore(args) => return backup::restore(args, client, namespace, out).await,
    }

    Ok(ExitCode::SUCCESS)
}

/// Maps the path `-` to `None`; both mean stdin or stdout.
fn unless_dash(file: Option<&Path>) -> Option<&Path> {
    file.filter(|path| *path != Path::new("-"))
}

/// Runs `clusterctl volume failover`: makes a task use the replicas of its volumes.
async fn failover(
    task: &str,
    dry_run: bool,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let request = FailoverVolumesRequest {
        task: only_task(client, task).await?,
        request_id: request_id(),
        validate_only: dry_run,
    };

    let failed_over = client
        .call(async |channel| {
            VolumeServiceClient::new(channel).failover_volumes(request.clone()).await
        })
        .await?;

    for volume in failed_over.items {
        let name = volume.name();
        let node = &volume.node;
        out.line(format_args!("volume/{name} failed over to {node}{}", dry_suffix(dry_run)))?;
    }

    Ok(())
}
