//! `node remove`. The machine may be compromised, so only the cluster says which node and scheduler
//! it is.

use std::process::ExitCode;

use anyhow::{Context as _, Result, bail, ensure};
use dray_api::Object as _;
use dray_api::wait::DELETED;
use dray_client::{Client, Selection, request_id};
use dray_proto::status::Reason;
use dray_proto::v1::node_service_client::NodeServiceClient;
use dray_proto::v1::{Checkpoint, Cluster, DeleteNodeRequest, Image, Node, Volume};

use super::add::scheduler_at;
use crate::cluster_status;
use crate::connection::Connection;
use crate::machine::{Machine, Role, SshFlags};
use crate::output::Printer;
use crate::output::progress::step;
use crate::render::status::is_ready;
use crate::{drain, membership};

const EXAMPLES: &str = "\
Examples:
  clusterctl node remove node-2
  clusterctl node remove node-2 --host admin@gateway-2

  # Remove a machine that is gone for good
  clusterctl node remove node-2 --no-ssh

Drains the node, revokes its key, removes its scheduler, and deletes Dray's packages, keys and data
from the machine. Stops before anything is lost, unless --force is given. Repeating it does no
harm.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Name of the node
    #[arg(value_name = "NODE")]
    node: String,
    /// The machine, as ssh names it (default: root at the node's address)
    #[arg(long, value_name = "[USER@]HOST")]
    host: Option<String>,
    /// Neither contact nor drain the machine. It must be off or revoked
    #[arg(long, conflicts_with_all = ["ssh", "host"])]
    no_ssh: bool,
    /// Continue although this loses tasks that can't migrate, and data that no other node has
    #[arg(long)]
    force: bool,
    /// Leave the packages installed
    #[arg(long)]
    keep_packages: bool,
    #[command(flatten)]
    ssh: SshFlags,
}

/// Drains and deletes a node, removes its scheduler, and erases Dray from its machine. Without
/// `--force`, stops before any task or data would be lost.
pub(super) async fn run(args: &Args, connection: &Connection, out: &mut Printer) -> Result<()> {
    let client = &connection.client()?;
    let status = cluster_status::best_status(client).await?;
    let name = &args.node;

    let node: Option<Node> = if args.no_ssh {
        Some(client.get(name).await?)
    } else {
        // The node may be gone already, if an earlier attempt stopped before erasing the machine.
        client.find(name).await?
    };
    let machine = if args.no_ssh {
        None
    } else {
        Some(open_machine(args, name, node.as_ref(), &status.cluster_id).await?)
    };
    let scheduler_id =
        node.as_ref().and_then(|node| scheduler_at(&status, node)).map(|member| member.id);

    // These checks come before anything is changed.
    if let Some(id) = scheduler_id {
        let validate_only = true;
        membership::request_removal(id, validate_only, client).await?;
    }
    if let Some(machine) = &machine
        && !args.force
    {
        check_volumes_can_migrate(machine, node.as_ref()).await?;
        check_audit_log_can_be_copied(machine, scheduler_id, &status)?;
    }

    if let Some(node) = &node {
        remove_node(node, machine.as_ref(), args, client, out).await?;
    }
    if let Some(id) = scheduler_id {
        let dry_run = false;
        membership::remove_scheduler(id, dry_run, connection, out).await?;
    }

    if let Some(machine) = &machine {
        check_has_no_other_scheduler(machine, scheduler_id, &status)?;
        let erasing = erase(machine, args.keep_packages);
        step(out, format!("erasing Dray from {machine}"), erasing).await?;
    } else if scheduler_id.is_some() {
        // With `--no-ssh` nothing is erased, so a scheduler's machine keeps the cluster key.
        out.note(
            "The machine has the cluster key. If it may be stolen, run `clusterctl cluster \
             rotate-key`",
        );
    }

    Ok(())
}

/// Fails if the machine has volumes, but no ready node that could migrate them.
async fn check_volumes_can_migrate(machine: &Machine, node: Option<&Node>) -> Result<()> {
    if node.is_some_and(is_ready) {
        return Ok(());
    }

    ensure!(
        !machine.has_volumes().await?,
        "{machine} has volumes that may be newer than any copy; start its agent, so that they can \
         migrate, or add --force"
    );
    Ok(())
}

/// Fails if the machine has a scheduler that doesn't respond. Only one that does hands its audit
/// log to another when it is removed.
fn check_audit_log_can_be_copied(
    machine: &Machine,
    scheduler_id: Option<u64>,
    status: &Cluster,
) -> Result<()> {
    let scheduler = status.schedulers.iter().find(|member| Some(member.id) == scheduler_id);
    ensure!(
        scheduler.is_none_or(|scheduler| scheduler.reachable),
        "{machine} has the only copy of its scheduler's audit log; start the scheduler, so that \
         another can take the log over, or add --force"
    );
    Ok(())
}

/// Drains a node, stops it on its machine if that is given, and deletes it from the cluster.
async fn remove_node(
    node: &Node,
    machine: Option<&Machine>,
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> Result<()> {
    evacuate(node, args, client, out).await?;
    if let Some(machine) = machine {
        step(out, format!("stopping the node on {machine}"), machine.stop(Role::Node)).await?;
    }

    let name = node.name();
    step(out, format!("removing node/{name}"), delete_and_revoke(name, client)).await?;
    Ok(out.line(format_args!("node/{name} removed"))?)
}

/// Fails if erasing the machine would destroy a scheduler that is still a member. That one isn't
/// removed automatically, because a compromised machine could name any scheduler.
fn check_has_no_other_scheduler(
    machine: &Machine,
    removed_id: Option<u64>,
    status: &Cluster,
) -> Result<()> {
    if let Some(id) = machine.scheduler_id()
        && Some(id) != removed_id
        && status.schedulers.iter().any(|member| member.id == id)
    {
        bail!(
            "{machine} says that it is scheduler {id}; if so, run `clusterctl scheduler remove \
             {id}`, and repeat this with --host"
        );
    }
    Ok(())
}

/// Connects to the node's machine over SSH, and checks that it really is this node of this cluster,
/// so that no other machine is erased. `node` is `None` if an earlier attempt has already deleted
/// the node.
async fn open_machine(
    args: &Args,
    name: &str,
    node: Option<&Node>,
    cluster_id: &str,
) -> Result<Machine> {
    let host = args.host.clone().or_else(|| Some(format!("root@{}", node?.underlay_ip)));
    let host = host.with_context(|| {
        format!("node {name} not found; to finish erasing its machine, add --host")
    })?;
    let machine = Machine::open(Some(&host), &args.ssh).await;
    let machine = machine.context(
        "failed to reach the machine; name it with --host, or add --no-ssh if it is gone",
    )?;

    ensure!(
        machine.cluster.as_deref() == Some(cluster_id)
            && machine.node_name() == Some(name)
            && node.is_none_or(|node| machine.has_address(&node.underlay_ip)),
        "{machine} isn't node {name} of this cluster; name its machine with --host, or add \
         --no-ssh if that is gone"
    );

    Ok(machine)
}

/// Migrates all that can migrate, and fails if removing the node would lose anything.
async fn evacuate(node: &Node, args: &Args, client: &Client, out: &mut Printer) -> Result<()> {
    let name = node.name();
    let force = args.force;

    // The node's deletion has already been accepted, for example in an earlier attempt.
    if node.deleting {
        return Ok(());
    }

    // A node that is off or not ready can't be drained, so only check, with a dry run, that the
    // cluster would accept its deletion.
    if args.no_ssh || !is_ready(node) {
        let validate_only = true;
        return request_deletion(name, force, validate_only, client).await;
    }

    let drain_exit_code = drain::run(name, &drain::DrainOptions::default(), client, out).await?;
    if drain_exit_code == ExitCode::from(crate::wait::EXIT_INTERRUPTED) {
        bail!("interrupted; repeat the command to continue");
    }
    if force {
        return Ok(());
    }

    ensure!(
        drain_exit_code == ExitCode::SUCCESS,
        "node/{name} wasn't removed; --force stops its remaining tasks"
    );

    // A drain moves only tasks, so the node may still have the last copy of some data.
    let would_lose = data_only_on(name, client).await?;
    ensure!(
        would_lose.is_empty(),
        "node/{name} wasn't removed, because no other ready node has {}; move volumes with \
         `clusterctl volume move`, wait for the rest to be copied, or delete them",
        would_lose.join(", ")
    );

    Ok(())
}

/// Returns the volumes, checkpoints and images that the cluster would lose with a node.
async fn data_only_on(name: &str, client: &Client) -> Result<Vec<String>> {
    let everything = &Selection::default();
    let nodes = client.list::<Node>(everything).await?;
    let ready: Vec<&str> =
        nodes.iter().filter(|node| is_ready(node)).map(|node| node.name()).collect();
    let mut lost = Vec::new();
    for volume in client.list::<Volume>(everything).await? {
        if volume.node == name {
            lost.push(format!("volume/{}", volume.name()));
        }
    }

    for checkpoint in client.list::<Checkpoint>(everything).await? {
        if is_last_holder(name, &checkpoint.holders, &ready) {
            lost.push(format!("checkpoint/{}", checkpoint.name()));
        }
    }

    for image in client.list::<Image>(everything).await? {
        if is_last_holder(name, &image.nodes, &ready) {
            lost.push(format!("image/{}", image.name()));
        }
    }

    Ok(lost)
}

fn is_last_holder(node: &str, holders: &[String], ready: &[&str]) -> bool {
    holders.iter().any(|one| one == node)
        && holders.iter().all(|one| one == node || !ready.contains(&&**one))
}

/// Deletes a node by force, revokes its key, and waits until it is gone.
async fn delete_and_revoke(name: &str, client: &Client) -> Result<()> {
    let force = true;
    let validate_only = false;
    request_deletion(name, force, validate_only, client).await?;

    match super::revoke(client, name).await {
        // The key is already revoked.
        Err(error)
            if error.has_reason(Reason::NodeNotApproved) || error.has_reason(Reason::NotFound) => {}
        revoked => revoked?,
    }

    client.wait::<Node>(name, DELETED).await?;
    Ok(())
}

async fn request_deletion(
    name: &str,
    force: bool,
    validate_only: bool,
    client: &Client,
) -> Result<()> {
    let request = DeleteNodeRequest {
        name: name.into(),
        force,
        request_id: request_id(),
        validate_only,
        ..Default::default()
    };
    client
        .call(async |channel| NodeServiceClient::new(channel).delete_node(request.clone()).await)
        .await?;
    Ok(())
}

async fn erase(machine: &Machine, keep_packages: bool) -> Result<()> {
    machine.erase(Role::Scheduler).await?;
    machine.erase(Role::Node).await?;
    if keep_packages { Ok(()) } else { machine.uninstall().await }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_copy_on_another_ready_node_counts() {
        let is_last = |holders: &str| {
            super::is_last_holder(
                "a",
                &holders.split(' ').map(String::from).collect::<Vec<_>>(),
                &["a", "b"],
            )
        };
        assert!(is_last("a") && is_last("a lost"));
        assert!(!(is_last("a b") || is_last("b") || is_last("lost")));
    }
}
