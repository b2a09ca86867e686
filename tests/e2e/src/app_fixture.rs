//! Test fixture for real applications: one application that is migrated, and its own client tools
//! in a container that isn't.
//!
//! Clients are started in the client container with `clusterctl exec`, so they reach the
//! application over the cluster network. [`with_app`] appends the migrations' statistics to
//! `target/programs.jsonl`.

use std::io::Write;
use std::net::Ipv4Addr;
use std::process::Child;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use crate::cluster::{Cluster, ClusterSize, repository, with_cluster, with_handover};
use crate::side_effects::check_no_side_effects;
use crate::view::Migration;
use crate::wait;

/// Number of times each application is migrated by default.
const MIGRATIONS: usize = 10;
/// Timeout for one migration, enough for 1 GiB of memory on a busy machine.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(180);
/// How long the application runs between two migrations.
const PAUSE_BETWEEN_MIGRATIONS: Duration = Duration::from_millis(700);
/// How long a client may take to exit after it is asked to stop.
const CLIENT_EXIT_TIMEOUT: Duration = Duration::from_secs(180);
const SIZE: ClusterSize = ClusterSize { schedulers: 1, nodes: 3 };
/// Name of the task that runs the clients.
pub const CLIENT_TASK: &str = "client-0";

/// The application to migrate.
#[derive(Debug, Clone, Copy)]
pub struct AppSpec<'a> {
    /// The workload's name.
    pub name: &'a str,
    /// Name of an image archive in `target/images`, or of a workspace binary.
    pub image: &'a str,
    /// Overrides the image's entrypoint, unless empty.
    pub command: &'a [&'a str],
    /// Overrides the image's arguments, unless empty.
    pub args: &'a [&'a str],
    /// The memory limit, in manifest syntax.
    pub memory: &'a str,
    pub memory_request: &'a str,
    /// The image of the client container.
    pub client: &'a str,
    /// The downtime budget. If empty, the task uses the default migration policy.
    pub budget: &'a str,
    /// Mount path of the application's volume. Empty for no volume.
    pub volume: &'a str,
    pub systemd: bool,
    /// Whether the application depends on its device numbers. The nodes share a kernel, so they
    /// then hand its mounts over. Otherwise they copy its files.
    pub identifies_files: bool,
}

/// Default settings that suit most applications.
pub const DEFAULT_APP: AppSpec<'static> = AppSpec {
    name: "",
    image: "",
    command: &[],
    args: &[],
    memory: "512Mi",
    memory_request: "32Mi",
    client: "",
    budget: "100ms",
    volume: "",
    systemd: false,
    identifies_files: false,
};

/// A running application and its client container.
#[derive(Debug)]
pub struct AppFixture<'c> {
    cluster: &'c Cluster,
    task: String,
    migrations: Vec<Migration>,
    /// The timed migration with the engine `auto`.
    automatic: Option<Migration>,
    /// The freeze time that a dry run predicted before each timed migration.
    predicted_freezes: Vec<Option<Duration>>,
}

/// A client script running in the background in the client container.
#[derive(Debug)]
pub struct BackgroundClient<'s> {
    fixture: &'s AppFixture<'s>,
    child: Option<Child>,
}

/// Starts a cluster with the application and its client container, runs `body`, and audits the
/// cluster.
pub fn with_app(
    app: AppSpec<'_>,
    body: impl FnOnce(&mut AppFixture<'_>) -> Result<()>,
) -> Result<()> {
    let with_nodes = if app.identifies_files { with_handover } else { with_cluster };
    with_nodes(app.name, SIZE, |cluster: &mut Cluster| {
        let mut fixture = AppFixture::deploy(cluster, app)?;
        let result = body(&mut fixture);
        if result.is_err() {
            let logs = cluster
                .ctl(&["logs", &fixture.task, "--tail", "20"])
                .unwrap_or_else(|error| format!("{error:#}"));
            eprintln!("--- {}\n{logs}", fixture.task);
        }

        result?;
        if !fixture.migrations.is_empty() {
            fixture.report(app.name)?;
        }

        Ok(())
    })
}

/// Returns the image reference for an archive in `target/images` or a workspace binary.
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
        "gunicorn" => "gunicorn:20",
        "caddy" => "caddy:2",
        "postgres18" => "postgres:18",
        "valkey" => "valkey:9",
        "mongodb" => "mongodb:8",
        "openjdk25" => "openjdk:25",
        "nodejs26" => "nodejs:26",
        "jupyter" => "jupyter:2",
        "dask" => "dask:stable",
        "chromium" => "chromium:stable",
        "identifiers" => crate::identifiers::IMAGE,
        "haproxy" => "haproxy:2",
        "debian" => "debian:13",
        "dray-load" => "load:1",
        "dray-state" => "state:1",
        other => bail!("unknown test image {other}"),
    })
}

/// Imports a prebuilt image, or builds one from a workspace binary.
fn import(cluster: &Cluster, image: &str) -> Result<()> {
    if image.starts_with("dray-") {
        cluster.import_binary(image, reference(image)?)
    } else {
        cluster.import(image)
    }
}

/// Returns the application's manifest as JSON, which is valid YAML.
fn manifest(app: AppSpec<'_>) -> Result<String> {
    let AppSpec { name, image, command, args, memory, budget, volume, systemd, .. } = app;
    let mut container = json!({
        "name": "main",
        "image": reference(image)?,
        "systemd": systemd,
        "resources": { "requests": { "cpu": "50m", "memory": app.memory_request }, "limits": { "memory": memory, "pids": 1000 } },
    });

    for (key, words) in [("command", command), ("args", args)] {
        if !words.is_empty() {
            container[key] = json!(words);
        }
    }

    if !volume.is_empty() {
        container["volumes"] = json!([{ "name": "data", "mountPath": volume, "size": "1Gi" }]);
    }

    let mut spec = json!({
        "replicas": 1,
        "template": { "containers": [container], "restart": { "mode": "never" }, "terminationGracePeriod": "1s" },
    });
    if !budget.is_empty() {
        spec["migration"] =
            json!({ "downtimeBudget": budget, "timeout": "1m", "onTimeout": "force" });
    }

    spec["migration"]["allowFileRenumbering"] = json!(!app.identifies_files);
    Ok(json!({ "apiVersion": "dray/v1", "kind": "Workload", "metadata": { "name": name }, "spec": spec })
        .to_string())
}

impl<'c> AppFixture<'c> {
    /// Imports the images, applies the application's manifest, and starts the client container.
    fn deploy(cluster: &'c Cluster, app: AppSpec<'_>) -> Result<AppFixture<'c>> {
        import(cluster, app.image)?;
        if app.client != app.image {
            import(cluster, app.client)?;
        }
        cluster.apply(&manifest(app)?)?;
        AppFixture::for_task(cluster, &format!("{}-0", app.name), app.client)
    }

    /// Starts a client container from an already imported image for an existing task, and waits
    /// until both are running.
    pub fn for_task(cluster: &'c Cluster, task: &str, image: &str) -> Result<AppFixture<'c>> {
        let waits = ["/bin/sh", "-c", "while true; do sleep 1; done"];
        let client = AppSpec {
            name: "client",
            image,
            command: &waits,
            args: &[],
            memory: "512Mi",
            client: image,
            ..DEFAULT_APP
        };
        cluster.apply(&manifest(client)?)?;
        cluster.wait_running(CLIENT_TASK)?;
        cluster.wait_running(task)?;

        Ok(AppFixture {
            cluster,
            task: task.to_owned(),
            migrations: Vec::new(),
            automatic: None,
            predicted_freezes: Vec::new(),
        })
    }

    /// Returns the application's IP address.
    pub fn ip(&self) -> Result<Ipv4Addr> {
        Ok(self.cluster.task(&self.task)?.ip)
    }

    /// Returns the application's log.
    pub fn log(&self) -> Result<String> {
        self.cluster.ctl(&["logs", &self.task])
    }

    /// Runs a script in the client container and returns its stdout.
    pub fn run(&self, script: &str) -> Result<String> {
        self.cluster.ctl(&["exec", CLIENT_TASK, "--", "/bin/sh", "-c", script])
    }

    /// Runs a script in the application's container and returns its stdout.
    pub fn run_in_app(&self, script: &str) -> Result<String> {
        self.cluster.ctl(&["exec", &self.task, "--", "/bin/sh", "-c", script])
    }

    /// Retries a client script for up to a minute until it succeeds, since the application may
    /// still be starting.
    pub fn run_until_ok(&self, script: &str) -> Result<String> {
        wait::until(&format!("{script} to succeed"), Duration::from_secs(60), || {
            self.run(script).map(Some)
        })
    }

    /// Starts a client script in the background. The script must exit when `/tmp/stop` appears.
    pub fn spawn_client(&self, script: &str) -> Result<BackgroundClient<'_>> {
        self.run("rm -f /tmp/stop")?;
        let child =
            self.cluster.command(&["exec", CLIENT_TASK, "--", "/bin/sh", "-c", script])?.spawn()?;
        std::thread::sleep(PAUSE_BETWEEN_MIGRATIONS);
        Ok(BackgroundClient { fixture: self, child: Some(child) })
    }

    /// Migrates the application ten times while a client script runs, and returns the client's
    /// stdout. Every second migration uses `verify: contents`, and only the others are timed.
    /// Before those ten with CRIU come ten with the engine `auto`.
    ///
    /// First checks that a dry run, a canceled migration and a checkpoint leave it as it was.
    pub fn migrate_under_load(&mut self, script: &str) -> Result<String> {
        check_no_side_effects(self.cluster, &self.task, &self.free_node()?)?;

        let client = self.spawn_client(script)?;
        let mut automatic = None;
        for _ in 0..crate::migration_count(MIGRATIONS)?.div_ceil(2) {
            self.migrate_once("auto", "contents")?;
            automatic = Some(self.migrate_once("auto", "state")?);
        }

        let mut predicted_freezes = Vec::new();
        let moves = (0..crate::migration_count(MIGRATIONS)?).map(|number| {
            if number % 2 == 0 {
                predicted_freezes.push(self.predict_freeze()?);
            }

            let moved = self
                .migrate_once("criu", if number % 2 == 0 { "state" } else { "contents" })
                .with_context(|| format!("migration {} failed", number + 1));
            std::thread::sleep(PAUSE_BETWEEN_MIGRATIONS);

            moved
        });
        let moves: Result<Vec<Migration>> = moves.collect();
        // Attach the client's output, which also helps explain a failed migration.
        let output = client.stop();
        self.migrations = moves
            .with_context(|| format!("client output: {output:?}"))?
            .into_iter()
            .step_by(2)
            .collect();
        self.automatic = automatic;
        self.predicted_freezes = predicted_freezes;
        output
    }

    /// Fails if the engine `auto` has fallen back to CRIU in [`Self::migrate_under_load`].
    pub fn expect_pre_restore(&self) -> Result<()> {
        let migration = self.automatic.as_ref().context("the application hasn't migrated")?;
        ensure!(migration.engine == "prerestore", "{}", migration.engine_reason);
        Ok(())
    }

    fn predict_freeze(&self) -> Result<Option<Duration>> {
        let output =
            self.cluster.ctl_output(&["migrate", &self.task, "--dry-run", "-o", "json"], b"")?;
        let plan: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let seconds = plan.pointer("/estimate/freeze").and_then(Value::as_str);
        Ok(seconds
            .and_then(|text| text.strip_suffix('s')?.parse().ok())
            .map(Duration::from_secs_f64))
    }

    /// Attempts a migration that must abort, and returns the abort reason. Checks that the task
    /// stays on its node without a restart.
    pub fn expect_abort(&self) -> Result<String> {
        let before = self.cluster.task(&self.task)?;
        let migration = self.attempt("criu", "state")?;
        ensure!(
            migration.phase == "aborted",
            "expected migration {} to abort, but it completed",
            migration.name
        );

        let after = self.cluster.task(&self.task)?;
        ensure!(
            after.node == before.node && after.restarts == 0 && after.epoch == before.epoch,
            "aborted migration changed the task: {after:?}"
        );
        println!("{}", migration.failure);

        Ok(migration.failure)
    }

    /// Migrates the application to a node other than the client's, and checks that the migration
    /// completed.
    fn migrate_once(&self, engine: &str, verify: &str) -> Result<Migration> {
        self.check_completed(self.attempt(engine, verify)?)
    }

    /// Drains the application's node, and checks that exactly one migration moved the application.
    pub fn drain_node(&self) -> Result<Migration> {
        let before = self.cluster.task(&self.task)?;
        let known: Vec<String> =
            self.cluster.migrations()?.into_iter().map(|migration| migration.name).collect();
        let limit = format!("{}s", MIGRATION_TIMEOUT.as_secs());
        self.cluster.ctl(&["drain", &before.node, "--timeout", &limit])?;

        let mut new = self.cluster.migrations()?;
        new.retain(|migration| migration.task == self.task && !known.contains(&migration.name));
        let [migration] = &new[..] else {
            bail!("expected exactly one migration of {}, found {new:?}", self.task)
        };
        self.check_completed(self.wait_for_migration(&migration.name)?)
    }

    /// Migrates the application to a node other than the client's, and returns the migration
    /// whether it completed or aborted.
    fn attempt(&self, engine: &str, verify: &str) -> Result<Migration> {
        let name = self.cluster.migrate_with(
            &self.task,
            &self.free_node()?,
            &["--engine", engine, "--verify", verify],
        )?;
        self.wait_for_migration(&name)
    }

    /// Returns a node that runs neither the application nor the client.
    fn free_node(&self) -> Result<String> {
        let busy = [self.cluster.task(&self.task)?.node, self.cluster.task(CLIENT_TASK)?.node];
        let free = self.cluster.node_names().into_iter().find(|node| !busy.contains(node));
        free.context("cluster needs a third node")
    }

    /// Waits until a migration has completed or aborted.
    fn wait_for_migration(&self, name: &str) -> Result<Migration> {
        wait::until(&format!("migration {name} to finish"), MIGRATION_TIMEOUT, || {
            let found =
                self.cluster.migrations()?.into_iter().find(|migration| migration.name == name);
            let migration = found.with_context(|| format!("migration {name} not found"))?;
            ensure!(migration.is_finished(), "migration is in phase {}", migration.phase);
            Ok(Some(migration))
        })
    }

    /// Checks that the migration completed and that the task runs on the target without a restart.
    fn check_completed(&self, migration: Migration) -> Result<Migration> {
        ensure!(
            migration.phase == "cleaned",
            "migration ended in phase {}: {}",
            migration.phase,
            migration.failure
        );

        let after = self.cluster.task(&self.task)?;
        let runs =
            after.node == migration.target && after.restarts == 0 && after.phase == "running";
        ensure!(runs, "task was restarted or is not running on the target: {after:?}");

        Ok(migration)
    }

    /// Returns the last line of the application's log.
    pub fn last_line(&self) -> Result<String> {
        Ok(self.cluster.ctl(&["logs", &self.task, "--tail", "1"])?.trim().to_owned())
    }

    /// Waits until the application has logged two more lines, allowing 30 s for each. Returns the
    /// last line.
    pub fn wait_for_progress(&self) -> Result<String> {
        let mut seen = self.last_line()?;
        for _line in 0..2 {
            seen = wait::until(
                "the application to log another line",
                Duration::from_secs(30),
                || {
                    let line = self.last_line()?;
                    Ok((line != seen && !line.is_empty()).then_some(line))
                },
            )?;
        }

        Ok(seen)
    }

    /// Prints the migrations' statistics and appends them to `target/programs.jsonl`.
    fn report(&self, name: &str) -> Result<()> {
        let mut freezes: Vec<u64> =
            self.migrations.iter().map(|migration| migration.freeze_us / 1000).collect();
        freezes.sort_unstable();

        let memory =
            self.migrations.iter().map(|migration| migration.memory_bytes).max().unwrap_or(0);
        let percent = |(migration, predicted): (&Migration, &Option<Duration>)| {
            (u128::from(migration.freeze_us) * 100).checked_div((*predicted)?.as_micros())
        };

        let line: Value = json!({
            "program": name,
            "moves": self.migrations.len(),
            "freeze_p50_ms": freezes.get(freezes.len() / 2),
            "freeze_max_ms": freezes.last(),
            "freeze_percent_of_predicted": Vec::from_iter(self.migrations.iter().zip(&self.predicted_freezes).map(percent)),
            "auto": self.automatic.as_ref().map(|migration| json!({
                "engine": migration.engine,
                "reason": migration.engine_reason,
                "freeze_ms": migration.freeze_us / 1000,
            })),
            "memory_mib": memory >> 20,
            "sent_mib": self.migrations.iter().map(|migration| migration.bytes).max().unwrap_or(0) >> 20,
        });
        println!("{line}");

        let path = repository().join("target/programs.jsonl");
        let mut file = std::fs::OpenOptions::new().create(true).append(true).open(&path)?;
        writeln!(file, "{line}").with_context(|| path.display().to_string())
    }
}

impl BackgroundClient<'_> {
    /// Asks the client to stop and returns its stdout. Fails if the client doesn't exit, exits with
    /// an error, or wrote to stderr.
    pub fn stop(mut self) -> Result<String> {
        self.fixture.run("touch /tmp/stop")?;
        let mut child = self.child.take().context("client is not running")?;
        let ended = wait::until("the client to exit", CLIENT_EXIT_TIMEOUT, || {
            Ok(child.try_wait()?.map(drop))
        });
        if ended.is_err() {
            child.kill()?;
        }

        let output = child.wait_with_output()?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        ended.with_context(|| format!("{stdout}{stderr}"))?;
        ensure!(output.status.success(), "client failed with {}: {stdout}{stderr}", output.status);
        ensure!(stderr.trim().is_empty(), "client wrote to stderr: {stderr}{stdout}");

        Ok(stdout)
    }
}

impl Drop for BackgroundClient<'_> {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // This kills only `clusterctl exec`. The client container is removed with the cluster.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
