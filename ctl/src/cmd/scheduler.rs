//! `scheduler`: adds and removes schedulers while the cluster runs.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::Subcommand;
use dray_client::{Client, request_id};
use dray_proto::v1::cluster_service_client::ClusterServiceClient;
use dray_proto::v1::{AddSchedulerRequest, Cluster, RemoveSchedulerRequest, SchedulerStatus};

use crate::cluster_status;
use crate::connection::Connection;
use crate::context::ClientConfig;
use crate::output::Printer;
use crate::output::progress::Spinner;
use crate::output::text::dry_suffix;
use crate::wait::with_timeout;

/// Interval between checks whether a new scheduler has caught up.
const PROMOTION_POLL_INTERVAL: Duration = Duration::from_millis(100);

const ADD_HELP: &str = "\
Examples:
  # Add a scheduler that runs with an empty data directory
  clusterctl scheduler add 192.0.2.4:7000

  # Tell the cluster where a scheduler is, after all addresses have changed
  clusterctl scheduler add 198.51.100.2:7000

The new scheduler is a learner until it has caught up, and then votes. Its ID must never have been used.
Repeating the command does no harm. `clusterctl node add --scheduler` also sets up the machine.";

const REMOVE_HELP: &str = "\
Examples:
  clusterctl scheduler remove 3

  # Check that the cluster would keep its quorum
  clusterctl scheduler remove 3 --dry-run

A leader first hands over its leadership. The removed scheduler exits, and its ID can't be used again.
To replace a working scheduler, add the new one first; to replace a dead one, remove it first.";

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
        Command::Add { address } => add(address.to_string(), args.dry_run, connection, out).await?,
        Command::Remove { id } => remove(id, args.dry_run, connection, out).await?,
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

/// Waits until a learner votes, and adds its address to the contexts.
pub(super) async fn finish_adding(
    id: u64,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let client = connection.client()?;
    let promoted = async |out: &mut Printer| wait_for_promotion(&client, id, out).await;
    let voters =
        with_timeout(&client, "waiting for the scheduler to catch up", out, promoted).await?;
    out.line(format_args!("scheduler/{id} added; {}", fault_tolerance(voters)))?;
    update_contexts(&cluster_status::best_status(&client).await?.1, connection, out)
}

/// Adds the addresses of all schedulers to the contexts.
pub(super) fn update_contexts(
    status: &Cluster,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<()> {
    edit_contexts(connection, out, |servers| add_addresses(servers, &status.schedulers))
}

fn add_addresses(servers: &mut Vec<String>, schedulers: &[SchedulerStatus]) {
    let all = schedulers.iter().map(|one| one.address.clone());
    servers.extend(all.filter(|address| !servers.contains(address)).collect::<Vec<_>>());
}

/// Waits until scheduler `id` votes, and returns the number of voters.
async fn wait_for_promotion(client: &Client, id: u64, out: &mut Printer) -> anyhow::Result<usize> {
    let mut waiting = Spinner::new(out);
    loop {
        let status = cluster_status::best_status(client).await?.1;
        anyhow::ensure!(
            !status.removed_schedulers.contains(&id),
            "scheduler/{id} was removed meanwhile"
        );

        match status.schedulers.iter().find(|one| one.id == id) {
            Some(new) if !new.learner => {
                return Ok(status.schedulers.iter().filter(|one| !one.learner).count());
            }
            Some(new) if new.reachable => {
                let applied = new.applied;
                let all = status.index;
                waiting.set_message(
                    out,
                    format!("scheduler/{id}: catching up, at log entry {applied} of {all}"),
                );
            }
            Some(_) | None => waiting
                .set_message(out, format!("scheduler/{id}: unreachable; it doesn't vote yet")),
        }

        tokio::time::sleep(PROMOTION_POLL_INTERVAL).await;
    }
}

/// Removes a scheduler, and returns the number of remaining voters.
pub(super) async fn request_removal(
    id: u64,
    validate_only: bool,
    client: &Client,
) -> anyhow::Result<usize> {
    let request = RemoveSchedulerRequest { id, request_id: request_id(), validate_only };
    let remove =
        async |channel| ClusterServiceClient::new(channel).remove_scheduler(request.clone()).await;
    Ok(client.call(remove).await?.voters as usize)
}

pub(super) async fn remove(
    id: u64,
    dry_run: bool,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let client = connection.client()?;
    let (leaving, staying): (Vec<_>, Vec<_>) = cluster_status::best_status(&client)
        .await?
        .1
        .schedulers
        .into_iter()
        .partition(|one| one.id == id);

    let voters = request_removal(id, dry_run, &client).await?;
    out.line(format_args!(
        "scheduler/{id} removed{}; {}",
        dry_suffix(dry_run),
        fault_tolerance(voters)
    ))?;

    if dry_run {
        return Ok(());
    }

    edit_contexts(connection, out, |servers| {
        if servers.extract_if(.., |server| leaving.iter().any(|one| one.address == *server)).count()
            > 0
        {
            add_addresses(servers, &staying);
        }
    })
}

fn fault_tolerance(voters: usize) -> String {
    match voters.saturating_sub(1) / 2 {
        0 if voters == 1 => "the cluster has 1 voter, and can't lose it".into(),
        0 => format!("the cluster has {voters} voters, and can't lose any"),
        spare => format!("the cluster has {voters} voters, and can lose {spare}"),
    }
}

/// Edits the scheduler addresses of the contexts that this command has used.
fn edit_contexts(
    connection: &Connection,
    out: &mut Printer,
    edit: impl Fn(&mut Vec<String>),
) -> anyhow::Result<()> {
    let mut servers = connection.server.clone();
    edit(&mut servers);
    if connection.server.is_empty() || servers == connection.server {
        return Ok(());
    }

    let mut config = ClientConfig::load()?;
    let mut edited = Vec::new();
    for (name, context) in
        config.contexts.iter_mut().filter(|(_, context)| context.servers == connection.server)
    {
        context.servers.clone_from(&servers);
        edited.push(name.clone());
    }

    if !edited.is_empty() {
        config.save().context("the cluster was changed, but its context was not")?;
        out.note(format_args!("context {} now uses {}", edited.join(", "), servers.join(", ")));
    }

    Ok(())
}
