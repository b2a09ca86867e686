//! `version`: prints the client and server versions.

use super::cluster::status;
use crate::client::Client;
use crate::connection::Connection;
use crate::output::{Format, Printer};
use serde::Serialize;
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  clusterctl version
  clusterctl version -o json";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

/// The documented output schema of `version -o json`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct VersionView {
    client: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    server: Option<String>,
}

impl VersionView {
    /// Combines the `clusterctl` version with the scheduler's version, if one responded.
    pub(super) fn of(server: Option<String>) -> VersionView {
        VersionView { client: env!("CARGO_PKG_VERSION").into(), server }
    }
}

/// Runs `clusterctl version`.
pub(crate) async fn run(args: &Args, connection: &Connection, out: &mut Printer) -> anyhow::Result<ExitCode> {
    let versions = VersionView::of(server_version(connection).await.ok());
    match args.output {
        Format::Data(encoding) => out.data(encoding, &versions)?,
        Format::Table | Format::Wide | Format::Name => {
            out.line(format_args!("client {}", versions.client))?;
            let server = versions.server.as_deref().unwrap_or("not reachable");
            out.line(format_args!("server {server}"))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Fetches the version of the first scheduler that responds.
async fn server_version(connection: &Connection) -> anyhow::Result<String> {
    Ok(status(&Client::new(connection)?).await?.version)
}
