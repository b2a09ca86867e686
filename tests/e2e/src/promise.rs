//! Dray's promise: every machine reboots in turn, and no client notices. Runs on a local cluster
//! and on VMs.
//!
//! ```text
//! client machine --HTTPS, WebSockets--> ingress --> shop        pgbench --> postgres
//! client machine <--one TCP connection-- caller
//! ```

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::cluster::{Cluster, repository};
use crate::manifest::without_min_ready;
use crate::outside::CLIENT;
use crate::postgres::{self, PostgresClient};
use crate::shop::{self, Traffic};
use crate::view::{List, Migration, Task};
use crate::wait;

/// The container images that the cluster must have.
pub const IMAGES: [&str; 3] = ["caddy", "postgres", "python"];
const HOST: &str = "shop.localhost";
const TIMEOUT: Duration = Duration::from_mins(15);

/// Connects to the client machine once, and echoes.
const CALLER: &str = include_str!("promise/caller.py");

/// Accepts the caller's connection, and uses it all the time. Prints the longest wait in
/// milliseconds.
const CALLED: &str = include_str!("promise/called.py");

/// Stops a script on the client machine, and returns its result.
pub type Finish<'a> = Box<dyn FnOnce() -> Result<String> + 'a>;

/// A cluster, and a client machine in the same /24 network.
pub trait Site {
    fn client_address(&self) -> &str;
    fn clusterctl(&self, arguments: &[&str], input: &str) -> Result<String>;
    /// Starts a [`crate::outside::Script`] on the client machine.
    fn script(&self, script: &str, arguments: &[&str]) -> Result<Finish<'_>>;
}

impl Site for Cluster {
    fn client_address(&self) -> &str {
        CLIENT
    }

    fn clusterctl(&self, arguments: &[&str], input: &str) -> Result<String> {
        self.ctl_with_stdin(arguments, input.as_bytes())
    }

    fn script(&self, script: &str, arguments: &[&str]) -> Result<Finish<'_>> {
        let running = self.start_script(script, arguments)?;
        Ok(Box::new(|| running.finish()))
    }
}

/// How hard the clients work.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    pub websockets: u32,
    /// pgbench's limit.
    pub transactions_per_second: u32,
    /// Whether the machines are so slow that pre-copy can't meet the default downtime budget.
    pub is_emulated: bool,
}

/// What the clients have seen. Times are in milliseconds.
#[derive(Debug)]
pub struct Report {
    load: Load,
    took: Duration,
    tasks: usize,
    migrations: usize,
    longest_freeze: u64,
    web: Traffic,
    transactions: u64,
    longest_transaction: u64,
    longest_outside: u64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report {
            load,
            took,
            tasks,
            migrations,
            longest_freeze,
            web,
            transactions,
            longest_transaction,
            longest_outside,
        } = self;
        let seconds = took.as_secs();

        let websockets = load.websockets;
        let Traffic { requests, messages, longest_ms, .. } = web;
        write!(
            f,
            "{tasks} tasks migrated {migrations} times in {seconds} s: 0 failed requests, 0 broken connections, 0 restarts.\n  \
             The longest freeze was {longest_freeze} ms.\n  \
             {requests} HTTPS requests, and {messages} messages on {websockets} WebSockets: the longest wait was {longest_ms} ms.\n  \
             {transactions} PostgreSQL transactions: {longest_transaction} ms. A connection to an outside server: {longest_outside} ms."
        )
    }
}

/// The task that runs pgbench.
struct Pgbench<'a>(&'a dyn Site);

impl PostgresClient for Pgbench<'_> {
    fn host(&self) -> Result<String> {
        Ok("postgres".into())
    }

    fn shell(&self, script: &str) -> Result<String> {
        self.0.clusterctl(&["exec", "pgbench-0", "--", "sh", "-c", script], "")
    }
}

/// Starts the workloads and their clients, calls `reboot`, and fails if a client has noticed more
/// than a pause.
pub fn check(site: &dyn Site, load: Load, reboot: impl FnOnce() -> Result<()>) -> Result<Report> {
    let address = deploy(site, load)?;
    let pgbench = Pgbench(site);

    // A busy emulated machine may be too slow for the clocks of the idle ones.
    let ca = wait::until("the ingress's CA", TIMEOUT, || {
        site.clusterctl(&["ingress", "ca"], "").map(Some)
    })?;
    let websockets = load.websockets.to_string();
    let outside = site.script(CALLED, &[])?;
    let web = site.script(shop::CLIENTS, &[&address, HOST, &ca, &websockets, "4", "0"])?;
    wait::until_ok("pgbench to start", TIMEOUT, || pgbench.shell("test -e /tmp/said").map(drop))?;

    let earlier = list::<Migration>(site, "migrations")?.len();
    let started = Instant::now();
    reboot()?;

    let took = started.elapsed();
    let web = Traffic::check(&web()?)?;
    let longest_outside = outside()?.parse()?;
    let summary = pgbench
        .shell("touch /tmp/stop; until [ -e /tmp/done ]; do sleep 0.2; done; cat /tmp/said")?;
    let totals = postgres::query_totals(&pgbench)?;
    let tally = postgres::pgbench_stats(&pgbench, &summary, totals)?;
    postgres::verify_consistency(&tally, totals)?;
    postgres::check_files(&pgbench)?;

    let tasks: Vec<Task> = list(site, "tasks")?;
    let restarted: Vec<_> =
        tasks.iter().filter(|task| task.restarts > 0).map(|task| &task.name).collect();
    ensure!(restarted.is_empty(), "restarted: {restarted:?}");

    let migrations = list::<Migration>(site, "migrations")?.split_off(earlier);
    Ok(Report {
        load,
        took,
        tasks: tasks.len(),
        migrations: migrations.len(),
        longest_freeze: migrations
            .iter()
            .map(|migration| migration.freeze_us / 1000)
            .max()
            .unwrap_or(0),
        web,
        transactions: tally.requests,
        longest_transaction: postgres::longest_transaction_us(&pgbench)? / 1000,
        longest_outside,
    })
}

/// Returns the ingress's address.
fn deploy(site: &dyn Site, load: Load) -> Result<String> {
    let (net, _) = site.client_address().rsplit_once('.').context("invalid client address")?;
    let apply = |manifest: &str| {
        site.clusterctl(&["apply", "-f", "-", "--timeout", "15m"], manifest).map(drop)
    };
    apply(&shop::pool(&format!("{net}.150-{net}.159")))?;
    site.clusterctl(&["ingress", "enable", "--timeout", "15m"], "")?;

    let database =
        without_min_ready(&std::fs::read_to_string(repository().join("examples/postgres.yaml"))?);
    apply(&if load.is_emulated {
        database.replace("interval: 5s", "interval: 30s, timeout: 30s")
    } else {
        database
    })?;

    let benchmark =
        postgres::pgbench_script(&Pgbench(site), &format!("-R {}", load.transactions_per_second))?;
    let script = format!(
        "until pgbench -h postgres -U postgres -i -q; do sleep 1; done; ({benchmark}); touch \
         /tmp/done; exec sleep 3600"
    );

    let workload = |name: &str, floating_ip: &str, image: &str, command: &[&str]| {
        let template = json!({ "terminationGracePeriod": "0s", "containers": [{ "image": image, "command": command }] });
        let spec = json!({ "floatingIP": floating_ip, "update": { "minReady": "0s" }, "template": template });
        json!({ "apiVersion": "dray/v1", "kind": "Workload", "metadata": { "name": name }, "spec": spec })
            .to_string()
    };

    let manifests = [
        shop::manifest("shop", 2, &json!([{ "host": HOST, "port": 8000 }])),
        workload("pgbench", "", "postgres:15", &["sh", "-c", &script]),
        workload(
            "caller",
            "auto",
            "python:3.11",
            &["/usr/bin/python3", "-c", CALLER, site.client_address()],
        ),
    ];

    let relaxed =
        r#""spec":{"migration":{"downtimeBudget":"2s","timeout":"1m","onTimeout":"force"},"#;
    let manifests = manifests.join("\n---\n");
    apply(&if load.is_emulated { manifests.replace(r#""spec":{"#, relaxed) } else { manifests })?;

    Ok(format!("{net}.150"))
}

fn list<T: DeserializeOwned>(site: &dyn Site, kind: &str) -> Result<Vec<T>> {
    Ok(serde_json::from_str::<List<T>>(&site.clusterctl(&["get", kind, "-A", "-o", "json"], "")?)?
        .items)
}
