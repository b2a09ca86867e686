//! `user`: adds users and sets their roles.

use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use dray_api::Object as _;
use dray_client::{Client, request_id};
use dray_model::object::user::RoleBinding;
use dray_proto::v1::user_service_client::UserServiceClient;
use dray_proto::v1::{PutUserRequest, User};

use crate::connection::Connection;
use crate::error::{bail_usage, is_etag_mismatch};
use crate::output::Printer;
use crate::output::text::dry_suffix;
use crate::token::{TokenFlags, context_of};

const EXAMPLES: &str = "\
Examples:
  # Add a user who runs the namespace shop and sees everything, and save her context
  clusterctl user add alice --role operator:shop --role viewer > alice.yaml

  # Alice then runs
  clusterctl context import prod alice.yaml

  # List the users and their roles
  clusterctl get users

  # Replace her roles
  clusterctl user set alice --role operator

  # Revoke all her access, which also ends her open calls
  clusterctl delete user alice

The roles are metrics, viewer, operator and admin; each includes the ones before it. See
docs/users.md.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Add a user, and print a context with the user's first token
    #[command(
        after_help = EXAMPLES,
        mut_arg("roles", |roles| roles.required(true))
    )]
    Add {
        #[command(flatten)]
        user: PutArgs,
        #[command(flatten)]
        token: TokenFlags,
    },
    /// Replace a user's roles, or allow or refuse certificates
    #[command(after_help = EXAMPLES)]
    Set(PutArgs),
}

#[derive(Debug, clap::Args)]
struct PutArgs {
    /// Name of the user
    #[arg(value_name = "USER")]
    name: String,
    /// A role in the whole cluster, or in one namespace; can be repeated
    #[arg(long = "role", value_name = "ROLE[:NAMESPACE]", value_delimiter = ',')]
    roles: Vec<RoleBinding>,
    /// Also accept client certificates with the user's name
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    allow_certificate: Option<bool>,
    /// Validate the request without making changes
    #[arg(long)]
    dry_run: bool,
}

/// Runs a `clusterctl user` subcommand.
pub(crate) async fn run(
    args: &Args,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let client = &connection.client()?;
    match &args.command {
        Command::Add { user, token } => add(user, token, connection, out).await?,
        Command::Set(args) => {
            args.check_no_namespace_flag(connection)?;
            if args.roles.is_empty() && args.allow_certificate.is_none() {
                bail_usage!("nothing to set; specify --role or --allow-certificate");
            }
            // The etag of the fetched user guards against a concurrent change.
            put_user(args, client.get(&args.name).await?, client).await?;
            out.line(format_args!("user/{} configured{}", args.name, dry_suffix(args.dry_run)))?;
        }
    }

    Ok(ExitCode::SUCCESS)
}

impl PutArgs {
    /// Refuses `--role operator -n shop`, which looks like a role in one namespace, but would apply
    /// in all.
    fn check_no_namespace_flag(&self, connection: &Connection) -> anyhow::Result<()> {
        if let Some(namespace) = &connection.namespace {
            bail_usage!(
                "users are in no namespace; to restrict a role of {}, write --role \
                 ROLE:{namespace}",
                self.name
            );
        }
        Ok(())
    }
}

/// Creates a user with a first token, and prints a context for that user. Only the context goes to
/// stdout, so that it can be redirected to a file.
async fn add(
    args: &PutArgs,
    token: &TokenFlags,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<()> {
    args.check_no_namespace_flag(connection)?;
    let name = &args.name;
    let client = &connection.client()?;
    let token_hint = format!("`clusterctl token create {name} -o context` prints a context");
    let written = put_user(args, User::named_if_absent(name), client).await;
    let exists = written.as_ref().is_err_and(is_etag_mismatch);
    ensure!(!exists, "user/{name} already exists; {token_hint}");
    written?;
    out.note(format_args!("user/{name} created{}", dry_suffix(args.dry_run)));

    if args.dry_run {
        return Ok(());
    }

    let has_no_token = || format!("user/{name} has no token yet; {token_hint}");
    let created = token.create(name, client, out).await.with_context(has_no_token)?;
    let context =
        context_of(name, created, client, &connection.server).await.with_context(has_no_token)?;
    out.yaml(&context)
}

/// Writes `user` with what the flags set.
async fn put_user(args: &PutArgs, mut user: User, client: &Client) -> anyhow::Result<()> {
    let spec = user.spec.get_or_insert_default();
    if !args.roles.is_empty() {
        spec.roles = args.roles.iter().map(ToString::to_string).collect();
    }

    spec.allow_certificate = args.allow_certificate.unwrap_or(spec.allow_certificate);
    let request =
        PutUserRequest { user: Some(user), request_id: request_id(), validate_only: args.dry_run };
    client
        .call(async |channel| UserServiceClient::new(channel).put_user(request.clone()).await)
        .await?;

    Ok(())
}
