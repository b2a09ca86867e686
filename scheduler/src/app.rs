//! Startup, wiring and graceful shutdown of the scheduler daemon.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use dray_pki::tls::Credentials;
use dray_scheduler_core::{RaftReplica, consensus};
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::access::audit::AuditLog;
use crate::api::Api;
use crate::cluster::vault::Vault;
use crate::cluster::{Cluster, health, membership, state_backup, trust};
use crate::config::Config;
use crate::controllers::backups::Backups;
use crate::controllers::ingress::IngressController;
use crate::controllers::leader::Leader;
use crate::controllers::maintenance::MaintenanceController;
use crate::internal_api::endpoints::EndpointsService;
use crate::metrics::Exporter;
use crate::nodes::agents::AgentChannels;
use crate::nodes::session_registry::SessionRegistry;
use crate::nodes::transfers::{self, ProgressTracker};
use crate::nodes::{notifier, upgrade};
use crate::raft::error::ReadError;
use crate::raft::host::{self, HostError};
use crate::raft::log::RaftLog;
use crate::raft::peers::Peers;
use crate::server::Services;
use crate::telemetry::raft_logger;

/// Number of Raft log entries retained from before the latest Raft snapshot, so that slightly
/// lagging followers can catch up.
const TRAILING_LOG_ENTRIES: u64 = 2_000;
/// Interval between checks that all schedulers have the same cluster state, if the state has
/// changed. Each check takes a Raft snapshot. Balances that cost against how long a divergence goes
/// unnoticed.
const COMPARE_INTERVAL_MS: u64 = 60_000;
/// How long a graceful shutdown waits for a leadership transfer, and then for in-flight RPCs. Twice
/// the default election timeout, after which the others would have elected a leader anyway.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);

/// Runs the scheduler until SIGTERM or SIGINT. `raft_runtime` serves only the other schedulers, so
/// Raft heartbeats never queue behind requests from nodes.
///
/// # Errors
/// Fails if the scheduler can't start, or if the Raft replica fails.
pub async fn run(config: Config, raft_runtime: &Handle) -> Result<()> {
    let vault = Vault::load(&config.key_file)?;
    let credentials = trust::own_credentials(&config, &vault)?;
    let peers = Peers::new(credentials.clone(), raft_runtime.clone());

    // Start Raft, and check that this scheduler fits the others before it serves anything.
    let (handle, replica_failure) = start_replica(&config, peers.clone()).await?;
    let cluster = Cluster::new(handle, peers, &config, vault);
    let renewal_loop = trust::start_renewing(cluster.clone(), credentials.clone())?;
    membership::check_against_running_schedulers(&cluster, &config.data_dir).await?;

    let stop = CancellationToken::new();
    // Also stops the servers if startup fails.
    let _stop_on_drop = stop.drop_guard_ref();
    let services = build_services(&config, &cluster, credentials).await?;
    let mut tcp = tokio::spawn(services.serve_tcp(config.listen, raft_runtime, stop.clone())?);
    let unix = tokio::spawn(services.serve_unix(&config.unix_socket, stop.clone())?);

    let mut background = JoinSet::new();
    spawn_loops(&mut background, &services, renewal_loop);
    spawn_controllers(&mut background, &services, &config);
    tracing::info!(id = config.id, listen = %config.listen, "serving");

    // Serve until a signal arrives, the replica or the listener fails, or this scheduler is removed
    // from the cluster.
    let outcome = tokio::select! {
        outcome = wait_for_shutdown(replica_failure) => outcome,
        served = &mut tcp => return served?,
        removed = membership::announce_until_removed(&cluster) => Err(removed.into()),
    };
    if outcome.is_ok() {
        transfer_leadership(&cluster).await;
    }

    stop.cancel();
    // Streams don't end on their own, so shutdown doesn't wait for them. Agent sessions do end: the
    // leader loop redirects the agents before it is aborted.
    let _ = timeout(SHUTDOWN_GRACE, futures::future::join(tcp, unix)).await;
    background.abort_all();

    outcome
}

async fn build_services(
    config: &Config,
    cluster: &Cluster,
    credentials: Credentials,
) -> Result<Services> {
    let sessions = SessionRegistry::new(config.timing.liveness());
    let transfers = ProgressTracker::default();
    let endpoints = EndpointsService::new(cluster.clone());
    let audit =
        AuditLog::start(&config.data_dir).context("failed to start the audit log's thread")?;
    let api = Api::new(
        cluster.clone(),
        credentials.clone(),
        transfers.clone(),
        audit.clone(),
        config.backup_dirs.clone(),
    );

    let services = Services {
        api,
        cluster: cluster.clone(),
        sessions,
        transfers,
        endpoints,
        metrics: exporter(cluster, &credentials, config).router(),
        credentials,
        audit,
        health: HealthReporter::new(),
    };
    // The empty name stands for the whole server. `health::report` updates its status.
    services.health.set_service_status("", ServingStatus::NotServing).await;

    Ok(services)
}

/// Starts the loops that keep this scheduler's services and credentials up to date.
fn spawn_loops(
    background: &mut JoinSet<()>,
    services: &Services,
    renewal_loop: impl Future<Output = ()> + Send + 'static,
) {
    let Services { cluster, sessions, transfers, endpoints, .. } = services;
    background.spawn(transfers::follow_leader(cluster.clone(), transfers.clone()));
    background.spawn(notifier::run(cluster.clone(), sessions.clone()));
    background.spawn(upgrade::run(cluster.clone(), sessions.clone()));
    background.spawn(sessions.clone().observe_leaders(cluster.clone()));
    background.spawn(cluster.clone().check_freshness());
    background.spawn(renewal_loop);
    background.spawn(trust::finish_rotations(cluster.clone()));
    background.spawn(endpoints.clone().run());
    background.spawn(health::report(cluster.clone(), services.health.clone()));
}

/// Starts the controllers, which act only while this scheduler leads, and its own state backups.
fn spawn_controllers(background: &mut JoinSet<()>, services: &Services, config: &Config) {
    let Services { cluster, api, .. } = services;
    let agents = AgentChannels::new(services.credentials.clone());

    let maintenance = MaintenanceController {
        cluster: cluster.clone(),
        api: api.clone(),
        agents: agents.clone(),
    };
    background.spawn(maintenance.run());
    background.spawn(Backups { cluster: cluster.clone(), api: api.clone() }.run());
    background.spawn(IngressController { cluster: cluster.clone(), agents: agents.clone() }.run());
    background.spawn(state_backup::run(
        cluster.clone(),
        config.state_backup.clone(),
        config.data_dir.clone(),
    ));

    let leader = Leader {
        cluster: cluster.clone(),
        sessions: services.sessions.clone(),
        transfers: services.transfers.clone(),
        agents,
        planning: config.planning(),
        pull: api.clone().puller(),
    };
    background.spawn(leader.run());
}

fn exporter(cluster: &Cluster, credentials: &Credentials, config: &Config) -> Exporter {
    Exporter {
        cluster: cluster.clone(),
        credentials: credentials.clone(),
        backups: config.state_backup.clone(),
    }
}

/// Starts the Raft replica, and waits until it has replayed the committed part of its log.
///
/// The returned receiver gets the replica's fatal error.
async fn start_replica(
    config: &Config,
    peers: Peers,
) -> Result<(host::RaftHandle, oneshot::Receiver<HostError>)> {
    let (log, recovered) =
        RaftLog::open(&config.data_dir).context("failed to open the Raft log")?;
    // The nonce tells this process from any other with the same scheduler ID.
    let nonce = ring::rand::generate(&ring::rand::SystemRandom::new())
        .ok()
        .context("failed to generate a random nonce")?;
    let nonce = u64::from_ne_bytes(nonce.expose());

    let setup = consensus::RaftConfig {
        id: config.id,
        cidr: config.cluster_cidr,
        election_ticks: config.timing.election_ticks,
        heartbeat_ticks: config.timing.heartbeat_ticks,
        snapshot_every: config.timing.snapshot_entries,
        entries_kept: TRAILING_LOG_ENTRIES,
        compare_ticks: usize::try_from(COMPARE_INTERVAL_MS / config.timing.tick_ms)?,
        nonce,
        seed: nonce,
        max_version: config.cluster_version_max,
    };
    let replica = RaftReplica::new(setup, recovered, &raft_logger())
        .context("failed to start Raft from the stored Raft log")?;
    let (last_term, last_index) = replica.last_entry();
    match replica.state().identity().cluster() {
        Some(cluster) => tracing::info!(%cluster, last_term, last_index, "opened the Raft log"),
        None => tracing::warn!("{}", ReadError::Uninitialized),
    }

    let committed = replica.committed();
    let tick = config.timing.tick();
    let (handle, mut failure) = host::start(host::HostParts { replica, log, peers, tick })?;
    tokio::select! {
        () = handle.wait_applied(committed) => Ok((handle, failure)),
        error = &mut failure => Err(replica_error(error)),
    }
}

fn replica_error(received: Result<HostError, oneshot::error::RecvError>) -> anyhow::Error {
    received.map_or_else(|_| anyhow!("the Raft replica thread exited unexpectedly"), Into::into)
}

async fn wait_for_shutdown(failure: oneshot::Receiver<HostError>) -> Result<()> {
    let mut terminate =
        signal(SignalKind::terminate()).context("failed to install the SIGTERM handler")?;
    let mut interrupt =
        signal(SignalKind::interrupt()).context("failed to install the SIGINT handler")?;

    tokio::select! {
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        error = failure => Err(replica_error(error)),
    }
}

/// Transfers Raft leadership to another scheduler, if this scheduler is the leader.
async fn transfer_leadership(cluster: &Cluster) {
    let mut raft_status = cluster.handle().subscribe_status();
    let others: Vec<u64> =
        cluster.peers().members().voters().filter(|id| *id != cluster.id()).collect();
    for other in others {
        if raft_status.borrow().leader != Some(cluster.id()) {
            return;
        }
        cluster.handle().transfer_leader(other).await;
        let _ =
            timeout(SHUTDOWN_GRACE, raft_status.wait_for(|now| now.leader != Some(cluster.id())))
                .await;
    }
}
