//! `token`: creates, renews, lists and revokes users' bearer tokens.

use std::process::ExitCode;
use std::time::Duration;

use dray_api::json::Json;
use dray_client::{Client, request_id};
use dray_host::clock::unix_ms;
use dray_model::object::user::{RoleBinding, TOKEN_LIFETIME_MAX};
use dray_proto::time;
use dray_proto::v1::user_service_client::UserServiceClient;
use dray_proto::v1::{
    CreateTokenRequest, CreateTokenResponse, DeleteTokenRequest, RenewTokenRequest, User,
};

use crate::cluster_status;
use crate::connection::{Connection, Token};
use crate::context::{ClientConfig, ClusterContext};
use crate::object::{TOKEN_COLUMNS, token_cells, token_expiry, tokens};
use crate::output::{Format, Printer};

const EXAMPLES: &str = "\
Examples:
  # Create a token for a pipeline, which passes it in DRAY_TOKEN or as `Authorization: Bearer`
  clusterctl token create ci --ttl 30d --description 'deploys the shop'

  # Print a new context for a user whose token is about to expire
  clusterctl token create alice -o context > alice.yaml

  # Extend your own token, if it was created with --renewable
  clusterctl token renew

  # Revoke a token, which also ends the calls that use it
  clusterctl token list ci
  clusterctl token delete ci 3f9a0c51d2

A token has the roles of its user. Its text is shown only once.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Create a token for a user, and print it
    #[command(after_help = EXAMPLES)]
    Create {
        /// The token's user
        user: String,
        #[command(flatten)]
        token: TokenFlags,
        /// What to print
        #[arg(short, long, default_value = "token")]
        output: Output,
    },
    /// Restart the lifetime of your own token
    #[command(after_help = EXAMPLES)]
    Renew,
    /// List a user's tokens
    #[command(visible_alias = "ls", after_help = EXAMPLES)]
    List {
        /// The tokens' user
        user: String,
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// Revoke a token
    #[command(visible_aliases = ["rm", "revoke"], after_help = EXAMPLES)]
    Delete {
        /// The token's user
        user: String,
        /// The token's ID, as `clusterctl token list` shows it
        id: String,
    },
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Output {
    /// Only the token's text
    Token,
    /// A file for `clusterctl context import` or DRAY_CONFIG
    Context,
    /// The token with its ID, its expiry and the CA certificate
    Json,
}

#[derive(Debug, clap::Args)]
pub(super) struct TokenFlags {
    /// How long the token is valid, e.g. 12h or 1y (default: 90d)
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    ttl: Option<Duration>,
    /// What the token is for
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Let the token's holder extend it with `clusterctl token renew`
    #[arg(long)]
    renewable: bool,
}

/// Runs a `clusterctl token` subcommand.
pub(crate) async fn run(
    args: &Args,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let client = &connection.client()?;
    match &args.command {
        Command::Create { user, token, output } => {
            let created = token.create(user, client, out).await?;
            match output {
                Output::Token => out.line(created.text)?,
                Output::Context => {
                    out.yaml(&context_of(user, created, client, &connection.server).await?)?
                }
                Output::Json => out.json(&Json::of(&created))?,
            }
        }
        Command::Renew => {
            let request = RenewTokenRequest::default();
            let token = client
                .call(async |channel| UserServiceClient::new(channel).renew_token(request).await)
                .await?;

            out.line(format_args!(
                "token {} expires on {}",
                token.id,
                token_expiry(&token, unix_ms())
            ))?;
        }
        Command::List { user, output } => list(&client.get(user).await?, *output, out)?,
        Command::Delete { user, id } => {
            let request = DeleteTokenRequest {
                name: user.clone(),
                id: id.clone(),
                request_id: request_id(),
                validate_only: false,
            };

            client
                .call(async |channel| {
                    UserServiceClient::new(channel).delete_token(request.clone()).await
                })
                .await?;

            out.line(format_args!("token {id} of user/{user} revoked"))?;
        }
    }

    Ok(ExitCode::SUCCESS)
}

impl TokenFlags {
    pub(super) async fn create(
        &self,
        user: &str,
        client: &Client,
        out: &mut Printer,
    ) -> anyhow::Result<CreateTokenResponse> {
        let request = CreateTokenRequest {
            name: user.into(),
            lifetime: self.ttl.and_then(time::duration),
            description: self.description.clone().unwrap_or_default(),
            renewable: self.renewable,
            validate_only: false,
        };

        let created = client
            .call(async |channel| {
                UserServiceClient::new(channel).create_token(request.clone()).await
            })
            .await?;

        if let Some(token) = &created.token {
            out.note(format_args!(
                "token {} expires on {}",
                token.id,
                token_expiry(token, unix_ms())
            ));
        }

        Ok(created)
    }
}

/// Returns a configuration file with which the user reaches the schedulers as this command does.
pub(super) async fn context_of(
    user: &str,
    created: CreateTokenResponse,
    client: &Client,
    servers: &[String],
) -> anyhow::Result<ClientConfig> {
    let mut servers = servers.to_vec();
    if servers.is_empty() {
        servers.extend(
            cluster_status::status(client).await?.schedulers.into_iter().map(|one| one.address),
        );
    }

    let roles = client.get::<User>(user).await?.spec.unwrap_or_default().roles;
    let context = ClusterContext {
        servers,
        namespace: roles.iter().find_map(|role| role.parse::<RoleBinding>().ok()?.namespace),
        token: Some(Token(created.text)),
        ca: Some(created.ca_certificate),
        ..ClusterContext::default()
    };
    Ok(ClientConfig::of(user, context))
}

/// Checks the range too, or `user add` would fail only after it has created the user.
pub(super) fn parse_ttl(text: &str) -> anyhow::Result<Duration> {
    let ttl = humantime::parse_duration(text)?;
    anyhow::ensure!(
        (Duration::from_secs(1)..=TOKEN_LIFETIME_MAX).contains(&ttl),
        "must be between 1s and 3650d"
    );
    Ok(ttl)
}

fn list(user: &User, format: Format, out: &mut Printer) -> anyhow::Result<()> {
    match format {
        Format::Data(encoding) => {
            out.data(encoding, &Json::of(&user.status.clone().unwrap_or_default()))?
        }
        Format::Name => tokens(user).iter().try_for_each(|token| out.line(&token.id))?,
        Format::Table | Format::Wide => {
            out.table(
                TOKEN_COLUMNS,
                tokens(user).iter().map(|token| token_cells(token, unix_ms())),
            )?;
        }
    }

    Ok(())
}
