//! `rebalance settings`: shows and changes the settings of the balancer, which live-migrates tasks
//! off overloaded nodes.

use std::process::ExitCode;

use dray_api::json::Json;
use dray_client::{Client, request_id};
use dray_proto::v1::balancer_service_client::BalancerServiceClient;
use dray_proto::v1::{BalancerMode, ConfigureBalancerRequest, GetBalancerRequest};

use crate::output::{Printer, describe, enum_name};
use crate::stream::container::ReportFormat;

const EXAMPLES: &str = "\
Examples:
  # Show the current settings
  clusterctl rebalance settings

  # Report recommended migrations as events without starting them
  clusterctl rebalance settings --mode suggest

  # Halve the benefit required for a migration
  clusterctl rebalance settings --eagerness 4

  # Set or clear the quiet hours
  clusterctl rebalance settings --quiet-hours '09:00-17:00 Europe/Berlin'
  clusterctl rebalance settings --quiet-hours none

Run `clusterctl rebalance --dry-run` to preview the balancer's plan, and `clusterctl why` for its
reasons. To exclude a workload, set `migration: {automatic: false}` in its manifest.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// Automatic migration mode
    #[arg(long, value_enum)]
    mode: Option<Mode>,
    /// How readily tasks are migrated, from 1 to 5 (initially 3). Each step up halves the benefit
    /// required for a migration
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=5))]
    eagerness: Option<u32>,
    /// Daily window in which tasks are not migrated to relieve CPU load or to spread replicas (UTC
    /// unless followed by a time zone), or `none`
    #[arg(long, value_name = "FROM-TO")]
    quiet_hours: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: ReportFormat,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Mode {
    /// Migrate tasks to relieve contention and enforce placement constraints
    Auto = BalancerMode::Auto as isize,
    /// Only report recommended migrations as events
    Suggest = BalancerMode::Suggest as isize,
    /// Migrate tasks only on `drain`, `migrate` and `rebalance`
    Off = BalancerMode::Off as isize,
    /// Like auto, but also pack tasks onto as few nodes as possible
    Consolidate = BalancerMode::Consolidate as isize,
}

/// Runs `clusterctl rebalance settings`.
pub(super) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    // An unset field keeps its current value, and empty quiet hours clear them.
    let mode = args.mode.map_or(BalancerMode::Unspecified as i32, |mode| mode as i32);
    let quiet_hours = args
        .quiet_hours
        .as_ref()
        .map(|text| if text == "none" { String::new() } else { text.clone() });

    let change = ConfigureBalancerRequest {
        mode,
        eagerness: args.eagerness,
        quiet_hours,
        ..Default::default()
    };

    let changes_nothing = change == ConfigureBalancerRequest::default();
    let settings = if changes_nothing {
        let get = async |channel| {
            BalancerServiceClient::new(channel).get_balancer(GetBalancerRequest {}).await
        };
        client.call(get).await?
    } else {
        let request = ConfigureBalancerRequest { request_id: request_id(), ..change };
        let configure = async |channel| {
            BalancerServiceClient::new(channel).configure_balancer(request.clone()).await
        };
        client.call(configure).await?
    };

    match args.output {
        ReportFormat::Table => {
            let mode = enum_name::of(settings.mode());
            let quiet_hours =
                if settings.quiet_hours.is_empty() { "none".into() } else { settings.quiet_hours };
            let fields = [
                ("Mode", mode),
                ("Eagerness", settings.eagerness.to_string()),
                ("Quiet hours", quiet_hours),
            ];
            out.bytes(describe::fields(&fields).as_bytes())?;
        }
        ReportFormat::Json => out.json(&Json::of(&settings))?,
    }

    Ok(ExitCode::SUCCESS)
}
