//! `cluster`: creates, backs up, restores, recovers or resumes a cluster, shows its status, reboots
//! it, and handles its key.

mod backup;
mod init;
mod key;
mod maintenance;
mod recovery;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Subcommand;
use dray_client::{CallError, Client};
use dray_proto::v1::cluster_service_client::ClusterServiceClient;
use dray_proto::v1::{BootstrapClusterRequest, BootstrapClusterResponse};

use super::style;
use crate::cluster_status::{best_scheduler_and_status, scheduler_for_new_cluster, statuses};
use crate::connection::Connection;
use crate::object::{self, ObjectKind};
use crate::output::{Format, Printer};
use crate::render;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  clusterctl cluster status
  clusterctl cluster status -o json

This command also works without a quorum. The exit code is 1 if there is no leader, a scheduler is
unreachable or not a member, the cluster is on hold, or a node is silent, lost or refused.";

const BOOTSTRAP_HELP: &str = "\
Examples:
  clusterctl cluster bootstrap

`clusterctl cluster init` does this for you. A scheduler waits for it because an empty data
directory could also mean a replaced disk. Running it again has no effect.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a cluster on a machine, over ssh or on this one
    Init(Box<init::Args>),
    /// Show the status of the schedulers and a health summary of nodes and tasks
    #[command(after_help = EXAMPLES)]
    Status {
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// Create a new cluster on a scheduler that has no data yet
    #[command(after_help = BOOTSTRAP_HELP)]
    Bootstrap {
        /// Bootstrap even if nodes or schedulers of another cluster have contacted the scheduler
        #[arg(long)]
        force: bool,
    },
    /// Save the cluster's state to a file. Works without a quorum
    #[command(after_help = backup::BACKUP_HELP)]
    Backup {
        /// The file to write
        file: PathBuf,
    },
    /// Check that a backup is intact and opens with a key. Needs no cluster
    #[command(after_help = backup::VERIFY_HELP)]
    VerifyBackup {
        /// The backup
        file: PathBuf,
        /// The file that `clusterctl cluster key` prints
        #[arg(long, value_name = "FILE")]
        cluster_key: PathBuf,
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// Restore a backup on a scheduler that has no data
    #[command(after_help = backup::RESTORE_HELP)]
    Restore {
        /// The backup
        file: PathBuf,
        /// Validate the request without making changes
        #[arg(long)]
        dry_run: bool,
    },
    /// Continue with one scheduler after the quorum is lost for good
    Recover(recovery::RecoverArgs),
    /// Show how the nodes differ from a cluster that is on hold, and adopt what they run
    Resume(recovery::ResumeArgs),
    /// Drain and reboot the machines, one at a time
    #[command(after_help = maintenance::REBOOT_HELP)]
    Reboot(maintenance::RebootArgs),
    /// Drain, upgrade and reboot the machines, one at a time
    #[command(after_help = maintenance::UPGRADE_HELP)]
    Upgrade(maintenance::UpgradeArgs),
    /// Show, pause, resume or cancel a rolling reboot or upgrade
    #[command(after_help = maintenance::MAINTENANCE_HELP)]
    Maintenance(maintenance::MaintenanceArgs),
    /// Print the cluster key, which a restore needs
    #[command(after_help = key::KEY_HELP)]
    Key,
    /// Replace the CA and the keys for secrets and backups
    RotateKey(key::RotateArgs),
    /// Issue a client certificate for a user
    Certificate(key::CertificateArgs),
}

impl Args {
    /// Whether the command needs no cluster, and takes `--context` as the name of a new context.
    pub(crate) fn is_init(&self) -> bool {
        matches!(self.command, Command::Init(_))
    }
}

/// Runs a `clusterctl cluster` subcommand.
pub(crate) async fn run(
    args: &Args,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::Status { output } => show_status(*output, &connection.client()?, out).await,
        Command::Bootstrap { force } => bootstrap(*force, &connection.client()?, out).await,
        Command::Backup { file } => backup::create(file, &connection.client()?, out).await,
        Command::VerifyBackup { file, cluster_key, output } => {
            backup::verify(file, cluster_key, *output, out)?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Restore { file, dry_run } => {
            backup::restore(file, *dry_run, &connection.client()?, out).await
        }
        Command::Recover(args) => recovery::recover(args, &connection.client()?, out).await,
        Command::Resume(args) => recovery::resume(args, &connection.client()?, out).await,
        Command::Init(args) => init::run(args, connection.context.as_deref(), out).await,
        Command::Reboot(args) => maintenance::reboot(args, &connection.client()?, out).await,
        Command::Upgrade(args) => maintenance::upgrade(args, &connection.client()?, out).await,
        Command::Maintenance(args) => {
            maintenance::run_action(args, &connection.client()?, out).await
        }
        Command::Key => key::print(&connection.client()?, out).await,
        Command::RotateKey(args) => key::rotate(args, connection, out).await,
        Command::Certificate(args) => {
            key::issue_certificate(args, &connection.client()?, out).await
        }
    }
}

/// Bootstraps one scheduler, and only if none that the client knows may have a cluster. A failover
/// or a retry must not create a second cluster.
async fn bootstrap(force: bool, client: &Client, out: &mut Printer) -> anyhow::Result<ExitCode> {
    let scheduler = scheduler_for_new_cluster(client).await?;
    let check = BootstrapClusterRequest { force, validate_only: true };

    // The nodes of an earlier cluster may have contacted only the other schedulers so far.
    if request_bootstrap(&scheduler, check).await?.created {
        for (other, _) in statuses(client).await {
            request_bootstrap(&other, check).await?;
        }
    }

    let request = BootstrapClusterRequest { force, validate_only: false };
    let done = request_bootstrap(&scheduler, request).await?;
    let outcome = if done.created { "created" } else { "already exists" };
    out.line(format!("cluster {} {outcome}", done.cluster_id))?;

    Ok(ExitCode::SUCCESS)
}

async fn request_bootstrap(
    scheduler: &Client,
    request: BootstrapClusterRequest,
) -> Result<BootstrapClusterResponse, CallError> {
    scheduler
        .call(async |channel| ClusterServiceClient::new(channel).bootstrap_cluster(request).await)
        .await
}

/// Prints the status of the cluster, its nodes and its tasks. Exits with failure if the cluster is
/// unhealthy.
async fn show_status(
    format: Format,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    // This must work without a leader, so read everything from the most up-to-date scheduler, and
    // accept that its state may be stale.
    let (best, cluster) = best_scheduler_and_status(client).await?;
    let client = best.as_ref().unwrap_or(client);
    let nodes = object::last_known(client, ObjectKind::Node, "").await?;
    let tasks = object::last_known(client, ObjectKind::Task, "").await?;
    render::status::print(out, &cluster, &nodes, &tasks, style(format))?;
    key::warn_if_copy_is_stale(&cluster, out);

    if let Some(at) = cluster.token_expires_at {
        out.warning(format_args!(
            "your token expires at {at}; run `clusterctl token renew`, or have an admin replace it"
        ));
    }

    Ok(if render::status::is_healthy(&cluster, &nodes) {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
