//! `cluster`: shows the status of the cluster, and makes certificates for a new one.

use super::{certificate, style};
use crate::client::Client;
use crate::connection::Connection;
use crate::error::CallError;
use crate::object::{self, Kind};
use crate::output::status::{has_majority, is_led};
use crate::output::{self, Format, Out};
use clap::Subcommand;
use dray_proto::v1::cluster_client::ClusterClient;
use dray_proto::v1::{StatusRequest, StatusResponse};
use std::process::ExitCode;
use std::time::Duration;

/// How long each scheduler may take to tell its status. It waits 1.5 s for the others.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// The arguments of `cluster`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  clusterctl cluster status
  clusterctl cluster status -o json

This works without a majority of the schedulers, too. The exit code is 1 if no scheduler leads,
a scheduler can't be reached, or a node is silent or lost.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the schedulers, and how many nodes and tasks are well
    #[command(after_help = EXAMPLES)]
    Status {
        /// Output format
        #[arg(short, long, value_enum, default_value_t)]
        output: Format,
    },
    /// Make the certificate authority of a new cluster
    Init(certificate::InitArgs),
    /// Make the certificate of a scheduler, a node or a user
    Certificate(certificate::Args),
}

/// Runs a command of `cluster`.
pub(crate) async fn run(args: &Args, connection: &Connection, out: &mut Out) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::Status { output } => show(*output, &Client::new(connection)?, out).await,
        Command::Init(args) => certificate::init(args, out),
        Command::Certificate(args) => certificate::issue(args, out),
    }
}

/// Asks a scheduler for the status of all schedulers. This works without a leader.
pub(super) async fn status(client: &Client) -> Result<StatusResponse, CallError> {
    client.call(async |channel| ClusterClient::new(channel).status(StatusRequest {}).await).await
}

/// If no scheduler reaches a majority: the one that knows most.
pub(super) async fn without_majority(client: &Client) -> Option<Client> {
    best_informed(client).await.filter(|(_, status)| !has_majority(status)).map(|(client, _)| client)
}

/// Asks each scheduler, because one of them may be cut off from the others.
async fn best_informed(client: &Client) -> Option<(Client, StatusResponse)> {
    let ask = async |channel| ClusterClient::new(channel).status(StatusRequest {}).await;
    let answers = client.call_each(STATUS_TIMEOUT, ask).await;
    answers.into_iter().max_by_key(|(_, status)| (is_led(status), has_majority(status), status.index))
}

async fn show(format: Format, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let best = best_informed(client).await;
    let (client, cluster) = match &best {
        Some((client, cluster)) => (client, cluster.clone()),
        None => (client, status(client).await?),
    };
    let nodes = object::last_known(client, Kind::Node, "").await?;
    let tasks = object::last_known(client, Kind::Task, "").await?;
    output::status::print(out, &cluster, &nodes, &tasks, style(format))?;
    Ok(if output::status::is_well(&cluster, &nodes) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
