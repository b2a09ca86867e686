//! Defines the `clusterctl` command line: its subcommands and top-level help.

pub(crate) mod complete;
mod help;
#[cfg(test)]
mod mentions;
mod names;
#[cfg(test)]
mod reference;
mod words;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{FromArgMatches, Parser, Subcommand};
use dray_model::secret::SecretKind::{Config, Secret};
use words::Invocation;

use crate::cmd::context;
use crate::cmd::{
    apply, attach, audit, auth, checkpoint, cluster, completion, convert, cordon, cp, debug,
    delete, describe, diff, doctor, drain, edit, exec, explain, get, image, ingress, join,
    join_token, kill, label, leave, local, logs, migrate, namespace, node, pause, port_forward,
    proxy, rebalance, registry, restart, rollout, run, scale, scheduler, secret, set, taint, task,
    token, top, ui, user, version, volume, wait, why,
};
use crate::connection::Connection;
use crate::error::bail_usage;
use crate::output::Printer;

const EXAMPLES: &str = "\
Examples:
  # Start a cluster on this machine
  clusterctl local up

  # Deploy a manifest and wait until its tasks are ready
  clusterctl apply -f redis.yaml

  # List tasks and the nodes they run on
  clusterctl get tasks

  # List the tasks of one namespace, or of all
  clusterctl get tasks -n shop
  clusterctl get tasks -A

  # Live-migrate a task to another node
  clusterctl migrate redis-0 --to node-2

  # Follow the logs of a task
  clusterctl logs -f redis-0

  # Migrate all tasks off a node
  clusterctl drain node-1

  # Show node load (tasks migrate off overloaded nodes automatically)
  clusterctl top nodes

  # Explain the placement of a task
  clusterctl why redis-0

An object is NAME, KIND/NAME or KIND NAME. Where one task is wanted, a workload means its only task.

Without --server or --socket, clusterctl uses the current context (see `clusterctl context`). The
default context is the local cluster in $DRAY_LOCAL_DIR (/var/lib/dray/local), or else the scheduler
service on this machine (/run/dray-scheduler/api.sock).

Exit codes: 0 success, 1 failure, 2 usage error.";

/// Run containers on a Dray cluster and live-migrate them between nodes
#[derive(Debug, Parser)]
#[command(name = "clusterctl", version, after_help = EXAMPLES, subcommand_required = true)]
#[command(arg_required_else_help = true, max_term_width = 100, infer_subcommands = false)]
pub(crate) struct Cli {
    /// Options for connecting to the schedulers.
    #[command(flatten)]
    pub(crate) connection: Connection,
    #[command(subcommand)]
    pub(crate) command: Command,
    /// The command line, which is parsed again once the namespace is known.
    #[arg(skip)]
    words: Vec<OsString>,
}

impl Cli {
    /// Parses the process's arguments. Exits after printing help or a usage error.
    pub(crate) fn from_args() -> Cli {
        Cli::from_words(std::env::args_os().collect()).unwrap_or_else(|error| error.exit())
    }

    fn from_words(mut words: Vec<OsString>) -> Result<Cli, clap::Error> {
        let root = help::command();
        let invocation = Invocation::of(&root, &words);
        names::join_kind_and_name(&invocation, &mut words);

        let path = invocation.path;
        let matches = root.try_get_matches_from(&words);
        let matches = matches.map_err(|error| help::with_hint(error, &path))?;
        Ok(Cli { words, ..Cli::from_arg_matches(&matches)? })
    }

    /// Parses arguments that are separated by spaces.
    #[cfg(test)]
    fn parse_line(line: &str) -> Result<Cli, clap::Error> {
        let words = std::iter::once("clusterctl").chain(line.split_whitespace());
        Cli::from_words(words.map(OsString::from).collect())
    }
}

/// The top-level subcommands of `clusterctl`.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create or update workloads from manifests or Compose files
    Apply(apply::Args),
    /// Show what applying manifests would change
    Diff(diff::Args),
    /// Convert Compose files to manifests
    Convert(convert::Args),
    /// Print a reference manifest with every field, its default and its valid range
    Explain(explain::Args),
    /// List workloads, tasks, nodes or other objects
    #[command(visible_alias = "ls")]
    Get(get::Args),
    /// Show details and recent events of an object
    Describe(describe::Args),
    /// Delete workloads or other objects
    #[command(visible_alias = "rm")]
    Delete(delete::Args),
    /// Edit a workload, config or namespace in the default editor
    Edit(edit::Args),
    /// Change the image of a workload
    Set(set::Args),
    /// Set the number of replicas of a workload
    Scale(scale::Args),
    /// Restart a task, or all tasks of a workload one by one
    Restart(restart::Args),
    /// Manage the rollout of a workload
    Rollout(rollout::Args),
    /// Create and run a task from an image, like `docker run`
    Run(run::Args),
    /// Print the logs of a task
    Logs(logs::Args),
    /// Execute a command in a running container
    Exec(exec::Args),
    /// Attach local standard input, output and error to a running container
    Attach(attach::Args),
    /// Copy files between a container and the local filesystem
    Cp(cp::Args),
    /// Show the resource usage of nodes, tasks or containers
    Top(top::Args),
    /// List a task's processes or changed files
    Task(task::Args),
    /// Send a signal to the main process of one or more tasks
    Kill(kill::Args),
    /// Pause all processes in one or more tasks
    Pause(pause::Args),
    /// Unpause all processes in one or more tasks
    Unpause(pause::Args),
    /// Wait for tasks to exit, then print their exit codes
    Wait(wait::Args),
    /// Forward local ports to a task or workload
    PortForward(port_forward::Args),
    /// Run a SOCKS proxy for reaching tasks and workloads by name
    Proxy(proxy::Args),
    /// Open the web console
    Ui(ui::Args),
    /// Live-migrate running tasks to another node
    Migrate(migrate::Args),
    /// Cancel a migration, leaving the task on its current node
    Cancel(migrate::CancelArgs),
    /// Checkpoint and restore running tasks
    Checkpoint(checkpoint::Args),
    /// Update the labels on a node
    Label(label::Args),
    /// Update the taints on a node
    Taint(taint::Args),
    /// Mark a node as unschedulable
    Cordon(cordon::Args),
    /// Mark a node as schedulable
    Uncordon(cordon::UncordonArgs),
    /// Cordon a node and migrate all its tasks to other nodes
    Drain(drain::Args),
    /// Even out the load now, or configure automatic rebalancing
    Rebalance(rebalance::Args),
    /// Manage the HTTPS ingress, which routes hosts and paths to workloads
    Ingress(ingress::Args),
    /// Explain a task's placement, or the balancer's view of a node (experimental)
    Why(why::Args),
    /// Manage images
    Image(image::Args),
    /// Manage registry credentials and connection settings
    Registry(registry::Args),
    /// Back up, restore and manage volumes
    Volume(volume::Args),
    /// Manage secrets (encrypted passwords and keys)
    Secret(secret::Args),
    /// Manage configs (settings and small files)
    Config(secret::Args),
    /// Manage namespaces and their quotas
    #[command(visible_alias = "ns")]
    Namespace(namespace::Args),
    /// Manage users and their roles
    User(user::Args),
    /// Manage the bearer tokens of users
    Token(token::Args),
    /// Show who you are and what you may do
    Auth(auth::Args),
    /// Print the audit log as JSON lines
    Audit(audit::Args),
    /// List, add, remove, approve or revoke machines
    Node(node::Args),
    /// Manage the tokens with which machines join without ssh
    JoinToken(join_token::Args),
    /// Join this machine to a cluster with a token
    Join(join::Args),
    /// Stop Dray on this machine, and delete its keys and data
    Leave(leave::Args),
    /// Check whether a machine has what Dray needs
    Doctor(doctor::Args),
    /// List, add or remove schedulers
    Scheduler(scheduler::Args),
    /// Create, inspect, back up, reboot, upgrade or recover a cluster
    Cluster(cluster::Args),
    /// Save connections to clusters under names, and switch between them
    Context(context::Args),
    /// Collect diagnostic information for troubleshooting
    Debug(debug::Args),
    /// Manage a local cluster on this machine
    Local(local::Args),
    /// Generate a shell completion script
    Completion(completion::Args),
    /// Print the client and server versions
    Version(version::Args),
}

/// Runs the `clusterctl` subcommand given on the command line.
pub(crate) async fn run(cli: Cli, out: &mut Printer) -> anyhow::Result<ExitCode> {
    let connection = &match cli.command {
        // These work without a cluster, and must work with a broken configuration file.
        Command::Context(_)
        | Command::Completion(_)
        | Command::Convert(_)
        | Command::Explain(_) => cli.connection,
        Command::Join(_) | Command::Leave(_) | Command::Doctor(_) => cli.connection,
        Command::Cluster(ref args) if args.is_init() => cli.connection,
        Command::Local(_) if cli.connection.context.is_some() => {
            bail_usage!("`local` manages the cluster on this machine, and takes no --context");
        }
        Command::Local(_) => cli.connection,
        _ => crate::context::resolve(cli.connection)?,
    };

    // The namespace is known only now, because it may come from the context.
    let command = names::parse_in(connection.namespace(), &cli.words);
    dispatch(command.unwrap_or_else(|error| error.exit()), connection, out).await
}

async fn dispatch(
    command: Command,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let client = || connection.client();
    let namespace = connection.namespace();
    match command {
        Command::Apply(args) => apply::run(&args, connection, out).await,
        Command::Diff(args) => diff::run(&args, connection, out).await,
        Command::Convert(args) => convert::run(&args, connection, out),
        Command::Explain(_) => explain::run(out),
        Command::Get(args) => get::run(&args, &client()?, namespace, out).await,
        Command::Describe(args) => describe::run(&args, &client()?, namespace, out).await,
        Command::Delete(args) => delete::run(&args, connection, out).await,
        Command::Set(args) => set::run(&args, &client()?, out).await,
        Command::Scale(args) => scale::run(&args, &client()?, namespace, out).await,
        Command::Restart(args) => restart::run(&args, &client()?, namespace, out).await,
        Command::Rollout(args) => rollout::run(&args, &client()?, out).await,
        Command::Run(args) => run::run(&args, &client()?, namespace, out).await,
        Command::Logs(args) => logs::run(&args, &client()?, namespace, out).await,
        Command::Exec(args) => exec::run(&args, &client()?, out).await,
        Command::Attach(args) => attach::run(&args, &client()?, out).await,
        Command::Cp(args) => cp::run(&args, &client()?, namespace, out).await,
        Command::Top(args) => top::run(&args, &client()?, namespace, out).await,
        Command::Kill(args) => kill::run(&args, &client()?, out).await,
        Command::Task(args) => task::run(&args, &client()?, out).await,
        Command::Wait(args) => wait::run(&args, &client()?, out).await,
        Command::Pause(args) => pause::pause(&args, &client()?, out).await,
        Command::Unpause(args) => pause::unpause(&args, &client()?, out).await,
        Command::Edit(args) => edit::run(&args, connection, out).await,
        Command::PortForward(args) => port_forward::run(&args, client()?, out).await,
        Command::Proxy(args) => proxy::run(&args, client()?, namespace, out).await,
        Command::Ui(args) => ui::run(&args, connection, out).await,
        Command::Migrate(args) => migrate::run(&args, &client()?, namespace, out).await,
        Command::Cancel(args) => migrate::cancel(&args, &client()?, out).await,
        Command::Checkpoint(args) => checkpoint::run(&args, &client()?, namespace, out).await,
        Command::Label(args) => label::run(&args, &client()?, out).await,
        Command::Cordon(args) => cordon::cordon(&args, &client()?, out).await,
        Command::Uncordon(args) => cordon::uncordon(&args, &client()?, out).await,
        Command::Drain(args) => drain::run(&args, &client()?, out).await,
        Command::Rebalance(args) => rebalance::run(&args, &client()?, out).await,
        Command::Ingress(args) => ingress::run(&args, &client()?, out).await,
        Command::Why(args) => why::run(&args, &client()?, namespace, out).await,
        Command::Taint(args) => taint::run(&args, &client()?, out).await,
        Command::Image(args) => image::run(&args, &client()?, out).await,
        Command::Registry(args) => registry::run(&args, &client()?, out).await,
        Command::Volume(args) => volume::run(&args, &client()?, namespace, out).await,
        Command::Secret(args) => secret::run(Secret, &args, &client()?, namespace, out).await,
        Command::Config(args) => secret::run(Config, &args, &client()?, namespace, out).await,
        Command::Namespace(args) => namespace::run(&args, &client()?, out).await,
        Command::User(args) => user::run(&args, connection, out).await,
        Command::Token(args) => token::run(&args, connection, out).await,
        Command::Auth(args) => auth::run(&args, &client()?, namespace, out).await,
        Command::Audit(args) => audit::run(&args, &client()?, out).await,
        Command::Node(args) => node::run(&args, connection, out).await,
        Command::JoinToken(args) => join_token::run(&args, &client()?, out).await,
        Command::Join(args) => join::run(&args, out).await,
        Command::Leave(args) => leave::run(&args, out).await,
        Command::Doctor(args) => doctor::run(&args, out).await,
        Command::Scheduler(args) => scheduler::run(&args, connection, out).await,
        Command::Cluster(args) => cluster::run(&args, connection, out).await,
        Command::Context(args) => context::run(&args, connection, out),
        Command::Debug(args) => debug::run(&args, connection, out).await,
        Command::Local(args) => local::run(&args, connection.timeout, out).await,
        Command::Completion(args) => completion::run(&args, help::command(), out),
        Command::Version(args) => version::run(&args, connection, out).await,
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_command_has_examples() {
        fn check(command: &clap::Command, path: &str) {
            let path = format!("{path} {}", command.get_name());
            let leaf = !command.has_subcommands();
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(!leaf || help.contains("Examples:"), "no examples in {path}");
            for sub in command.get_subcommands() {
                check(sub, &path);
            }
        }

        check(&Cli::command(), "");
    }

    const VALID_COMMAND_LINES: &[&str] = &[
        "apply -f a.yaml -f - --dry-run --diff --wait --timeout 30s",
        "get tasks -o wide -w -l app=redis --no-headers",
        "get wl redis -o json",
        "describe task/redis-0",
        "migrate redis-0 web-1 --group --to node-2 --wait",
        "migrate -l app=shop -g --mode precopy --downtime-budget 50ms --copy-timeout 30m \
         --on-timeout force",
        "migrate redis-0 --bandwidth 50Mi --dry-run -o json",
        "delete workload redis --wait",
        "delete -f dir",
        "delete redis web",
        "scale workload redis --replicas 3",
        "scale redis --replicas 3",
        "restart redis web --wait",
        "kill -s HUP -c proxy web-0 web-1",
        "rollout status web",
        "rollout history web",
        "rollout undo web --to 3 --wait",
        "rollout pause web",
        "rollout resume web",
        "run --rm busybox:1 echo --hello",
        "run -v /srv/photos:/photos:ro -w /photos -u 999:999 --entrypoint ls busybox:1 -l",
        "volume export db-0/data -o x",
        "volume import db-0/data -i x",
        "volume backup nightly --no-wait -o json",
        "volume list-backups nightly -o json",
        "volume restore db-0/data --schedule nightly --backup 4f2c --as test-0/data --dry-run",
        "run -it --rm --name x -e A=b -m 64Mi --cpus 500m busybox:1 sh -c ls",
        "logs redis-0 -f --tail 10 --timestamps",
        "logs redis-0 -p",
        "run -dit busybox:1",
        "attach box-0 -c main --detach-keys ctrl-x,x",
        "cp -aL box-0:/etc -",
        "task changes box-0 -o json",
        "task processes box-0 -c side",
        "top containers web box-0 -w",
        "wait box-0 --for ready --timeout 1m",
        "get checkpoints -w --no-headers -l app=redis",
        "exec -it redis-0 -- sh -c ls",
        "port-forward shop 8080:80 9090",
        "port-forward task/shop-0 80 --address 0.0.0.0",
        "proxy",
        "get pods -o jsonpath={.items[*].name}",
        "context create prod --server a:1 --cert-dir d",
        "proxy --port 9050",
        "exec redis-0 -- ls -l",
        "exec -it redis-0 sh -c ls",
        "local exec node-1 ip -br addr",
        "local exec node-1 -- ip -br addr",
        "migrate redis-0 --to node-2 --wait",
        "migrate redis-0 --dry-run",
        "cancel m-3",
        "drain node-1 --wait --dry-run",
        "drain node-1 --no-wait",
        "drain node-1 --connections 5m",
        "rebalance",
        "rebalance --max-migrations 3 --dry-run -o json",
        "rebalance settings --mode consolidate --eagerness 2 --quiet-hours none",
        "why node node-1 -o json",
        "top tasks web",
        "taint node node-1 gpu old-",
        "local up --node-cpu 0.5 --node-memory 512Mi",
        "local up --nodes 4 --timeout 2m",
        "explain",
        "convert -p shop --profile a --env-file b -o json",
        "image import redis.tar --name redis:7",
        "image import --local shop:2 --name shop:3",
        "image list -o json",
        "image build -t shop:2 --build-arg A=1 . -- --no-cache",
        "registry login r.example -u alice --password-stdin --ca-file ca.pem --mirror a.b \
         --mirror c.d",
        "checkpoint create redis-0",
        "checkpoint create task/redis-0 --name before --leave-running --base redis-0-7 --no-wait \
         -o json",
        "checkpoint restore before",
        "checkpoint restore checkpoint/before --as redis-copy",
        "delete checkpoint before after",
        "checkpoint export before -o b.ckpt",
        "checkpoint import b.ckpt --name before",
        "get cp -w",
        "namespace create shop --cpu 8 --memory 16Gi",
        "ns set shop --disk none",
        "-n shop get tasks",
        "get tasks -A",
        "user add alice --role operator:shop,viewer --ttl 1y",
        "user set admin --allow-certificate=false",
        "token create ci -o context",
        "auth can-i delete workload -n shop",
        "audit --since 1h --user alice",
        "cluster status",
        "set image deployment web app=web:2 side=side:1 --no-wait",
        "node ls",
        "volume ls -A",
        "scheduler list -o json",
        "delete -l app=shop",
        "config create app --from-env-file .env",
        "cluster backup f",
        "cluster verify-backup f --cluster-key k",
        "cluster restore f --dry-run",
        "scheduler add 192.0.2.4:7000",
        "scheduler remove 3 --dry-run",
        "cluster init root@a --packages d --scheduler-setting timing.tick_ms=100",
        "node add root@b --label disk=ssd --node-setting capacity.memory=4Gi --no-scheduler",
        "node remove b --no-ssh",
        "join-token create --reusable --ttl 90d",
        "cluster certificate --user alice --dir d",
        "debug bundle",
        "debug bundle -o bundle.tar.gz --no-logs --timeout 5s",
        "local up --schedulers 3 --nodes 3",
        "local down",
        "completion bash",
        "version -o json",
        "get tasks --server a:1 --server b:2,c:3 --cert-dir /c",
    ];

    #[test]
    fn valid_command_lines_parse() {
        for line in VALID_COMMAND_LINES {
            if let Err(error) = Cli::parse_line(line) {
                panic!("{line}: {error}");
            }
        }
    }

    /// If an argument shared an id with a global flag, clap would assign its value to both.
    #[test]
    fn argument_ids_differ_from_global_flags() {
        let top = Cli::command();
        let mut commands: Vec<_> = top.get_subcommands().collect();
        while let Some(command) = commands.pop() {
            for id in command.get_arguments().map(clap::Arg::get_id) {
                assert!(top.get_arguments().all(|global| global.get_id() != id), "{command}: {id}");
            }
            commands.extend(command.get_subcommands());
        }
    }

    #[test]
    fn invalid_command_lines_are_usage_errors() {
        for line in [
            "",
            "apply",
            "get",
            "get tasks -o xml",
            "get tasks -o jsonpath={.items[}",
            "scale workload redis",
            "scale workload redis --replicas -1",
            "exec redis-0",
            "port-forward shop",
            "port-forward shop 8080:x",
            "port-forward shop 0",
            "migrate",
            "logs redis-0 --tail x",
            "logs redis-0 -f --previous",
            "run",
            "attach box-0 --detach-keys esc",
            "diff box-0 -f a.yaml",
            "wait box-0 --for ever",
            "frobnicate",
            "get tasks -n Shop",
            "namespace set shop --cpu many",
            "debug",
            "user add alice",
            "user add alice --role viewer --ttl 0s",
            "user add alice --role admin:shop",
            "auth can-i",
            "cluster certificate",
            "cluster init root@a --for-restore cluster.key",
            "node add root@b --node-setting typo",
            "cluster certificate --user ../x --dir d",
            "join-token create --reusable --scheduler",
            "get tasks --timeout soon",
            "migrate",
            "migrate redis-0 --mode never",
            "migrate redis-0 -l app=shop",
            "migrate redis-0 --bandwidth fast",
            "migrate redis-0 --bandwidth 0",
            "migrate redis-0 --downtime-budget 0s",
            "migrate redis-0 --copy-timeout 500us",
            "drain node-1 --wait --no-wait",
            "rebalance --max-migrations 0",
            "apply -f a.yaml -l app=shop",
            "apply -f a.yaml --prune --selector=",
            "apply -f a.yaml --prune --no-wait",
            "delete --selector=",
            "delete -f a.yaml -l app=shop",
            "delete -f a.yaml --force",
            "get tasks -w --sort-by .node",
            "rebalance --dry-run settings --mode off",
            "checkpoint",
            "checkpoint create",
            "checkpoint export",
            "checkpoint restore",
        ] {
            let error = Cli::parse_line(line).expect_err(line);
            assert_eq!(error.exit_code(), 2, "{line}");
        }
    }
}
