//! `task`: lists tasks, and looks inside their containers.

mod changes;
mod processes;

use std::process::ExitCode;

use dray_client::Client;

use crate::listing::{self, ListOptions};
use crate::object::ObjectKind;
use crate::output::Printer;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List tasks, like `clusterctl get tasks`
    #[command(visible_alias = "ls", after_help = "Examples:\n  clusterctl task list -o wide")]
    List(ListOptions),
    /// List the processes of a container
    Processes(processes::Args),
    /// List the files that a container has added, changed or deleted
    Changes(changes::Args),
}

/// Runs a `clusterctl task` subcommand.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::List(options) => {
            return listing::list(ObjectKind::Task, options, client, namespace, out).await;
        }
        Command::Processes(args) => processes::run(args, client, out).await?,
        Command::Changes(args) => changes::run(args, client, out).await?,
    }

    Ok(ExitCode::SUCCESS)
}
