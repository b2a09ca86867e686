//! `balancer`: shows and changes how the cluster balances load.

use super::request_id;
use crate::client::Client;
use crate::output::{Out, describe};
use crate::stream::container::Listing;
use dray_model::balancer as model;
use dray_proto::v1::balancer_client::BalancerClient;
use dray_proto::v1::{BalancerMode, ConfigureBalancerRequest, GetBalancerSettingsRequest};
use serde_json::json;
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  clusterctl balancer                             show the settings
  clusterctl balancer --mode suggest              only say what would migrate, in events
  clusterctl balancer --eagerness 4               migrate for half the gain
  clusterctl balancer --quiet-hours '09:00-17:00 Europe/Berlin'
  clusterctl balancer --quiet-hours none

`clusterctl rebalance --dry-run` shows what the balancer would do now, and `clusterctl why` its reasons.
A workload opts out with `migration: {automatic: false}`.";

/// The arguments of `balancer`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Whether tasks migrate by themselves
    #[arg(long, value_enum)]
    mode: Option<Mode>,
    /// 1 to 5, usually 3. Each step up halves the gain that a migration must bring
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=5))]
    eagerness: Option<u32>,
    /// A daily period in which CPU load and spread cause no migrations, in UTC unless a time zone follows; or `none`
    #[arg(long, value_name = "FROM-TO")]
    quiet_hours: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: Listing,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Mode {
    /// Tasks migrate to relieve contention and to keep placement rules true
    Auto,
    /// Events say which migrations would help
    Suggest,
    /// Only drains, `migrate` and `rebalance` move tasks
    Off,
    /// As auto, and tasks gather on as few nodes as carry them
    Consolidate,
}

/// Runs `balancer`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let mode = args.mode.map_or(BalancerMode::Unspecified, |mode| match mode {
        Mode::Auto => BalancerMode::Auto,
        Mode::Suggest => BalancerMode::Suggest,
        Mode::Off => BalancerMode::Off,
        Mode::Consolidate => BalancerMode::Consolidate,
    });
    let quiet_hours =
        args.quiet_hours.as_ref().map(|text| if text == "none" { String::new() } else { text.clone() });
    let change = ConfigureBalancerRequest {
        mode: mode.into(),
        eagerness: args.eagerness,
        quiet_hours,
        ..Default::default()
    };
    let request = (change != ConfigureBalancerRequest::default())
        .then(|| ConfigureBalancerRequest { request_id: request_id(), ..change });
    let call = async |channel| match &request {
        Some(request) => BalancerClient::new(channel).configure(request.clone()).await,
        None => BalancerClient::new(channel).get_settings(GetBalancerSettingsRequest {}).await,
    };
    let settings = client.call(call).await?;
    let mode = model::BalancerMode::try_from(settings.mode())?.to_string();
    let quiet_hours = Some(settings.quiet_hours).filter(|hours| !hours.is_empty());
    match args.output {
        Listing::Table => {
            let quiet_hours = quiet_hours.unwrap_or_else(|| "none".into());
            let fields =
                [("Mode", mode), ("Eagerness", settings.eagerness.to_string()), ("Quiet hours", quiet_hours)];
            out.bytes(describe::fields(&fields).as_bytes())?;
        }
        Listing::Json => {
            out.json(&json!({ "mode": mode, "eagerness": settings.eagerness, "quietHours": quiet_hours }))?
        }
    }
    Ok(ExitCode::SUCCESS)
}
