//! `join-token`: creates, lists and revokes the tokens with which machines join.

use std::process::ExitCode;
use std::time::Duration;

use dray_api::json::Json;
use dray_client::Client;
use dray_proto::time::WireTime as _;
use dray_proto::v1::{JoinToken, JoinTokenKind};

use crate::joining::{LabelFlags, create_token, delete_token, list_tokens};
use crate::output::text::rfc3339;
use crate::output::{Format, Printer};

const EXAMPLES: &str = "\
Examples:
  # For one node, valid for an hour
  clusterctl join-token create > token

  # For all machines of an autoscaling group
  clusterctl join-token create --reusable --ttl 90d --label pool=spot

  clusterctl join-token list
  clusterctl join-token delete 3f9a0c51d2

A token's text is shown only once. Whoever joins can receive tasks and their secrets, and whoever
joins as a scheduler controls the cluster.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Create a token for `clusterctl join`, and print it
    #[command(after_help = EXAMPLES)]
    Create {
        /// Admit a machine that is also a scheduler
        #[arg(long, conflicts_with = "reusable")]
        scheduler: bool,
        /// Admit any number of nodes
        #[arg(long)]
        reusable: bool,
        /// Admit only a machine with this name, which may replace a lost node
        #[arg(long, value_name = "NAME", conflicts_with = "reusable")]
        name: Option<String>,
        /// How long the token is valid
        #[arg(
            long,
            value_name = "DURATION",
            default_value = "1h",
            value_parser = humantime::parse_duration
        )]
        ttl: Duration,
        #[command(flatten)]
        labels: LabelFlags,
    },
    /// List the tokens that haven't expired
    #[command(visible_alias = "ls", after_help = EXAMPLES)]
    List {
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// Revoke a token. Machines that have joined with it stay
    #[command(visible_alias = "rm", after_help = EXAMPLES)]
    Delete {
        /// The token's ID, as `clusterctl join-token list` shows it
        id: String,
    },
}

pub(crate) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::Create { scheduler, reusable, name, ttl, labels } => {
            let kind = if *scheduler {
                JoinTokenKind::Scheduler
            } else if *reusable {
                JoinTokenKind::Reusable
            } else {
                JoinTokenKind::Node
            };
            let request = labels.token_request(kind, name.as_deref());
            let (token, secret_text) = create_token(client, request, *ttl).await?;

            out.note(format_args!(
                "join token {} expires at {}",
                token.id,
                rfc3339(token.expires_at.ms())
            ));

            out.line(secret_text)?;
        }
        Command::List { output } => list(*output, client, out).await?,
        Command::Delete { id } => {
            delete_token(client, id).await?;
            out.line(format_args!("join token {id} revoked"))?;
        }
    }

    Ok(ExitCode::SUCCESS)
}

async fn list(format: Format, client: &Client, out: &mut Printer) -> anyhow::Result<()> {
    let all = list_tokens(client).await?;

    match format {
        Format::Data(encoding) => out.data(encoding, &Json::of(&all))?,
        Format::Name => {
            for token in &all.items {
                out.line(&token.id)?;
            }
        }
        Format::Table | Format::Wide => {
            out.table(&["ID", "KIND", "EXPIRES", "USED BY", "LABELS"], all.items.iter().map(row))?;
        }
    }

    Ok(())
}

fn row(token: &JoinToken) -> Vec<String> {
    let labels: Vec<String> =
        token.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let kind = format!("{:?}", token.kind()).to_lowercase();

    vec![
        token.id.clone(),
        kind,
        rfc3339(token.expires_at.ms()),
        token.used_by.clone(),
        labels.join(","),
    ]
}
