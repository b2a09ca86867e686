//! `clusterctl rebalance`: prints and starts the live migrations that the scheduler recommends to
//! relieve overloaded nodes, and lists the tasks that would benefit but can't be migrated.

mod settings;

use std::process::ExitCode;

use dray_api::Object as _;
use dray_api::json::Json;
use dray_client::{Client, request_id};
use dray_proto::time::WireTime;
use dray_proto::v1::balancer_service_client::BalancerServiceClient;
use dray_proto::v1::{LoadShares, Migration, NodeLoad, RebalanceRequest, RebalanceResponse};

use super::EXIT_INTERRUPTED;
use crate::output::text::count;
use crate::output::{Format, Printer, table};
use crate::wait::{self, WaitFlags};

const EXAMPLES: &str = "\
Examples:
  # Preview the migrations, with node load before and after
  clusterctl rebalance --dry-run

  # Rebalance and wait for the migrations to finish
  clusterctl rebalance

  # Start only the most beneficial migration
  clusterctl rebalance --max-migrations 1

  # Start the migrations and return immediately
  clusterctl rebalance --no-wait

  # Stop rebalancing automatically
  clusterctl rebalance settings --mode off

This command runs the balancer's plan regardless of its mode and quiet hours. A task is migrated to:
  - free capacity for a pending task
  - leave a node that no longer satisfies its placement constraints
  - relieve a node whose CPU or memory utilization exceeds 80%
  - improve the spread of its workload
Uneven load alone triggers no migrations. Use `clusterctl why` to examine a task or node.

The exit code is 1 if a migration is aborted; the task then keeps running on its source node.
Ctrl-C only stops waiting; the migrations continue.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES, args_conflicts_with_subcommands = true)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Maximum number of migrations to start, from 1 to 100
    #[arg(long, value_name = "N", default_value_t = 10)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=100))]
    max_migrations: u32,
    #[command(flatten)]
    wait: WaitFlags,
    /// Show the planned migrations without starting them
    #[arg(long)]
    dry_run: bool,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Show or change when the cluster rebalances by itself
    Settings(settings::Args),
}

/// Runs `clusterctl rebalance`.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    if let Some(Command::Settings(args)) = &args.command {
        return settings::run(args, client, out).await;
    }

    let request = RebalanceRequest {
        max_migrations: Some(args.max_migrations),
        request_id: request_id(),
        validate_only: args.dry_run,
    };
    let rebalance =
        async |channel| BalancerServiceClient::new(channel).rebalance(request.clone()).await;

    // Unless this is a dry run, the scheduler has started the migrations of the plan it returns.
    let mut plan = client.call(rebalance).await?;
    if args.output.is_human_readable() {
        print_plan(out, args, &plan)?;
    }

    let started: Vec<Migration> =
        plan.migrations.iter().filter_map(|planned| planned.migration.clone()).collect();
    let mut code = ExitCode::SUCCESS;
    if args.wait.is_enabled() && !args.dry_run && !started.is_empty() {
        let Some(finished) = wait::migration::wait_until_finished(&started, client, out).await?
        else {
            return Ok(ExitCode::from(EXIT_INTERRUPTED));
        };
        if args.output.is_human_readable() {
            wait::migration::print_summaries(client, &finished, args.output, out).await?;
        }

        code = wait::migration::exit_code(&finished);
        // Machine-readable output prints the plan, which should show how the migrations ended.
        for (planned, migration) in plan.migrations.iter_mut().zip(finished) {
            planned.migration = Some(migration);
        }
    }

    print_machine_readable(out, args, &plan, &started)?;
    Ok(code)
}

/// Prints the plan as data, or the names of its migrations. Prints nothing in the formats for
/// people, whose output comes before the wait.
fn print_machine_readable(
    out: &mut Printer,
    args: &Args,
    plan: &RebalanceResponse,
    migrations: &[Migration],
) -> anyhow::Result<()> {
    match args.output {
        Format::Table | Format::Wide => {}
        Format::Data(encoding) => out.data(encoding, &encoding.adapt(Json::of(plan)))?,
        Format::Name => {
            for migration in migrations {
                out.line(format_args!("migration/{}", migration.name()))?;
            }
        }
    }

    Ok(())
}

/// Prints the planned and the blocked migrations, and each node's load before and after them.
fn print_plan(out: &mut Printer, args: &Args, plan: &RebalanceResponse) -> anyhow::Result<()> {
    let rows = plan.migrations.iter().filter_map(|planned| {
        let migration = planned.migration.as_ref()?;
        let name = if args.dry_run { String::new() } else { format!(" ({})", migration.name()) };
        let freeze = format!("frozen for about {} ms", planned.expected_freeze.ms());
        Some([
            migration.task.clone(),
            format!("{} to {}{name}, {freeze}", migration.source, migration.target),
            migration.reason.clone(),
        ])
    });
    if let Some(table) = table::plan(rows, &plan.blocked) {
        out.bytes(table.as_bytes())?;
        out.line("")?;
    }

    let loads = plan.nodes.iter().map(load_row);
    out.table(&["NODE", "CPU", "CPU AFTER", "MEMORY", "MEMORY AFTER"], loads)?;

    let planned_count = plan.migrations.len();
    if planned_count == 0 && plan.blocked.is_empty() {
        out.line("\nno migrations planned: no task would benefit enough to justify the cost")?;
    } else if planned_count == 0 {
        out.line(format_args!(
            "\nno migrations planned: {} would benefit but cannot be migrated (listed above)",
            count(plan.blocked.len(), "task")
        ))?;
    } else if planned_count == args.max_migrations as usize {
        out.note(format_args!(
            "reached the limit of --max-migrations {planned_count}; more tasks may benefit from \
             migration"
        ));
    }

    Ok(())
}

fn load_row(load: &NodeLoad) -> Vec<String> {
    let cpu = |shares: LoadShares| percent(shares.cpu_permille);
    let memory = |shares: LoadShares| percent(shares.memory_permille);

    vec![
        load.name.clone(),
        load.before.map_or("-".into(), cpu),
        load.after.map_or("-".into(), cpu),
        load.before.map_or("-".into(), memory),
        load.after.map_or("-".into(), memory),
    ]
}

/// Formats a per-mille value as a rounded percentage.
fn percent(permille: u64) -> String {
    format!("{}%", permille.saturating_add(5) / 10)
}
