//! `task`: looks inside a task's containers.

mod changes;
mod processes;

use std::process::ExitCode;

use dray_client::Client;

use crate::output::Printer;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List the processes of a container
    Processes(processes::Args),
    /// List the files that a container has added, changed or deleted
    Changes(changes::Args),
}

/// Runs a `clusterctl task` subcommand.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::Processes(args) => processes::run(args, client, out).await?,
        Command::Changes(args) => changes::run(args, client, out).await?,
    }

    Ok(ExitCode::SUCCESS)
}
