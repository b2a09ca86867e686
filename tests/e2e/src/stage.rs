//! One program that moves, and its real client in a container that stays.
//!
//! The client's container has the image's client programs; they are started in it with `clusterctl exec`, so that they
//! talk to the program over the cluster's own network. What the moves of [`perform`] took goes to `target/programs.jsonl`.

use crate::cluster::{Cluster, Size, repository, with};
use crate::view::Migration;
use crate::wait;
use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use std::io::Write;
use std::net::Ipv4Addr;
use std::process::Child;
use std::time::Duration;

/// How often every program moves.
const MOVES: usize = 10;
/// A program of 1 GiB on a busy machine.
const MOVE_LIMIT: Duration = Duration::from_secs(180);
/// The program runs this long between two moves.
const REST: Duration = Duration::from_millis(700);
/// A client's own end.
const CLIENT_LIMIT: Duration = Duration::from_secs(180);
const SIZE: Size = Size { schedulers: 1, nodes: 3 };
/// The client's task.
pub const CLIENT: &str = "client-0";

/// What shall move.
#[derive(Debug, Clone, Copy)]
pub struct Program<'a> {
    /// The workload's name.
    pub name: &'a str,
    /// The image's file in `target/images`, or a program of ours.
    pub image: &'a str,
    /// Instead of the image's entrypoint, if not empty.
    pub command: &'a [&'a str],
    /// Instead of the image's arguments, if not empty.
    pub args: &'a [&'a str],
    /// The limit.
    pub memory: &'a str,
    /// The image of the client's container.
    pub client: &'a str,
    /// The downtime budget. Without one, the task moves as a user's does who has said nothing of it.
    pub budget: &'a str,
    /// Where it has its volume, if it has one.
    pub volume: &'a str,
}

/// What most programs have in common.
pub const PLAIN: Program<'static> = Program {
    name: "",
    image: "",
    command: &[],
    args: &[],
    memory: "512Mi",
    client: "",
    budget: "100ms",
    volume: "",
};

/// A running program and its client's container.
#[derive(Debug)]
pub struct Stage<'c> {
    cluster: &'c Cluster,
    task: String,
    moves: Vec<Migration>,
}

/// A client at work.
#[derive(Debug)]
pub struct Client<'s> {
    stage: &'s Stage<'s>,
    child: Option<Child>,
}

/// Starts a cluster with the program and its client's container, and runs `body`.
///
/// # Errors
/// The body's, or that something of the program or of the cluster isn't as it should be.
pub fn perform(program: Program<'_>, body: impl FnOnce(&mut Stage<'_>) -> Result<()>) -> Result<()> {
    with(program.name, SIZE, |cluster| {
        let mut stage = Stage::set(cluster, program)?;
        let result = body(&mut stage);
        if result.is_err() {
            let said = cluster
                .ctl(&["logs", &stage.task, "--tail", "20"])
                .unwrap_or_else(|error| format!("{error:#}"));
            eprintln!("--- {}\n{said}", stage.task);
        }
        result?;
        if !stage.moves.is_empty() {
            stage.report(program.name)?;
        }
        Ok(())
    })
}

/// The reference of an image made from `target/images/NAME.tar`.
fn reference(image: &str) -> Result<&'static str> {
    Ok(match image {
        "busybox" => "busybox:1",
        "redis" => "redis:7",
        "postgres" => "postgres:15",
        "mariadb" => "mariadb:10",
        "nginx" => "nginx:1",
        "openjdk" => "openjdk:17",
        "nodejs" => "nodejs:18",
        "python" => "python:3.11",
        "dray-load" => "load:1",
        "dray-state" => "state:1",
        other => bail!("no image is called {other}"),
    })
}

/// Imports an image that was made, or makes one of a program of ours.
fn import(cluster: &Cluster, image: &str) -> Result<()> {
    if image.starts_with("dray-") {
        cluster.import_own(image, reference(image)?)
    } else {
        cluster.import(image)
    }
}

/// A manifest is YAML, and JSON is YAML.
fn manifest(program: Program<'_>) -> Result<String> {
    let Program { name, image, command, args, memory, budget, volume, .. } = program;
    let mut container = json!({
        "name": "main",
        "image": reference(image)?,
        "resources": { "requests": { "cpu": "50m", "memory": "32Mi" }, "limits": { "memory": memory, "pids": 1000 } },
    });
    for (key, words) in [("command", command), ("args", args)] {
        if !words.is_empty() {
            container[key] = json!(words);
        }
    }
    if !volume.is_empty() {
        container["volumes"] = json!([{ "name": "data", "mountPath": volume }]);
    }
    let mut spec = json!({
        "replicas": 1,
        "template": { "containers": [container], "restart": { "mode": "never" }, "terminationGracePeriod": "1s" },
    });
    if !budget.is_empty() {
        spec["migration"] = json!({ "downtimeBudget": budget, "timeout": "1m", "onTimeout": "force" });
    }
    Ok(json!({ "apiVersion": "dray/v1", "kind": "Workload", "metadata": { "name": name }, "spec": spec })
        .to_string())
}

impl<'c> Stage<'c> {
    /// Imports the program's image, applies it, and starts its client's container.
    fn set(cluster: &'c Cluster, program: Program<'_>) -> Result<Stage<'c>> {
        import(cluster, program.image)?;
        if program.client != program.image {
            import(cluster, program.client)?;
        }
        cluster.apply(&manifest(program)?)?;
        Stage::beside(cluster, &format!("{}-0", program.name), program.client)
    }

    /// Starts a client's container, of an image that was imported, for a task that was applied. Waits until both run.
    ///
    /// # Errors
    /// When one of them doesn't.
    pub fn beside(cluster: &'c Cluster, task: &str, image: &str) -> Result<Stage<'c>> {
        let waits = ["/bin/sh", "-c", "while true; do sleep 1; done"];
        let client = Program {
            name: "client",
            image,
            command: &waits,
            args: &[],
            memory: "512Mi",
            client: image,
            ..PLAIN
        };
        cluster.apply(&manifest(client)?)?;
        cluster.running(CLIENT)?;
        cluster.running(task)?;
        Ok(Stage { cluster, task: task.to_owned(), moves: Vec::new() })
    }

    /// Where the program listens.
    ///
    /// # Errors
    /// When the task is gone.
    pub fn ip(&self) -> Result<Ipv4Addr> {
        Ok(self.cluster.task(&self.task)?.ip)
    }

    /// Runs a client to its end, and gives what it printed.
    ///
    /// # Errors
    /// When it fails, with what it said.
    pub fn run(&self, script: &str) -> Result<String> {
        self.cluster.ctl(&["exec", CLIENT, "--", "/bin/sh", "-c", script])
    }

    /// Repeats a client until it succeeds: the program may just be starting.
    ///
    /// # Errors
    /// When it doesn't within a minute.
    pub fn answers(&self, script: &str) -> Result<String> {
        wait::until(&format!("{script} to succeed"), Duration::from_secs(60), || self.run(script).map(Some))
    }

    /// Starts a client that works until the file `/tmp/stop` appears.
    ///
    /// # Errors
    /// When it can't be started.
    pub fn client(&self, script: &str) -> Result<Client<'_>> {
        self.run("rm -f /tmp/stop")?;
        let child = self.cluster.command(&["exec", CLIENT, "--", "/bin/sh", "-c", script])?.spawn()?;
        std::thread::sleep(REST);
        Ok(Client { stage: self, child: Some(child) })
    }

    /// Starts a client that is repeated for as long as the program moves, moves the program ten times, and gives
    /// what the client printed. Every other migration has `verify: contents`; only the others are timed.
    ///
    /// # Errors
    /// When a move fails, or the client does.
    pub fn moved_under(&mut self, script: &str) -> Result<String> {
        let client = self.client(script)?;
        let moves = (0..MOVES).map(|number| {
            let moved = self
                .move_once(if number % 2 == 0 { "state" } else { "contents" })
                .with_context(|| format!("move {}", number + 1));
            std::thread::sleep(REST);
            moved
        });
        let moves: Result<Vec<Migration>> = moves.collect();
        // What the client says explains why a move failed, too.
        let said = client.end();
        self.moves = moves.with_context(|| format!("the client: {said:?}"))?.into_iter().step_by(2).collect();
        said
    }

    /// Tries to move it once, and gives why that was refused. It runs where it ran.
    ///
    /// # Errors
    /// When it moves, or doesn't go on as before.
    pub fn refused(&self) -> Result<String> {
        let before = self.cluster.task(&self.task)?;
        let migration = self.attempt("state")?;
        ensure!(migration.phase == "aborted", "{}: it moved", migration.name);
        let after = self.cluster.task(&self.task)?;
        ensure!(after.node == before.node && after.restarts == 0 && after.epoch == before.epoch, "{after:?}");
        println!("{}", migration.failure);
        Ok(migration.failure)
    }

    /// Moves it to a node that isn't the client's.
    fn move_once(&self, verify: &str) -> Result<Migration> {
        self.completed(self.attempt(verify)?)
    }

    /// Drains the node that it is on, and waits until it has moved.
    ///
    /// # Errors
    /// When something stays on that node, or it isn't moved by exactly one migration.
    pub fn drained(&self) -> Result<Migration> {
        let before = self.cluster.task(&self.task)?;
        let known: Vec<String> =
            self.cluster.migrations()?.into_iter().map(|migration| migration.name).collect();
        let limit = format!("{}s", MOVE_LIMIT.as_secs());
        self.cluster.ctl(&["drain", &before.node, "--timeout", &limit])?;
        let mut new = self.cluster.migrations()?;
        new.retain(|migration| migration.task == self.task && !known.contains(&migration.name));
        let [migration] = &new[..] else { bail!("not one migration of {}: {new:?}", self.task) };
        self.completed(self.over(&migration.name)?)
    }

    /// Migrates it to a node that isn't the client's, whatever comes of it.
    fn attempt(&self, verify: &str) -> Result<Migration> {
        let task = self.cluster.task(&self.task)?;
        let busy = self.cluster.task(CLIENT)?.node;
        let free = self.cluster.node_names().into_iter().find(|node| *node != task.node && *node != busy);
        self.over(&self.cluster.migrate_with(
            &self.task,
            &free.context("a third node")?,
            &["--verify", verify],
        )?)
    }

    /// Waits for a migration's end.
    fn over(&self, name: &str) -> Result<Migration> {
        wait::until(&format!("{name} to end"), MOVE_LIMIT, || {
            let found = self.cluster.migrations()?.into_iter().find(|migration| migration.name == name);
            let migration = found.with_context(|| format!("there is no migration {name}"))?;
            ensure!(migration.is_over(), "it is {}", migration.phase);
            Ok(Some(migration))
        })
    }

    /// It was moved, and runs there as before.
    fn completed(&self, migration: Migration) -> Result<Migration> {
        ensure!(migration.phase == "cleaned", "{}: {}", migration.phase, migration.failure);
        let after = self.cluster.task(&self.task)?;
        let runs = after.node == migration.target && after.restarts == 0 && after.phase == "running";
        ensure!(runs, "{after:?}");
        Ok(migration)
    }

    /// The last line the program wrote.
    ///
    /// # Errors
    /// When the log can't be read.
    pub fn last_line(&self) -> Result<String> {
        Ok(self.cluster.ctl(&["logs", &self.task, "--tail", "1"])?.trim().to_owned())
    }

    /// Waits until the program, which writes lines, has written two more.
    ///
    /// # Errors
    /// When it doesn't within 30 s.
    pub fn goes_on(&self) -> Result<String> {
        let mut seen = self.last_line()?;
        for _line in 0..2 {
            seen = wait::until("the program to go on", Duration::from_secs(30), || {
                let line = self.last_line()?;
                Ok((line != seen && !line.is_empty()).then_some(line))
            })?;
        }
        Ok(seen)
    }

    /// Says what the moves took.
    fn report(&self, name: &str) -> Result<()> {
        let mut freezes: Vec<u64> = self.moves.iter().map(|migration| migration.freeze_us / 1000).collect();
        freezes.sort_unstable();
        let memory = self.moves.iter().map(|migration| migration.memory_bytes).max().unwrap_or(0);
        let line: Value = json!({
            "program": name,
            "moves": self.moves.len(),
            "freeze_p50_ms": freezes.get(freezes.len() / 2),
            "freeze_max_ms": freezes.last(),
            "memory_mib": memory >> 20,
            "sent_mib": self.moves.iter().map(|migration| migration.bytes).max().unwrap_or(0) >> 20,
        });
        println!("{line}");
        let path = repository().join("target/programs.jsonl");
        let mut file = std::fs::OpenOptions::new().create(true).append(true).open(&path)?;
        writeln!(file, "{line}").with_context(|| path.display().to_string())
    }
}

impl Client<'_> {
    /// Asks the client to stop, and gives what it printed.
    ///
    /// # Errors
    /// When it doesn't end, its exit code isn't 0, or it complains.
    pub fn end(mut self) -> Result<String> {
        self.stage.run("touch /tmp/stop")?;
        let mut child = self.child.take().context("it was started")?;
        let ended = wait::until("the client to end", CLIENT_LIMIT, || Ok(child.try_wait()?.map(drop)));
        if ended.is_err() {
            child.kill()?;
        }
        let output = child.wait_with_output()?;
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        let complaint = String::from_utf8_lossy(&output.stderr).into_owned();
        ended.with_context(|| format!("{said}{complaint}"))?;
        ensure!(output.status.success(), "the client: {}: {said}{complaint}", output.status);
        ensure!(complaint.trim().is_empty(), "the client complains: {complaint}{said}");
        Ok(said)
    }
}

impl Drop for Client<'_> {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Its container ends with the cluster; this is only the command that waits for it.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
