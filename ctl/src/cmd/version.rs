//! `version`: prints the client and server versions.

use std::process::ExitCode;

use crate::cluster_status::status;
use crate::connection::Connection;
use crate::output::{Format, Printer};
use crate::render::view::{CLIENT_VERSION, versions};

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

/// Runs `clusterctl version`.
pub(crate) async fn run(
    args: &Args,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let server = server_version(connection).await.ok();
    match args.output {
        Format::Data(encoding) => out.data(encoding, &versions(server.as_deref()))?,
        Format::Table | Format::Wide | Format::Name => {
            out.line(format_args!("client {CLIENT_VERSION}"))?;
            out.line(format_args!("server {}", server.as_deref().unwrap_or("not reachable")))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Fetches the version of the first scheduler that responds.
async fn server_version(connection: &Connection) -> anyhow::Result<String> {
    Ok(status(&connection.client()?).await?.version)
}
