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
    let roles = match args.only {
        Some(role) => vec![role],
        None => vec![Role::Node, Role::Scheduler],
    };

    for role in roles {
        leave_role(&machine, role, args, out).await?;
    }

    if !args.yes {
        out.note("Nothing was changed. To confirm, add --yes");
        return Ok(ExitCode::FAILURE);
    }

    Ok(ExitCode::SUCCESS)
}

/// Stops one role of the machine, and deletes its files unless `--keep-data` is given. Without
/// `--yes`, only prints that.
async fn leave_role(
    machine: &Machine,
    role: Role,
    args: &Args,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let (services, notable_data) = match role {
        Role::Node => ("the node and its containers", "volumes"),
        Role::Scheduler => ("the scheduler", "backups"),
    };
    let data_dir = machine.data_dir(role);
    let files = format!("its keys, and its data in {data_dir}, including {notable_data}");

    if !args.yes {
        let deletion = if args.keep_data { String::new() } else { format!(", and delete {files}") };
        return Ok(out.line(format_args!("would stop {services}{deletion}"))?);
    }

    if args.keep_data {
        step(out, format!("stopping {services}"), machine.stop(role)).await
    } else {
        step(out, format!("stopping {services}, and deleting {files}"), machine.erase(role)).await
    }
}
