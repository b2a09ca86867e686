//! `version`: prints the versions of `clusterctl` and of the scheduler that answers.

use super::cluster::status;
use crate::client::Client;
use crate::connection::Connection;
use crate::output::{Format, Out};
use serde::Serialize;
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  clusterctl version
  clusterctl version -o json";

/// The arguments of `version`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

/// The documented shape of `version -o json`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct VersionView {
    client: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    server: Option<String>,
}

impl VersionView {
    /// The version of this program, and that of a scheduler if one has answered.
    pub(super) fn of(server: Option<String>) -> VersionView {
        VersionView { client: env!("CARGO_PKG_VERSION").into(), server }
    }
}

/// Runs `version`.
pub(crate) async fn run(args: &Args, connection: &Connection, out: &mut Out) -> anyhow::Result<ExitCode> {
    let versions = VersionView::of(server(connection).await.ok());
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

/// The version of a scheduler.
async fn server(connection: &Connection) -> anyhow::Result<String> {
    Ok(status(&Client::new(connection)?).await?.version)
}
