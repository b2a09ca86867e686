//! `cluster init`: creates a cluster on this machine, or runs itself on another one over ssh and
//! saves a context.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use dray_client::Client;
use dray_model::installed::SCHEDULER_SOCKET;
use dray_model::object::user::FIRST_ADMIN;
use dray_pki::authority::ClusterKey;
use dray_proto::time;
use dray_proto::v1::cluster_service_client::ClusterServiceClient;
use dray_proto::v1::user_service_client::UserServiceClient;
use dray_proto::v1::{BootstrapClusterRequest, CreateTokenRequest, JoinTokenKind};

use super::key;
use crate::cluster_status;
use crate::connection::Connection;
use crate::context::{ClientConfig, ClusterContext};
use crate::joining::{LabelFlags, wait_until_ready, with_temporary_token};
use crate::machine::settings::Settings;
use crate::machine::setup::Setup;
use crate::machine::{InstallFlags, Machine, SshFlags};
use crate::output::Printer;
use crate::output::progress::step;
use crate::token::context_of;
use crate::wait::run_repeatable_steps;

const FIRST_SCHEDULER_CONFIG: &str = "id = 1\ncluster_cidr = '10.88.0.0/16'";
/// Longer than other tokens' default, because a new cluster's administrator may have no other.
const ADMIN_TOKEN_LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);
const DEFAULT_CONTEXT: &str = "dray";
/// Timeout for finding out whether this machine reaches the new scheduler at an address. Allows for
/// lost SYNs and a first election, but each unreachable address takes this long.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

const EXAMPLES: &str = "\
Examples:
  # Create a cluster of three machines
  clusterctl cluster init root@192.0.2.1 --packages target/dist
  clusterctl node add root@192.0.2.2 --packages target/dist
  clusterctl node add root@192.0.2.3 --packages target/dist

  # Choose the context's name and the tasks' addresses
  clusterctl cluster init root@192.0.2.1 --context prod \\
    --scheduler-setting cluster_cidr=10.64.0.0/16

  # Create a cluster on this machine
  sudo clusterctl cluster init

WireGuard encrypts the tasks' traffic between machines, unless you pass
`--node-setting encryption=none`.

Repeating the command does no harm. Over ssh, it also renews the context's token, which lasts a
year.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The first machine, as ssh names it (default: this one)
    #[arg(value_name = "[USER@]HOST")]
    machine: Option<String>,
    /// Only start an empty scheduler with this cluster key, for `clusterctl cluster restore`
    #[arg(long, value_name = "FILE", conflicts_with_all = ["machine", "print_context"])]
    for_restore: Option<PathBuf>,
    /// Print a context for the user `admin`, for `clusterctl context import`
    #[arg(long, conflicts_with = "machine")]
    print_context: bool,
    #[command(flatten)]
    labels: LabelFlags,
    #[command(flatten)]
    settings: Settings,
    #[command(flatten)]
    install: InstallFlags,
    #[command(flatten)]
    ssh: SshFlags,
}

pub(super) async fn run(args: &Args, context: Option<&str>, out: &mut Printer) -> Result<ExitCode> {
    run_repeatable_steps(async |out: &mut Printer| create(args, context, out).await, out).await
}

async fn create(args: &Args, context: Option<&str>, out: &mut Printer) -> Result<()> {
    let machine = Machine::open(args.machine.as_deref(), &args.ssh).await?;
    if machine.scheduler.is_none() && args.for_restore.is_none() {
        machine.check_in_no_cluster_except(None)?;
        check_not_listed(&machine).await?;
    }

    machine.install_and_check(&args.install, out).await?;
    match &args.machine {
        Some(destination) => over_ssh(args, &machine, destination, context, out).await,
        None => on_this_machine(args, &machine, out).await,
    }
}

/// Refuses a machine that was reinstalled while its cluster goes on.
async fn check_not_listed(machine: &Machine) -> Result<()> {
    let is_here =
        |server: &String| server.rsplit_once(':').is_some_and(|(ip, _)| machine.has_address(ip));
    for (name, context) in
        ClientConfig::load()?.contexts.iter().filter(|(_, one)| one.servers.iter().any(is_here))
    {
        ensure!(
            probe(context, context.servers.clone()).await.is_err(),
            "{machine} was a scheduler of the cluster of context/{name}, which still runs; add it \
             again with `clusterctl node add --name NAME`, or delete that context"
        );
    }

    Ok(())
}

/// Starts the first scheduler on this machine, creates the cluster, and joins the machine as its
/// first node. With `--for-restore`, only starts an empty scheduler.
async fn on_this_machine(args: &Args, machine: &Machine, out: &mut Printer) -> Result<()> {
    let setup = Setup::for_init(machine, &args.settings)?;
    if let Some(key_file) = &args.for_restore {
        return start_empty_scheduler(machine, &setup, key_file, out).await;
    }

    setup.check_node_config().await?;

    // If the command is repeated, the existing scheduler keeps its settings and its cluster key.
    let doing = "starting the scheduler".to_owned();
    if machine.scheduler.is_some() {
        step(out, doing, setup.start_existing_scheduler()).await?;
    } else {
        let config = FIRST_SCHEDULER_CONFIG.parse()?;
        let cluster_key = ClusterKey::generate()?;
        step(out, doing, setup.start_scheduler(config, &cluster_key)).await?;
    }

    let client = &Client::with_sockets(&[SCHEDULER_SOCKET.into()])?;
    let cluster_id = bootstrap(machine, client).await?;
    // If the command is repeated, the machine may already be a node, but only of this cluster.
    machine.check_in_no_cluster_except(Some(&cluster_id))?;

    join_as_first_node(&setup, &args.labels, client, out).await?;

    // `over_ssh` passes this flag and parses the output, so nothing else is printed.
    if args.print_context {
        return out.yaml(&admin_context(client).await?);
    }

    out.line(format_args!(
        "cluster {cluster_id} is ready; add machines with `clusterctl node add root@HOST`"
    ))?;
    out.note("A restore needs the cluster key. Save `clusterctl cluster key` on another machine");

    Ok(())
}

/// Starts a scheduler with the cluster key in `key_file`, and creates no cluster on it.
async fn start_empty_scheduler(
    machine: &Machine,
    setup: &Setup<'_>,
    key_file: &Path,
    out: &mut Printer,
) -> Result<()> {
    let advice = "if its data is lost, run `clusterctl leave --only scheduler --yes` first";
    ensure!(machine.scheduler.is_none(), "this machine has a scheduler; {advice}");

    let config = FIRST_SCHEDULER_CONFIG.parse()?;
    let cluster_key = ClusterKey::load(key_file)?;
    let address = setup.start_scheduler(config, &cluster_key).await?;
    Ok(out.line(format_args!(
        "the scheduler at {address} is ready for `clusterctl cluster restore FILE`"
    ))?)
}

/// Joins this machine like any other node, with a token, and waits until it is ready.
async fn join_as_first_node(
    setup: &Setup<'_>,
    labels: &LabelFlags,
    client: &Client,
    out: &mut Printer,
) -> Result<()> {
    let name = setup.name.as_str();
    let token_request = labels.token_request(JoinTokenKind::Node, Some(name));
    let join = async |token: String| setup.join(&token.parse()?).await.map(drop);
    step(out, "starting the node".into(), with_temporary_token(client, token_request, join))
        .await?;

    step(out, format!("waiting for node/{name}"), wait_until_ready(name, client)).await?;
    Ok(())
}

/// Returns the cluster's ID. An empty scheduler on a machine that has joined a cluster has lost its
/// data.
async fn bootstrap(machine: &Machine, client: &Client) -> Result<String> {
    let is_new = machine.cluster.is_none() && machine.scheduler_id().is_none_or(|id| id == 1);
    let request = BootstrapClusterRequest { force: false, validate_only: !is_new };
    let done = client
        .call(async |channel| ClusterServiceClient::new(channel).bootstrap_cluster(request).await)
        .await?;
    ensure!(
        is_new || !done.created,
        "this machine belongs to a cluster, but its scheduler has no data; see docs/recovery.md"
    );
    Ok(done.cluster_id)
}

async fn admin_context(client: &Client) -> Result<ClientConfig> {
    let request = CreateTokenRequest {
        renewable: false,
        name: FIRST_ADMIN.into(),
        lifetime: time::duration(ADMIN_TOKEN_LIFETIME),
        description: "cluster init".into(),
        validate_only: false,
    };
    let created = client
        .call(async |channel| UserServiceClient::new(channel).create_token(request.clone()).await)
        .await?;
    context_of(FIRST_ADMIN, created, client, &[]).await
}

/// Runs `cluster init` on another machine, and saves the admin context that it prints, named after
/// `context_name`. Also saves a copy of the cluster key on this machine.
///
/// `destination` is the ssh address of `machine`. Its host name is the fallback for reaching a
/// scheduler behind NAT.
async fn over_ssh(
    args: &Args,
    machine: &Machine,
    destination: &str,
    context_name: Option<&str>,
    out: &mut Printer,
) -> Result<()> {
    let arguments = remote_init_arguments(args, machine);
    let no_input = "";
    let creating = machine.clusterctl(&arguments, no_input);
    let output = step(out, format!("creating the cluster on {machine}"), creating).await?;
    let mut context = parse_printed_context(&output)?;

    // The context is saved even if the scheduler is unreachable, so that its token isn't lost. Such
    // a context never replaces an existing one, but gets another name.
    let connected = connect_to_new_cluster(&mut context, destination).await;
    let is_reachable = connected.is_ok();
    let name = save_context(context, context_name, is_reachable)?;

    let client = connected.with_context(|| {
        format!(
            "the cluster is ready, and context/{name} was saved, but this machine can't reach the \
             scheduler's port"
        )
    })?;
    let cluster_id = cluster_status::status(&client).await?.cluster_id;
    out.line(format_args!("cluster {cluster_id} is ready; switched to context/{name}"))?;

    key::save_key_locally(&cluster_id, &client, out).await
}

/// Returns the arguments with which `clusterctl` creates the cluster on the remote machine.
fn remote_init_arguments(args: &Args, machine: &Machine) -> Vec<String> {
    // A new scheduler defaults to the address at which ssh has reached its machine.
    let mut settings = args.settings.clone();
    if settings.address.is_none() && machine.scheduler.is_none() {
        settings.address = machine.ssh_address;
    }

    // `--skip-checks` is safe, because the caller has already checked the machine.
    let mut command =
        ["cluster", "init", "--print-context", "--skip-checks"].map(String::from).to_vec();
    command.extend(args.labels.labels.iter().map(|(key, value)| format!("--label={key}={value}")));
    command.extend(settings.to_flags());
    command
}

/// Parses the output of `cluster init --print-context` on a remote machine.
fn parse_printed_context(output: &str) -> Result<ClusterContext> {
    let printed = ClientConfig::parse(output).ok().and_then(|file| file.get(file.current()).ok());

    // A context can also name files on this machine, which the remote one must not get to choose.
    let ClusterContext { servers, token, ca, .. } =
        printed.context("the machine has printed no context")?;
    Ok(ClusterContext { servers, token, ca, ..Default::default() })
}

/// Returns a client for the context. If the scheduler is behind NAT, makes the context use the host
/// name of ssh.
async fn connect_to_new_cluster(context: &mut ClusterContext, destination: &str) -> Result<Client> {
    let error = match probe(context, context.servers.clone()).await {
        Ok(client) => return Ok(client),
        Err(error) => error,
    };

    let host = destination
        .trim_start_matches("ssh://")
        .rsplit('@')
        .next()
        .and_then(|host| host.split(':').next());

    let port = context.servers.first().and_then(|server| server.rsplit(':').next());
    let servers = vec![format!("{}:{}", host.unwrap_or_default(), port.unwrap_or_default())];
    let client = probe(context, servers.clone()).await.map_err(|_| error)?;
    context.servers = servers;

    Ok(client)
}

/// Returns a client for `server` if that accepts the context's credentials.
async fn probe(context: &ClusterContext, server: Vec<String>) -> Result<Client> {
    let ClusterContext { token, ca: saved_ca, cert_dir, .. } = context.clone();
    let connection = Connection {
        server,
        token,
        saved_ca,
        cert_dir,
        timeout: Some(PROBE_TIMEOUT),
        ..Default::default()
    };
    let client = connection.client()?;
    cluster_status::status(&client).await?;

    Ok(client)
}

/// Saves a context as the current one, and returns its name. Only one that works replaces another.
fn save_context(new: ClusterContext, name: Option<&str>, works: bool) -> Result<String> {
    let mut config = ClientConfig::load()?;
    let stem = name.unwrap_or(DEFAULT_CONTEXT);
    let mut name = stem.to_owned();
    for number in 2.. {
        let is_taken = config.get(&name).is_ok_and(|old| !(works && old.is_renewed_by(&new)));
        if !is_taken {
            break;
        }
        name = format!("{stem}-{number}");
    }

    let namespace = config.contexts.get(&name).and_then(|old| old.namespace.clone());
    config.contexts.insert(name.clone(), ClusterContext { namespace, ..new });
    config.current_context = Some(name.clone());
    config.save()?;

    Ok(name)
}
