//! The three-VM cluster tests, in run order. Each step leaves the cluster in the state that the next one
//! needs.

pub mod crossing;
pub mod kernel;
pub mod power;
pub mod upgrade;

use crate::cluster::{Cluster, PATIENT, SOON};
use crate::counter::Counter;
use crate::payload::{MOUNT, Test};
use anyhow::{Context, Result, ensure};
use dray_e2e::client::Tally;
use dray_e2e::view::Migration;
use std::net::SocketAddr;

/// The environment that all test steps share.
#[derive(Debug)]
pub struct Lab {
    /// The cluster of VMs under test.
    pub cluster: Cluster,
    /// The kernel-facing test binaries to run in a VM.
    pub tests: Vec<Test>,
    /// Directory with the VM images.
    pub images: std::path::PathBuf,
    /// Root directory of the repository that everything was built in.
    pub repository: std::path::PathBuf,
}

/// One named test step.
pub struct Step {
    /// The description printed in the results.
    pub name: &'static str,
    /// Runs the step. The returned text is printed next to the name.
    pub run: fn(&mut Lab) -> Result<String>,
}

/// The steps of the cluster tier, including an upgrade to a simulated next release. Machine 3 is the one that
/// loses power; the first time, it reboots into the newer kernel.
pub const STEPS: [Step; 11] = [
    Step { name: kernel::KIND, run: kernel::is_another_machine },
    Step { name: "deploy/install.sh creates a cluster of three machines", run: installs },
    Step { name: "an image is imported and Redis runs", run: starts },
    Step { name: "a rolling upgrade keeps a client connected", run: upgrade::upgrades },
    Step { name: "Redis migrates back and forth under load, with soft-dirty bits", run: moves },
    Step { name: "a container survives an agent restart", run: agent_restarts },
    Step { name: "a drained node is empty", run: drains },
    Step { name: "the target loses power during a migration", run: power::target_loses_it },
    Step { name: "a task migrates between two kernels, in both directions", run: crossing::crosses_kernels },
    Step { name: "the source loses power during two migrations", run: power::source_loses_it },
    Step { name: "the cluster recovers from a reboot of all machines", run: power::all_reboot },
];

/// The task that the steps migrate.
pub(crate) const TASK: &str = "redis-0";
/// Number of 1000-byte keys stored in Redis: enough to make pre-copy worthwhile, yet small enough for an
/// emulated VM.
const KEYS: u32 = 20_000;

fn installs(lab: &mut Lab) -> Result<String> {
    lab.cluster.install()?;
    lab.cluster.await_nodes(3)?;
    let guest = lab.cluster.guest(2)?;
    let keys = "stat -c '%a %U' /etc/dray/*/key.pem | sort -u";
    ensure!(guest.run(keys, SOON)? == "600 root\n", "private keys must have mode 600 and owner root, found: {}", guest.run(keys, SOON)?);
    let user = guest.run("ps -o user= -C dray-scheduler", SOON)?;
    ensure!(user.trim() != "root" && !user.trim().is_empty(), "scheduler must run as an unprivileged user, but runs as {user}");
    guest
        .run(&format!("{MOUNT}/deploy/install.sh --from {MOUNT}/bin --no-setup"), PATIENT)
        .context("failed to run install.sh a second time")?;
    lab.cluster.await_nodes(3)?;
    Ok(String::from("schedulers run unprivileged, and only root can read the keys"))
}

/// Starts Redis with a relaxed downtime budget. An emulated VM needs seconds where real hardware needs 60 ms,
/// so pre-copy would never meet the default budget.
fn starts(lab: &mut Lab) -> Result<String> {
    let cluster = &lab.cluster;
    cluster.ctl(&format!("image import {MOUNT}/images/redis.tar"))?;
    let patient =
        format!("sed 's/timeout: 1m/timeout: 10m\\n    downtimeBudget: 2s/' {MOUNT}/examples/redis.yaml");
    cluster.guest(1)?.run(&format!("{patient} | clusterctl apply -f -"), PATIENT)?;
    let task = cluster.await_running(TASK, None)?;
    let fill = format!("for i = 1, {KEYS} do redis.call(\"set\", i, string.rep(\"x\", 1000)) end");
    cluster.ctl(&format!("exec {TASK} -- redis-cli eval '{fill}' 0"))?;
    Ok(format!("on {} with IP {}", task.node, task.ip))
}

fn moves(lab: &mut Lab) -> Result<String> {
    let cluster = &lab.cluster;
    let task = cluster.await_running(TASK, None)?;
    let away = other_than(&task.node);
    let counter = Counter::start(cluster.guest(number_of(third(&task.node, away)))?, service(task.ip))?;
    let there = cluster.migrate(TASK, away)?;
    let back = cluster.migrate(TASK, &task.node)?;
    let tally = counter.stop()?;
    for migration in [&there, &back] {
        was_copied_before_the_freeze(migration).with_context(|| migration.name.clone())?;
    }
    Ok(format!("{}; {}; {}", figures(&there), figures(&back), seen(&tally)))
}

fn agent_restarts(lab: &mut Lab) -> Result<String> {
    let task = lab.cluster.await_running(TASK, None)?;
    let guest = lab.cluster.guest(number_of(&task.node))?;
    let init = "pgrep -o -x redis-server";
    let before = guest.run(init, SOON)?;
    for signal in ["TERM", "KILL"] {
        guest.run(&format!("systemctl kill --kill-whom=main --signal={signal} dray-node-agent"), SOON)?;
        guest.run("until systemctl is-active -q dray-node-agent; do sleep 0.5; done", SOON)?;
        lab.cluster.await_running(TASK, Some(&task.node))?;
    }
    ensure!(guest.run(init, SOON)? == before, "container did not survive the agent restart");
    Ok(String::from("the container's process survived"))
}

fn drains(lab: &mut Lab) -> Result<String> {
    let before = lab.cluster.await_running(TASK, None)?;
    lab.cluster.ctl(&format!("drain {} --timeout 4m", before.node))?;
    let after = lab.cluster.await_running(TASK, None)?;
    lab.cluster.ctl(&format!("uncordon {}", before.node))?;
    ensure!(after.node != before.node, "task is still on the drained node {}", before.node);
    ensure!(after.restarts == before.restarts, "task was restarted by the drain");
    Ok(format!("{TASK} migrated from {} to {}", before.node, after.node))
}

/// Checks that a migration pre-copied most memory using soft-dirty bits, the only tracking that the older
/// kernel supports.
pub(crate) fn was_copied_before_the_freeze(migration: &Migration) -> Result<()> {
    let Migration { terms, rounds, memory_bytes, frozen_bytes, .. } = migration;
    ensure!(terms.engine == "softDirty", "expected softDirty page tracking, got {}", terms.engine);
    let first = rounds.first().context("migration had no pre-copy round")?;
    ensure!(*memory_bytes > u64::from(KEYS) * 1000, "task has only {memory_bytes} bytes of memory, less than its stored keys");
    ensure!(frozen_bytes * 4 < first.sent_bytes, "too much data sent while frozen ({frozen_bytes} bytes); pre-copy rounds: {rounds:?}");
    Ok(())
}

/// Checks that each powered-on VM runs exactly one Redis process per occurrence in `nodes`, and no others.
pub(crate) fn only_runs_on(cluster: &Cluster, nodes: &[&str]) -> Result<()> {
    for machine in cluster.machines.iter().filter(|machine| machine.is_on()) {
        let expected = nodes.iter().filter(|node| **node == machine.name).count();
        let found = machine.guest().run("pgrep -c -x redis-server || true", SOON)?;
        ensure!(found.trim() == expected.to_string(), "unexpected number of Redis processes ({}) on {}", found.trim(), machine.name);
    }
    Ok(())
}

/// Summarizes a migration. Omits the freeze time, because the VMs' clocks differ by minutes.
pub(crate) fn figures(migration: &Migration) -> String {
    let Migration { source, target, rounds, frozen_bytes, .. } = migration;
    format!("{source} → {target} {} pre-copy rounds, {} KiB sent while frozen", rounds.len(), frozen_bytes >> 10)
}

/// Summarizes a client's statistics, measured by its own clock.
pub(crate) fn seen(tally: &Tally) -> String {
    let stall_ms = tally.longest_stall_us(0, u64::MAX) / 1000;
    format!("{} replies over one connection, max latency {stall_ms} ms", tally.requests)
}

pub(crate) fn service(ip: std::net::Ipv4Addr) -> SocketAddr {
    (ip, 6379).into()
}

pub(crate) fn other_than(node: &str) -> &'static str {
    if node == "machine-1" { "machine-2" } else { "machine-1" }
}

pub(crate) fn third(one: &str, other: &str) -> &'static str {
    let rest =
        ["machine-1", "machine-2", "machine-3"].into_iter().find(|name| *name != one && *name != other);
    rest.unwrap_or("machine-1")
}

pub(crate) fn number_of(node: &str) -> usize {
    node.rsplit('-').next().and_then(|number| number.parse().ok()).unwrap_or(1)
}
