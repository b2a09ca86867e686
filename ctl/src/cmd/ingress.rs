//! `ingress`: enables and disables the cluster's ingress, and prints its CA.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail};
use dray_api::manifest::Definition;
use dray_api::wait::DELETED;
use dray_client::{CallError, Client, request_id};
use dray_model::ingress::{NAMESPACE, OPTIONS_ACCEPTED, WORKLOAD};
use dray_model::namespace::{moved, short};
use dray_proto::v1::apply_response::Message;
use dray_proto::v1::apply_result::Result as Applied;
use dray_proto::v1::ingress_service_client::IngressServiceClient;
use dray_proto::v1::workload_service_client::WorkloadServiceClient;
use dray_proto::v1::{self as wire, exec_request, exec_response};
use tonic::Code;

use crate::apply::request::{self, Responses};
use crate::output::{Printer, message_yaml};
use crate::stream::container::{container_client, next, open_streams};
use crate::wait::{WaitFlags, WaitGoal, wait_until_ready, with_timeout};

const INTERNAL_CA_PATH: &str = "/data/caddy/pki/authorities/local/root.crt";

const ENABLE_HELP: &str = "\
Examples:
  # Get certificates from Let's Encrypt, on a floating IP if there is a pool, and on the nodes' \
    ports otherwise
  clusterctl ingress enable --email ops@example.com

  # Use one address, and your own ACME server
  clusterctl ingress enable --floating-ip 192.0.2.50 \
    --acme-server https://ca.example.com/acme/directory --acme-ca ca.pem

  # Print the manifests, to edit them or keep them in version control
  clusterctl ingress enable --print

Run the command again to change a setting. --email, --acme-server, --acme-ca and --option are
kept if you give none of them, and otherwise replaced together. Workloads get routes with
`ingress:` in their manifests (docs/ingress.md).";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Start the ingress, or change its settings
    #[command(after_help = ENABLE_HELP)]
    Enable(Box<EnableArgs>),
    /// Stop the ingress. Its certificates and the workloads' routes stay
    #[command(after_help = "Examples:\n  # Stop serving all hosts\n  clusterctl ingress disable")]
    Disable,
    /// Print the root certificate of the ingress's internal CA
    #[command(after_help = "Examples:\n  # Trust the CA for one request\n  \
        clusterctl ingress ca >ca.pem && curl --cacert ca.pem https://shop.localhost")]
    Ca,
}

#[derive(Debug, clap::Args)]
struct EnableArgs {
    /// Address that the ACME CA can write to about your certificates
    #[arg(long, value_name = "ADDRESS")]
    email: Option<String>,
    /// Floating IP: an address, a pool, `auto`, or `none` for published ports (default: auto if
    /// there is a pool)
    #[arg(long, value_name = "ADDRESS")]
    floating_ip: Option<String>,
    /// Node port for HTTP, without a floating IP (default: 80)
    #[arg(long, value_name = "PORT")]
    http_port: Option<u16>,
    /// Node port for HTTPS, without a floating IP (default: 443)
    #[arg(long, value_name = "PORT")]
    https_port: Option<u16>,
    /// Directory URL of the ACME CA (default: Let's Encrypt)
    #[arg(long, value_name = "URL")]
    acme_server: Option<String>,
    /// PEM file with the root certificate that the ACME server's own certificate chains to
    #[arg(long, value_name = "FILE")]
    acme_ca: Option<PathBuf>,
    /// One of Caddy's global options, such as 'acme_eab { ... }' (repeatable)
    #[arg(long = "option", value_name = "TEXT")]
    options: Vec<String>,
    /// Image with Caddy 2.7 or newer, and a shell (default: caddy:2)
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// Print the manifests instead of applying them. Objects that would be kept as they are don't
    /// appear
    #[arg(long)]
    print: bool,
    #[command(flatten)]
    wait: WaitFlags,
}

impl EnableArgs {
    fn request(&self) -> Result<wire::EnableIngressRequest> {
        let acme_ca = match &self.acme_ca {
            Some(path) => dray_host::text::read(path)
                .with_context(|| format!("failed to read {}", path.display()))?,
            None => String::new(),
        };

        Ok(wire::EnableIngressRequest {
            floating_ip: self.floating_ip.clone().unwrap_or_default(),
            http_port: self.http_port.unwrap_or_default().into(),
            https_port: self.https_port.unwrap_or_default().into(),
            image: self.image.clone().unwrap_or_default(),
            email: self.email.clone().unwrap_or_default(),
            acme_server: self.acme_server.clone().unwrap_or_default(),
            acme_ca,
            options: self.options.clone(),
            validate_only: self.print,
        })
    }
}

/// Runs a `clusterctl ingress` subcommand.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Printer) -> Result<ExitCode> {
    match &args.command {
        Command::Enable(args) => enable(args, client, out).await?,
        Command::Disable => disable(client, out).await?,
        Command::Ca => print_ca(client, out).await?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Has the cluster create or update the ingress, and prints where it is reachable. With `--print`,
/// only prints its manifests.
async fn enable(args: &EnableArgs, client: &Client, out: &mut Printer) -> Result<()> {
    let settings = args.request()?;
    let start =
        async |channel| IngressServiceClient::new(channel).enable_ingress(settings.clone()).await;
    if args.print {
        return request::call_and_follow(client, start, out, print_documents).await;
    }

    let follow =
        async |responses: Responses, out: &mut Printer| responses.results(client, out).await;
    let mut results = request::call_and_follow(client, start, out, follow).await?;

    // The ingress's workload is applied last, after its namespace, secret and config.
    let Some(Applied::Workload(wire::PutWorkloadResponse { workload: Some(workload), .. })) =
        results.pop()
    else {
        bail!("the scheduler's response has no workload");
    };

    if args.wait.is_enabled() {
        wait_until_ready(client, vec![WaitGoal::after_apply(&workload)], out).await?;

        let accepted = async |_: &mut Printer| {
            Ok(client.wait::<wire::Workload>(WORKLOAD, OPTIONS_ACCEPTED).await?)
        };
        with_timeout(client, "waiting for the ingress to validate its options", out, accepted)
            .await?;
    }

    let task = client.find::<wire::Task>(&ingress_task_name()).await?;
    let floating_ip = task.map(|task| task.floating_ip).filter(|ip| !ip.is_empty());
    match floating_ip {
        Some(address) => out.line(format_args!(
            "ingress enabled on {address}; point your hosts' DNS records at it"
        ))?,
        None if args.wait.is_enabled() => out.line(format_args!(
            "ingress enabled on ports {} of every node",
            published_ports(&workload).join(" and ")
        ))?,
        // Without the wait, the task may just not have its floating IP yet, so no ports are named.
        None => out.line("ingress enabled")?,
    }

    Ok(())
}

async fn print_documents(mut responses: Responses, out: &mut Printer) -> Result<()> {
    while let Some(message) = responses.next(out).await? {
        let Message::Document(wire::Document { object: Some(object) }) = message else { continue };
        let yaml = match &object {
            Definition::Namespace(namespace) => message_yaml(namespace)?,
            Definition::Secret(secret) => message_yaml(secret)?,
            Definition::Config(config) => message_yaml(config)?,
            Definition::Workload(workload) => message_yaml(workload)?,
            _ => bail!("the ingress has an unknown kind of object; upgrade clusterctl"),
        };

        out.line("---")?;
        out.bytes(yaml.as_bytes())?;
    }

    Ok(())
}

fn published_ports(workload: &wire::Workload) -> Vec<String> {
    let templates = workload.spec.iter().filter_map(|spec| spec.template.as_ref());
    let ports = templates.flat_map(|template| &template.containers).flat_map(|one| &one.ports);
    ports.filter_map(|port| port.publish).map(|port| port.to_string()).collect()
}

/// Deletes the ingress's workload if it exists, and waits until it is gone. Its volume is kept.
async fn disable(client: &Client, out: &mut Printer) -> Result<()> {
    if client.find::<wire::Workload>(WORKLOAD).await?.is_some() {
        let request = wire::DeleteWorkloadRequest {
            name: WORKLOAD.into(),
            request_id: request_id(),
            ..Default::default()
        };

        client
            .call(async |channel| {
                WorkloadServiceClient::new(channel).delete_workload(request.clone()).await
            })
            .await?;
    }

    let gone = async |_: &mut Printer| Ok(client.wait::<wire::Workload>(WORKLOAD, DELETED).await?);
    with_timeout(client, "waiting for the ingress to stop", out, gone).await?;

    let task = ingress_task_name();
    Ok(out.line(format_args!("ingress disabled; its certificates stay in volume {task}/data"))?)
}

/// Prints the root certificate of the ingress's internal CA, by running `cat` in its container.
async fn print_ca(client: &Client, out: &mut Printer) -> Result<()> {
    let start = wire::ExecStart {
        task: ingress_task_name(),
        command: vec!["cat".into(), INTERNAL_CA_PATH.into()],
        ..Default::default()
    };
    let first = wire::ExecRequest { message: Some(exec_request::Message::Start(start)) };
    let call = async |channel, requests| container_client(channel).exec(requests).await;
    let (_requests, mut responses) =
        open_streams(client, first, call).await.map_err(explain_ca_failure)?;

    loop {
        let response = next(&mut responses).await?;
        let response = response.context("the ingress has closed the connection; try again")?;
        match response.message {
            Some(exec_response::Message::Stdout(bytes)) => out.bytes(&bytes)?,
            Some(exec_response::Message::ExitCode(0)) => return Ok(()),
            Some(exec_response::Message::ExitCode(_)) => {
                bail!(
                    "the internal CA doesn't exist yet: it is created for the first `*.localhost` \
                     host or `tls: internal` route"
                )
            }
            Some(exec_response::Message::Stderr(_)) | None => {}
        }
    }
}

/// Adds advice to the error of a command that couldn't be started in the ingress's container.
fn explain_ca_failure(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref().and_then(CallError::code) {
        Some(Code::PermissionDenied) => {
            error.context(format!("reading the ingress's CA needs the role `operator:{NAMESPACE}`"))
        }
        // These are about the schedulers or the login, and have their own advice.
        Some(Code::Unauthenticated) | None => error,
        Some(_) => error.context(
            "failed to reach the ingress; try again, or see `clusterctl ingress enable` if it is \
             off",
        ),
    }
}

fn ingress_task_name() -> String {
    moved(&format!("{}-0", short(WORKLOAD)), NAMESPACE)
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn denial_of_the_ca_names_the_role() {
        for (code, expected) in [
            (Code::PermissionDenied, "needs the role `operator:dray-system`"),
            (Code::Unauthenticated, "ask an admin for a token"),
            (Code::NotFound, "failed to reach the ingress"),
        ] {
            let error = CallError::from(Status::new(code, "refused"));
            let message = explain_ca_failure(error.into()).to_string();
            assert!(message.contains(expected), "{message}");
        }
    }
}
