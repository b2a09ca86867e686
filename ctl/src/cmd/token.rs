//! `token`: creates, renews, lists and revokes users' bearer tokens.

use std::process::ExitCode;

use dray_api::json::Json;
use dray_client::request_id;
use dray_host::clock::unix_ms;
use dray_proto::v1::user_service_client::UserServiceClient;
use dray_proto::v1::{DeleteTokenRequest, RenewTokenRequest, User};

use crate::connection::Connection;
use crate::object::{TOKEN_COLUMNS, token_cells, token_expiry, tokens};
use crate::output::{Format, Printer};
use crate::token::{TokenFlags, context_of};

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
    #[command(visible_alias = "rm", after_help = EXAMPLES)]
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

fn list(user: &User, format: Format, out: &mut Printer) -> anyhow::Result<()> {
    match format {
        Format::Data(encoding) => {
            out.data(encoding, &Json::of(&user.status.clone().unwrap_or_default()))?
        }
        Format::Name => {
            for token in tokens(user) {
                out.line(&token.id)?;
            }
        }
        Format::Table | Format::Wide => {
            out.table(
                TOKEN_COLUMNS,
                tokens(user).iter().map(|token| token_cells(token, unix_ms())),
            )?;
        }
    }

    Ok(())
}
