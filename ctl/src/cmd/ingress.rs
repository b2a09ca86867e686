//! `ingress`: runs Caddy as the cluster's ingress. Its parts are ordinary objects; the leader
//! writes the routes.

use std::ops::ControlFlow::{Break, Continue};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result, anyhow, bail};
use dray_api::manifest::{self, Definition};
use dray_client::{Client, Selection, request_id};
use dray_model::ingress::{
    CADDYFILE_KEY, NAMESPACE, OPTIONS_CONFIG, OPTIONS_KEY, ROUTES_DIR, ROUTES_SECRET, STATUS_PORT,
    WORKLOAD,
};
use dray_model::namespace::{moved, short};
use dray_proto::v1::workload_service_client::WorkloadServiceClient;
use dray_proto::v1::{self as wire, exec_request, exec_response};
use serde_json::{Value, json};

use crate::apply::request::send;
use crate::output::Printer;
use crate::stream::container::{containers, next, open_streams};
use crate::wait::{WaitFlags, WaitGoal, wait_until_ready, with_timeout};

const OPTIONS_DIR: &str = "/etc/caddy/options";
const INTERNAL_CA: &str = "/data/caddy/pki/authorities/local/root.crt";

const ENABLE_HELP: &str = "\
Examples:
  # Get certificates from Let's Encrypt, on a floating IP if there is a pool, and on the nodes' ports otherwise
  clusterctl ingress enable --email ops@example.com

  # Use one address, and your own ACME server
  clusterctl ingress enable --floating-ip 192.0.2.50 --acme-server https://ca.example.com/acme/directory --acme-ca ca.pem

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

/// The settings of Caddy's container. Those without a flag stay as they are.
struct ContainerSettings {
    image: String,
    http_port: u32,
    https_port: u32,
}

impl ContainerSettings {
    async fn resolve(args: &EnableArgs, client: &Client) -> Result<ContainerSettings> {
        let workload = client.find::<wire::Workload>(WORKLOAD).await?;
        let present = workload.and_then(|workload| workload.spec?.template?.containers.pop());
        let published =
            |port: u32| present.as_ref()?.ports.iter().find(|one| one.port == port)?.publish;

        Ok(ContainerSettings {
            http_port: args.http_port.map(u32::from).or(published(80)).unwrap_or(80),
            https_port: args.https_port.map(u32::from).or(published(443)).unwrap_or(443),
            image: args
                .image
                .clone()
                .or(present.map(|container| container.image))
                .unwrap_or("caddy:2".into()),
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

async fn enable(args: &EnableArgs, client: &Client, out: &mut Printer) -> Result<()> {
    let settings = ContainerSettings::resolve(args, client).await?;
    let documents = documents(args, &settings, client).await?;
    if args.print {
        return documents.iter().try_for_each(|document| {
            out.line("---").map_err(Into::into).and_then(|()| out.yaml(document))
        });
    }

    let definitions: Vec<_> = documents.iter().map(definition).collect::<Result<_>>()?;
    send(client, definitions, wire::ApplyRequest::default(), out).await?;
    if args.wait.is_enabled() {
        wait_until_ready(client, vec![WaitGoal::after_apply(&client.get(WORKLOAD).await?)], out)
            .await?;
    }

    let floating_ip = client
        .find::<wire::Task>(&task())
        .await?
        .map(|task| task.floating_ip)
        .filter(|ip| !ip.is_empty());

    match floating_ip {
        Some(address) => out.line(format_args!(
            "ingress enabled on {address}; point your hosts' DNS records at it"
        ))?,
        None if args.wait.is_enabled() => out.line(format_args!(
            "ingress enabled on ports {} and {} of every node",
            settings.http_port, settings.https_port
        ))?,
        None => out.line("ingress enabled")?,
    }

    Ok(())
}

/// Returns the ingress's manifests, without those that exist and that others write to.
async fn documents(
    args: &EnableArgs,
    settings: &ContainerSettings,
    client: &Client,
) -> Result<Vec<Value>> {
    let document = |kind, name: &str, (field, content): (&str, Value)| json!({ "apiVersion": "dray/v1", "kind": kind, "metadata": { "name": name }, field: content });
    let mut documents = Vec::new();
    if client.find::<wire::Namespace>(NAMESPACE).await?.is_none() {
        documents.push(document("Namespace", NAMESPACE, ("spec", json!({}))));
    }

    if client.find::<wire::Secret>(ROUTES_SECRET).await?.is_none() {
        let first = format!(
            "{{\n\tadmin off\n}}\n:{STATUS_PORT} {{\n\trespond /healthz 200\n\trespond 404\n}}\n"
        );
        documents.push(document(
            "Secret",
            ROUTES_SECRET,
            ("data", json!({ CADDYFILE_KEY: first })),
        ));
    }

    let floating_ip = match args.floating_ip.clone() {
        Some(chosen) => Some(chosen).filter(|chosen| chosen != "none"),
        None => default_floating_ip(client).await?,
    };
    let has_options = args.email.is_some()
        || args.acme_server.is_some()
        || args.acme_ca.is_some()
        || !args.options.is_empty();
    if has_options || client.find::<wire::Config>(OPTIONS_CONFIG).await?.is_none() {
        documents.push(document("Config", OPTIONS_CONFIG, ("data", options(args)?)));
    }

    documents.push(document("Workload", WORKLOAD, ("spec", spec(settings, floating_ip))));
    Ok(documents)
}

/// An ingress that exists keeps its address, because DNS points at it.
async fn default_floating_ip(client: &Client) -> Result<Option<String>> {
    if let Some(spec) =
        client.find::<wire::Workload>(WORKLOAD).await?.and_then(|workload| workload.spec)
    {
        return Ok(Some(spec.floating_ip).filter(|ip| !ip.is_empty()));
    }

    let pools = client.list::<wire::IpPool>(&Selection::default()).await?;
    let is_allowed = |spec: wire::IpPoolSpec| {
        spec.namespaces.is_empty() || spec.namespaces.contains(&NAMESPACE.into())
    };
    Ok(pools.into_iter().filter_map(|pool| pool.spec).any(is_allowed).then(|| "auto".into()))
}

fn options(args: &EnableArgs) -> Result<Value> {
    let mut data = json!({});
    let mut lines = Vec::new();
    lines.extend(args.email.iter().map(|email| format!("email {email}")));
    lines.extend(args.acme_server.iter().map(|url| format!("acme_ca {url}")));

    if let Some(path) = &args.acme_ca {
        data["acme-ca.pem"] = std::fs::read_to_string(path)
            .with_context(|| format!("failed to read {}", path.display()))?
            .into();
        lines.push(format!("acme_ca_root {OPTIONS_DIR}/acme-ca.pem"));
    }

    data[OPTIONS_KEY] = ([lines, args.options.clone()].concat().join("\n") + "\n").into();
    Ok(data)
}

fn spec(settings: &ContainerSettings, floating_ip: Option<String>) -> Value {
    let port = |port: u16, publish: u32| json!({ "port": port, "publish": floating_ip.is_none().then_some(publish) });
    let container = json!({
        "image": settings.image,
        "command": ["caddy", "run", "--watch", "--config", format!("{ROUTES_DIR}/{CADDYFILE_KEY}")],
        "env": [
            { "name": "XDG_DATA_HOME", "value": "/data" },
            { "name": "XDG_CONFIG_HOME", "value": "/tmp" },
        ],
        "ports": [port(80, settings.http_port), port(443, settings.https_port)],
        "resources": { "requests": { "cpu": "100m", "memory": "64Mi" } },
        "files": [
            { "path": ROUTES_DIR, "secret": short(ROUTES_SECRET), "onChange": "update" },
            { "path": OPTIONS_DIR, "config": short(OPTIONS_CONFIG), "onChange": "update" },
        ],
        "tmpfs": [{ "mountPath": "/tmp", "size": "16Mi" }],
        // Old certificates are better than no ingress, so the replica may be of any age.
        "volumes": [{
            "name": "data",
            "mountPath": "/data",
            "size": "256Mi",
            "replicas": 2,
            "replicationInterval": "10s",
            "maxLag": "365days",
        }],
        "healthcheck": {
            "http": { "port": STATUS_PORT, "path": "/healthz" },
            "interval": "5s",
            "timeout": "5s",
            "failureThreshold": 6,
        },
    });

    json!({
        "floatingIP": floating_ip,
        "priority": i32::MAX,
        "onNodeLoss": "restart",
        "lease": "0s",
        "update": { "minReady": "2s" },
        "migration": { "timeout": "1m", "onTimeout": "force" },
        "template": { "containers": [container] },
    })
}

fn definition(document: &Value) -> Result<Definition> {
    let parsed = manifest::parse(&document.to_string()).pop().context("the manifest is empty")?;
    Ok(parsed.map_err(|problems| anyhow!("invalid settings: {problems:?}"))?.definition)
}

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

    let is_gone = |workload: Option<&wire::Workload>| workload.map_or(Break(()), |_| Continue(()));
    let gone = async |_: &mut Printer| Ok(client.wait(WORKLOAD, is_gone).await?);
    with_timeout(client, "waiting for the ingress to stop", out, gone).await?;
    Ok(out
        .line(format_args!("ingress disabled; its certificates stay in volume {}/data", task()))?)
}

async fn print_ca(client: &Client, out: &mut Printer) -> Result<()> {
    let start = wire::ExecStart {
        task: task(),
        command: vec!["cat".into(), INTERNAL_CA.into()],
        ..Default::default()
    };
    let first = wire::ExecRequest { message: Some(exec_request::Message::Start(start)) };
    let call = async |channel, requests| containers(channel).exec(requests).await;
    let (_requests, mut responses) = open_streams(client, first, call).await.context(
        "failed to reach the ingress; try again, or see `clusterctl ingress enable` if it is off",
    )?;

    loop {
        match next(&mut responses)
            .await?
            .context("the ingress has closed the connection; try again")?
            .message
        {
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

fn task() -> String {
    moved(&format!("{}-0", short(WORKLOAD)), NAMESPACE)
}
