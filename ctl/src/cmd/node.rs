//! `node`: adds and removes machines, declares one off, approves what a node claims, and revokes
//! its key.

mod add;
mod remove;

use std::process::ExitCode;

use dray_client::{CallError, Client, request_id};
use dray_proto::v1::node_service_client::NodeServiceClient;
use dray_proto::v1::trust_service_client::TrustServiceClient;
use dray_proto::v1::{ApproveNodeRequest, MarkNodeOffRequest, RevokeNodeRequest};

use crate::connection::Connection;
use crate::listing::{self, ListOptions};
use crate::object::ObjectKind;
use crate::output::Printer;
use crate::output::escape::printable;
use crate::wait::run_repeatable_steps;

const APPROVE_HELP: &str = "\
Examples:
  # Show what the node claims, and the command that approves exactly that
  clusterctl node approve node-1

  clusterctl node approve node-1 --claims 'label disk=ssd'

A node keeps the labels, capacity and address that it has joined with until an admin approves
others, so a compromised node can't attract other tasks or their traffic.";

const OFF_HELP: &str = "\
Examples:
  clusterctl node off node-1 node-2

Make sure first that the machines are powered off: one that is only unreachable would run its tasks
a second time. A node keeps its volumes, and is ready again when its agent connects.";

const REVOKE_HELP: &str = "\
Examples:
  clusterctl node revoke node-1

Within seconds, the schedulers and the other nodes end their connections with the node. It is then
lost, but its containers may still run. To admit the machine with a new key, use
`node add --name`.";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List nodes, like `clusterctl get nodes`
    #[command(visible_alias = "ls", after_help = "Examples:\n  clusterctl node list -o wide")]
    List(ListOptions),
    /// Install Dray on a machine over ssh, and add it to the cluster
    Add(Box<add::Args>),
    /// Migrate a node's tasks, remove it from the cluster, and erase Dray from its machine
    #[command(visible_alias = "rm")]
    Remove(remove::Args),
    /// Allow a node the labels, capacity and address that it claims
    #[command(after_help = APPROVE_HELP)]
    Approve {
        /// Name of the node
        #[arg(value_name = "NODE")]
        node: String,
        /// Approve exactly these claims
        #[arg(long, value_name = "TEXT")]
        claims: Option<String>,
        /// Approve whatever the node claims
        #[arg(short, long, conflicts_with = "claims")]
        yes: bool,
    },
    /// Declare that machines are off, so that their tasks fail over now
    #[command(after_help = OFF_HELP)]
    Off {
        /// Names of silent or lost nodes
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
    },
    /// Revoke a node's key, because it may be stolen
    #[command(after_help = REVOKE_HELP)]
    Revoke {
        /// Name of the node
        #[arg(value_name = "NODE")]
        node: String,
    },
}

/// Runs a `clusterctl node` subcommand.
pub(crate) async fn run(
    args: &Args,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::List(options) => {
            let client = connection.client()?;
            return listing::list(ObjectKind::Node, options, &client, connection.namespace(), out)
                .await;
        }
        Command::Add(args) => {
            return run_repeatable_steps(async |out| add::run(args, connection, out).await, out)
                .await;
        }
        Command::Remove(args) => {
            return run_repeatable_steps(async |out| remove::run(args, connection, out).await, out)
                .await;
        }
        Command::Approve { node: name, claims, yes } => {
            let claims = claims.clone().unwrap_or_default();
            // Without `--claims` or `--yes`, the command only shows what the node claims.
            let validate_only = claims.is_empty() && !yes;
            let request = ApproveNodeRequest { name: name.clone(), claims, validate_only };
            return approve(&connection.client()?, request, out).await;
        }
        Command::Off { nodes } => {
            for name in nodes {
                mark_off(&connection.client()?, name).await?;
                out.line(format_args!("node/{name} declared off"))?;
            }
        }
        Command::Revoke { node: name } => {
            revoke(&connection.client()?, name).await?;
            out.line(format_args!("node/{name} revoked"))?;
        }
    }

    Ok(ExitCode::SUCCESS)
}

/// Approves a node's claims, and prints them. If the request only validates, prints the command
/// that approves them, and fails.
async fn approve(
    client: &Client,
    request: ApproveNodeRequest,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let name = &request.name;
    // The node may be compromised, so its claims are escaped.
    let claims = printable(&request_approval(client, request.clone()).await?);

    if claims.is_empty() {
        out.line(format_args!("node/{name} claims nothing that needs approval"))?;
        return Ok(ExitCode::SUCCESS);
    }

    if request.validate_only {
        out.line(format_args!("node/{name} claims {claims}"))?;
        let quoted = shlex::try_quote(&claims)?;
        out.note(format_args!(
            "To approve this, run `clusterctl node approve {name} --claims {quoted}`"
        ));
        return Ok(ExitCode::FAILURE);
    }

    out.line(format_args!("node/{name} approved: {claims}"))?;
    Ok(ExitCode::SUCCESS)
}

/// Returns what was approved.
async fn request_approval(client: &Client, request: ApproveNodeRequest) -> anyhow::Result<String> {
    Ok(client
        .call(async |channel| TrustServiceClient::new(channel).approve_node(request.clone()).await)
        .await?
        .claims)
}

async fn mark_off(client: &Client, name: &str) -> Result<(), CallError> {
    let request =
        MarkNodeOffRequest { name: name.into(), request_id: request_id(), ..Default::default() };
    client
        .call(async |channel| NodeServiceClient::new(channel).mark_node_off(request.clone()).await)
        .await
        .map(drop)
}

async fn revoke(client: &Client, name: &str) -> Result<(), CallError> {
    let request =
        RevokeNodeRequest { name: name.into(), request_id: request_id(), validate_only: false };
    client
        .call(async |channel| TrustServiceClient::new(channel).revoke_node(request.clone()).await)
        .await
        .map(drop)
}
