//! One scheduler from its start to its end.

use crate::agents::Agents;
use crate::api::Api;
use crate::cluster::{Cluster, ReadError, Voter};
use crate::config::Config;
use crate::contacts::Contacts;
use crate::places::PlacesService;
use crate::raft::host::{self, HostError};
use crate::raft::log::Log;
use crate::raft::transport::Transport;
use crate::server::Services;
use crate::telemetry::raft_logger;
use crate::transfers::{self, Transfers};
use crate::vault::Vault;
use crate::{herald, leader, timing, upgrade};
use anyhow::{Context, Result};
use dray_proto::authority::SECRETS_KEY_FILE;
use dray_proto::connect::Whom;
use dray_proto::tls::{Credentials, Peer};
use scheduler_core::{Replica, replica};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

/// Log entries kept behind a snapshot, for followers that are a little behind.
const ENTRIES_KEPT: u64 = 2_000;
/// How often the schedulers compare their states, if anything has changed. Each comparison takes a snapshot.
const COMPARE_INTERVAL_MS: u64 = 60_000;
/// How long an orderly stop waits for another leader, and then for calls.
const GRACE: Duration = Duration::from_secs(1);

/// Runs until SIGTERM or SIGINT. The runtime `links` serves the other schedulers and nobody else: however many nodes there are and
/// whatever they want at once, no heartbeat between schedulers waits for it.
///
/// # Errors
/// It can't start, or it can't go on.
pub async fn run(config: Config, links: &Handle) -> Result<()> {
    let credentials = Credentials::load(&config.tls)?;
    let vault = Vault::load(&config.tls.key.with_file_name(SECRETS_KEY_FILE))?;
    let liveness = config.timing.liveness();
    let voters = on(links, || voters(&config, &credentials))?;
    timing::check(&voters, liveness).await?;
    let (handle, failure) = on(links, || start_replica(&config, &voters))?;
    let cluster = Cluster::new(config.id, handle, voters, config.level_max, liveness).with_vault(vault);
    let contacts = Contacts::new(liveness);
    let (stop, _) = watch::channel(false);
    let transfers = Transfers::default();
    let places = PlacesService::new(cluster.clone());
    let agents = Agents::new(credentials.clone());
    let pull = Api::new(cluster.clone(), credentials.clone(), transfers.clone()).puller();
    let services = Services {
        cluster: cluster.clone(),
        contacts: contacts.clone(),
        transfers: transfers.clone(),
        places: places.clone(),
        credentials,
    };
    let tcp = tokio::spawn(services.on_tcp(config.listen, links, stopped(stop.subscribe()))?);
    let unix = tokio::spawn(services.on_unix(&config.unix_socket, stopped(stop.subscribe()))?);
    let following = tokio::spawn(transfers::follow(cluster.clone(), transfers.clone()));
    let telling = tokio::spawn(herald::run(cluster.clone(), contacts.clone()));
    let upgrading = tokio::spawn(upgrade::run(cluster.clone(), contacts.clone()));
    let observing = tokio::spawn(contacts.clone().observe_leaders(cluster.clone()));
    let locating = tokio::spawn(places.keep());
    let leading =
        tokio::spawn(leader::run(cluster.clone(), contacts, transfers, agents, config.planning(), pull));
    tracing::info!(id = config.id, listen = %config.listen, "serving");
    let ended = wait_for_the_end(failure).await;
    if ended.is_ok() {
        hand_over(&cluster).await;
    }
    stop.send_replace(true);
    // Streams don't end by themselves; a stop doesn't wait for them. Sessions
    // do: the leader's loop tells agents where to go before it is aborted.
    let _ = timeout(GRACE, futures::future::join(tcp, unix)).await;
    [leading, following, telling, upgrading, observing, locating]
        .iter()
        .for_each(tokio::task::JoinHandle::abort);
    ended
}

/// Makes something whose tasks run there.
fn on<T>(runtime: &Handle, make: impl FnOnce() -> T) -> T {
    let _entered = runtime.enter();
    make()
}

fn voters(config: &Config, credentials: &Credentials) -> Result<BTreeMap<u64, Voter>> {
    let voter = |(id, address): (&u64, &std::net::SocketAddr)| {
        let whom = Whom::Exactly(Peer::Scheduler(*id));
        let others = (*id != config.id).then(|| credentials.channel_to(&address.to_string(), whom));
        let channel = others.transpose().with_context(|| format!("set up the link to {address}"))?;
        Ok((*id, Voter { address: *address, channel }))
    };
    config.peers.iter().map(voter).collect()
}

fn start_replica(
    config: &Config,
    voters: &BTreeMap<u64, Voter>,
) -> Result<(host::Handle, oneshot::Receiver<HostError>)> {
    let (log, recovered) = Log::open(&config.data_dir).context("open the log")?;
    let nonce = ring::rand::generate(&ring::rand::SystemRandom::new()).ok().context("get a random number")?;
    let nonce = u64::from_ne_bytes(nonce.expose());
    let setup = replica::Config {
        id: config.id,
        voters: config.peers.keys().copied().collect(),
        cidr: config.cluster_cidr,
        election_ticks: config.timing.election_ticks,
        heartbeat_ticks: config.timing.heartbeat_ticks,
        snapshot_every: config.timing.snapshot_entries,
        entries_kept: ENTRIES_KEPT,
        compare_ticks: usize::try_from(COMPARE_INTERVAL_MS / config.timing.tick_ms)?,
        nonce,
        seed: nonce,
        knows: config.level_max,
    };
    let replica = Replica::new(setup, recovered, &raft_logger()).context("start from the log")?;
    let (last_term, last_index) = replica.last_entry();
    match replica.state().identity().cluster() {
        Some(cluster) => tracing::info!(%cluster, last_term, last_index, "opened the log"),
        None => tracing::warn!("{}", ReadError::Uninitialized),
    }
    let channels = voters.iter().filter_map(|(id, voter)| Some((*id, voter.channel.clone()?)));
    let (events, links) = mpsc::unbounded_channel();
    let transport = Transport::start(channels.collect(), events);
    let tick = config.timing.tick();
    Ok(host::start(host::Parts { replica, log, transport, links, tick })?)
}

async fn stopped(mut stop: watch::Receiver<bool>) {
    // A sender that is gone means the same.
    let _ = stop.wait_for(|stop| *stop).await;
}

async fn wait_for_the_end(failure: oneshot::Receiver<HostError>) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("listen for SIGINT")?;
    tokio::select! {
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
        error = failure => match error {
            Ok(error) => Err(error.into()),
            Err(_) => anyhow::bail!("the replica's thread is gone"),
        },
    }
}

/// Lets another scheduler lead, if this one does.
async fn hand_over(cluster: &Cluster) {
    let mut standing = cluster.handle().subscribe_standing();
    let others: Vec<u64> = cluster.voters().keys().copied().filter(|id| *id != cluster.id()).collect();
    for other in others {
        if standing.borrow().leader != Some(cluster.id()) {
            return;
        }
        cluster.handle().transfer_leader(other).await;
        let _ = timeout(GRACE, standing.wait_for(|now| now.leader != Some(cluster.id()))).await;
    }
}
