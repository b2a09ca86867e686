//! `local`: runs a complete cluster on this machine, for evaluation, demos and tests.

mod ports;
mod status;

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Subcommand;
use dray_local::{
    Binaries, Cluster, DEFAULT_DIR, Layout, MAX_NODES, MAX_SCHEDULERS, Member, Retain, Role,
    UpOptions,
};
use dray_model::signal::signal_number;
use nix::sys::signal::Signal;

use crate::connection::Connection;
use crate::output::progress::Spinner;
use crate::output::text::count;
use crate::output::{Format, Printer};

/// How long `local up` waits for the cluster without `--timeout`. Generous for a busy machine: it
/// normally takes seconds.
const UP_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// State directory of the local cluster
    #[arg(
        long,
        global = true,
        env = "DRAY_LOCAL_DIR",
        value_name = "DIR",
        default_value = DEFAULT_DIR
    )]
    dir: PathBuf,
    #[command(subcommand)]
    command: Command,
}

const UP_EXAMPLES: &str = "\
Examples:
  # Start a cluster with 3 schedulers and 3 nodes
  clusterctl local up

  # Start a smaller cluster
  clusterctl local up --schedulers 1 --nodes 2

  # Grow an existing cluster to 5 nodes
  clusterctl local up --nodes 5

  # Use small nodes to produce resource contention
  clusterctl local up --node-cpu 0.5 --node-memory 512Mi

  # Label a node and override a scheduler timing setting
  clusterctl local up --label node-1:disk=ssd --timing tick_ms=20

  # Start a second, independent cluster
  clusterctl local up --dir /tmp/second

  # Scale-test the schedulers with 1000 hollow nodes
  clusterctl local up --nodes 1 --hollow 1000

Each scheduler and node runs in its own network namespace; the host's network configuration is not
modified. Tasks can reach whatever the host can, and published ports are also available on
localhost. The context `default` connects to the local cluster. If you use --dir, set DRAY_LOCAL_DIR
to the same directory. Without --timeout, the cluster has one minute to become ready.";
const DOWN_EXAMPLES: &str = "\
Examples:
  # Delete the cluster and all its data
  clusterctl local down

  # Stop the cluster so that `local up` can restart it
  clusterctl local down --keep-data";
const STATUS_EXAMPLES: &str = "\
Examples:
  clusterctl local status
  clusterctl local status -o json";
const KILL_EXAMPLES: &str = "\
Examples:
  # Simulate a scheduler crash
  clusterctl local kill scheduler-2

  # Suspend and resume an agent (its containers keep running)
  clusterctl local kill node-1 --signal STOP
  clusterctl local kill node-1 --signal CONT";
const START_EXAMPLES: &str = "\
Examples:
  clusterctl local start scheduler-2";
const DISCONNECT_EXAMPLES: &str = "\
Examples:
  # Simulate a network partition
  clusterctl local disconnect node-1

  # Reconnect the node
  clusterctl local reconnect node-1";
const EXEC_EXAMPLES: &str = "\
Examples:
  # Show a node's network interfaces
  clusterctl local exec node-1 ip addr

  # Open a shell on the client machine, which is not a node
  clusterctl local exec client bash";

#[derive(Debug, Subcommand)]
enum Command {
    /// Create or restart a local cluster, or add nodes to it
    #[command(after_help = UP_EXAMPLES)]
    Up(UpArgs),
    /// Stop the cluster and remove all its resources
    #[command(after_help = DOWN_EXAMPLES)]
    Down {
        /// Keep data, certificates and logs for the next `up`
        #[arg(long)]
        keep_data: bool,
    },
    /// Show the health, process, address and log file of each scheduler and node
    #[command(after_help = STATUS_EXAMPLES)]
    Status {
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// Send a signal to a scheduler or node agent
    #[command(after_help = KILL_EXAMPLES)]
    Kill {
        /// Scheduler or node name, such as scheduler-2 or node-1
        name: String,
        /// Signal to send, by name or number
        #[arg(long, default_value = "KILL", value_parser = parse_signal)]
        signal: Signal,
    },
    /// Start a stopped scheduler or node agent
    #[command(after_help = START_EXAMPLES)]
    Start {
        /// Scheduler or node name, such as scheduler-2 or node-1
        name: String,
    },
    /// Simulate the reboot of a node, without draining it
    #[command(after_help = "Examples:\n  clusterctl local reboot node-2")]
    Reboot {
        /// Node name, such as node-1
        name: String,
    },
    /// Disconnect a scheduler or node from the cluster network
    #[command(after_help = DISCONNECT_EXAMPLES)]
    Disconnect {
        /// Scheduler or node name, such as scheduler-2 or node-1
        name: String,
    },
    /// Reconnect a scheduler or node to the cluster network
    #[command(after_help = DISCONNECT_EXAMPLES)]
    Reconnect {
        /// Scheduler or node name, such as scheduler-2 or node-1
        name: String,
    },
    /// Forward published ports to localhost (started by `up`)
    #[command(hide = true, after_help = "Examples:\n  clusterctl local ports")]
    Ports,
    /// Run a command in the namespaces of a scheduler or node
    #[command(after_help = EXEC_EXAMPLES)]
    Exec {
        /// Scheduler or node name, or `client`
        name: String,
        /// Command to run, with its arguments
        #[arg(required = true, trailing_var_arg = true)]
        command: Vec<OsString>,
    },
}

#[derive(Debug, clap::Args)]
struct UpArgs {
    /// Number of schedulers (default: 3)
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u8).range(1..=i64::from(MAX_SCHEDULERS))
    )]
    schedulers: Option<u8>,
    /// Number of nodes (default: 3)
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u8).range(1..=i64::from(MAX_NODES))
    )]
    nodes: Option<u8>,
    /// Number of hollow (simulated) nodes, for scalability tests. Schedulers treat them as real
    /// nodes, but they run no containers. Their workloads can use any imported image
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=20_000))]
    hollow: Option<u32>,
    /// Total CPU limit for the tasks on each node (default: 2)
    #[arg(long, value_name = "QUANTITY")]
    node_cpu: Option<dray_model::CpuMillis>,
    /// Total memory limit for the tasks on each node (default: 4Gi)
    #[arg(long, value_name = "QUANTITY")]
    node_memory: Option<dray_model::MemoryBytes>,
    /// Set a label on a node (repeatable)
    #[arg(long, value_name = "NODE:KEY=VALUE", value_parser = parse_label)]
    label: Vec<(u8, String, String)>,
    /// Override a setting in the `timing` section of the scheduler configuration (repeatable)
    #[arg(long, value_name = "KEY=NUMBER", value_parser = parse_timing)]
    timing: Vec<(String, u64)>,
    /// Isolate the cluster from the host network: no internet access, and no published ports on
    /// localhost
    #[arg(long)]
    isolated: bool,
    /// Copy a migrating task's files and volumes, as separate machines do, instead of handing its
    /// mounts over. The nodes share a kernel, so the files then get other device numbers
    #[arg(long)]
    copy_files: bool,
    /// Run each scheduler on the machine of a node, so that they fail and reboot together
    #[arg(long)]
    colocated: bool,
}

/// Runs a `clusterctl local` subcommand.
pub(crate) async fn run(
    args: &Args,
    timeout: Option<Duration>,
    out: &mut Printer,
) -> Result<ExitCode> {
    let dir = &args.dir;
    if !matches!(args.command, Command::Status { .. }) {
        require_root()?;
    }

    match &args.command {
        Command::Up(up) => {
            bring_up(dir, &up.cluster_options(), timeout.unwrap_or(UP_TIMEOUT), out).await?;
        }
        Command::Down { keep_data } => take_down(dir, *keep_data, out)?,
        Command::Status { output } => return status::run(&open_existing(dir)?, *output, out).await,
        Command::Kill { name, signal } => {
            let cluster = open_existing(dir)?;
            cluster.signal(member(&cluster, name)?, *signal)?;
        }
        Command::Start { name } => {
            let cluster = open_existing(dir)?;
            cluster.start(member(&cluster, name)?, &Binaries::next_to_current_exe()?).await?;
        }
        Command::Reboot { name } => {
            let cluster = open_existing(dir)?;
            cluster.reboot(member(&cluster, name)?, &Binaries::next_to_current_exe()?).await?;
        }
        Command::Disconnect { name } => {
            let cluster = open_existing(dir)?;
            cluster.cut(member(&cluster, name)?).await?;
        }
        Command::Reconnect { name } => {
            let cluster = open_existing(dir)?;
            cluster.join(member(&cluster, name)?).await?;
        }
        Command::Ports => ports::run(&open_existing(dir)?).await?,
        Command::Exec { name, command } => {
            let cluster = open_existing(dir)?;
            exec(&cluster, member(&cluster, name)?, command)?;
        }
    }

    Ok(ExitCode::SUCCESS)
}

/// Creates, restarts or grows the local cluster in `dir`, and waits until it is ready.
async fn bring_up(
    dir: &Path,
    options: &UpOptions,
    timeout: Duration,
    out: &mut Printer,
) -> Result<()> {
    let start = Instant::now();
    let binaries = Binaries::next_to_current_exe()?;
    warn_about_delayed_options(dir, options, out)?;

    let mut waiting = Spinner::new(out);
    let mut on_progress = |text| waiting.set_message(out, text);
    let up = async {
        let cluster = Cluster::up(dir, options, &binaries, &mut on_progress).await?;
        cluster.until_ready(timeout, &mut on_progress).await?;
        anyhow::Ok(cluster)
    };
    let cluster = up
        .await
        .context("failed to start the local cluster (run `clusterctl local down` to clean up)")?;
    drop(waiting);

    let Layout { dir, schedulers, nodes, .. } = cluster.layout();
    let schedulers = count(schedulers, "scheduler");
    let nodes = count(nodes, "node");
    let took = start.elapsed().as_secs_f64();
    out.note(format_args!("{schedulers} and {nodes} ready in {} ({took:.1}s)", dir.display()));

    warn_if_other_cluster_is_current(out);
    Ok(())
}

/// Warns about options that the running agents of an existing cluster don't pick up.
fn warn_about_delayed_options(dir: &Path, options: &UpOptions, out: &mut Printer) -> Result<()> {
    if options.labels.is_some() && Cluster::open(dir)?.is_some() {
        out.warning(
            "--label takes effect when the agent restarts; use `clusterctl label node` to change \
             a label immediately",
        );
    }

    if (options.cpu.is_some() || options.memory.is_some()) && Cluster::open(dir)?.is_some() {
        out.warning("--node-cpu and --node-memory take effect when the agents restart");
    }

    Ok(())
}

/// Warns if the user's next command, without flags, wouldn't go to the local cluster.
fn warn_if_other_cluster_is_current(out: &mut Printer) {
    let without_flags = crate::context::resolve(Connection::default());
    if without_flags.is_ok_and(|connection| connection.local_dir().is_none()) {
        out.warning(
            "clusterctl is set to use another cluster; run `clusterctl context use default`, and \
             unset DRAY_SERVER",
        );
    }
}

fn take_down(dir: &Path, keep_data: bool, out: &mut Printer) -> Result<()> {
    let mut waiting = Spinner::new(out);
    let retain = if keep_data { Retain::Data } else { Retain::Nothing };
    dray_local::tear_down(dir, retain, &mut |text| {
        waiting.set_message(out, format!("removing {text}"))
    })
    .context("failed to fully remove the local cluster; run `clusterctl local down` again")
}

/// Replaces this process with `command`, inside the namespaces of one of the local cluster's
/// simulated machines. Returns only on failure.
fn exec(cluster: &Cluster, member: Member, command: &[OsString]) -> Result<()> {
    let [program, arguments @ ..] = command else { bail!("a command is required") };
    let here = std::env::current_dir();
    cluster.inside(member, || {
        // Entering the mount namespace resets the working directory to `/`. Stay there if the
        // caller's directory doesn't exist on the node.
        let _ = here.and_then(std::env::set_current_dir);
        let failed = std::process::Command::new(program).args(arguments).exec();
        Err(failed).with_context(|| format!("failed to run {}", program.display()))
    })
}

/// Opens the local cluster in `dir`, failing if there is none.
fn open_existing(dir: &Path) -> Result<Cluster> {
    Cluster::open(dir)?.with_context(|| {
        format!(
            "no local cluster found in {}; run `clusterctl local up` to start one",
            dir.display()
        )
    })
}

fn member(cluster: &Cluster, name: &str) -> Result<Member> {
    let members = cluster.layout().members();
    let known = || members.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let found = Member::parse(name).filter(|member| members.contains(member));
    found.with_context(|| {
        format!("{name:?} not found in the local cluster; valid names: {}", known())
    })
}

fn require_root() -> Result<()> {
    let root = nix::unistd::geteuid().is_root();
    ensure!(
        root,
        "a local cluster requires root to manage namespaces, mounts and cgroups; try sudo"
    );
    Ok(())
}

impl UpArgs {
    fn cluster_options(&self) -> UpOptions {
        let given = |list: &Vec<_>| (!list.is_empty()).then(|| list.clone());
        UpOptions {
            schedulers: self.schedulers,
            nodes: self.nodes,
            hollow: self.hollow,
            timing: (!self.timing.is_empty()).then(|| self.timing.clone()),
            labels: given(&self.label),
            cpu: self.node_cpu.map(String::from),
            memory: self.node_memory.map(String::from),
            isolated: self.isolated.then_some(true),
            copy_files: self.copy_files,
            colocated: self.colocated,
        }
    }
}

/// Parses a signal name or number: `KILL`, `SIGKILL` or `9`.
fn parse_signal(text: &str) -> Result<Signal> {
    Signal::try_from(signal_number(text)?).context("must not be a real-time signal")
}

/// Parses a `--label` value such as `node-1:disk=ssd` into the node number, key and value.
fn parse_label(text: &str) -> Result<(u8, String, String), String> {
    if let Some((node, label)) = text.split_once(':')
        && let Some((key, value)) = label.split_once('=')
        && let Some(node) = Member::parse(node)
        && node.role == Role::Node
    {
        return Ok((node.number, key.to_owned(), value.to_owned()));
    }

    Err("must be NODE:KEY=VALUE, such as node-1:disk=ssd".to_owned())
}

/// Parses a `--timing` value such as `tick_ms=20`.
fn parse_timing(text: &str) -> Result<(String, u64), String> {
    if let Some((key, value)) = text.split_once('=')
        && !key.is_empty()
        && key.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
        && let Ok(value) = value.parse()
    {
        return Ok((key.to_owned(), value));
    }

    Err("must be KEY=NUMBER, such as tick_ms=20".to_owned())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct UpCommand {
        #[command(flatten)]
        args: UpArgs,
    }

    #[test]
    fn up_without_flags_keeps_the_stored_options() {
        let options = |line: &str| UpCommand::parse_from(line.split(' ')).args.cluster_options();

        assert_eq!(options("up"), UpOptions::default());
        assert_eq!(options("up --isolated").isolated, Some(true));
    }

    #[test]
    fn parses_signals_labels_and_timings() {
        for (text, want) in [
            ("KILL", Some(Signal::SIGKILL)),
            ("sigterm", Some(Signal::SIGTERM)),
            ("19", Some(Signal::SIGSTOP)),
            ("bogus", None),
            ("0", None),
        ] {
            assert_eq!(parse_signal(text).ok(), want, "{text}");
        }

        assert_eq!(parse_label("node-2:a/b=c=d"), Ok((2, "a/b".to_owned(), "c=d".to_owned())));
        assert!(
            ["node:a=b", "node-2:a", "scheduler-1:a=b", ""]
                .iter()
                .all(|text| parse_label(text).is_err())
        );

        assert_eq!(parse_timing("tick_ms=20"), Ok(("tick_ms".to_owned(), 20)));
        assert!(
            ["tick_ms", "=2", "a b=2", "x=y", "x=-1"]
                .iter()
                .all(|text| parse_timing(text).is_err())
        );
    }
}
