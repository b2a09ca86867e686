//! `secret` and `config`: manage key-value data for containers. A value is printed only when requested by
//! name and key.

mod values;

use super::delete::{self, DeleteOptions};
use super::{dry_suffix, get, request_id, style};
use crate::client::Client;
use crate::error::bail_usage;
use crate::manifest::SecretDocument;
use crate::object::{self, ObjectSelection};
use crate::output::{Format, Printer, enum_name};
use anyhow::Context as _;
use dray_model::secret::{SecretId, SecretKind, SecretRef};
use dray_proto::v1::secrets_client::SecretsClient;
use dray_proto::v1::{self as wire, PutMode, PutSecretRequest, PutSecretResponse};
use std::process::ExitCode;

const USAGE_HELP: &str = "\
Containers consume the values as environment variables or files (see docs/secrets.md):
  env:   [{ name: PASSWORD, secret: shop/password }]
  files: [{ path: /etc/shop.toml, config: shop/shop.toml }]";
const CREATE_EXAMPLES: &str = "\
Examples:
  # Create a secret from a prompt or a pipe
  clusterctl secret create shop --from-stdin password

  # Create a secret from files
  clusterctl secret create tls --from-file key.pem --from-file cert=fullchain.pem

  # Create a config with one key for each file in a directory
  clusterctl config create site --from-file conf.d/

  # Create a config from a literal value
  clusterctl config create shop --from-literal mode=fast";
const SET_EXAMPLES: &str = "\
Examples:
  # Update one key
  clusterctl secret set shop --from-stdin password

  # Preview replacing all keys
  clusterctl config set site --from-file conf.d/ --replace --dry-run

Workloads that use a changed value get a rolling update; watch it with `clusterctl rollout status`.";
const SHOW_EXAMPLES: &str = "\
Examples:
  clusterctl secret show shop/password
  clusterctl config show site/default.conf > default.conf";

/// Arguments shared by `secret` and `config`.
#[derive(Debug, clap::Args)]
#[command(after_help = USAGE_HELP)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Create a secret or config from files, literal values or stdin
    #[command(after_help = CREATE_EXAMPLES)]
    Create(PutArgs),
    /// Add or update keys in a secret or config
    #[command(after_help = SET_EXAMPLES)]
    Set {
        #[command(flatten)]
        put: PutArgs,
        /// Remove all other keys, and create the secret or config if it does not exist
        #[arg(long)]
        replace: bool,
    },
    /// List secrets or configs with their keys and consumers, without values
    #[command(
        visible_alias = "ls",
        after_help = "Examples:\n  clusterctl secret ls\n  clusterctl config ls -o json"
    )]
    List {
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// Print the raw value of one key of a secret or config
    #[command(after_help = SHOW_EXAMPLES)]
    Show {
        /// Name of the secret or config, and the key to print
        #[arg(value_name = "NAME/KEY")]
        reference: String,
    },
    /// Delete secrets or configs that no workload uses
    #[command(visible_alias = "rm", after_help = "Examples:\n  clusterctl secret rm shop tls")]
    Delete {
        /// Secrets or configs to delete
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
}

#[derive(Debug, clap::Args)]
struct PutArgs {
    /// Name of the secret or config
    name: String,
    #[command(flatten)]
    values: values::Args,
    /// Validate the request without making changes
    #[arg(long)]
    dry_run: bool,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

/// Runs a `clusterctl secret` or `clusterctl config` subcommand.
pub(crate) async fn run(
    kind: SecretKind,
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let listed = object::ObjectKind::of_secret(kind);
    let (args, mode) = match &args.command {
        Command::Create(put) => (put, PutMode::Create),
        Command::Set { put, replace: true } => (put, PutMode::Replace),
        Command::Set { put, replace: false } => (put, PutMode::Merge),
        Command::List { output } => {
            return get::print_all(client, listed, *output, out).await.map(|()| ExitCode::SUCCESS);
        }
        Command::Show { reference } => return show(SecretRef::new(kind, reference), client, out).await,
        Command::Delete { names } => {
            let target = ObjectSelection { kind: listed, names: names.clone() };
            return Ok(delete::delete_objects(client, &target, DeleteOptions::default(), out).await?.1);
        }
    };
    let secret =
        SecretDocument { id: SecretId { kind, name: args.name.clone() }, entries: args.values.read()? };
    let response =
        put(client, PutSecretRequest { mode: mode.into(), ..request(&secret, args.dry_run) }).await?;
    match response.secret.clone().filter(|_| !args.output.is_human_readable()) {
        Some(stored) => out.objects(&[stored.into()], style(args.output), true)?,
        None => report(&secret.id, &response, args.dry_run, out)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Builds a request that replaces all values of a secret or config.
pub(super) fn request(secret: &SecretDocument, validate_only: bool) -> PutSecretRequest {
    PutSecretRequest {
        kind: wire::SecretKind::from(secret.id.kind).into(),
        name: secret.id.name.clone(),
        entries: secret.entries.iter().map(|(key, value)| (key.clone(), value.clone().into())).collect(),
        request_id: request_id(),
        validate_only,
        ..Default::default()
    }
}

/// Stores a secret or config in the cluster.
pub(super) async fn put(client: &Client, request: PutSecretRequest) -> anyhow::Result<PutSecretResponse> {
    let stored = client.call(async |channel| SecretsClient::new(channel).put(request.clone()).await).await;
    stored.with_context(|| format!("failed to store the values of {}", request.name))
}

/// Prints whether a secret or config changed, and the effects on the workloads that use it.
pub(super) fn report(
    id: &SecretId,
    response: &PutSecretResponse,
    dry_run: bool,
    out: &mut Printer,
) -> std::io::Result<()> {
    out.line(format_args!("{id} {}{}", enum_name::change(response.change()), dry_suffix(dry_run)))?;
    response.effects.iter().try_for_each(|effect| out.line(format_args!("  {effect}")))
}

async fn show(source: SecretRef, client: &Client, out: &mut Printer) -> anyhow::Result<ExitCode> {
    if source.key.is_none() {
        let SecretId { kind, name } = source.id;
        bail_usage!("a key is required: {name}/KEY; run `clusterctl {kind} ls` to list the keys");
    }
    let request = wire::SecretSource::from(source);
    let content =
        client.call(async |channel| SecretsClient::new(channel).reveal(request.clone()).await).await?;
    content.entries.values().try_for_each(|value| out.bytes(value))?;
    Ok(ExitCode::SUCCESS)
}
