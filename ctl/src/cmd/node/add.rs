//! `node add`: runs `clusterctl join` on a machine over ssh, first as a node and then as a scheduler.

use crate::cmd::join_token::{LabelFlags, with_token};
use crate::cmd::{cluster, scheduler};
use crate::connection::Connection;
use crate::machine::settings::Settings;
use crate::machine::setup::{POLL_INTERVAL, START_TIMEOUT};
use crate::machine::{InstallFlags, Machine, SshFlags};
use crate::output::Printer;
use crate::output::progress::step;
use anyhow::{Context as _, Result, bail, ensure};
use dray_api::Object as _;
use dray_client::Client;
use dray_model::installed::AGENT_PORT;
use dray_proto::v1::{ApproveNodeRequest, Cluster, JoinTokenKind, Liveness, Node, SchedulerStatus};
use std::net::Ipv4Addr;
use std::time::Instant;

/// Number of machines that become schedulers by default.
const SCHEDULERS: usize = 3;

const EXAMPLES: &str = "\
Examples:
  clusterctl node add root@192.0.2.2 --packages target/dist
  clusterctl node add admin@db-1 --label disk=ssd --no-scheduler

  # After a machine's address has changed
  clusterctl node add root@198.51.100.2 --address 198.51.100.2

A user other than root needs sudo without a password. The first three machines become schedulers. A
reinstalled machine takes the place of the lost node with its name. Repeating the command does no harm.";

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

pub(super) async fn run(args: &Args, connection: &Connection, out: &mut Printer) -> Result<()> {
    let client = &connection.client()?;
    let status = cluster::best_status(client).await?.1;
    ensure!(status.hold.is_none(), "the cluster is on hold; run `clusterctl cluster resume` first");
    let machine = Machine::open(Some(&args.machine), &args.ssh).await?;
    machine.check_cluster(Some(&status.cluster_id))?;
    machine.prepare(&args.install, out).await?;
    let name =
        step(out, format!("joining {machine}"), join(args, &machine, JoinTokenKind::Node, client)).await?;
    let node = step(out, format!("waiting for node/{name}"), wait_until_ready(&name, client)).await?;
    out.line(format_args!("node/{name} is ready at {}", node.underlay_ip))?;
    let labels = &node.metadata().labels;
    if args.labels.labels.iter().any(|(key, value)| labels.get(key) != Some(value)) {
        out.warning(format_args!("--label applies only to a new node; use `clusterctl label node {name}`"));
    }
    if args.no_scheduler { Ok(()) } else { add_scheduler(args, &machine, &node, connection, out).await }
}

/// Returns the node's name.
async fn join(args: &Args, machine: &Machine, kind: JoinTokenKind, client: &Client) -> Result<String> {
    let command = ["join", "--skip-checks"].map(String::from);
    let command = [&command[..], &args.settings.to_flags()].concat();
    // Cancel safe: both can be repeated.
    let join = async |token: String| {
        tokio::select! {
            output = machine.clusterctl(&command, &token) => output,
            Err(error) = approve_address(machine.node_name(), args.settings.address, client) => Err(error),
        }
    };
    let output = with_token(client, kind, &args.labels.labels, join).await?;
    let name = output.lines().find_map(|line| line.strip_prefix("node/")?.strip_suffix(" joined"));
    Ok(name.with_context(|| format!("unexpected output from clusterctl on {machine}"))?.into())
}

/// Waits until an existing node claims the address that the admin has given, and nothing else, and approves that.
async fn approve_address(name: Option<&str>, address: Option<Ipv4Addr>, client: &Client) -> Result<()> {
    let Some((name, address)) = name.zip(address) else { return Ok(()) };
    let claims = format!("the address {address}:{AGENT_PORT}");
    while cluster::status(client).await?.unapproved_nodes.get(name) != Some(&claims) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    super::approve(client, ApproveNodeRequest { name: name.into(), claims, validate_only: false })
        .await
        .map(drop)
}

/// Waits until the cluster hears from a node, at the address that it claims.
pub(crate) async fn wait_until_ready(name: &str, client: &Client) -> Result<Node> {
    let started = Instant::now();
    while started.elapsed() < START_TIMEOUT {
        let claims = cluster::status(client).await?.unapproved_nodes.remove(name);
        if let Some(claims) = claims.filter(|claims| claims.starts_with("the address")) {
            bail!("node/{name} claims {claims}; if that is right, run `clusterctl node approve {name}`");
        }
        match client.find::<Node>(name).await? {
            Some(node) if node.liveness() == Liveness::Ready && !node.silent => return Ok(node),
            Some(_) | None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
    bail!(
        "node/{name} has joined, but its agent doesn't connect; see `journalctl -u dray-node-agent` on the machine"
    )
}

async fn add_scheduler(
    args: &Args,
    machine: &Machine,
    node: &Node,
    connection: &Connection,
    out: &mut Printer,
) -> Result<()> {
    let client = &connection.client()?;
    let status = cluster::best_status(client).await?.1;
    let (own, predecessor) =
        (machine.scheduler_id(), scheduler_at(&status, node).filter(|one| !one.reachable));
    // A scheduler at the address of a machine that has none is gone for good.
    let predecessor = predecessor.filter(|_| own.is_none());
    let member = status.schedulers.iter().find(|one| Some(one.id) == own);
    if let Some(member) = member.filter(|one| one.cluster_id == status.cluster_id && !one.learner) {
        out.line(format_args!("scheduler/{} is ready at {}", member.id, member.address))?;
        return scheduler::update_contexts(&status, connection, out);
    }
    if !(args.scheduler
        || member.is_some()
        || status.schedulers.len() - usize::from(predecessor.is_some()) < SCHEDULERS)
    {
        return Ok(());
    }
    if let Some(id) = own.filter(|id| status.removed_schedulers.contains(id)) {
        bail!(
            "{machine} has the data of scheduler {id}, which was removed; to make it a scheduler again, run `clusterctl \
             leave --only scheduler` on it, and repeat this command"
        );
    }
    if let Some(gone) = predecessor {
        scheduler::remove(gone.id, false, connection, out).await?;
    }
    step(
        out,
        format!("starting a scheduler on {machine}"),
        join(args, machine, JoinTokenKind::Scheduler, client),
    )
    .await?;
    let status = cluster::best_status(client).await?.1;
    let added =
        status.schedulers.iter().find(|one| Some(one.id) == own).or_else(|| scheduler_at(&status, node));
    let added = added.with_context(|| format!("no scheduler is at the address of node/{}", node.name()))?;
    scheduler::finish_adding(added.id, connection, out).await
}

/// Returns the newest scheduler on a node's machine.
pub(super) fn scheduler_at<'a>(status: &'a Cluster, node: &Node) -> Option<&'a SchedulerStatus> {
    status
        .schedulers
        .iter()
        .rfind(|one| one.address.rsplit_once(':').is_some_and(|(ip, _)| ip == node.underlay_ip))
}
