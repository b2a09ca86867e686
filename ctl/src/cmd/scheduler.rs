//! `scheduler`: lists, adds and removes schedulers while the cluster runs.

use std::net::SocketAddr;
use std::process::ExitCode;

use clap::Subcommand;
use dray_proto::v1::AddSchedulerRequest;
use dray_proto::v1::cluster_service_client::ClusterServiceClient;

use crate::cluster_status::best_status;
use crate::connection::Connection;
use crate::membership::{finish_adding, remove_scheduler};
use crate::output::text::dry_suffix;
use crate::output::{Format, Printer};
use crate::render::status::print_schedulers;

const ADD_HELP: &str = "\
Examples:
  # Add a scheduler that runs with an empty data directory
  clusterctl scheduler add 192.0.2.4:7000

  # Tell the cluster where a scheduler is, after all addresses have changed
  clusterctl scheduler add 198.51.100.2:7000

The new scheduler is a learner until it has caught up, and then votes. Its ID must never have been
used. Repeating the command does no harm. `clusterctl node add --scheduler` also sets up the
machine.";

const REMOVE_HELP: &str = "\
Examples:
  clusterctl scheduler remove 3

  # Check that the cluster would keep its quorum
  clusterctl scheduler remove 3 --dry-run

A leader first hands over its leadership. The removed scheduler exits, and its ID can't be used
again. To replace a working scheduler, add the new one first; to replace a dead one, remove it
first.";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
    /// Validate the request without making changes
    #[arg(long, global = true)]
    dry_run: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the schedulers. Works without a quorum
    #[command(visible_alias = "ls", after_help = "Examples:\n  clusterctl scheduler list")]
    List {
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// Add a scheduler to the cluster, and wait until it votes
    #[command(after_help = ADD_HELP)]
    Add {
        /// The address that the scheduler listens on
        #[arg(value_name = "IP:PORT")]
        address: SocketAddr,
    },
    /// Remove a scheduler from the cluster
    #[command(after_help = REMOVE_HELP, visible_alias = "rm")]
    Remove {
        /// The scheduler's ID, as `clusterctl cluster status` shows it
        id: u64,
    },
}

/// Runs a `clusterctl scheduler` subcommand.
pub(crate) async fn run(
    args: &Args,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    match args.command {
        Command::List { output } => {
            let status = best_status(&connection.client()?).await?;
            print_schedulers(out, &status, output)?;
        }
        Command::Add { address } => add(address.to_string(), args.dry_run, connection, out).await?,
        Command::Remove { id } => {
            remove_scheduler(id, args.dry_run, connection, out).await?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn add(
    address: String,
    dry_run: bool,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let client = connection.client()?;
    let request = AddSchedulerRequest { address, validate_only: dry_run };
    let add =
        async |channel| ClusterServiceClient::new(channel).add_scheduler(request.clone()).await;
    let id = client.call(add).await?.id;
    if dry_run {
        return Ok(out.line(format_args!("scheduler/{id} added{}", dry_suffix(true)))?);
    }
    finish_adding(id, connection, out).await
}
