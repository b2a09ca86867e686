//! `node add`: runs `clusterctl join` on a machine over ssh, first as a node and then as a
//! scheduler.
//!
//! The machine may be compromised, so which node and scheduler it is comes from the cluster and the
//! flags, never from it.

use std::net::Ipv4Addr;
use std::ops::ControlFlow;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use dray_api::Object as _;
use dray_client::{Client, Selection};
use dray_host::clock::unix_ms;
use dray_model::NodeName;
use dray_model::installed::AGENT_PORT;
use dray_proto::time::WireTime as _;
use dray_proto::v1::{
    ApproveNodeRequest, Cluster, CreateJoinTokenRequest, JoinTokenKind, Node, SchedulerStatus,
    UnapprovedNode, Volume,
};

use crate::cluster_status;
use crate::connection::Connection;
use crate::joining::{LabelFlags, find_unapproved, wait_until_ready, with_temporary_token};
use crate::machine::settings::Settings;
use crate::machine::setup::POLL_INTERVAL;
use crate::machine::{InstallFlags, Machine, SshFlags};
use crate::membership;
use crate::output::Printer;
use crate::output::progress::step;
use crate::render::status::is_ready;

/// Number of machines that become schedulers by default. The fewest that survive the loss of one.
const DEFAULT_SCHEDULER_COUNT: usize = 3;
/// How long after its first registration a node counts as being added, and so may become a
/// scheduler by default. Time to repeat an interrupted `node add`, while an established node never
/// changes its role unasked.
const NEW_NODE_MS: u64 = 15 * 60_000;
/// Time within which the leader misses the heartbeats of a node that has changed its address. Four
/// times the default time after which a silent node is lost.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

const EXAMPLES: &str = "\
Examples:
  clusterctl node add root@192.0.2.2 --packages target/dist
  clusterctl node add admin@db-1 --label disk=ssd --no-scheduler

  # Replace the lost node db-1, after its machine was reinstalled
  clusterctl node add root@192.0.2.2 --name db-1

  # After a machine's address has changed
  clusterctl node add root@198.51.100.2 --address 198.51.100.2

A user other than root needs sudo without a password. The first three machines become schedulers.
Repeating the command does no harm.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The machine, as ssh names it
    #[arg(value_name = "[USER@]HOST")]
    machine: String,
    /// Make the machine a scheduler too
    #[arg(long, conflicts_with = "no_scheduler")]
    scheduler: bool,
    /// Don't make the machine a scheduler
    #[arg(long)]
    no_scheduler: bool,
    #[command(flatten)]
    labels: LabelFlags,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    install: InstallFlags,
    #[command(flatten)]
    ssh: SshFlags,
}

/// Installs Dray on a machine and joins it as a node. The machine also becomes a scheduler if
/// `--scheduler` is given, if it was one before, or if it is new and the cluster has too few.
pub(super) async fn run(args: &Args, connection: &Connection, out: &mut Printer) -> Result<()> {
    let client = &connection.client()?;
    let status = cluster_status::best_status(client).await?;
    ensure!(status.hold.is_none(), "the cluster is on hold; run `clusterctl cluster resume` first");

    let machine = Machine::open(Some(&args.machine), &args.ssh).await?;
    machine.check_in_no_cluster_except(Some(&status.cluster_id))?;
    if let Some(name) = &args.settings.name {
        check_volumes(name.as_str(), &machine, client).await?;
    }

    machine.install_and_check(&args.install, out).await?;

    // Joining may change an existing node's address, and its scheduler is found by the old one.
    let nodes_before = client.list::<Node>(&Selection::default()).await?;
    let node = add_node(args, &machine, client, out).await?;
    if args.no_scheduler {
        return Ok(());
    }

    let node_before = nodes_before.iter().find(|old| old.name() == node.name());
    let former_scheduler = node_before.and_then(|old| scheduler_at(&status, old));
    let former_id = former_scheduler.map(|scheduler| scheduler.id);

    // A node that an interrupted command has just added is still new when that is repeated.
    let is_new = unix_ms().saturating_sub(node.metadata().created_at.ms()) < NEW_NODE_MS;
    let has_too_few_schedulers = status.schedulers.len() < DEFAULT_SCHEDULER_COUNT;
    if args.scheduler || former_id.is_some() || (is_new && has_too_few_schedulers) {
        add_scheduler(args, &machine, &node, former_id, connection, out).await?;
    } else if has_too_few_schedulers {
        out.note(format_args!(
            "The cluster has fewer than {DEFAULT_SCHEDULER_COUNT} schedulers; --scheduler adds \
             one on this machine"
        ));
    }

    Ok(())
}

/// Refuses to replace a node with a machine that lacks its volumes: a ready node's volumes don't
/// fail over.
async fn check_volumes(name: &str, machine: &Machine, client: &Client) -> Result<()> {
    let volumes = client.list::<Volume>(&Selection::default()).await?;
    let own: Vec<&str> =
        volumes.iter().filter(|one| one.node == name).map(|one| one.name()).collect();
    ensure!(
        own.is_empty() || machine.has_volumes().await?,
        "{machine} lacks the volumes of node/{name}: {}; mount their disk, or first run \
         `clusterctl node remove {name} --no-ssh`, which fails over to their replicas",
        own.join(", ")
    );
    Ok(())
}

/// Joins a machine as a node, and returns the node once it is ready.
async fn add_node(
    args: &Args,
    machine: &Machine,
    client: &Client,
    out: &mut Printer,
) -> Result<Node> {
    let wanted_name = args.settings.name.as_ref().map(NodeName::as_str);
    let token_request = args.labels.token_request(JoinTokenKind::Node, wanted_name);
    let joining = run_remote_join(&args.settings, machine, token_request, client);
    let name = step(out, format!("joining {machine}"), joining).await?;

    let waiting = wait_until_ready(&name, client);
    let node = step(out, format!("waiting for node/{name}"), waiting).await?;
    out.line(format_args!("node/{name} is ready at {}", node.underlay_ip))?;

    let actual_labels = &node.metadata().labels;
    if args.labels.labels.iter().any(|(key, value)| actual_labels.get(key) != Some(value)) {
        out.warning(format_args!(
            "--label applies only to a new node; use `clusterctl label node {name}`"
        ));
    }

    Ok(node)
}

/// Runs `clusterctl join` on the machine, with a new token. Returns the node's name.
async fn run_remote_join(
    settings: &Settings,
    machine: &Machine,
    token: CreateJoinTokenRequest,
    client: &Client,
) -> Result<String> {
    let command = ["join", "--skip-checks"].map(String::from);
    let command = [&command[..], &settings.to_flags()].concat();
    // Cancel safe: both can be repeated.
    let join = async |token: String| {
        tokio::select! {
            output = machine.clusterctl(&command, &token) => output.map(drop),
            Err(error) = approve_new_address(machine.node_name(), settings.address, client) =>
                Err(error),
        }
    };
    with_temporary_token(client, token, join).await
}

/// Approves the new `address` of the existing node `name`, and does nothing unless both are given.
/// Waits until the node claims that address and nothing else, which may be never.
async fn approve_new_address(
    name: Option<&str>,
    address: Option<Ipv4Addr>,
    client: &Client,
) -> Result<()> {
    let (Some(name), Some(address)) = (name, address) else { return Ok(()) };
    let claims = loop {
        match find_unapproved(name, client).await? {
            Some(node) if claims_only_address(&node, address) => break node.claims,
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    };

    // A clone of the node's machine would claim a new address too. The original would then stay
    // ready at the old one, whereas a machine that has really moved goes silent there.
    let until_not_ready = client.watch_until(name, |node: Option<&Node>| {
        if node.is_some_and(is_ready) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    match tokio::time::timeout(SILENCE_TIMEOUT, until_not_ready).await {
        Ok(result) => result?,
        Err(_elapsed) => bail!(
            "node/{name} still runs at its old address; if this machine is a clone, run \
             `clusterctl leave` on it first"
        ),
    }

    let request = ApproveNodeRequest { name: name.into(), claims, validate_only: false };
    super::request_approval(client, request).await?;
    Ok(())
}

fn claims_only_address(node: &UnapprovedNode, address: Ipv4Addr) -> bool {
    node.peer_address == format!("{address}:{AGENT_PORT}")
        && node.underlay_ip == address.to_string()
        && !node.labels_or_capacity
}

/// Makes a node's machine a scheduler, unless it already is a working one. `former_id` is the
/// scheduler that the cluster has at the node's last address.
async fn add_scheduler(
    args: &Args,
    machine: &Machine,
    node: &Node,
    former_id: Option<u64>,
    connection: &Connection,
    out: &mut Printer,
) -> Result<()> {
    let client = &connection.client()?;
    let id_on_machine = machine.scheduler_id();
    let status = cluster_status::best_status(client).await?;
    let former = status.schedulers.iter().find(|scheduler| Some(scheduler.id) == former_id);

    // There is nothing to add if the former scheduler has this cluster's data, and votes. Only the
    // user's contexts may still lack its address.
    if let Some(member) = former
        && member.cluster_id == status.cluster_id
        && !member.learner
    {
        out.line(format_args!("scheduler/{} is ready at {}", member.id, member.address))?;
        return membership::update_contexts(&status, connection, out);
    }

    if let Some(id) = id_on_machine
        && status.removed_schedulers.contains(&id)
    {
        bail!(
            "{machine} has the data of scheduler {id}, which was removed; to make it a scheduler \
             again, run `clusterctl leave --only scheduler --yes` on it, and repeat this command"
        );
    }

    // The cluster lists a scheduler that the machine no longer has, as after a reinstallation.
    // Remove it, so that the new one replaces it. That also removes its address from the user's
    // contexts, so go on with the connection that matches them.
    let connection = if id_on_machine.is_none()
        && let Some(gone) = former
    {
        let dry_run = false;
        membership::remove_scheduler(gone.id, dry_run, connection, out).await?
    } else {
        connection.clone()
    };

    let token_request = args.labels.token_request(JoinTokenKind::Scheduler, Some(node.name()));
    let joining = run_remote_join(&args.settings, machine, token_request, client);
    step(out, format!("starting a scheduler on {machine}"), joining).await?;

    let added_id = find_added_scheduler(node, id_on_machine, client).await?;
    membership::finish_adding(added_id, &connection, out).await
}

/// Returns the ID of the scheduler that has just joined on a node's machine. If it is listed at
/// another address than the node, the ID in the machine's configuration identifies it.
async fn find_added_scheduler(
    node: &Node,
    id_on_machine: Option<u64>,
    client: &Client,
) -> Result<u64> {
    let status = cluster_status::best_status(client).await?;
    let added = scheduler_at(&status, node)
        .or_else(|| status.schedulers.iter().find(|scheduler| Some(scheduler.id) == id_on_machine));
    let added =
        added.with_context(|| format!("no scheduler is at the address of node/{}", node.name()))?;
    Ok(added.id)
}

/// Returns the newest scheduler on a node's machine.
pub(super) fn scheduler_at<'a>(status: &'a Cluster, node: &Node) -> Option<&'a SchedulerStatus> {
    status
        .schedulers
        .iter()
        .rfind(|one| one.address.rsplit_once(':').is_some_and(|(ip, _)| ip == node.underlay_ip))
}
