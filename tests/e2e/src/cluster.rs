//! One cluster, through the commands a user has.

pub mod audit;
pub mod disks;
pub mod faults;
pub mod leaks;

use crate::client::{Counting, Job};
use crate::view::{Checkpoint, Event, List, Migration, Node, Task, Volume};
use crate::{process, wait};
use anyhow::{Context, Result, anyhow, bail, ensure};
use audit::Baseline;
use dray_local::{Layout, Member};
pub use dray_proto::version::SIMULATE_NEXT;
use faults::{Action, Failpoint, Point};
use leaks::{Machine, Marks};
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

/// How long anything that needs no waiting may take.
const SOON: Duration = Duration::from_secs(30);
/// A client ends by itself after this, whatever becomes of the test. Longer than any test takes.
const CLIENT_LIMIT: Duration = Duration::from_secs(60 * 60);
/// How many lines of each log a failure shows.
const LOG_TAIL: usize = 60;

/// How many of each, and with which timing.
#[derive(Debug, Clone, Copy)]
pub struct Size {
    /// Voters.
    pub schedulers: u8,
    /// Nodes.
    pub nodes: u8,
}

/// A running cluster; stopped and removed when dropped.
#[derive(Debug)]
pub struct Cluster {
    layout: Layout,
    clusterctl: PathBuf,
    /// Whether daemons that start from now on simulate the next release.
    simulates_next: bool,
    marks: Marks,
    pub(crate) baseline: Baseline,
    /// Held as long as the cluster runs.
    _lock: File,
}

/// Starts a cluster, runs `body`, and looks whether everything is as it should be: each task runs exactly once
/// during its life, and nothing of the cluster is left after it. A failure shows the daemons' logs.
///
/// # Errors
/// The body's, or what is not as it should be.
pub fn with(name: &str, size: Size, body: impl FnOnce(&mut Cluster) -> Result<()>) -> Result<()> {
    run(name, size, Hardware::default(), body)
}

/// As [`with`], and the tasks of each node are limited to so much CPU and memory, written as in a manifest.
///
/// # Errors
/// As for [`with`].
pub fn with_limits(
    name: &str,
    size: Size,
    (cpu, memory): (&str, &str),
    body: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    run(
        name,
        size,
        Hardware { flags: &["--node-cpu", cpu, "--node-memory", memory], ..Hardware::default() },
        body,
    )
}

/// How the nodes differ from those of a plain `local up`.
#[derive(Debug, Clone, Copy, Default)]
struct Hardware<'a> {
    disk_mib: Option<u64>,
    flags: &'a [&'a str],
}

/// As [`with`], and each node has a disk of its own, so large.
///
/// # Errors
/// As for [`with`].
pub fn with_disks(
    name: &str,
    size: Size,
    disk_mib: u64,
    body: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    run(name, size, Hardware { disk_mib: Some(disk_mib), ..Hardware::default() }, body)
}

fn run(
    name: &str,
    size: Size,
    hardware: Hardware<'_>,
    body: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    let lock = lock(name)?;
    let before = Machine::look();
    let mut cluster = Cluster::start(name, size, hardware, lock)?;
    let result = body(&mut cluster).and_then(|()| cluster.audit().context("after the test"));
    if let Err(error) = &result {
        // First: a report may be cut short.
        eprintln!("{error:#}");
        cluster.tell_story();
    }
    let marks = cluster.marks.clone();
    let down = cluster.down();
    result?;
    down?;
    before.same_as_now(&marks)
}

/// Where these clusters live; one directory each.
#[must_use]
pub fn home() -> PathBuf {
    "/var/lib/dray/e2e".into()
}

/// One cluster of each name at a time: a test that is started twice doesn't end the first one's.
fn lock(name: &str) -> Result<File> {
    let home = home();
    std::fs::create_dir_all(&home).with_context(|| home.display().to_string())?;
    let lock = File::create(home.join(format!("{name}.lock"))).context("open the lock")?;
    lock.lock().with_context(|| format!("wait until the other cluster {name} has ended"))?;
    Ok(lock)
}

/// A program that was built together with this one.
///
/// # Errors
/// When it isn't there.
pub fn program(name: &str) -> Result<PathBuf> {
    let own = std::env::current_exe().context("find the own program")?;
    let dirs = own.ancestors().skip(1).take(2);
    let found = dirs.map(|dir| dir.join(name)).find(|path| path.is_file());
    found.ok_or_else(|| anyhow!("{name} is not beside {}: build the whole workspace first", own.display()))
}

/// The directory of the programs that were built together with this one.
///
/// # Errors
/// When `clusterctl` isn't there.
pub fn built_programs() -> Result<PathBuf> {
    let clusterctl = program("clusterctl")?;
    Ok(clusterctl.parent().context("clusterctl is in no directory")?.to_owned())
}

impl Cluster {
    /// Starts one in a directory of its own, and waits until all its nodes are ready.
    fn start(name: &str, size: Size, hardware: Hardware<'_>, lock: File) -> Result<Cluster> {
        // All names follow from the path without links.
        let dir = home().canonicalize()?.join(name);
        let layout = Layout { dir, schedulers: size.schedulers, nodes: size.nodes };
        let failpoints = layout.dir.join("failpoints");
        let mut cluster = Cluster {
            layout,
            clusterctl: program("clusterctl")?,
            simulates_next: false,
            marks: Marks::default(),
            baseline: Baseline::default(),
            _lock: lock,
        };
        // Left by a run that was killed.
        cluster.down()?;
        std::fs::create_dir_all(failpoints)?;
        if let Some(mib) = hardware.disk_mib {
            disks::mount_all(cluster.data_dirs(), mib)?;
        }
        cluster.up_with(hardware.flags).inspect_err(|_| cluster.tell_story())?;
        // Most tests decide themselves where tasks run.
        cluster.ctl(&["balancer", "--mode", "off"])?;
        cluster.marks = Marks::of(&cluster)?;
        cluster.baseline = Baseline::of(&cluster)?;
        Ok(cluster)
    }

    /// Starts what isn't running, and waits until all nodes are ready.
    ///
    /// # Errors
    /// When a process doesn't start or a node doesn't get ready.
    pub fn up(&self) -> Result<()> {
        self.up_with(&[])
    }

    fn up_with(&self, flags: &[&str]) -> Result<()> {
        let Layout { schedulers, nodes, .. } = self.layout;
        let numbers = [schedulers.to_string(), nodes.to_string()];
        self.ctl(
            &[&["local", "up", "--isolated", "--schedulers", &numbers[0], "--nodes", &numbers[1]], flags]
                .concat(),
        )?;
        wait::settled("all nodes to be ready", SOON, || {
            let ready = self.nodes()?.iter().filter(|node| node.liveness == "ready").count();
            ensure!(ready == usize::from(nodes), "{ready} of {nodes} nodes are ready");
            Ok(())
        })
    }

    /// Stops and removes everything.
    fn down(&self) -> Result<()> {
        // Before the directories that they are in.
        disks::unmount_all(self.data_dirs());
        self.ctl(&["local", "down"])?;
        match std::fs::remove_dir_all(self.dir()) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
            _gone => Ok(()),
        }
    }

    /// Where nodes keep what outlives them.
    fn data_dirs(&self) -> impl Iterator<Item = PathBuf> {
        (1..=self.layout.nodes).map(|number| self.layout.data_dir(Member::node(number)))
    }

    /// Where everything of the cluster is.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// The cluster's directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.layout.dir
    }

    /// The member of this name, which need not be one of this cluster's.
    ///
    /// # Errors
    /// When no member of any cluster has this name.
    pub fn member(&self, name: &str) -> Result<Member> {
        Member::parse(name).with_context(|| format!("no member of a cluster is called {name:?}"))
    }

    /// What a scheduler or an agent has logged.
    ///
    /// # Errors
    /// When its log can't be read.
    pub fn log(&self, daemon: &str) -> Result<String> {
        let path = self.layout.log(self.member(daemon)?);
        std::fs::read_to_string(&path).with_context(|| path.display().to_string())
    }

    /// While this is a directory, CRIU logs everything there.
    #[must_use]
    pub fn criu_logs(&self) -> PathBuf {
        self.dir().join("criu-logs")
    }

    /// The nodes' names.
    #[must_use]
    pub fn node_names(&self) -> Vec<String> {
        (1..=self.layout.nodes).map(|number| Member::node(number).to_string()).collect()
    }

    /// All processes' names.
    #[must_use]
    pub fn daemon_names(&self) -> Vec<String> {
        let members = self.layout.members().into_iter();
        members.filter(|member| member.has_process()).map(|member| member.to_string()).collect()
    }

    // --- clusterctl

    /// Runs `clusterctl` and gives what it printed.
    ///
    /// # Errors
    /// When it fails, with what it said.
    pub fn ctl(&self, arguments: &[&str]) -> Result<String> {
        self.ctl_with(arguments, b"")
    }

    /// As [`Cluster::ctl`], with bytes on its standard input.
    ///
    /// # Errors
    /// When it fails, with what it said.
    pub fn ctl_with(&self, arguments: &[&str], input: &[u8]) -> Result<String> {
        let output = self.ctl_output(arguments, input)?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "clusterctl {}: {}", arguments.join(" "), said.trim());
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Runs `clusterctl`, which must fail with exit code 1, and gives what it said.
    ///
    /// # Errors
    /// When it doesn't fail, or in another way.
    pub fn ctl_refused(&self, arguments: &[&str], input: &[u8]) -> Result<String> {
        let output = self.ctl_output(arguments, input)?;
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        let line = arguments.join(" ");
        let printed = String::from_utf8_lossy(&output.stdout);
        let code = output.status.code();
        ensure!(code == Some(1), "clusterctl {line}: {} and said {said:?}, {printed:?}", output.status);
        Ok(said)
    }

    /// Runs `clusterctl` to its end.
    ///
    /// # Errors
    /// When it can't be run.
    pub fn ctl_output(&self, arguments: &[&str], input: &[u8]) -> Result<Output> {
        let mut child = self.command(arguments)?.stdin(Stdio::piped()).spawn().context("start clusterctl")?;
        let mut stdin = child.stdin.take().context("a pipe was asked for")?;
        let input = input.to_owned();
        // It may refuse before it has read everything.
        let writer = std::thread::spawn(move || drop(stdin.write_all(&input)));
        let output = child.wait_with_output().context("wait for clusterctl")?;
        writer.join().map_err(|_| anyhow!("the writer panicked"))?;
        Ok(output)
    }

    /// `clusterctl` for this cluster, with its output in pipes, not started.
    ///
    /// # Errors
    /// When it wasn't built.
    pub fn command(&self, arguments: &[&str]) -> Result<Command> {
        let mut command = Command::new(&self.clusterctl);
        command.envs(self.simulates_next.then_some(SIMULATE_NEXT));
        command
            .args(arguments)
            .env("DRAY_LOCAL_DIR", self.dir())
            .env("DRAY_FAILPOINTS", self.dir().join("failpoints"))
            .env("DRAY_CRIU_LOGS", self.criu_logs());
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(command)
    }

    fn list<T: DeserializeOwned>(&self, kind: &str) -> Result<Vec<T>> {
        let text = self.ctl(&["get", kind, "-o", "json"])?;
        let list: List<T> = serde_json::from_str(&text).with_context(|| format!("{kind}: {text}"))?;
        Ok(list.items)
    }

    /// All tasks.
    ///
    /// # Errors
    /// When the cluster doesn't answer.
    pub fn tasks(&self) -> Result<Vec<Task>> {
        self.list("tasks")
    }

    /// All nodes.
    ///
    /// # Errors
    /// When the cluster doesn't answer.
    pub fn nodes(&self) -> Result<Vec<Node>> {
        self.list("nodes")
    }

    /// All migrations, oldest first.
    ///
    /// # Errors
    /// When the cluster doesn't answer.
    pub fn migrations(&self) -> Result<Vec<Migration>> {
        self.list("migrations")
    }

    /// The latest events.
    ///
    /// # Errors
    /// When the cluster doesn't answer.
    pub fn events(&self) -> Result<Vec<Event>> {
        self.list("events")
    }

    /// All checkpoints.
    ///
    /// # Errors
    /// When the cluster doesn't answer.
    pub fn checkpoints(&self) -> Result<Vec<Checkpoint>> {
        self.list("checkpoints")
    }

    /// All volumes.
    ///
    /// # Errors
    /// When the cluster doesn't answer.
    pub fn volumes(&self) -> Result<Vec<Volume>> {
        self.list("volumes")
    }

    /// One checkpoint.
    ///
    /// # Errors
    /// When there is none of this name.
    pub fn checkpoint(&self, name: &str) -> Result<Checkpoint> {
        let found = self.checkpoints()?.into_iter().find(|checkpoint| checkpoint.name == name);
        found.with_context(|| format!("there is no checkpoint {name}"))
    }

    /// One task.
    ///
    /// # Errors
    /// When there is none of this name.
    pub fn task(&self, name: &str) -> Result<Task> {
        let found = self.tasks()?.into_iter().find(|task| task.name == name);
        found.with_context(|| format!("there is no task {name}"))
    }

    /// Applies a manifest.
    ///
    /// # Errors
    /// When it is refused.
    pub fn apply(&self, manifest: &str) -> Result<()> {
        self.ctl_with(&["apply", "--no-wait", "-f", "-"], manifest.as_bytes()).map(drop)
    }

    /// Imports an example image.
    ///
    /// # Errors
    /// When it wasn't made, or is refused.
    pub fn import(&self, image: &str) -> Result<()> {
        let archive = repository().join("target/images").join(format!("{image}.tar"));
        ensure!(archive.is_file(), "{} is missing: run `make images`", archive.display());
        self.ctl(&["image", "import", &archive.to_string_lossy()]).map(drop)
    }

    /// Waits until a task runs, and gives it.
    ///
    /// # Errors
    /// When it doesn't.
    pub fn running(&self, name: &str) -> Result<Task> {
        wait::until(&format!("{name} to run"), SOON, || {
            let task = self.task(name)?;
            let runs = task.phase == "running" && !task.node.is_empty();
            ensure!(runs, "it is {} on {:?}: {}", task.phase, task.node, task.message);
            Ok(Some(task))
        })
    }

    /// Starts a migration and gives its name; doesn't wait for its end.
    ///
    /// # Errors
    /// When it is refused.
    pub fn migrate(&self, task: &str, target: &str) -> Result<String> {
        self.migrate_with(task, target, &[])
    }

    /// Requests a migration with more flags of `clusterctl migrate`, and returns its name.
    ///
    /// # Errors
    /// When it is refused.
    pub fn migrate_with(&self, task: &str, target: &str, flags: &[&str]) -> Result<String> {
        let known: Vec<String> = self.migrations()?.into_iter().map(|migration| migration.name).collect();
        self.ctl(&[&["migrate", "--no-wait", task, "--to", target], flags].concat())?;
        let new = self.migrations()?.into_iter().find(|migration| !known.contains(&migration.name));
        Ok(new.with_context(|| format!("no new migration of {task}"))?.name)
    }

    /// Waits for a migration's end.
    ///
    /// # Errors
    /// When it doesn't end within a minute.
    pub fn migration_over(&self, name: &str) -> Result<Migration> {
        wait::until(&format!("{name} to end"), Duration::from_secs(60), || {
            let found = self.migrations()?.into_iter().find(|migration| migration.name == name);
            let migration = found.with_context(|| format!("there is no migration {name}"))?;
            ensure!(migration.is_over(), "it is {}", migration.phase);
            Ok(Some(migration))
        })
    }

    /// Moves a task and waits until that is done.
    ///
    /// # Errors
    /// When it is refused or aborted.
    pub fn moved(&self, task: &str, target: &str) -> Result<Migration> {
        let migration = self.migration_over(&self.migrate(task, target)?)?;
        ensure!(migration.phase == "cleaned", "{}: {}", migration.phase, migration.failure);
        ensure!(self.task(task)?.node == target, "{task} is not on {target}");
        Ok(migration)
    }

    // --- processes

    /// Starts a node's agent again, with more in its configuration: keys at its beginning, or tables at its end.
    ///
    /// # Errors
    /// When it doesn't run, or doesn't start.
    pub fn configure(&self, node: &str, text: &str) -> Result<()> {
        let path = self.layout.config(self.member(node)?);
        let old = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        let new = if text.starts_with('[') { [&old, "\n", text] } else { [text, "\n", &old] }.concat();
        std::fs::write(&path, new).with_context(|| path.display().to_string())?;
        self.kill(node)?;
        self.ctl(&["local", "start", node])?;
        wait::settled(&format!("{node} to run again"), SOON, || self.pid(node).map(drop))
    }

    /// The process of a scheduler or an agent.
    ///
    /// # Errors
    /// When it doesn't run.
    pub fn pid(&self, daemon: &str) -> Result<i32> {
        match process::daemons_of(&self.layout.member_dir(self.member(daemon)?)).as_slice() {
            [pid] => Ok(*pid),
            [] => bail!("{daemon} does not run"),
            several => bail!("{daemon} runs more than once: {several:?}"),
        }
    }

    /// Chooses whether the daemons that start from now on simulate the next release of Dray.
    pub fn simulate_next_release(&mut self, simulates: bool) {
        self.simulates_next = simulates;
    }

    /// Ends a scheduler or an agent as systemd does, and starts it again.
    ///
    /// # Errors
    /// When it doesn't run, or doesn't start.
    pub fn restart(&self, daemon: &str) -> Result<()> {
        let pid = self.pid(daemon)?;
        self.ctl(&["local", "kill", daemon, "--signal", "TERM"])?;
        wait::settled(&format!("{daemon} to end"), SOON, || {
            ensure!(self.pid(daemon).ok() != Some(pid), "it still runs");
            Ok(())
        })?;
        self.ctl(&["local", "start", daemon])?;
        wait::settled(&format!("{daemon} to run again"), SOON, || self.pid(daemon).map(drop))
    }

    /// Kills a scheduler or an agent with SIGKILL.
    ///
    /// # Errors
    /// When it doesn't run.
    pub fn kill(&self, daemon: &str) -> Result<()> {
        process::kill_hard(self.pid(daemon)?)
    }

    /// Waits until a node's agent has found an instance that doesn't say how it is.
    ///
    /// # Errors
    /// When it hasn't within half a minute.
    pub fn finds_silent(&self, node: &str) -> Result<()> {
        wait::settled("the agent to find it silent", SOON, || {
            ensure!(self.log(node)?.contains("stage=Silent"), "not yet");
            Ok(())
        })
    }

    /// The scheduler that leads.
    ///
    /// # Errors
    /// When there is none within 20 s.
    pub fn leader(&self) -> Result<String> {
        self.leader_after("")
    }

    /// The scheduler that leads now that another has been killed.
    ///
    /// # Errors
    /// When there is none within 20 s.
    pub fn leader_after(&self, killed: &str) -> Result<String> {
        wait::until("a leader", Duration::from_secs(20), || {
            // The exit code is 1 while a scheduler or a node is missing.
            let output = self.ctl_output(&["cluster", "status", "-o", "json"], b"")?;
            let status: serde_json::Value = serde_json::from_slice(&output.stdout)?;
            let schedulers = status["schedulers"].as_array().context("no schedulers in the status")?;
            let leaders = schedulers.iter().filter(|scheduler| scheduler["leader"] == true);
            let mut names =
                leaders.filter_map(|leader| Some(format!("scheduler-{}", leader["id"].as_u64()?)));
            Ok(names.find(|name| name != killed))
        })
    }

    /// A file that stands for a node's network namespace.
    ///
    /// # Errors
    /// As for [`Cluster::member`].
    pub fn netns(&self, node: &str) -> Result<PathBuf> {
        Ok(self.layout.netns(self.member(node)?))
    }

    /// A Redis client inside a node's network, counting on a task.
    ///
    /// # Errors
    /// When it gets no first reply.
    pub fn count(&self, task: &str, from: &str) -> Result<Counting> {
        Counting::start(Job {
            netns: Some(self.netns(from)?),
            address: SocketAddr::new(self.task(task)?.ip.into(), 6379),
            key: "counter".into(),
            limit: CLIENT_LIMIT,
        })
    }

    /// Sets a failpoint.
    ///
    /// # Errors
    /// When the file can't be written.
    pub fn failpoint(&self, node: &str, point: Point, action: Action) -> Result<Failpoint> {
        Failpoint::set(&self.dir().join("failpoints"), node, point, action)
    }

    /// Prints what a person wants to see when something went wrong.
    fn tell_story(&self) {
        for kind in ["tasks", "nodes", "migrations", "events"] {
            let said = self.ctl(&["get", kind, "-o", "wide"]).unwrap_or_else(|error| format!("{error:#}\n"));
            eprint!("--- {kind}\n{said}");
        }
        for daemon in self.daemon_names() {
            let log = self.log(&daemon).unwrap_or_else(|error| format!("{error:#}"));
            // Raft's own remarks fill pages.
            let lines: Vec<&str> = log.lines().filter(|line| !line.contains(" slog: ")).collect();
            let tail = &lines[lines.len().saturating_sub(LOG_TAIL)..];
            eprintln!("--- {daemon}\n{}", tail.join("\n"));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Err(error) = self.down() {
            eprintln!("stop the cluster in {}: {error:#}", self.dir().display());
        }
    }
}

/// The root of this repository.
#[must_use]
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}
