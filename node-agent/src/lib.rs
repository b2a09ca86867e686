//! Dray's node agent: runs and moves the containers assigned to one machine.
//!
//! One async task, the *node task* ([`node`]), owns what is assigned to this machine and what is observed on it. It
//! decides by `agent-core` what to do next, and has [`life`], [`send`] and [`receive`] do it. They tell the node task
//! what came of it. Containers outlive this process: an agent that is started anew finds them again.
//!
//! ```text
//! scheduler --assignment--> leader --> node --actions--> life, send, receive -->  runtime, image, network, checkpoint
//!           <---reports----        <--         <-events--                     <--
//! ```
//!
//! # Modules
//!
//! Each file and folder in `src` is a room. A room uses only those below it in this list; `tests/rooms` checks that.
//!
//! ```text
//! leader      the session with the leading scheduler; leases while there is no leader
//! serve       everything that other agents and the schedulers may ask of this agent
//! node        the node task: what is assigned, what is observed, and what to do about it
//! receive     the second half of a move: receives a container, restores it, lets it run
//! life        makes, starts, watches, stops and removes containers
//! send        the first half of a move: copies a container, freezes it, sends it; also takes checkpoints
//! probe       asks containers whether they work
//! usage       measures what tasks use, for the balancer
//! checkpoint  the checkpoints' files: their format, and which of them this node keeps
//! images      which container images this node keeps; pulls from registries, and pushes to them
//! secrets     gives containers their secrets and configurations
//! volumes     removes volumes, and keeps second copies of them
//! names       answers containers that ask for names
//! places      finds out where the addresses are that containers here want to reach
//! expected    what was imported here, and the cluster may not have heard of yet
//! reach       tells the kernel who reaches whom: packet filter, service addresses, published ports
//! catalog     what this node knows of all workloads
//! instance    what there is of an instance on this machine: shim, files, logs, volumes
//! transfer    the bytes of a move on their way
//! contact     when the agent was last in touch with a leader, and until when containers may run by that
//! handle      the way to the node task for every other room
//! machine     configuration, runtime, cgroups, image store, CRIU, network
//! failpoint   switches by which tests break the agent at a known place
//! clock       the time of day, and a stopwatch
//! telemetry   the agent's own log
//! ```

mod catalog;
mod checkpoint;
mod clock;
mod contact;
mod expected;
mod failpoint;
mod handle;
mod images;
mod instance;
mod leader;
mod life;
mod machine;
mod names;
mod node;
mod places;
mod probe;
mod reach;
mod receive;
mod secrets;
mod send;
mod serve;
pub mod telemetry;
mod transfer;
mod usage;
mod volumes;

use anyhow::{Context as _, Result};
use catalog::Catalog;
use checkpoint::Checkpoints;
use contact::Contact;
use handle::NodeHandle;
use images::Images;
use leader::News;
use life::Life;
use machine::{Config, Machine};
use node::{Node, Parts};
use probe::{Examiner, Turns};
use reach::Reach;
use receive::Target;
use send::Source;
use std::path::PathBuf;
use std::sync::Arc;
use transfer::Transfers;
use volumes::Volumes;

/// The node agent of a Dray cluster.
#[derive(Debug, clap::Parser)]
#[command(
    name = "dray-node-agent",
    version,
    about,
    after_help = "Example:\n  dray-node-agent --config /etc/dray/node-agent.toml"
)]
pub struct Options {
    /// The configuration file (TOML).
    #[arg(long, value_name = "FILE", default_value = "/etc/dray/node-agent.toml")]
    pub config: PathBuf,
}

/// Runs the agent until it is told to end. Its containers go on without it.
///
/// # Errors
/// The configuration is wrong, or the machine lacks something vital.
pub fn run(options: &Options) -> Result<()> {
    let config = Config::load(&options.config)?;
    // A core dump would hold secrets, and memory of the tasks that have moved.
    nix::sys::prctl::set_dumpable(false).context("forbid core dumps")?;
    dray_proto::tls::install_crypto();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("start the runtime")?;
    let ended = runtime.block_on(serve(config));
    // Some threads wait for containers, which go on. The agent doesn't wait for these threads.
    runtime.shutdown_background();
    ended
}

async fn serve(config: Config) -> Result<()> {
    let machine = Machine::open(config).await?;
    let (node, ends) = NodeHandle::new();
    let contact = Arc::new(Contact::default());
    let transfers = Transfers::default();
    let images = Images::new(&machine, &node);
    let checkpoints = Checkpoints::open(&machine, &node)?;
    let source = Source::new(&machine, &node, &checkpoints, &transfers);
    let catalog = Catalog::open(&machine);
    let reach = Reach::new(&catalog);
    let life = Life::new(&contact, &images, &source, &reach);
    let target = Target::new(&life, &checkpoints, &transfers);
    tracing::info!(node = %machine.config.name, version = env!("CARGO_PKG_VERSION"), "start");
    let turns = Turns::default();
    let examiner = Examiner::new(&machine, &node, &turns);
    let updating = life.secrets.clone().keep(node.clone());
    let bounding = life::keep_bounded(life.clone());
    let parts = Parts { source: source.clone(), life, target: target.clone(), turns: turns.clone() };
    let task = Node::restore(parts, ends, &contact).await?;
    checkpoint::find(&checkpoints).await?;
    let volumes = Volumes::new(&machine, &node);
    let usage = tokio::sync::watch::Sender::default();
    let measuring = usage::keep(machine.clone(), node.clone(), usage.clone());
    let news = News {
        reports: task.reports(),
        images: images.watch(),
        checkpoints: checkpoints.watch(),
        transfers: transfers.watch(),
        discarded_volumes: volumes.discarded.subscribe(),
        copied_volumes: volumes.copied.subscribe(),
        disk_pressure: volumes.disk_pressure.subscribe(),
        usage,
    };
    let follower = leader::Agent { machine: machine.clone(), node: node.clone(), contact: contact.clone() };
    let finding = places::keep(machine.clone(), node.clone(), catalog.clone());
    let naming = names::keep(machine.clone(), node.clone(), catalog.clone());
    let reaching = reach.keep(machine.clone(), node.clone());
    let examining = probe::keep(examiner, task.runs());
    let served = serve::Agent {
        machine,
        node,
        contact,
        images: images.clone(),
        checkpoints: checkpoints.clone(),
        volumes: volumes.clone(),
        source,
        target,
        turns,
    };
    tokio::select! {
        // Each of these runs as long as the agent. When one ends, the others are dropped, and the agent ends.
        ended = task.run() => ended,
        ended = finding => ended,
        ended = naming => ended,
        ended = reaching => ended,
        () = catalog.keep() => Ok(()),
        ended = serve::serve(served) => ended,
        () = leader::keep(follower.clone(), news) => Ok(()),
        () = leader::extend_leases(follower) => Ok(()),
        () = images::keep(images) => Ok(()),
        () = examining => Ok(()),
        () = bounding => Ok(()),
        () = measuring => Ok(()),
        () = updating => Ok(()),
        () = checkpoint::keep(checkpoints) => Ok(()),
        () = volumes.keep() => Ok(()),
        ended = terminated() => ended,
    }
}

/// Waits until somebody sends SIGTERM or SIGINT.
async fn terminated() -> Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("listen for SIGINT")?;
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    tracing::info!("end; the containers go on");
    Ok(())
}
