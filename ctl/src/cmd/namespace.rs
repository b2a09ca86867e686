//! `namespace`: creates namespaces and sets their quotas.

use std::process::ExitCode;
use std::str::FromStr;

use anyhow::ensure;
use dray_api::Object as _;
use dray_client::{Client, request_id};
use dray_model::{CpuMillis, MemoryBytes};
use dray_proto::v1::namespace_service_client::NamespaceServiceClient;
use dray_proto::v1::{Namespace, PutNamespaceRequest};

use crate::connection::parse_namespace;
use crate::error::{bail_usage, is_etag_mismatch};
use crate::output::Printer;
use crate::output::text::dry_suffix;

const EXAMPLES: &str = "\
Examples:
  # Create a namespace with a quota, and deploy into it
  clusterctl namespace create shop --cpu 8 --memory 16Gi
  clusterctl apply -n shop -f redis.yaml

  # Raise one limit and lift another
  clusterctl namespace set shop --memory 32Gi --cpu none

  # Let the namespace's operators publish ports and use a domain, or isolate it
  clusterctl edit namespace shop

  # Show what each namespace requests, and its quota
  clusterctl get namespaces

  # Delete a namespace and everything in it
  clusterctl delete namespace shop

A namespace that has volumes or checkpoints can't be deleted. See docs/namespaces.md.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Create a namespace
    #[command(after_help = EXAMPLES)]
    Create(PutArgs),
    /// Change a namespace's quota. Lowering it stops no task
    #[command(after_help = EXAMPLES)]
    Set(PutArgs),
}

#[derive(Debug, clap::Args)]
struct PutArgs {
    /// Name of the namespace
    #[arg(value_name = "NAMESPACE", value_parser = parse_namespace)]
    name: String,
    /// Limit on the sum of CPU requests, such as 8 or 500m, or `none`
    #[arg(long, value_name = "QUANTITY", value_parser = parse_limit::<CpuMillis>)]
    cpu: Option<String>,
    /// Limit on the sum of memory requests, such as 16Gi, or `none`
    #[arg(long, value_name = "QUANTITY", value_parser = parse_limit::<MemoryBytes>)]
    memory: Option<String>,
    /// Limit on the sum of volume sizes, such as 1Ti, or `none`
    #[arg(long, value_name = "QUANTITY", value_parser = parse_limit::<MemoryBytes>)]
    disk: Option<String>,
    /// Validate the request without making changes
    #[arg(long)]
    dry_run: bool,
}

/// Runs a `clusterctl namespace` subcommand.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::Create(args @ PutArgs { name, .. }) => {
            let namespace = Namespace::named_if_absent(name);
            let created = put_with_quota(args, namespace, "created", client, out).await;
            ensure!(
                !created.as_ref().is_err_and(is_etag_mismatch),
                "namespace/{name} already exists; change its quota with `clusterctl namespace set \
                 {name}`"
            );
            created?;
        }
        Command::Set(PutArgs { cpu: None, memory: None, disk: None, .. }) => {
            bail_usage!("nothing to set; specify --cpu, --memory or --disk");
        }
        // The etag of the fetched namespace guards against a concurrent change.
        Command::Set(args) => {
            let current = client.get(&args.name).await?;
            put_with_quota(args, current, "configured", client, out).await?;
        }
    }

    Ok(ExitCode::SUCCESS)
}

/// Writes `namespace` with the limits that the flags set, and reports it as `outcome`, such as
/// "created".
async fn put_with_quota(
    args: &PutArgs,
    mut namespace: Namespace,
    outcome: &str,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let quota = namespace.spec.get_or_insert_default().quota.get_or_insert_default();
    if let Some(cpu) = &args.cpu {
        quota.cpu.clone_from(cpu);
    }
    if let Some(memory) = &args.memory {
        quota.memory.clone_from(memory);
    }
    if let Some(disk) = &args.disk {
        quota.disk.clone_from(disk);
    }

    let request = PutNamespaceRequest {
        namespace: Some(namespace),
        request_id: request_id(),
        validate_only: args.dry_run,
    };

    client
        .call(async |channel| {
            NamespaceServiceClient::new(channel).put_namespace(request.clone()).await
        })
        .await?;

    Ok(out.line(format_args!("namespace/{} {outcome}{}", args.name, dry_suffix(args.dry_run)))?)
}

/// Validates a quantity. `none` becomes the empty string, which the API takes for unlimited.
fn parse_limit<T: FromStr>(text: &str) -> Result<String, T::Err> {
    if text == "none" { Ok(String::new()) } else { text.parse::<T>().map(|_| text.to_owned()) }
}
