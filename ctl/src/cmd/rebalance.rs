//! `rebalance`: starts the migrations that the balancer recommends. First it prints them, and why other tasks stay.

use super::migrate::follow;
use super::{INTERRUPTED, request_id};
use crate::client::Client;
use crate::output::text::count;
use crate::output::{Format, Out, table};
use crate::render::view::RebalanceView;
use crate::wait::WaitFlags;
use dray_proto::v1::balancer_client::BalancerClient;
use dray_proto::v1::{LoadShares, RebalanceRequest, RebalanceResponse};
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  clusterctl rebalance --dry-run     show what would migrate, and the load before and after
  clusterctl rebalance               move the tasks, and return when they have moved
  clusterctl rebalance --moves 1     make only the most useful move
  clusterctl rebalance --no-wait     begin, and return at once

The plan is the balancer's own, whatever its mode and quiet hours. A task migrates
- to make capacity for a pending task,
- because its node no longer meets its placement rules,
- to relieve a node whose CPU or memory is used beyond 80 %,
- or to spread its workload better.
Nodes that are only unevenly loaded are left so. `clusterctl why` explains a single task or node.

The exit code is 1 if a migration was aborted; the task then runs on its old node.
Ctrl-C only ends the waiting; the migrations continue.";

/// The arguments of `rebalance`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// How many tasks to move at most, 1 to 100
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100))]
    moves: u32,
    #[command(flatten)]
    wait: WaitFlags,
    /// Show what would move, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

/// Runs `rebalance`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let request =
        RebalanceRequest { moves_max: args.moves, request_id: request_id(), validate_only: args.dry_run };
    let rebalance = async |channel| BalancerClient::new(channel).rebalance(request.clone()).await;
    let mut plan = client.call(rebalance).await?;
    if args.output.is_for_people() {
        show(out, args, &plan)?;
    }
    let mut code = ExitCode::SUCCESS;
    if args.wait.is_enabled() && !args.dry_run && !plan.migrations.is_empty() {
        let Some(ended) = follow::until_ended(&plan.migrations, client, out).await? else {
            return Ok(ExitCode::from(INTERRUPTED));
        };
        if args.output.is_for_people() {
            follow::sum_up(client, &ended, args.output, out).await?;
        }
        code = follow::exit_code(&ended);
        plan.migrations = ended;
    }
    match args.output {
        Format::Table | Format::Wide => {}
        Format::Data(encoding) => out.data(encoding, &RebalanceView::of(&plan))?,
        Format::Name => {
            plan.migrations.iter().try_for_each(|m| out.line(format_args!("migration/{}", m.name)))?
        }
    }
    Ok(code)
}

fn show(out: &mut Out, args: &Args, plan: &RebalanceResponse) -> anyhow::Result<()> {
    let moves = plan.migrations.iter().map(|m| {
        let name = if args.dry_run { String::new() } else { format!(" ({})", m.name) };
        let planned = plan.plans.get(&m.task).cloned().unwrap_or_default();
        let freeze = format!("frozen for about {} ms", planned.expected_freeze_ms);
        [m.task.clone(), format!("{} to {}{name}, {freeze}", m.source, m.target), planned.reason]
    });
    if let Some(table) = table::plan(moves, &plan.blocked) {
        out.bytes(table.as_bytes())?;
        out.line("")?;
    }
    let loads = plan.loads.iter().map(|load| {
        let cells = |of: fn(LoadShares) -> u64| {
            [load.before, load.after].map(|shares| shares.map(of).map_or("-".into(), percent))
        };
        [
            &[load.node.clone()][..],
            &cells(|shares| shares.cpu_permille),
            &cells(|shares| shares.memory_permille),
        ]
        .concat()
    });
    out.bytes(
        table::plain(&["NODE", "CPU", "CPU AFTER", "MEMORY", "MEMORY AFTER"], loads.collect()).as_bytes(),
    )?;
    match (plan.migrations.len(), plan.blocked.len()) {
        (0, 0) => out.line("\nno migrations planned: no task would gain more than its migration costs")?,
        (0, blocked) => out.line(format_args!(
            "\nno migrations planned: {} would benefit but can't move (listed above)",
            count(blocked, "task")
        ))?,
        (planned, _) if planned == args.moves as usize => {
            out.note(format_args!(
                "more tasks may be worth moving, but --moves {planned} allows no more at once"
            ));
        }
        _ => {}
    }
    Ok(())
}

/// Writes thousandths as a percentage.
fn percent(permille: u64) -> String {
    format!("{}%", permille.saturating_add(5) / 10)
}
