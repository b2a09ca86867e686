//! `cluster`: shows the status of the cluster, founds a new one, and makes its certificates.

mod certificate;

use super::style;
use crate::client::Client;
use crate::connection::Connection;
use crate::error::CallError;
use crate::object::{self, Kind};
use crate::output::{Format, Out};
use crate::render;
use crate::render::status::{has_majority, is_led};
use clap::Subcommand;
use dray_proto::v1::cluster_client::ClusterClient;
use dray_proto::v1::{BootstrapRequest, ResumeRequest, StatusRequest, StatusResponse};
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
a scheduler can't be reached or isn't a member, the cluster is on hold, or a node is silent, lost
or refused.";

const BOOTSTRAP_HELP: &str = "\
Examples:
  clusterctl cluster bootstrap

Run this once, after all schedulers have started for the first time. Until then they wait, because
an empty data directory could also be a replaced disk. Repeating the command changes nothing.";

const RESUME_HELP: &str = "\
Examples:
  clusterctl cluster resume            say what would be lost
  clusterctl cluster resume --force

A cluster is on hold when its schedulers' data is older than what nodes have already seen. If newer
data exists, put that back instead. See docs/recovery.md.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the schedulers, and how many nodes and tasks are well
    #[command(after_help = EXAMPLES)]
    Status {
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// Found a new cluster on schedulers that have no data yet
    #[command(after_help = BOOTSTRAP_HELP)]
    Bootstrap {
        /// Found it even though nodes of another cluster call these schedulers
        #[arg(long)]
        force: bool,
    },
    /// End a hold: go on with the schedulers' older data, and undo what happened since
    #[command(after_help = RESUME_HELP)]
    Resume {
        /// Really do it: tasks that have started or migrated since are stopped
        #[arg(long)]
        force: bool,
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
        Command::Bootstrap { force } => {
            bootstrap(BootstrapRequest { force: *force }, &Client::new(connection)?, out).await
        }
        Command::Resume { force: false } => explain_resume(&Client::new(connection)?).await,
        Command::Resume { force: true } => resume(&Client::new(connection)?, out).await,
        Command::Init(args) => certificate::init(args, out),
        Command::Certificate(args) => certificate::issue(args, out),
    }
}

async fn bootstrap(request: BootstrapRequest, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let done = client.call(async |channel| ClusterClient::new(channel).bootstrap(request).await).await?;
    out.line(format!(
        "cluster {} {}",
        done.cluster_id,
        if done.created { "created" } else { "already exists" }
    ))?;
    Ok(ExitCode::SUCCESS)
}

async fn explain_resume(client: &Client) -> anyhow::Result<ExitCode> {
    let Some(hold) = status(client).await?.hold else { anyhow::bail!("the cluster is not on hold") };
    let nodes: Vec<String> = hold.nodes.into_keys().collect();
    anyhow::bail!(
        "resuming makes all nodes follow the older log: on {}, tasks that have started or migrated since are stopped, and \
         tasks restart where that log has them. Read docs/recovery.md, then repeat this with --force",
        nodes.join(", ")
    )
}

async fn resume(client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let request = ResumeRequest { request_id: super::request_id() };
    let done = client.call(async |channel| ClusterClient::new(channel).resume(request.clone()).await).await?;
    out.line(format!("the cluster goes on as generation {}", done.generation))?;
    Ok(ExitCode::SUCCESS)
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
    render::status::print(out, &cluster, &nodes, &tasks, style(format))?;
    Ok(if render::status::is_well(&cluster, &nodes) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
