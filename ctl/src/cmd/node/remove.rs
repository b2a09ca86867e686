//! `node remove`. The machine keeps its configuration until the last step, so that a repetition still finds its name.

use super::add::scheduler_at;
use crate::cmd::{cluster, drain, scheduler};
use crate::connection::Connection;
use crate::machine::{Machine, Role, SshFlags};
use crate::output::Printer;
use crate::output::progress::step;
use anyhow::{Context as _, Result, ensure};
use dray_api::Object as _;
use dray_client::{Client, Selection, request_id};
use dray_proto::status::Reason;
use dray_proto::v1::node_service_client::NodeServiceClient;
use dray_proto::v1::{DeleteNodeRequest, Liveness, Node, Volume};
use std::ops::ControlFlow;
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  clusterctl node remove root@192.0.2.2

  # Remove a machine that is gone for good
  clusterctl node remove node-2 --no-ssh

Drains the node, revokes its key, removes its scheduler, and deletes Dray's packages, keys and data
from the machine. Stops before anything is lost, unless --force is given. Repeating it does no harm.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The machine, as ssh names it; with --no-ssh, the node's name
    #[arg(value_name = "[USER@]HOST")]
    machine: String,
    /// Don't contact the machine. It must be off, or `clusterctl leave` must run on it afterwards
    #[arg(long, conflicts_with = "ssh")]
    no_ssh: bool,
    /// Continue although tasks can't migrate, or volumes exist only on the node. They are lost
    #[arg(long)]
    force: bool,
    /// Leave the packages installed
    #[arg(long)]
    keep_packages: bool,
    #[command(flatten)]
    ssh: SshFlags,
}

pub(super) async fn run(args: &Args, connection: &Connection, out: &mut Printer) -> Result<()> {
    let client = &connection.client()?;
    let status = cluster::best_status(client).await?.1;
    let machine = if args.no_ssh { None } else { Some(Machine::open(Some(&args.machine), &args.ssh).await?) };
    let (node, scheduler) = match &machine {
        Some(machine) => {
            ensure!(
                machine.cluster.as_ref() == Some(&status.cluster_id),
                "{machine} is no node of cluster {}; to remove a node by its name, add --no-ssh",
                status.cluster_id
            );
            let name =
                machine.node_name().context("the machine has yet to join; run `clusterctl leave` on it")?;
            let node = client.find::<Node>(name).await?;
            // Another machine may have taken the name since.
            let node = node.filter(|node| machine.node_address().is_some_and(|own| own == node.peer_address));
            (node, machine.scheduler_id().filter(|id| status.schedulers.iter().any(|one| one.id == *id)))
        }
        None => {
            let node: Node = client.get(&args.machine).await?;
            let scheduler = scheduler_at(&status, &node).map(|one| one.id);
            (Some(node), scheduler)
        }
    };
    if let Some(id) = scheduler {
        scheduler::request_removal(id, true, client).await?;
    }
    if let Some(node) = &node {
        evacuate(node, args.force, client, out).await?;
        if let Some(machine) = &machine {
            step(out, format!("stopping the node on {machine}"), machine.stop(Role::Node)).await?;
        }
        step(out, format!("removing node/{}", node.name()), delete(node.name(), client)).await?;
        out.line(format_args!("node/{} removed", node.name()))?;
    }
    if let Some(id) = scheduler {
        scheduler::remove(id, false, connection, out).await?;
    }
    match &machine {
        Some(machine) => {
            step(out, format!("erasing Dray from {machine}"), erase(machine, args.keep_packages)).await?
        }
        None if scheduler.is_some() => {
            out.note(
                "The machine has the cluster key. If it may be stolen, run `clusterctl cluster rotate-key`",
            );
        }
        None => {}
    }
    Ok(())
}

/// Migrates all that can migrate, and fails if removing the node would lose anything.
async fn evacuate(node: &Node, force: bool, client: &Client, out: &mut Printer) -> Result<()> {
    let name = node.name();
    if node.liveness() != Liveness::Ready || node.deleting {
        return request_deletion(name, force || node.deleting, true, client).await;
    }
    let drained = drain::run(&drain::Args::of(name), client, out).await?;
    ensure!(drained != crate::cmd::EXIT_INTERRUPTED.into(), "interrupted; repeat the command to continue");
    ensure!(
        force || drained == ExitCode::SUCCESS,
        "node/{name} wasn't removed; --force stops its remaining tasks"
    );
    let volumes = client.list::<Volume>(&Selection::default()).await?;
    let left: Vec<&str> =
        volumes.iter().filter(|volume| volume.node == name).map(|volume| volume.name()).collect();
    ensure!(
        force || left.is_empty(),
        "node/{name} wasn't removed, because it has the volumes {}; use `clusterctl volume move`, or delete them",
        left.join(", ")
    );
    Ok(())
}

async fn delete(name: &str, client: &Client) -> Result<()> {
    request_deletion(name, true, false, client).await?;
    match super::revoke(client, name).await {
        // The key is already revoked.
        Err(error) if error.has_reason(Reason::NodeNotApproved) || error.has_reason(Reason::NotFound) => {}
        revoked => revoked?,
    }
    let is_gone = |node: Option<&Node>| node.map_or(ControlFlow::Break(()), |_| ControlFlow::Continue(()));
    Ok(client.wait(name, is_gone).await?)
}

async fn request_deletion(name: &str, force: bool, validate_only: bool, client: &Client) -> Result<()> {
    let request = DeleteNodeRequest {
        name: name.into(),
        force,
        request_id: request_id(),
        validate_only,
        ..Default::default()
    };
    client.call(async |channel| NodeServiceClient::new(channel).delete_node(request.clone()).await).await?;
    Ok(())
}

async fn erase(machine: &Machine, keep_packages: bool) -> Result<()> {
    machine.erase(Role::Scheduler).await?;
    machine.erase(Role::Node).await?;
    if keep_packages { Ok(()) } else { machine.uninstall().await }
}
