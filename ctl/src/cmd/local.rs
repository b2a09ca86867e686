//! `local`: runs whole clusters on this machine, for trying, demonstrating and testing.

mod ports;
mod status;

use crate::output::progress::Waiting;
use crate::output::text::count;
use crate::output::{Format, Out};
use anyhow::{Context, Result, bail, ensure};
use clap::Subcommand;
use dray_local::{
    Cluster, DEFAULT_DIR, Layout, Leave, MAX_NODES, MAX_SCHEDULERS, Member, Programs, Role, Wish,
};
use nix::sys::signal::Signal;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// The arguments of `local`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Directory of the cluster
    #[arg(long, global = true, env = "DRAY_LOCAL_DIR", value_name = "DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
    #[command(subcommand)]
    command: Command,
}

const UP_EXAMPLES: &str = "\
Examples:
  clusterctl local up                              start 3 schedulers and 3 nodes
  clusterctl local up --schedulers 1 --nodes 2
  clusterctl local up --nodes 5                    add nodes to a cluster that has fewer
  clusterctl local up --node-cpu 0.5 --node-memory 512Mi
                                                   small nodes, on which contention is real
  clusterctl local up --label node-1:disk=ssd --timing tick_ms=20
  clusterctl local up --dir /tmp/second            start a second cluster beside the first
  clusterctl local up --nodes 1 --hollow 1000      try how large a cluster the schedulers carry

Each scheduler and node is a network namespace of this machine. Tasks reach what this machine reaches,
and a published port answers at localhost, too. The cluster changes nothing in the machine's own network. `clusterctl` uses the cluster without further flags; for a cluster with --dir, set
DRAY_LOCAL_DIR to the same directory.";
const DOWN_EXAMPLES: &str = "\
Examples:
  clusterctl local down                            delete the cluster with all its data
  clusterctl local down --keep-data                only stop the cluster; `local up` starts it again";
const STATUS_EXAMPLES: &str = "\
Examples:
  clusterctl local status
  clusterctl local status -o json";
const KILL_EXAMPLES: &str = "\
Examples:
  clusterctl local kill scheduler-2                see whether the other schedulers go on
  clusterctl local kill node-1 --signal STOP       stop an agent; its containers run on
  clusterctl local kill node-1 --signal CONT";
const START_EXAMPLES: &str = "\
Examples:
  clusterctl local start scheduler-2";
const CUT_EXAMPLES: &str = "\
Examples:
  clusterctl local cut node-1                      as if the node's cable were broken
  clusterctl local join node-1                     connect the node again";
const EXEC_EXAMPLES: &str = "\
Examples:
  clusterctl local exec node-1 ip addr             show a node's links and addresses
  clusterctl local exec client bash                open a shell on a machine that is no node";

/// The commands of `local`.
#[derive(Debug, Subcommand)]
enum Command {
    /// Start a cluster, start it again, or add nodes to it
    #[command(after_help = UP_EXAMPLES)]
    Up(UpArgs),
    /// Add a node like the others to the cluster
    #[command(after_help = "Examples:\n  clusterctl local add-node")]
    AddNode,
    /// Stop the cluster, and remove everything that it has made
    #[command(after_help = DOWN_EXAMPLES)]
    Down {
        /// Keep data, certificates and logs for the next `up`
        #[arg(long)]
        keep_data: bool,
    },
    /// Show the schedulers and nodes: whether they work, their processes, addresses and logs
    #[command(after_help = STATUS_EXAMPLES)]
    Status {
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// Send a signal to a scheduler or an agent
    #[command(after_help = KILL_EXAMPLES)]
    Kill {
        /// The scheduler or node, for instance scheduler-2 or node-1
        name: String,
        /// The signal, as a name or a number
        #[arg(long, default_value = "KILL", value_parser = parse_signal)]
        signal: Signal,
    },
    /// Start a scheduler or an agent that doesn't run
    #[command(after_help = START_EXAMPLES)]
    Start {
        /// The scheduler or node, for instance scheduler-2 or node-1
        name: String,
    },
    /// Disconnect a scheduler or node from the others
    #[command(after_help = CUT_EXAMPLES)]
    Cut {
        /// The scheduler or node, for instance scheduler-2 or node-1
        name: String,
    },
    /// Connect a scheduler or node that was cut off
    #[command(after_help = CUT_EXAMPLES)]
    Join {
        /// The scheduler or node, for instance scheduler-2 or node-1
        name: String,
    },
    /// Have published ports answer at localhost. `up` starts this
    #[command(hide = true, after_help = "Examples:\n  clusterctl local ports")]
    Ports,
    /// Run a command on a scheduler or node, in its namespaces
    #[command(after_help = EXEC_EXAMPLES)]
    Exec {
        /// The scheduler or node, or client
        name: String,
        /// The command and its arguments
        #[arg(required = true, trailing_var_arg = true)]
        command: Vec<OsString>,
    },
}

/// The arguments of `local up`.
#[derive(Debug, clap::Args)]
struct UpArgs {
    /// How many schedulers; 3 if not given
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=i64::from(MAX_SCHEDULERS)))]
    schedulers: Option<u8>,
    /// How many nodes; 3 if not given
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=i64::from(MAX_NODES)))]
    nodes: Option<u8>,
    /// How many hollow nodes to add. Schedulers treat a hollow node like any other, but it runs nothing. Workloads for hollow nodes use any image that you have imported
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=20_000))]
    hollow: Option<u32>,
    /// The CPU that the tasks of each node are limited to together; 2 if not given
    #[arg(long, value_name = "QUANTITY")]
    node_cpu: Option<dray_model::CpuMillis>,
    /// The memory that the tasks of each node are limited to together; 4Gi if not given
    #[arg(long, value_name = "QUANTITY")]
    node_memory: Option<dray_model::MemoryBytes>,
    /// Label for one node; may be given several times
    #[arg(long, value_name = "NODE:KEY=VALUE", value_parser = parse_label)]
    label: Vec<(u8, String, String)>,
    /// Setting in the section `timing` of the schedulers' configuration; may be given several times
    #[arg(long, value_name = "KEY=NUMBER", value_parser = parse_timing)]
    timing: Vec<(String, u64)>,
    /// Keep the cluster apart from the network of this machine: its tasks don't reach the internet, and their published ports don't answer at localhost
    #[arg(long)]
    isolated: bool,
    /// How long to wait until everything is ready
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = humantime::parse_duration)]
    wait: Duration,
}

/// Runs a command of `local`.
pub(crate) async fn run(args: &Args, out: &mut Out) -> Result<ExitCode> {
    let dir = &args.dir;
    if !matches!(args.command, Command::Status { .. }) {
        require_root()?;
    }
    match &args.command {
        Command::Up(up) => bring_up(dir, &up.wish(), up.wait, out).await?,
        Command::AddNode => {
            let nodes = existing(dir)?.layout().nodes;
            ensure!(nodes < MAX_NODES, "a local cluster has at most {MAX_NODES} nodes");
            bring_up(dir, &Wish { nodes: Some(nodes + 1), ..Wish::default() }, Duration::from_secs(60), out)
                .await?;
        }
        Command::Down { keep_data } => take_down(dir, *keep_data, out)?,
        Command::Status { output } => return status::run(&existing(dir)?, *output, out).await,
        Command::Kill { name, signal } => {
            let cluster = existing(dir)?;
            cluster.signal(member(&cluster, name)?, *signal)?;
        }
        Command::Start { name } => {
            let cluster = existing(dir)?;
            cluster.start(member(&cluster, name)?, &Programs::beside_this_one()?)?;
        }
        Command::Cut { name } => {
            let cluster = existing(dir)?;
            cluster.cut(member(&cluster, name)?).await?;
        }
        Command::Join { name } => {
            let cluster = existing(dir)?;
            cluster.join(member(&cluster, name)?).await?;
        }
        Command::Ports => ports::run(&existing(dir)?).await?,
        Command::Exec { name, command } => {
            let cluster = existing(dir)?;
            exec(&cluster, member(&cluster, name)?, command)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn bring_up(dir: &Path, wish: &Wish, timeout: Duration, out: &mut Out) -> Result<()> {
    let start = Instant::now();
    let programs = Programs::beside_this_one()?;
    if wish.labels.is_some() && Cluster::open(dir)?.is_some() {
        out.warning(
            "--label counts from an agent's next start on; `clusterctl label node` changes a label at once",
        );
    }
    if (wish.cpu.is_some() || wish.memory.is_some()) && Cluster::open(dir)?.is_some() {
        out.warning("--node-cpu and --node-memory count from an agent's next start on");
    }
    let mut waiting = Waiting::new(out);
    let mut say = |text| waiting.say(out, text);
    let up = async {
        let cluster = Cluster::up(dir, wish, &programs, &mut say).await?;
        cluster.until_ready(timeout, &mut say).await.map(|()| cluster)
    };
    let cluster =
        up.await.context("the cluster did not come up (`clusterctl local down` removes what was made)")?;
    drop(waiting);
    let Layout { dir, schedulers, nodes } = cluster.layout();
    let (schedulers, nodes) = (count(schedulers, "scheduler"), count(nodes, "node"));
    let took = start.elapsed().as_secs_f64();
    out.note(format_args!("{schedulers} and {nodes} ready in {} ({took:.1}s)", dir.display()));
    Ok(())
}

fn take_down(dir: &Path, keep_data: bool, out: &mut Out) -> Result<()> {
    let mut waiting = Waiting::new(out);
    let leave = if keep_data { Leave::Data } else { Leave::Nothing };
    dray_local::take_down(dir, leave, &mut |text| waiting.say(out, format!("removing {text}")))
        .context("some of the cluster is left; run `clusterctl local down` again")
}

/// Replaces this process by the command. Returns only if that fails.
fn exec(cluster: &Cluster, member: Member, command: &[OsString]) -> Result<()> {
    let [program, arguments @ ..] = command else { bail!("no command was given") };
    let here = std::env::current_dir();
    cluster.inside(member, || {
        // Entering a node's mounts leads to `/`. The command starts there if the node lacks the caller's directory.
        let _ = here.and_then(std::env::set_current_dir);
        let failed = std::process::Command::new(program).args(arguments).exec();
        Err(failed).with_context(|| format!("run {}", program.display()))
    })
}

/// The cluster that must be in this directory.
fn existing(dir: &Path) -> Result<Cluster> {
    let missing =
        || format!("there is no local cluster in {}; start one with `clusterctl local up`", dir.display());
    Cluster::open(dir)?.with_context(missing)
}

fn member(cluster: &Cluster, name: &str) -> Result<Member> {
    let members = cluster.layout().members();
    let known = || members.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let found = Member::parse(name).filter(|member| members.contains(member));
    found.with_context(|| format!("there is no {name:?}; there are {}", known()))
}

fn require_root() -> Result<()> {
    let root = nix::unistd::geteuid().is_root();
    ensure!(root, "a local cluster is made of namespaces, mounts and cgroups, which takes root: try sudo");
    Ok(())
}

impl UpArgs {
    fn wish(&self) -> Wish {
        let given = |list: &Vec<_>| (!list.is_empty()).then(|| list.clone());
        Wish {
            schedulers: self.schedulers,
            nodes: self.nodes,
            hollow: self.hollow,
            timing: (!self.timing.is_empty()).then(|| self.timing.clone()),
            labels: given(&self.label),
            cpu: self.node_cpu.map(String::from),
            memory: self.node_memory.map(String::from),
            isolated: Some(self.isolated),
        }
    }
}

/// Reads a signal: `KILL`, `SIGKILL` or `9`.
fn parse_signal(text: &str) -> Result<Signal, String> {
    let upper = text.to_uppercase();
    let name = if upper.starts_with("SIG") { upper } else { format!("SIG{upper}") };
    let by_number = || Signal::try_from(text.parse::<i32>().ok()?).ok();
    name.parse().ok().or_else(by_number).ok_or_else(|| "not a signal's name or number".to_owned())
}

/// Reads a node's number and its label: `node-1:disk=ssd`.
fn parse_label(text: &str) -> Result<(u8, String, String), String> {
    let parsed = || {
        let (node, label) = text.split_once(':')?;
        let (key, value) = label.split_once('=')?;
        let node = Member::parse(node).filter(|member| member.role == Role::Node)?;
        Some((node.number, key.to_owned(), value.to_owned()))
    };
    parsed().ok_or_else(|| "write NODE:KEY=VALUE, for instance node-1:disk=ssd".to_owned())
}

/// Reads a setting of the section `timing`: `tick_ms=20`.
fn parse_timing(text: &str) -> Result<(String, u64), String> {
    let parsed = || {
        let (key, value) = text.split_once('=')?;
        let plain = !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
        Some((key.to_owned(), value.parse().ok().filter(|_| plain)?))
    };
    parsed().ok_or_else(|| "write KEY=NUMBER, for instance tick_ms=20".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_understood() {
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
            ["node:a=b", "node-2:a", "scheduler-1:a=b", ""].iter().all(|text| parse_label(text).is_err())
        );
        assert_eq!(parse_timing("tick_ms=20"), Ok(("tick_ms".to_owned(), 20)));
        assert!(["tick_ms", "=2", "a b=2", "x=y", "x=-1"].iter().all(|text| parse_timing(text).is_err()));
    }
}
