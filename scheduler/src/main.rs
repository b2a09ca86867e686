//! Entry point of `dray-scheduler --config FILE`. The `config` module describes the file.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Parser;
use dray_scheduler::app;
use dray_scheduler::cluster::membership::Removed;
use dray_scheduler::config::Config;
use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use tokio::runtime::{Builder, Runtime};

/// The replicated scheduler of a Dray cluster.
#[derive(Parser)]
#[command(version)]
struct Args {
    /// Path to the TOML configuration file.
    #[arg(long, value_name = "FILE", default_value = dray_model::installed::SCHEDULER_CONFIG)]
    config: PathBuf,
    /// Only validate the configuration file.
    #[arg(long)]
    check: bool,
}

/// Number of worker threads for Raft traffic between schedulers. One of them may be busy with a
/// Raft snapshot.
const RAFT_THREADS: usize = 2;

/// The exit code of a removed scheduler, which its systemd unit doesn't restart.
const REMOVED_EXIT_CODE: u8 = 3;

/// glibc's allocator keeps what large requests have freed, in each of its arenas, and takes an
/// eighth of a write's time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> anyhow::Result<ExitCode> {
    // Return free pages to the kernel at once. A session's buffers are mostly untouched, so they
    // cost little on fresh pages, but not on used ones.
    mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, 0);

    let args = Args::parse();
    dray_telemetry::install("info,raft=warn");
    dray_model::time_zone::prefer_system_database();

    // A core dump would contain the key that encrypts all secrets.
    set_dumpable_behavior(DumpableBehavior::NotDumpable).context("failed to disable core dumps")?;
    let config = Config::load(&args.config)?;
    if args.check {
        return Ok(ExitCode::SUCCESS);
    }

    // Traffic between schedulers has its own runtime, so that Raft heartbeats never queue behind
    // requests from nodes.
    let raft_runtime = Builder::new_multi_thread()
        .worker_threads(RAFT_THREADS)
        .thread_name("links")
        .enable_all()
        .build()
        .context("failed to start the async runtime for Raft traffic")?;

    let runtime = Runtime::new().context("failed to start the main async runtime")?;
    match runtime.block_on(app::run(config, raft_runtime.handle())) {
        Err(error) if error.is::<Removed>() => {
            tracing::error!("{error}");
            Ok(REMOVED_EXIT_CODE.into())
        }
        ended => ended.map(|()| ExitCode::SUCCESS),
    }
}
