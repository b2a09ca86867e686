//! `secret` and `config`: manage key-value data for containers. A value is printed only when
//! requested by name and key.

mod values;

use std::process::ExitCode;

use anyhow::Context as _;
use dray_api::Object as _;
use dray_client::{CallError, Channel, Client, request_id};
use dray_model::namespace::explicit;
use dray_model::secret::{SecretEntries, SecretId, SecretKind, SecretRef};
use dray_proto::v1::config_service_client::ConfigServiceClient;
use dray_proto::v1::secret_service_client::SecretServiceClient;
use dray_proto::v1::{self as wire, PutMode};
use tonic::{Response, Status};

use super::{ScopeFlag, style};
use crate::deletion::{self, DeleteOptions};
use crate::error::bail_usage;
use crate::listing;
use crate::object::{self, ObjectSelection};
use crate::output::{Format, Printer};
use crate::render::secret::Stored;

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

  # Create a secret with one key for each variable in a file
  clusterctl secret create shop --from-env-file .env

  # Create a config from a literal value
  clusterctl config create shop --from-literal mode=fast";
const SET_EXAMPLES: &str = "\
Examples:
  # Update one key
  clusterctl secret set shop --from-stdin password

  # Preview replacing all keys
  clusterctl config set site --from-file conf.d/ --replace --dry-run

Workloads that use a changed value get a rolling update; watch it with
`clusterctl rollout status`.";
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
        #[command(flatten)]
        scope: ScopeFlag,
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
        #[arg(required = true, value_name = "SECRET|CONFIG")]
        names: Vec<String>,
    },
}

#[derive(Debug, clap::Args)]
struct PutArgs {
    /// Name of the secret or config
    #[arg(value_name = "SECRET|CONFIG")]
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
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let object_kind = object::ObjectKind::of_secret(kind);

    match &args.command {
        Command::Create(put) => store(kind, put, PutMode::Create, client, out).await,
        Command::Set { put, replace } => {
            let mode = if *replace { PutMode::Replace } else { PutMode::Merge };
            store(kind, put, mode, client, out).await
        }
        Command::List { output, scope } => {
            listing::print_all(client, object_kind, scope.or(namespace), *output, out).await?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Show { reference } => {
            print_value(SecretRef::new(kind, reference), client, out).await
        }
        Command::Delete { names } => {
            let objects = ObjectSelection { kind: object_kind, names: names.clone() };
            let outcome =
                deletion::delete_objects(client, &objects, DeleteOptions::default(), out).await?;
            Ok(outcome.exit_code)
        }
    }
}

/// Runs `create` or `set`: stores the values that the flags name, and prints the result.
async fn store(
    kind: SecretKind,
    args: &PutArgs,
    mode: PutMode,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let entries = args.values.read()?;
    let stored = request_put(client, kind, args, entries, mode).await;
    let stored = stored.with_context(|| format!("failed to store the values of {}", args.name))?;

    if args.output.is_human_readable() {
        stored.report(args.dry_run, out)?;
    } else {
        out.objects(&[stored.object], style(args.output))?;
    }

    Ok(ExitCode::SUCCESS)
}

/// Sends the entries of a secret or a config, each kind to its own service.
async fn request_put(
    client: &Client,
    kind: SecretKind,
    args: &PutArgs,
    entries: SecretEntries,
    mode: PutMode,
) -> Result<Stored, CallError> {
    let binary_data = entries.into_iter().map(|(key, value)| (key, value.into())).collect();
    let mode = mode.into();
    let request_id = request_id();
    let validate_only = args.dry_run;
    match kind {
        SecretKind::Secret | SecretKind::Registry => {
            let secret = Some(wire::Secret { binary_data, ..wire::Secret::named(&args.name) });
            let request = wire::PutSecretRequest { secret, mode, request_id, validate_only };
            let put =
                async |channel| SecretServiceClient::new(channel).put_secret(request.clone()).await;
            client.call(put).await.map(Stored::from)
        }
        SecretKind::Config => {
            let config = Some(wire::Config { binary_data, ..wire::Config::named(&args.name) });
            let request = wire::PutConfigRequest { config, mode, request_id, validate_only };
            let put =
                async |channel| ConfigServiceClient::new(channel).put_config(request.clone()).await;
            client.call(put).await.map(Stored::from)
        }
    }
}

/// Prints the raw value of one key of a secret or config.
async fn print_value(
    source: SecretRef,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let SecretId { kind, name } = source.id;
    let Some(key) = source.key.filter(|key| !key.is_empty()) else {
        let name = explicit(&name);
        bail_usage!(
            "a key is required: {name}/KEY; run `clusterctl describe {kind} {name}` to list the \
             keys"
        );
    };

    let revealed = client.call(|channel| reveal(channel, kind, name.clone(), key.clone())).await?;

    // The response is a map, which has only the requested key.
    for value in revealed.values.values() {
        out.bytes(value)?;
    }

    Ok(ExitCode::SUCCESS)
}

async fn reveal(
    channel: Channel,
    kind: SecretKind,
    name: String,
    key: String,
) -> Result<Response<wire::SecretValues>, Status> {
    match kind {
        SecretKind::Secret | SecretKind::Registry => {
            let request = wire::RevealSecretRequest { name, key };
            SecretServiceClient::new(channel).reveal_secret(request).await
        }
        SecretKind::Config => {
            let request = wire::RevealConfigRequest { name, key };
            ConfigServiceClient::new(channel).reveal_config(request).await
        }
    }
}
