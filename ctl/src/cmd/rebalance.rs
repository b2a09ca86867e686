//! `rebalance`: spreads the running tasks evenly over the nodes. First it prints which tasks move, and why others can't.

use super::migrate::follow;
use super::{INTERRUPTED, request_id};
use crate::client::Client;
use crate::output::view::RebalanceView;
use crate::output::{Format, Out, table};
use dray_proto::v1::migrations_client::MigrationsClient;
use dray_proto::v1::{RebalanceRequest, RebalanceResponse};
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  clusterctl rebalance --dry-run     show what would move, and how full the nodes would be
  clusterctl rebalance               move the tasks, and return when they have moved
  clusterctl rebalance --moves 1     make only the most useful move
  clusterctl rebalance --no-wait     begin, and return at once

A task moves away from a node
- that no longer has a label which the task asks for,
- that has more tasks of the same workload than another node,
- or that is fuller than another node by 5 % or more.
If two nodes differ by 20 % or more, large tasks move even if their workload is then spread less evenly.

A task stays for ten minutes if its last move has failed. It also stays if it would stand
still while all of its memory is copied: move such a task with `clusterctl migrate`.

The exit code is 1 if a migration was aborted; the task then runs on its old node.
Ctrl-C only ends the waiting; the migrations continue.";

/// The arguments of `rebalance`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// How many tasks to move at most, 1 to 100
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100))]
    moves: u32,
    /// Begin, and return at once
    #[arg(long)]
    no_wait: bool,
    /// Show what would move, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: Format,
}

/// Runs `rebalance`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let request =
        RebalanceRequest { moves_max: args.moves, request_id: request_id(), validate_only: args.dry_run };
    let rebalance = async |channel| MigrationsClient::new(channel).rebalance(request.clone()).await;
    let mut plan = client.call(rebalance).await?;
    if args.output.is_for_people() {
        show(out, args, &plan)?;
    }
    let mut code = ExitCode::SUCCESS;
    if !(args.dry_run || args.no_wait || plan.migrations.is_empty()) {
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
        Format::Json => out.json(&RebalanceView::of(&plan))?,
        Format::Yaml => out.yaml(&RebalanceView::of(&plan))?,
        Format::Name => {
            plan.migrations.iter().try_for_each(|m| out.line(format_args!("migration/{}", m.name)))?
        }
    }
    Ok(code)
}

fn show(out: &mut Out, args: &Args, plan: &RebalanceResponse) -> anyhow::Result<()> {
    let moves = plan.migrations.iter().map(|m| {
        let name = if args.dry_run { String::new() } else { format!(" ({})", m.name) };
        let why = plan.reasons.get(&m.task).cloned().unwrap_or_default();
        [m.task.clone(), format!("moves from {} to {}{name}", m.source, m.target), why]
    });
    if let Some(table) = table::plan(moves, &plan.blocked) {
        out.bytes(table.as_bytes())?;
        out.line("")?;
    }
    let loads = plan
        .loads
        .iter()
        .map(|load| vec![load.node.clone(), percent(load.before_permille), percent(load.after_permille)]);
    out.bytes(table::plain(&["NODE", "FULL", "THEN"], loads.collect()).as_bytes())?;
    if plan.migrations.is_empty() {
        let why = if plan.blocked.is_empty() {
            "nothing is worth a move"
        } else {
            "what is worth a move can't move"
        };
        out.line(format_args!("\n{why}"))?;
        if let Some(text) = still_uneven(plan) {
            out.note(text);
        }
    } else if plan.migrations.len() == args.moves as usize {
        out.note(format_args!(
            "more tasks may be worth moving, but --moves {} allows no more at once",
            args.moves
        ));
    }
    Ok(())
}

/// Explains why the emptiest node stays so, if another one is much fuller.
fn still_uneven(plan: &RebalanceResponse) -> Option<String> {
    const MUCH_PERMILLE: u64 = 200;
    let emptiest = plan.loads.iter().min_by_key(|load| load.after_permille)?;
    let is_uneven =
        plan.loads.iter().any(|load| load.after_permille - emptiest.after_permille >= MUCH_PERMILLE);
    let why = "it takes no tasks, or each task is too large or would gather too much of its workload there";
    (is_uneven && plan.blocked.is_empty())
        .then(|| format!("{} stays at {}: {why}", emptiest.node, percent(emptiest.after_permille)))
}

/// Writes thousandths as a percentage.
fn percent(permille: u64) -> String {
    format!("{}%", permille.saturating_add(5) / 10)
}
