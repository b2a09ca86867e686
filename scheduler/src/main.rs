//! `dray-scheduler --config FILE`: see `config` for what the file may say.

use anyhow::Context as _;
use clap::Parser;
use dray_scheduler::config::Config;
use dray_scheduler::{app, telemetry};
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use std::path::PathBuf;
use tokio::runtime::{Builder, Runtime};

/// The replicated scheduler of a Dray cluster.
#[derive(Parser)]
#[command(version)]
struct Args {
    /// The configuration file, TOML.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
}

/// Threads for the links to the other schedulers: one may be busy with a snapshot.
const LINK_THREADS: usize = 2;

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    telemetry::install();
    dray_proto::tls::install_crypto();
    // A core dump would hold the key of all secrets.
    set_dumpable_behavior(DumpableBehavior::NotDumpable).context("forbid core dumps")?;
    let config = Config::load(&args.config)?;
    let links = Builder::new_multi_thread()
        .worker_threads(LINK_THREADS)
        .thread_name("links")
        .enable_all()
        .build()
        .context("start the threads for the other schedulers")?;
    Runtime::new().context("start the threads for everybody else")?.block_on(app::run(config, links.handle()))
}
