//! The commands, one file for each. A command reads its arguments, sends requests to
//! the cluster, and prints the answers by `output`.

pub(crate) mod apply;
pub(crate) mod attach;
pub(crate) mod balancer;
pub(crate) mod certificate;
pub(crate) mod changes;
pub(crate) mod checkpoint;
pub(crate) mod cluster;
pub(crate) mod commit;
pub(crate) mod completion;
mod connections;
mod container;
pub(crate) mod convert;
pub(crate) mod cordon;
pub(crate) mod cp;
pub(crate) mod debug;
pub(crate) mod delete;
pub(crate) mod describe;
pub(crate) mod drain;
pub(crate) mod edit;
pub(crate) mod exec;
pub(crate) mod explain;
mod forward;
pub(crate) mod get;
pub(crate) mod image;
pub(crate) mod label;
pub(crate) mod local;
pub(crate) mod logs;
pub(crate) mod migrate;
pub(crate) mod pause;
mod pieces;
pub(crate) mod port_forward;
mod project;
mod project_volumes;
pub(crate) mod proxy;
pub(crate) mod rebalance;
pub(crate) mod registry;
pub(crate) mod rename;
pub(crate) mod restart;
pub(crate) mod rollout;
pub(crate) mod run;
pub(crate) mod scale;
pub(crate) mod secret;
pub(crate) mod stats;
pub(crate) mod taint;
pub(crate) mod top;
pub(crate) mod version;
pub(crate) mod volume;
pub(crate) mod wait;
mod waiting;
pub(crate) mod why;

use crate::args::{Cli, Command};
use crate::client::Client;
use crate::error::Usage;
use crate::object::{Kind, Target};
use crate::output::text::now_ms;
use crate::output::{Format, Out, Style};
use anyhow::Context;
use dray_model::secret::Kind::{Config, Secret};
use std::process::ExitCode;

/// The exit code after Ctrl-C, as shells have it.
const INTERRUPTED: u8 = 130;

/// Runs a command.
pub(crate) async fn run(cli: Cli, out: &mut Out) -> anyhow::Result<ExitCode> {
    let connection = &cli.connection;
    match cli.command {
        Command::Apply(args) => apply::run(&args, connection, out).await,
        Command::Diff(args) => changes::run(&args, connection, out).await,
        Command::Convert(args) => convert::run(&args, out),
        Command::Explain(_) => explain::run(out),
        Command::Get(args) => get::run(&args, &Client::new(connection)?, out).await,
        Command::Describe(args) => describe::run(&args, &Client::new(connection)?, out).await,
        Command::Delete(args) => delete::run(&args, connection, out).await,
        Command::Scale(args) => scale::run(&args, &Client::new(connection)?, out).await,
        Command::Restart(args) => restart::run(&args, &Client::new(connection)?, out).await,
        Command::Rollout(args) => rollout::run(&args, &Client::new(connection)?, out).await,
        Command::Run(args) => run::run(&args, &Client::new(connection)?, out).await,
        Command::Logs(args) => logs::run(&args, &Client::new(connection)?, out).await,
        Command::Exec(args) => exec::run(&args, &Client::new(connection)?, out).await,
        Command::Attach(args) => attach::run(&args, &Client::new(connection)?, out).await,
        Command::Cp(args) => cp::run(&args, &Client::new(connection)?, out).await,
        Command::Top(args) => top::run(&args, &Client::new(connection)?, out).await,
        Command::Stats(args) => stats::run(&args, &Client::new(connection)?, out).await,
        Command::Wait(args) => wait::run(&args, &Client::new(connection)?, out).await,
        Command::Commit(args) => commit::run(&args, &Client::new(connection)?, out).await,
        Command::Pause(args) => pause::run(&args, true, &Client::new(connection)?, out).await,
        Command::Unpause(args) => pause::run(&args, false, &Client::new(connection)?, out).await,
        Command::Edit(args) => edit::run(&args, connection, out).await,
        Command::Rename(args) => rename::run(&args, connection, out).await,
        Command::PortForward(args) => port_forward::run(&args, Client::new(connection)?, out).await,
        Command::Proxy(args) => proxy::run(&args, Client::new(connection)?, out).await,
        Command::Migrate(args) => migrate::run(&args, &Client::new(connection)?, out).await,
        Command::Cancel(args) => migrate::cancel(&args, &Client::new(connection)?, out).await,
        Command::Checkpoint(args) => checkpoint::run(&args, &Client::new(connection)?, out).await,
        Command::Label(args) => label::run(&args, &Client::new(connection)?, out).await,
        Command::Cordon(args) => cordon::cordon(&args, &Client::new(connection)?, out).await,
        Command::Uncordon(args) => cordon::uncordon(&args, &Client::new(connection)?, out).await,
        Command::Drain(args) => drain::run(&args, &Client::new(connection)?, out).await,
        Command::Rebalance(args) => rebalance::run(&args, &Client::new(connection)?, out).await,
        Command::Balancer(args) => balancer::run(&args, &Client::new(connection)?, out).await,
        Command::Why(args) => why::run(&args, &Client::new(connection)?, out).await,
        Command::Taint(args) => taint::run(&args, &Client::new(connection)?, out).await,
        Command::Image(args) => image::run(&args, &Client::new(connection)?, out).await,
        Command::Registry(args) => registry::run(&args, &Client::new(connection)?, out).await,
        Command::Volume(args) => volume::run(&args, &Client::new(connection)?, out).await,
        Command::Secret(args) => secret::run(Secret, &args, &Client::new(connection)?, out).await,
        Command::Config(args) => secret::run(Config, &args, &Client::new(connection)?, out).await,
        Command::Cluster(args) => cluster::run(&args, connection, out).await,
        Command::Debug(args) => debug::run(&args, connection, out).await,
        Command::Local(args) => local::run(&args, out).await,
        Command::Completion(args) => completion::run(&args, out),
        Command::Version(args) => version::run(&args, connection, out).await,
    }
}

/// Makes an id for a write, so that the schedulers do it once even if it is sent again.
fn request_id() -> String {
    uuid::Uuid::new_v4().to_string()
}

/// Shows results in this format, with ages as of now.
fn style(format: Format) -> Style {
    Style { format, headers: true, now_ms: now_ms() }
}

/// What is added to the messages of `--dry-run`.
fn dry_suffix(dry_run: bool) -> &'static str {
    if dry_run { " (dry run)" } else { "" }
}

/// The names of workloads on a command line. `done` is for the error message: "scaled".
fn workloads(words: &[String], done: &str) -> anyhow::Result<Vec<String>> {
    let Target { kind, names } = Target::parse_of(Kind::Workload, words)?;
    if kind != Kind::Workload {
        return Err(Usage(format!("only workloads can be {done}, not a {}", kind.word())).into());
    }
    Ok(names)
}

/// Waits until something is done, but no longer than `--timeout`. The error says what was still missing.
async fn within<T>(
    client: &Client,
    what: &str,
    out: &mut Out,
    wait: impl AsyncFnOnce(&mut Out) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let Some(limit) = client.wait_limit() else { return wait(out).await };
    if let Ok(ended) = tokio::time::timeout(limit, wait(out)).await {
        return ended;
    }
    let limit = humantime::format_duration(limit);
    match out.awaited() {
        "" => anyhow::bail!("{what} took longer than {limit}"),
        missing => anyhow::bail!("{what} took longer than {limit}: {missing}"),
    }
}

/// Waits for something that goes on without `clusterctl`, too. Returns `None` if the user has pressed Ctrl-C.
async fn unless_interrupted<T>(wait: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<Option<T>> {
    tokio::select! {
        ended = wait => ended.map(Some),
        // Dropping `wait` loses nothing: what it waits for goes on without it.
        interrupted = tokio::signal::ctrl_c() => interrupted.map(|()| None).context("listen for Ctrl-C"),
    }
}
