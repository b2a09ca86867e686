//! Changes which schedulers the cluster has, and keeps the contexts' addresses in step.

use std::time::Duration;

use anyhow::Context as _;
use dray_client::{Client, request_id};
use dray_proto::v1::cluster_service_client::ClusterServiceClient;
use dray_proto::v1::{Cluster, RemoveSchedulerRequest, SchedulerStatus};

use crate::cluster_status;
use crate::connection::Connection;
use crate::context::ClientConfig;
use crate::output::Printer;
use crate::output::progress::Spinner;
use crate::output::text::dry_suffix;
use crate::wait::with_timeout;

/// Interval between checks whether a new scheduler has caught up. Short, because a small cluster's
/// log is copied in about that time.
const PROMOTION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until a learner votes, and adds its address to the contexts.
pub(crate) async fn finish_adding(
    id: u64,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let client = connection.client()?;
    let promoted = async |out: &mut Printer| wait_for_promotion(&client, id, out).await;
    let voters =
        with_timeout(&client, "waiting for the scheduler to catch up", out, promoted).await?;
    out.line(format_args!("scheduler/{id} added; {}", fault_tolerance(voters)))?;
    update_contexts(&cluster_status::best_status(&client).await?, connection, out)
}

/// Adds the addresses of all schedulers to the contexts.
pub(crate) fn update_contexts(
    status: &Cluster,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<()> {
    edit_contexts(connection, out, |servers| add_addresses(servers, &status.schedulers))?;
    Ok(())
}

fn add_addresses(servers: &mut Vec<String>, schedulers: &[SchedulerStatus]) {
    let all = schedulers.iter().map(|one| one.address.clone());
    servers.extend(all.filter(|address| !servers.contains(address)).collect::<Vec<_>>());
}

/// Waits until scheduler `id` votes, and returns the number of voters.
async fn wait_for_promotion(client: &Client, id: u64, out: &mut Printer) -> anyhow::Result<usize> {
    let mut waiting = Spinner::new(out);
    loop {
        let status = cluster_status::best_status(client).await?;
        anyhow::ensure!(
            !status.removed_schedulers.contains(&id),
            "scheduler/{id} was removed meanwhile"
        );

        match status.schedulers.iter().find(|scheduler| scheduler.id == id) {
            Some(new) if !new.learner => {
                return Ok(status.schedulers.iter().filter(|scheduler| !scheduler.learner).count());
            }
            Some(new) if new.reachable => {
                let applied = new.applied;
                let last_index = status.index;
                waiting.set_message(
                    out,
                    format!("scheduler/{id}: catching up, at log entry {applied} of {last_index}"),
                );
            }
            Some(_) | None => waiting
                .set_message(out, format!("scheduler/{id}: unreachable; it doesn't vote yet")),
        }

        tokio::time::sleep(PROMOTION_POLL_INTERVAL).await;
    }
}

/// Removes a scheduler, and returns the number of remaining voters.
pub(crate) async fn request_removal(
    id: u64,
    validate_only: bool,
    client: &Client,
) -> anyhow::Result<usize> {
    let request = RemoveSchedulerRequest { id, request_id: request_id(), validate_only };
    let remove =
        async |channel| ClusterServiceClient::new(channel).remove_scheduler(request.clone()).await;
    Ok(client.call(remove).await?.voters as usize)
}

/// Removes scheduler `id` from the cluster, and its address from the contexts. Returns the
/// connection that matches the edited contexts, which any further edit must use.
pub(crate) async fn remove_scheduler(
    id: u64,
    dry_run: bool,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<Connection> {
    let client = connection.client()?;
    let schedulers = cluster_status::best_status(&client).await?.schedulers;
    let (leaving, staying): (Vec<_>, Vec<_>) =
        schedulers.into_iter().partition(|scheduler| scheduler.id == id);

    let voters = request_removal(id, dry_run, &client).await?;
    out.line(format_args!(
        "scheduler/{id} removed{}; {}",
        dry_suffix(dry_run),
        fault_tolerance(voters)
    ))?;

    if dry_run {
        return Ok(connection.clone());
    }

    // A context that loses an address gets those of all remaining schedulers, so that it is never
    // left without one.
    edit_contexts(connection, out, |servers| {
        let count_before = servers.len();
        servers.retain(|server| leaving.iter().all(|scheduler| scheduler.address != *server));
        if servers.len() < count_before {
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

/// Applies `edit` to the scheduler addresses of the contexts that have the same addresses as
/// `connection`. Does nothing for a connection through a Unix socket, which has none. Returns the
/// connection with the edited addresses.
fn edit_contexts(
    connection: &Connection,
    out: &mut Printer,
    edit: impl Fn(&mut Vec<String>),
) -> anyhow::Result<Connection> {
    let old_servers = &connection.server;
    let mut servers = old_servers.clone();
    edit(&mut servers);
    if old_servers.is_empty() || servers == *old_servers {
        return Ok(connection.clone());
    }

    let mut config = ClientConfig::load()?;
    let mut edited = Vec::new();
    for (name, context) in &mut config.contexts {
        if context.servers == *old_servers {
            context.servers.clone_from(&servers);
            edited.push(name.clone());
        }
    }

    if !edited.is_empty() {
        config.save().context("the cluster was changed, but its context was not")?;
        out.note(format_args!("context {} now uses {}", edited.join(", "), servers.join(", ")));
    }

    Ok(Connection { server: servers, ..connection.clone() })
}
