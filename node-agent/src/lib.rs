//! Dray's node agent: runs and live-migrates the containers assigned to one machine.
//!
//! One async task, the *node actor* ([`node`]), owns this machine's assignment and observed state.
//! It uses `dray-agent-core` to decide what to do next and delegates the work to [`lifecycle`],
//! [`send`] and [`receive`], which report the results back as events. Containers outlive this
//! process: a restarted agent adopts them.
//!
//! ```text
//! scheduler --assignment--> leader --> node --actions--> lifecycle, --> runtime, image,
//!           <---reports----        <--      <--events--- send,      <-- network, migration
//!                                                        receive
//! ```
//!
//! # Modules
//!
//! From the highest layer to the lowest:
//!
//! ```text
//! leader      the session with the leading scheduler; lease extension while there is no leader
//! serve       the gRPC services that other agents and the schedulers call
//! monitoring  the node's conditions, the tasks' usage, and `/metrics`
//! node        the node actor: reconciles the observed state with the assignment
//! receive     migration target: receives, restores and resumes a container
//! lifecycle   creates, starts, watches, stops and removes containers
//! send        migration source: pre-copies, freezes and sends a container; also takes checkpoints
//! probe       container health checks
//! storage     images, volumes, checkpoint files and secrets
//! network     the catalog, DNS, the firewall, service IPs and floating IPs
//! instance    an instance's local resources: shim, files, logs, volumes
//! transfer    the data streams of a migration
//! contact     the last contact with a leader, and the resulting lease
//! handle      the handle through which other modules talk to the node actor
//! rpc         gRPC clients, response streams and error statuses
//! machine     configuration, runtime, cgroups, image store, CRIU, network
//! files       file operations whose errors name the file
//! ```

mod contact;
mod files;
mod handle;
mod instance;
mod leader;
mod lifecycle;
mod machine;
mod monitoring;
mod network;
mod node;
mod probe;
mod receive;
mod rpc;
mod send;
mod serve;
pub mod storage;
mod transfer;

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use contact::LeaderContact;
use dray_model::usage::UsageHistories;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use handle::NodeHandle;
use leader::ReportSources;
use lifecycle::Lifecycle;
use machine::{Config, Machine};
use monitoring::conditions::NodeConditions;
use monitoring::usage;
use network::catalog::Catalog;
use network::floating_ips::FloatingIps;
use network::policy::PolicyEnforcer;
use network::{dns, endpoints};
use node::{ActionContext, NodeActor};
use probe::{ProbeLocks, Prober};
use receive::MigrationTarget;
use send::MigrationSource;
use serve::AgentService;
use storage::checkpoint::Checkpoints;
use storage::images::Images;
use storage::volumes::VolumeService;
use storage::{checkpoint, images};
use tokio::sync::watch;
use transfer::Transfers;

/// The node agent of a Dray cluster.
#[derive(Debug, clap::Parser)]
#[command(
    name = "dray-node-agent",
    version,
    about,
    after_help = "Example:\n  dray-node-agent --config /etc/dray/node-agent.toml"
)]
pub struct Options {
    /// Path to the configuration file (TOML).
    #[arg(long, value_name = "FILE", default_value = dray_model::installed::AGENT_CONFIG)]
    pub config: PathBuf,
    /// Only validate the configuration file.
    #[arg(long)]
    pub check: bool,
    /// Have the cluster drain this node until its next boot, and wait for that. The agent must be
    /// running.
    #[arg(long, conflicts_with = "check")]
    pub drain: bool,
}

/// Runs the agent until it receives SIGTERM or SIGINT. Containers keep running after it exits.
/// With `--check` or `--drain`, only validates the configuration or has the node drained.
///
/// # Errors
/// Fails if the configuration is invalid or the machine lacks a required feature.
pub fn run(options: &Options) -> Result<()> {
    let config = Config::load(&options.config)?;
    if options.check {
        return Ok(());
    }

    // A core dump would contain secrets and the memory of migrated tasks.
    nix::sys::prctl::set_dumpable(false).context("failed to disable core dumps")?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("failed to start the async runtime")?;

    let result = if options.drain {
        runtime.block_on(leader::shutdown::drain(&config))
    } else {
        runtime.block_on(serve(config))
    };

    // Don't wait for blocking threads: some wait for containers, which keep running.
    runtime.shutdown_background();
    result
}

/// Builds the agent's components, adopts the containers that are already on the node, and runs all
/// of the agent's loops until one fails or a signal arrives.
async fn serve(config: Config) -> Result<()> {
    let machine = Machine::open(config).await?;
    let (node, channels) = NodeHandle::new();
    let contact = Arc::new(LeaderContact::open(&machine.config)?);
    let transfers = Transfers::default();
    let images = Images::new(&machine, &node);
    let checkpoints = Checkpoints::open(&machine, &node)?;
    let source = MigrationSource::new(&machine, &node, &checkpoints, &transfers);

    let catalog = Catalog::open(&machine);
    let policy = PolicyEnforcer::new(&catalog);
    let lifecycle = Lifecycle::new(&contact, &images, &source, &policy);
    let target = MigrationTarget::new(&lifecycle, &checkpoints, &transfers);
    announce_start(&machine, &node);

    // These futures, like the others below, only start to run in `loops`.
    let secret_updates = lifecycle.secrets.clone().run_updater();
    let limit_enforcer = lifecycle::enforce_node_limits(lifecycle.clone());

    let action_context =
        ActionContext { lifecycle, source, target, probe_locks: ProbeLocks::default() };
    // This adopts the containers that are already on the node.
    let actor = NodeActor::restore(action_context.clone(), channels).await?;
    checkpoint::scan_store(&checkpoints).await?;

    let volumes = VolumeService::new(&machine, &node);
    let usage_histories = watch::Sender::default();
    let samples = usage::RecentSamples::default();
    let usage_sampler =
        usage::run_sampler(machine.clone(), node.clone(), usage_histories.clone(), samples.clone());

    let session = leader::SessionContext {
        machine: machine.clone(),
        node: node.clone(),
        contact: contact.clone(),
        store: actor.store(),
        deregistration: policy.deregistration.clone(),
    };

    let floating_ips = FloatingIps::new(&machine, &node, &contact);
    let probes =
        probe::run_probes(Prober::new(&machine, &node, &action_context.probe_locks), actor.runs());
    let ActionContext { source, target, probe_locks, .. } = action_context;
    let agent = AgentService {
        floating_ips: floating_ips.clone(),
        policy: policy.clone(),
        machine,
        node,
        contact,
        images,
        checkpoints,
        volumes,
        source,
        target,
        probe_locks,
        samples,
        sent_signals: Default::default(),
    };
    let conditions = NodeConditions::new(&agent.machine, &agent.node, &catalog, &agent.contact);
    let report_sources = report_sources(&actor, &agent, &transfers, &conditions, usage_histories);

    // Each future runs for the lifetime of the agent. When one finishes, the others are dropped and
    // the agent exits. Unlike `select!`, this polls only the future that was woken.
    let mut loops = FuturesUnordered::from_iter([
        send::run_preflights(agent.source.clone(), actor.reports()).map(Ok).boxed_local(),
        actor.run().boxed_local(),
        endpoints::run_resolver(agent.machine.clone(), agent.node.clone(), catalog.clone())
            .boxed_local(),
        conditions.run().boxed_local(),
        dns::run_server(agent.machine.clone(), agent.node.clone(), catalog.clone()).boxed_local(),
        policy.run(agent.machine.clone(), agent.node.clone()).boxed_local(),
        floating_ips.run(catalog.clone()).boxed_local(),
        monitoring::host::run(agent.machine.clone(), agent.node.clone(), catalog.clone())
            .boxed_local(),
        catalog.run_persist_loop().map(Ok).boxed_local(),
        serve::serve(agent.clone()).boxed_local(),
        leader::run_sessions(session.clone(), report_sources).map(Ok).boxed_local(),
        leader::extend_leases(session).map(Ok).boxed_local(),
        images::run_reconciler(agent.images).map(Ok).boxed_local(),
        machine::watch_shares(agent.machine.clone()).map(Ok).boxed_local(),
        probes.map(Ok).boxed_local(),
        limit_enforcer.map(Ok).boxed_local(),
        usage_sampler.map(Ok).boxed_local(),
        secret_updates.map(Ok).boxed_local(),
        checkpoint::sync_store(agent.checkpoints).map(Ok).boxed_local(),
        agent.volumes.run().map(Ok).boxed_local(),
        terminated().boxed_local(),
    ]);

    loops.select_next_some().await
}

fn announce_start(machine: &Machine, node: &NodeHandle) {
    tracing::info!(
        node = %machine.config.name,
        version = env!("CARGO_PKG_VERSION"),
        "starting node agent"
    );

    if let Some(warning) = machine.criu.as_ref().and_then(machine::untested_criu_warning) {
        node.warn(None, "UntestedCriu", warning);
    }
}

fn report_sources(
    actor: &NodeActor,
    agent: &AgentService,
    transfers: &Transfers,
    conditions: &NodeConditions,
    usage: watch::Sender<UsageHistories>,
) -> ReportSources {
    ReportSources {
        reports: actor.reports(),
        images: agent.images.watch(),
        checkpoints: agent.checkpoints.watch(),
        transfers: transfers.watch(),
        discarded_volumes: agent.volumes.discarded.subscribe(),
        replicated_volumes: agent.volumes.replicated.subscribe(),
        disk_pressure: agent.volumes.disk_pressure.subscribe(),
        failures: conditions.failures.subscribe(),
        shares: agent.machine.shares.subscribe(),
        host: agent.machine.host.subscribe(),
        usage,
    }
}

/// Waits for SIGTERM or SIGINT.
async fn terminated() -> Result<()> {
    use tokio::signal::unix::{SignalKind, signal};

    let mut terminate =
        signal(SignalKind::terminate()).context("failed to install the SIGTERM handler")?;
    let mut interrupt =
        signal(SignalKind::interrupt()).context("failed to install the SIGINT handler")?;
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    tracing::info!("shutting down; containers keep running");

    Ok(())
}
