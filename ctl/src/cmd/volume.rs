//! `volume`: works with volumes.

mod backup;
mod file;

use super::{dry_suffix, request_id};
use crate::client::Client;
use crate::output::Out;
use clap::Subcommand;
use dray_proto::v1::AttachVolumeRequest;
use dray_proto::v1::volumes_client::VolumesClient;
use std::path::PathBuf;
use std::process::ExitCode;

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
name belongs to a volume already, the two change their names, and nothing is lost.";

const EXPORT_EXAMPLES: &str = "\
Examples:
  clusterctl volume export db-0/data -o data.volume
  clusterctl volume export db-0/data | zstd > data.volume.zst

The file has the whole file system as it was at one moment, as a power cut would have left it. It isn't
encrypted: `clusterctl volume backup` does that.";

const IMPORT_EXAMPLES: &str = "\
Examples:
  clusterctl volume import db-0/data -i data.volume
  zstd -d < data.volume.zst | clusterctl volume import db-0/data

Nothing is overwritten: if there is a volume of that name, the new one is called db-0/data.1, and
`clusterctl volume attach db-0/data.1 db-0/data` gives it to the task.";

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
    /// Save a volume to a file, while its task runs
    #[command(after_help = EXPORT_EXAMPLES)]
    Export {
        /// The volume, as `get volumes` names it
        #[arg(value_name = "VOLUME")]
        name: String,
        /// The file; standard output if it is left out
        #[arg(short = 'o', long = "output", value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// Make a volume from a file that `export` has written
    #[command(after_help = IMPORT_EXAMPLES)]
    Import {
        /// The new volume's name
        #[arg(value_name = "TASK/NAME")]
        name: String,
        /// The file; standard input if it is left out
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
        Command::Export { name, file } => file::export(client, name, file.as_deref(), out).await?,
        Command::Import { name, file } => file::import(client, name, file.as_deref(), out).await?,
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
