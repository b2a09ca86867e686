//! A test cluster, controlled through `clusterctl` as a user would.

pub mod audit;
pub mod disks;
pub mod faults;
pub mod leaks;
mod machines;
mod rest;
mod scrape;
mod watchdog;

use std::fs::File;
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use audit::LinkBaseline;
use dray_local::{Layout, Member};
pub use dray_proto::version::SIMULATE_NEXT;
use faults::{Failpoint, FaultAction, FaultPoint};
use leaks::{ClusterMarkers, HostSnapshot};
use serde::de::DeserializeOwned;
use watchdog::Watchdog;

use crate::client::{CounterClient, CounterConfig, REQUEST_INTERVAL};
use crate::view::{Checkpoint, Event, List, Migration, Node, Task, Volume};
use crate::{process, short_or_full, wait};

/// Timeout for operations that should complete promptly.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a migration to end, and so for it to reach any of its steps.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which a client stops even if its test hangs. Longer than any test takes.
const CLIENT_TIME_LIMIT: Duration = Duration::from_secs(60 * 60);
/// Number of lines of each daemon's log to print when a test fails.
const LOG_TAIL: usize = 60;

/// The number of schedulers and nodes in a test cluster.
#[derive(Debug, Clone, Copy)]
pub struct ClusterSize {
    /// Number of schedulers, all of them Raft voters.
    pub schedulers: u8,
    pub nodes: u8,
}

/// A running test cluster, stopped and removed on drop, or when this process dies.
#[derive(Debug)]
pub struct Cluster {
    layout: Layout,
    clusterctl: PathBuf,
    /// Whether daemons that start from now on simulate the next release.
    simulates_next: bool,
    /// The engine of each `clusterctl migrate` that names none. `DRAY_TEST_ENGINE` sets it for all
    /// tests.
    engine: Option<String>,
    markers: ClusterMarkers,
    pub(crate) baseline: LinkBaseline,
    watchdog: Option<Watchdog>,
    /// Lock on the cluster's name, held while the cluster runs.
    lock: File,
}

/// Starts a cluster, runs `body`, and tears the cluster down. Checks that each task runs exactly
/// once after `body`, and that nothing leaks after teardown. Prints the daemons' logs on failure.
pub fn with_cluster(
    name: &str,
    size: ClusterSize,
    body: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    run(name, size, NodeOptions::default(), body)
}

/// Like [`with_cluster`], but `clusterctl migrate` uses CRIU unless it names an engine.
pub fn with_criu(
    name: &str,
    size: ClusterSize,
    body: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    with_cluster(name, size, |cluster| {
        cluster.engine = Some("criu".to_owned());
        body(cluster)
    })
}

/// Like [`with_cluster`], but limits the CPU and memory available to each node's tasks. The limits
/// use manifest syntax.
pub fn with_limits(
    name: &str,
    size: ClusterSize,
    (cpu, memory): (&str, &str),
    body: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    with_flags(name, size, &["--node-cpu", cpu, "--node-memory", memory], body)
}

/// Like [`with_cluster`], with more `flags` for the first `clusterctl local up`.
pub fn with_flags(
    name: &str,
    size: ClusterSize,
    flags: &[&str],
    body: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    run(name, size, NodeOptions { flags, ..NodeOptions::default() }, body)
}

/// Like [`with_cluster`], but the nodes hand their mounts over, so that files keep their device
/// numbers.
pub fn with_handover(
    name: &str,
    size: ClusterSize,
    body: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    run(name, size, NodeOptions { hands_over_mounts: true, ..NodeOptions::default() }, body)
}

/// Like [`with_cluster`], on three machines that are each scheduler and node, and have a disk that
/// can fail.
pub fn with_machines(name: &str, body: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    let options =
        NodeOptions { flags: &["--colocated"], is_colocated: true, ..NodeOptions::default() };
    run(name, ClusterSize { schedulers: 3, nodes: 3 }, options, body)
}

/// Like [`with_cluster`], but starts the binaries in `dir` instead of those of this build.
pub fn with_binaries(
    name: &str,
    size: ClusterSize,
    dir: &Path,
    body: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    run(name, size, NodeOptions { binaries: Some(dir), ..NodeOptions::default() }, body)
}

/// How the nodes differ from the defaults of `clusterctl local up`.
#[derive(Debug, Clone, Copy, Default)]
struct NodeOptions<'a> {
    /// The directory of `clusterctl` and the daemons, unless they are those of this build.
    binaries: Option<&'a Path>,
    disk_mib: Option<u64>,
    flags: &'a [&'a str],
    /// Unless this is set, migrations copy files for real.
    hands_over_mounts: bool,
    is_colocated: bool,
}

/// Like [`with_cluster`], but gives each node its own filesystem of `disk_mib` MiB.
pub fn with_disks(
    name: &str,
    size: ClusterSize,
    disk_mib: u64,
    body: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    run(name, size, NodeOptions { disk_mib: Some(disk_mib), ..NodeOptions::default() }, body)
}

fn run(
    name: &str,
    size: ClusterSize,
    hardware: NodeOptions<'_>,
    body: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    let lock = lock(name)?;
    let before = HostSnapshot::capture();
    let mut cluster = Cluster::start(name, size, hardware, lock)?;
    let result =
        body(&mut cluster).and_then(|()| cluster.audit().context("audit after the test failed"));

    if let Err(error) = &result {
        // Print the error first, because long output may be truncated.
        eprintln!("{error:#}");
        cluster.print_diagnostics();
    }

    let marks = cluster.markers.clone();
    let down = cluster.down();
    result?;
    down?;

    before.check_no_leaks(&marks)
}

/// Returns the directory that holds the test clusters, one subdirectory each.
#[must_use]
pub fn clusters_dir() -> PathBuf {
    "/var/lib/dray/e2e".into()
}

/// Locks a cluster name, so that a second run of a test waits instead of tearing down the first
/// run's cluster.
fn lock(name: &str) -> Result<File> {
    let home = clusters_dir();
    std::fs::create_dir_all(&home).with_context(|| home.display().to_string())?;
    let lock = File::create(home.join(format!("{name}.lock")))
        .context("failed to create the cluster's lock file")?;
    lock.lock().with_context(|| format!("failed to lock cluster name {name}"))?;
    Ok(lock)
}

/// Returns the path of a workspace binary from the same build as the running executable.
pub fn built_binary(name: &str) -> Result<PathBuf> {
    let own = std::env::current_exe().context("failed to find the current executable")?;
    // A program is in `target/PROFILE`, and a test in `target/PROFILE/build/PACKAGE/HASH/out`.
    let dirs = [own.parent(), own.ancestors().nth(5)].into_iter().flatten();
    let found = dirs.map(|dir| dir.join(name)).find(|path| path.is_file());
    found.ok_or_else(|| {
        anyhow!("{name} not found next to {}; build the whole workspace first", own.display())
    })
}

/// Returns the directory with the workspace binaries from the same build as the running executable.
pub fn built_binaries_dir() -> Result<PathBuf> {
    let clusterctl = built_binary("clusterctl")?;
    Ok(clusterctl.parent().context("path of clusterctl has no parent directory")?.to_owned())
}

impl Cluster {
    /// Starts a cluster in its own directory, and waits until all nodes are ready.
    fn start(
        name: &str,
        size: ClusterSize,
        hardware: NodeOptions<'_>,
        lock: File,
    ) -> Result<Cluster> {
        // The cluster's resource names are derived from the canonical path.
        let dir = clusters_dir().canonicalize()?.join(name);
        let layout = Layout {
            dir,
            schedulers: size.schedulers,
            nodes: size.nodes,
            colocated: hardware.is_colocated,
        };
        let failpoints = layout.dir.join("failpoints");

        let mut cluster = Cluster {
            layout,
            clusterctl: built_binary("clusterctl")?,
            simulates_next: false,
            engine: std::env::var("DRAY_TEST_ENGINE").ok(),
            markers: ClusterMarkers::default(),
            baseline: LinkBaseline::default(),
            watchdog: None,
            lock,
        };

        if let Some(dir) = hardware.binaries {
            cluster.use_binaries(dir);
        }

        // Clean up after a demo that was kept, or a run that a reboot has ended.
        cluster.down()?;
        cluster.watchdog = Some(Watchdog::start(&cluster)?);
        std::fs::create_dir_all(failpoints)?;
        if let Some(mib) = hardware.disk_mib {
            disks::mount_all(cluster.data_dirs(), mib)?;
        }

        if hardware.is_colocated {
            for node in cluster.node_names() {
                cluster.attach_disk(&node)?;
            }
        }

        let copying: &[&str] = if hardware.hands_over_mounts { &[] } else { &["--copy-files"] };
        cluster
            .up_with(&[hardware.flags, copying].concat())
            .inspect_err(|_| cluster.print_diagnostics())?;

        // Disable the load balancer, because most tests control placement themselves.
        cluster.ctl(&["rebalance", "settings", "--mode", "off"])?;
        cluster.markers = ClusterMarkers::of(&cluster)?;
        cluster.baseline = LinkBaseline::of(&cluster)?;

        Ok(cluster)
    }

    /// Starts any daemons that aren't running, and waits until all nodes are ready.
    pub fn up(&self) -> Result<()> {
        self.up_with(&[])
    }

    /// Lets the cluster outlive this process, if that exits without dropping the cluster.
    pub fn stop_watchdog(&mut self) {
        self.watchdog = None;
    }

    /// Starts one more scheduler, and waits until it votes.
    pub fn add_scheduler(&mut self) -> Result<()> {
        self.layout.schedulers += 1;
        self.up()
    }

    fn up_with(&self, flags: &[&str]) -> Result<()> {
        let Layout { schedulers, nodes, .. } = self.layout;
        let numbers = [schedulers.to_string(), nodes.to_string()];
        self.ctl(
            &[
                &["local", "up", "--isolated", "--schedulers", &numbers[0], "--nodes", &numbers[1]],
                flags,
            ]
            .concat(),
        )?;

        wait::until_ok("all nodes to be ready", DEFAULT_TIMEOUT, || {
            let ready = self.nodes()?.iter().filter(|node| node.liveness == "ready").count();
            ensure!(ready == usize::from(nodes), "{ready} of {nodes} nodes are ready");
            Ok(())
        })
    }

    /// Stops the cluster and removes its directory.
    fn down(&self) -> Result<()> {
        if !self.dir().exists() {
            return Ok(());
        }

        // Unmount the disks before removing the directories that contain them.
        disks::unmount_all(self.data_dirs());
        self.ctl(&["local", "down"])?;
        match std::fs::remove_dir_all(self.dir()) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
            _gone => Ok(()),
        }
    }

    /// Returns each node's data directory.
    fn data_dirs(&self) -> impl Iterator<Item = PathBuf> {
        (1..=self.layout.nodes).map(|number| self.layout.data_dir(Member::node(number)))
    }

    /// Returns the cluster's layout: its members and their paths.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Returns the cluster's root directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.layout.dir
    }

    /// Parses a member name such as `node-1`. The member need not exist in this cluster.
    pub fn member(&self, name: &str) -> Result<Member> {
        Member::parse(name).with_context(|| format!("invalid cluster member name {name:?}"))
    }

    /// Reads the log of a scheduler or node agent.
    pub fn log(&self, daemon: &str) -> Result<String> {
        let path = self.layout.log(self.member(daemon)?);
        std::fs::read_to_string(&path).with_context(|| path.display().to_string())
    }

    /// Returns the path for verbose CRIU logs. Creating this directory enables them.
    #[must_use]
    pub fn criu_logs(&self) -> PathBuf {
        self.dir().join("criu-logs")
    }

    #[must_use]
    pub fn node_names(&self) -> Vec<String> {
        (1..=self.layout.nodes).map(|number| Member::node(number).to_string()).collect()
    }

    /// Returns the first node that isn't `node`.
    pub fn other_node(&self, node: &str) -> Result<String> {
        let other = self.node_names().into_iter().find(|other| other != node);
        other.context("the cluster has one node")
    }

    /// Waits until a task is running, and returns its node and another one.
    pub fn source_and_target(&self, task: &str) -> Result<(String, String)> {
        let source = self.wait_running(task)?.node;
        let target = self.other_node(&source)?;
        Ok((source, target))
    }

    /// Returns the names of all members that run a daemon.
    #[must_use]
    pub fn daemon_names(&self) -> Vec<String> {
        let members = self.layout.members().into_iter();
        members.filter(|member| member.has_process()).map(|member| member.to_string()).collect()
    }

    // --- clusterctl

    /// Runs `clusterctl` and returns its stdout. On failure, the error contains its stderr.
    pub fn ctl(&self, arguments: &[&str]) -> Result<String> {
        self.ctl_with_stdin(arguments, b"")
    }

    /// Runs a shell script on a member's machine.
    pub fn sh(&self, member: &str, script: &str) -> Result<String> {
        self.ctl(&["local", "exec", member, "--", "sh", "-c", script])
    }

    /// Repeats a command until its output or its error contains a text, and returns both.
    pub fn wait_for_output(&self, arguments: &[&str], expected: &str) -> Result<String> {
        wait::until(expected, 2 * DEFAULT_TIMEOUT, || {
            let output = self.ctl_output(arguments, b"")?;
            let text = String::from_utf8([output.stdout, output.stderr].concat())?;
            ensure!(text.contains(expected), "{text}");
            Ok(Some(text))
        })
    }

    /// Like [`Cluster::ctl`], but writes `input` to stdin.
    pub fn ctl_with_stdin(&self, arguments: &[&str], input: &[u8]) -> Result<String> {
        let output = self.ctl_output(arguments, input)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success(),
            "clusterctl {} failed: {}",
            arguments.join(" "),
            stderr.trim()
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Runs `clusterctl`, expects exit code 1, and returns its stderr.
    pub fn ctl_refused(&self, arguments: &[&str], input: &[u8]) -> Result<String> {
        let output = self.ctl_output(arguments, input)?;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        let line = arguments.join(" ");
        let stdout = String::from_utf8_lossy(&output.stdout);
        let code = output.status.code();

        ensure!(
            code == Some(1),
            "clusterctl {line}: expected exit code 1, got {}; stderr: {stderr:?}, stdout: \
             {stdout:?}",
            output.status
        );

        Ok(stderr)
    }

    /// Runs `clusterctl` to completion and returns its output, whatever the exit status.
    pub fn ctl_output(&self, arguments: &[&str], input: &[u8]) -> Result<Output> {
        let mut child = self
            .command(arguments)?
            .stdin(Stdio::piped())
            .spawn()
            .context("failed to start clusterctl")?;
        let mut stdin = child.stdin.take().context("stdin of clusterctl is not piped")?;
        let input = input.to_owned();

        // Ignore write errors: clusterctl may exit before it has read all input.
        let writer = std::thread::spawn(move || drop(stdin.write_all(&input)));
        let output = child.wait_with_output().context("failed to wait for clusterctl")?;
        writer.join().map_err(|_| anyhow!("stdin writer thread panicked"))?;

        Ok(output)
    }

    /// Builds a `clusterctl` command for this cluster, with stdout and stderr piped.
    pub fn command(&self, arguments: &[&str]) -> Result<Command> {
        let mut command = Command::new(&self.clusterctl);
        command.envs(self.simulates_next.then_some(SIMULATE_NEXT));
        command
            .args(arguments)
            .env("DRAY_LOCAL_DIR", self.dir())
            .env("DRAY_FAILPOINTS", self.dir().join("failpoints"))
            .env("DRAY_CRIU_LOGS", self.criu_logs());

        if let Some(engine) = &self.engine
            && arguments.first() == Some(&"migrate")
            && !arguments.iter().any(|argument| argument.starts_with("--engine"))
        {
            command.args(["--engine", engine]);
        }

        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(command)
    }

    fn list<T: DeserializeOwned>(&self, kind: &str) -> Result<Vec<T>> {
        // `clusterctl` also finds another scheduler, waits for a leader, and joins pages.
        let text = rest::list(&self.layout.socket(Member::scheduler(1)), kind)
            .or_else(|_| self.ctl(&["get", kind, "-A", "-o", "json"]))?;
        let list: List<T> = serde_json::from_str(&text)
            .with_context(|| format!("failed to parse the list of {kind}: {text}"))?;
        Ok(list.items)
    }

    /// Lists all tasks.
    pub fn tasks(&self) -> Result<Vec<Task>> {
        self.list("tasks")
    }

    /// Lists all nodes.
    pub fn nodes(&self) -> Result<Vec<Node>> {
        self.list("nodes")
    }

    /// Lists all migrations, oldest first.
    pub fn migrations(&self) -> Result<Vec<Migration>> {
        self.list("migrations")
    }

    /// Lists the most recent cluster events.
    pub fn events(&self) -> Result<Vec<Event>> {
        self.list("events")
    }

    /// Lists all checkpoints.
    pub fn checkpoints(&self) -> Result<Vec<Checkpoint>> {
        self.list("checkpoints")
    }

    /// Lists all volumes.
    pub fn volumes(&self) -> Result<Vec<Volume>> {
        self.list("volumes")
    }

    /// Gets a checkpoint by name.
    pub fn checkpoint(&self, name: &str) -> Result<Checkpoint> {
        let found = self.checkpoints()?.into_iter().find(|checkpoint| checkpoint.name == name);
        found.with_context(|| format!("checkpoint {name} not found"))
    }

    /// Gets a task by name.
    pub fn task(&self, name: &str) -> Result<Task> {
        let found = self.tasks()?.into_iter().find(|task| task.name == name);
        found.with_context(|| format!("task {name} not found"))
    }

    /// Applies a manifest with `clusterctl apply`.
    pub fn apply(&self, manifest: &str) -> Result<()> {
        self.ctl_with_stdin(&["apply", "--no-wait", "-f", "-"], manifest.as_bytes()).map(drop)
    }

    /// Imports an example image from `target/images`.
    pub fn import(&self, image: &str) -> Result<()> {
        let archive = repository().join("target/images").join(format!("{image}.tar"));
        ensure!(archive.is_file(), "{} is missing: run `make images`", archive.display());
        self.ctl(&["image", "import", &archive.to_string_lossy()]).map(drop)
    }

    /// Waits up to 30 s until a task is running, and returns it.
    pub fn wait_running(&self, name: &str) -> Result<Task> {
        wait::until(&format!("{name} to run"), DEFAULT_TIMEOUT, || {
            let task = self.task(name)?;
            let runs = task.phase == "running" && !task.node.is_empty();
            ensure!(runs, "task is {} on {:?}: {}", task.phase, task.node, task.message);
            Ok(Some(task))
        })
    }

    /// Starts a migration and returns its name, without waiting for it to finish.
    pub fn migrate(&self, task: &str, target: &str) -> Result<String> {
        self.migrate_with(task, target, &[])
    }

    /// Starts a migration with extra `clusterctl migrate` flags, and returns its name.
    pub fn migrate_with(&self, task: &str, target: &str, flags: &[&str]) -> Result<String> {
        let known: Vec<String> =
            self.migrations()?.into_iter().map(|migration| migration.name).collect();
        self.ctl(&[&["migrate", "--no-wait", task, "--to", target], flags].concat())?;
        let new = self.migrations()?.into_iter().find(|migration| !known.contains(&migration.name));
        Ok(new.with_context(|| format!("no new migration found for {task}"))?.name)
    }

    /// Waits up to a minute until a migration has completed or aborted.
    pub fn wait_for_migration(&self, name: &str) -> Result<Migration> {
        wait::until(&format!("migration {name} to finish"), MIGRATION_TIMEOUT, || {
            let found = self.migrations()?.into_iter().find(|migration| migration.name == name);
            let migration = found.with_context(|| format!("migration {name} not found"))?;
            ensure!(migration.is_finished(), "migration is in phase {}", migration.phase);
            Ok(Some(migration))
        })
    }

    /// Migrates a task and waits for completion. Fails if the migration is rejected or aborted.
    pub fn migrate_and_wait(&self, task: &str, target: &str) -> Result<Migration> {
        self.migrate_and_wait_with(task, target, &[])
    }

    /// Like [`Cluster::migrate_and_wait`], with extra `clusterctl migrate` flags.
    pub fn migrate_and_wait_with(
        &self,
        task: &str,
        target: &str,
        flags: &[&str],
    ) -> Result<Migration> {
        let migration = self.wait_for_migration(&self.migrate_with(task, target, flags)?)?;
        ensure!(
            migration.phase == "cleaned",
            "migration ended in phase {}: {}",
            migration.phase,
            migration.failure
        );
        ensure!(self.task(task)?.node == target, "{task} is not on {target} after its migration");
        Ok(migration)
    }

    // --- processes

    /// Adds TOML to a node agent's config and restarts the agent. Top-level keys are prepended, and
    /// tables are appended.
    pub fn configure(&self, node: &str, text: &str) -> Result<()> {
        let path = self.layout.config(self.member(node)?);
        let old = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        let new =
            if text.starts_with('[') { [&old, "\n", text] } else { [text, "\n", &old] }.concat();
        std::fs::write(&path, new).with_context(|| path.display().to_string())?;
        self.kill(node)?;
        self.ctl(&["local", "start", node]).map(drop)
    }

    /// Returns the PID of a running scheduler or node agent.
    pub fn pid(&self, daemon: &str) -> Result<i32> {
        match process::daemons_of(&self.layout.member_dir(self.member(daemon)?)).as_slice() {
            [pid] => Ok(*pid),
            [] => bail!("{daemon} is not running"),
            several => bail!("{daemon} has multiple processes: {several:?}"),
        }
    }

    /// Returns the mount points in a node's own directories, without those that the node inherited
    /// from this machine.
    pub(crate) fn mounts_on(&self, node: &str) -> Result<Vec<PathBuf>> {
        let dirs = [self.data_dir(node)?.canonicalize()?, PathBuf::from("/run/dray")];
        process::mounts_below(self.pid(node)?, &dirs)
    }

    /// Runs the `clusterctl` in `dir` from now on, which starts the daemons beside it.
    pub fn use_binaries(&mut self, dir: &Path) {
        self.clusterctl = dir.join("clusterctl");
    }

    /// Sets the engine of each later `clusterctl migrate` that names none.
    pub fn use_engine(&mut self, engine: Option<&str>) {
        self.engine = engine.map(str::to_owned);
    }

    /// Chooses whether the daemons that start from now on simulate the next release of Dray.
    pub fn simulate_next_release(&mut self, simulates: bool) {
        self.simulates_next = simulates;
    }

    /// Stops a scheduler or node agent with SIGTERM, as systemd would, and starts it again.
    pub fn restart(&self, daemon: &str) -> Result<()> {
        process::end_and_wait(self.pid(daemon)?, DEFAULT_TIMEOUT, |_| {
            self.ctl(&["local", "kill", daemon, "--signal", "TERM"]).map(drop)
        })?;
        self.ctl(&["local", "start", daemon]).map(drop)
    }

    /// Kills a scheduler or node agent with SIGKILL.
    pub fn kill(&self, daemon: &str) -> Result<()> {
        process::kill_and_wait(self.pid(daemon)?)
    }

    /// Waits up to 30 s until a node's agent logs that an instance is silent (doesn't report its
    /// state).
    pub fn wait_for_silent_instance(&self, node: &str) -> Result<()> {
        wait::until_ok("the agent to detect a silent instance", DEFAULT_TIMEOUT, || {
            ensure!(
                self.log(node)?.contains("stage=Unresponsive"),
                "agent has not logged a silent instance"
            );
            Ok(())
        })
    }

    /// Waits up to 20 s for a Raft leader, and returns its name.
    pub fn leader(&self) -> Result<String> {
        self.leader_after("")
    }

    /// Waits up to 20 s for a Raft leader other than `killed`, and returns its name.
    pub fn leader_after(&self, killed: &str) -> Result<String> {
        wait::until("a leader", Duration::from_secs(20), || {
            // Ignore the exit code, which is 1 while a scheduler or node is down.
            let output = self.ctl_output(&["cluster", "status", "-o", "json"], b"")?;
            let status: serde_json::Value = serde_json::from_slice(&output.stdout)?;
            let schedulers =
                status["schedulers"].as_array().context("cluster status lists no schedulers")?;
            let leaders = schedulers.iter().filter(|scheduler| scheduler["leader"] == true);
            let mut names =
                leaders.filter_map(|leader| Some(format!("scheduler-{}", leader["id"].as_u64()?)));
            Ok(names.find(|name| name != killed))
        })
    }

    /// Returns the path of a node's network namespace file.
    pub fn netns(&self, node: &str) -> Result<PathBuf> {
        Ok(self.layout.netns(self.member(node)?))
    }

    /// Starts a Redis counter client for `task` in the network namespace of node `from`.
    pub fn start_counter(&self, task: &str, from: &str) -> Result<CounterClient> {
        self.start_counter_every(short_or_full(10 * REQUEST_INTERVAL, REQUEST_INTERVAL), task, from)
    }

    /// Like [`Cluster::start_counter`], with the given delay between requests.
    pub fn start_counter_every(
        &self,
        interval: Duration,
        task: &str,
        from: &str,
    ) -> Result<CounterClient> {
        CounterClient::start(CounterConfig {
            netns: Some(self.netns(from)?),
            address: SocketAddr::new(self.task(task)?.ip.into(), 6379),
            key: "counter".into(),
            interval,
            limit: CLIENT_TIME_LIMIT,
        })
    }

    /// Sets a failpoint on a node. Dropping the returned guard removes it.
    pub fn failpoint(
        &self,
        node: &str,
        point: FaultPoint,
        action: FaultAction,
    ) -> Result<Failpoint> {
        Failpoint::set(&self.dir().join("failpoints"), node, point, action)
    }

    /// Prints the cluster's objects and the tail of each daemon's log, for debugging a failure.
    fn print_diagnostics(&self) {
        for kind in ["tasks", "nodes", "migrations", "events"] {
            let output = self
                .ctl(&["get", kind, "-o", "wide"])
                .unwrap_or_else(|error| format!("{error:#}\n"));
            eprint!("--- {kind}\n{output}");
        }

        for daemon in self.daemon_names() {
            let log = self.log(&daemon).unwrap_or_else(|error| format!("{error:#}"));
            // Skip the raft crate's own messages, which are very verbose.
            let lines: Vec<&str> = log.lines().filter(|line| !line.contains(" slog: ")).collect();
            let tail = &lines[lines.len().saturating_sub(LOG_TAIL)..];
            eprintln!("--- {daemon}\n{}", tail.join("\n"));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Err(error) = self.down() {
            eprintln!("failed to stop the cluster in {}: {error:#}", self.dir().display());
        }
    }
}

/// Returns the root directory of this repository.
#[must_use]
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}
