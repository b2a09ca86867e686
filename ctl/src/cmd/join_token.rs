//! `join-token`: creates, lists and revokes the tokens with which machines join.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use dray_api::json::Json;
use dray_client::{Client, request_id};
use dray_proto::time::{self, WireTime as _};
use dray_proto::v1::trust_service_client::TrustServiceClient;
use dray_proto::v1::{
    CreateJoinTokenRequest, DeleteJoinTokenRequest, GetJoinTokensRequest, GetJoinTokensResponse,
    JoinToken, JoinTokenKind,
};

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
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = humantime::parse_duration)]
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
    #[command(visible_aliases = ["rm", "revoke"], after_help = EXAMPLES)]
    Delete {
        /// The token's ID, as `clusterctl join-token list` shows it
        id: String,
    },
}

#[derive(Debug, clap::Args)]
pub(super) struct LabelFlags {
    /// A label for the new node; can be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub(super) labels: Vec<(String, String)>,
}

impl LabelFlags {
    /// Returns the request for a token with these labels.
    pub(super) fn request(
        &self,
        kind: JoinTokenKind,
        node: Option<&str>,
    ) -> CreateJoinTokenRequest {
        let labels = self.labels.iter().cloned().collect();
        let node = node.unwrap_or_default().into();
        CreateJoinTokenRequest { kind: kind.into(), labels, node, ..Default::default() }
    }
}

pub(crate) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::Create { scheduler, reusable, name, ttl, labels } => {
            let kind = match (scheduler, reusable) {
                (true, _) => JoinTokenKind::Scheduler,
                (_, true) => JoinTokenKind::Reusable,
                _ => JoinTokenKind::Node,
            };
            let (token, text) = create(client, labels.request(kind, name.as_deref()), *ttl).await?;

            out.note(format_args!(
                "join token {} expires at {}",
                token.id,
                rfc3339(token.expires_at.ms())
            ));

            out.line(text)?;
        }
        Command::List { output } => list(*output, client, out).await?,
        Command::Delete { id } => {
            delete(client, id).await?;
            out.line(format_args!("join token {id} revoked"))?;
        }
    }

    Ok(ExitCode::SUCCESS)
}

/// Returns a new token and its text.
async fn create(
    client: &Client,
    request: CreateJoinTokenRequest,
    ttl: Duration,
) -> anyhow::Result<(JoinToken, String)> {
    let request = CreateJoinTokenRequest { lifetime: time::duration(ttl), ..request };
    let create =
        async |channel| TrustServiceClient::new(channel).create_join_token(request.clone()).await;
    let created = client.call(create).await?;
    Ok((created.token.unwrap_or_default(), created.text))
}

/// Calls `join` with the text of a token that exists only until then. Returns the node that has
/// used the token.
pub(super) async fn with_token(
    client: &Client,
    request: CreateJoinTokenRequest,
    join: impl AsyncFnOnce(String) -> anyhow::Result<()>,
) -> anyhow::Result<String> {
    let (token, text) = create(client, request, Duration::from_secs(600)).await?;
    let joined = join(text).await;
    let all = get_all(client).await;

    // On failure, the token expires.
    let _ = delete(client, &token.id).await;
    let used = joined
        .and(all)?
        .tokens
        .into_iter()
        .find(|one| one.id == token.id && !one.used_by.is_empty());
    Ok(used.context("the machine hasn't used its join token; repeat the command")?.used_by)
}

async fn get_all(client: &Client) -> anyhow::Result<GetJoinTokensResponse> {
    Ok(client
        .call(async |channel| {
            TrustServiceClient::new(channel).get_join_tokens(GetJoinTokensRequest {}).await
        })
        .await?)
}

async fn delete(client: &Client, id: &str) -> anyhow::Result<()> {
    let request =
        DeleteJoinTokenRequest { id: id.into(), request_id: request_id(), validate_only: false };
    client
        .call(async |channel| {
            TrustServiceClient::new(channel).delete_join_token(request.clone()).await
        })
        .await?;
    Ok(())
}

async fn list(format: Format, client: &Client, out: &mut Printer) -> anyhow::Result<()> {
    let all = get_all(client).await?;
    let row = |token: &JoinToken| {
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
    };

    match format {
        Format::Data(encoding) => out.data(encoding, &Json::of(&all))?,
        Format::Name => all.tokens.iter().try_for_each(|token| out.line(&token.id))?,
        Format::Table | Format::Wide => {
            out.table(&["ID", "KIND", "EXPIRES", "USED BY", "LABELS"], all.tokens.iter().map(row))?;
        }
    }

    Ok(())
}

fn parse_label(text: &str) -> anyhow::Result<(String, String)> {
    text.split_once('=').map(|(key, value)| (key.into(), value.into())).context("must be KEY=VALUE")
}
