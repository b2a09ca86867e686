//! `leave`: stops Dray on this machine, and deletes what it has left there.

use std::process::ExitCode;

use crate::machine::{Machine, Role};
use crate::output::Printer;
use crate::output::progress::step;

const EXAMPLES: &str = "\
Examples:
  # Show what would be deleted
  sudo clusterctl leave

  sudo clusterctl leave --yes

This doesn't tell the cluster, and migrates nothing: prefer `clusterctl node remove`, which does
both.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Leave only as a node, or only as a scheduler
    #[arg(long, value_name = "ROLE")]
    only: Option<Role>,
    /// Stop the services and containers, but delete no file
    #[arg(long)]
    keep_data: bool,
    /// Confirm
    #[arg(short, long)]
    yes: bool,
}

/// Runs `clusterctl leave`. Without `--yes`, only prints what it would do, and fails.
pub(crate) async fn run(args: &Args, out: &mut Printer) -> anyhow::Result<ExitCode> {
    let machine = Machine::this().await?;
    let roles = [
        (Role::Node, "the node and its containers", "volumes"),
        (Role::Scheduler, "the scheduler", "backups"),
    ];

    for (role, services, notable_data) in
        roles.into_iter().filter(|(role, ..)| args.only.is_none_or(|only| only == *role))
    {
        let files = format!(
            "its keys, and its data in {}, including {notable_data}",
            machine.data_dir(role)
        );
        match (args.yes, args.keep_data) {
            (false, true) => out.line(format_args!("would stop {services}"))?,
            (false, false) => {
                out.line(format_args!("would stop {services}, and delete {files}"))?
            }
            (true, true) => step(out, format!("stopping {services}"), machine.stop(role)).await?,
            (true, false) => {
                step(out, format!("stopping {services}, and deleting {files}"), machine.erase(role))
                    .await?
            }
        }
    }

    if !args.yes {
        out.note("Nothing was changed. To confirm, add --yes");
        return Ok(ExitCode::FAILURE);
    }

    Ok(ExitCode::SUCCESS)
}
