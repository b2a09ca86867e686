//! `audit`: prints the audit log.

use std::process::ExitCode;
use std::time::Duration;

use dray_api::json::Json;
use dray_client::{CallError, Client};
use dray_host::clock::unix_ms;
use dray_proto::time::from_ms;
use dray_proto::v1::ExportAuditLogRequest;
use dray_proto::v1::user_service_client::UserServiceClient;

use crate::output::Printer;

const EXAMPLES: &str = "\
Examples:
  # Export the last 90 days as JSON lines
  clusterctl audit > audit.jsonl

  # What did alice do today, and what was she denied?
  clusterctl audit --user alice --since 24h

The exit code is 1 if a scheduler doesn't respond, because its entries are then missing.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Only entries newer than this, e.g. 30m or 7d
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    since: Option<Duration>,
    /// Only this user's entries
    #[arg(long, value_name = "USER")]
    user: Option<String>,
}

/// Runs `clusterctl audit`.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let since_ms =
        args.since.and_then(|since| unix_ms().checked_sub(since.as_millis().try_into().ok()?));
    let request = ExportAuditLogRequest {
        since: from_ms(since_ms.unwrap_or_default()),
        user: args.user.clone().unwrap_or_default(),
    };
    let export =
        async |channel| UserServiceClient::new(channel).export_audit_log(request.clone()).await;
    let mut entries = client.call(export).await?;
    while let Some(entry) = entries.message().await.map_err(CallError::from)? {
        out.json_line(&Json::of(&entry))?;
    }

    Ok(ExitCode::SUCCESS)
}
