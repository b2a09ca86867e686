//! What is to be seen on the machines, in the order of the run: each step leaves the cluster as the next one needs it.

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

/// What steps work with.
#[derive(Debug)]
pub struct Lab {
    /// The machines.
    pub cluster: Cluster,
    /// Kernel tests to be run in one of them.
    pub tests: Vec<Test>,
    /// Where the images are.
    pub images: std::path::PathBuf,
    /// Where all of it was built.
    pub repository: std::path::PathBuf,
}

/// One thing that is to be so.
pub struct Step {
    /// In words.
    pub name: &'static str,
    /// Finds out; what it gives is printed beside the name.
    pub run: fn(&mut Lab) -> Result<String>,
}

/// Those that need a cluster of whole machines. It is upgraded to a simulated next release. Machine 3 is the one that loses its power, and comes back with the later
/// kernel the first time.
pub const STEPS: [Step; 11] = [
    Step { name: kernel::KIND, run: kernel::is_another_machine },
    Step { name: "deploy/install.sh makes a cluster of three machines", run: installs },
    Step { name: "an image is imported and Redis runs", run: starts },
    Step { name: "the cluster is upgraded machine by machine under a client", run: upgrade::upgrades },
    Step { name: "Redis moves there and back under a client, by soft-dirty bits", run: moves },
    Step { name: "an agent is started again under a running container", run: agent_restarts },
    Step { name: "a drained node is empty", run: drains },
    Step { name: "the target loses its power during a migration", run: power::target_loses_it },
    Step { name: "between two kernels, in both directions", run: crossing::crosses_kernels },
    Step { name: "the source loses its power during two migrations", run: power::source_loses_it },
    Step { name: "after a reboot everything comes back", run: power::all_reboot },
];

/// The task that moves.
pub(crate) const TASK: &str = "redis-0";
/// So many keys of 1000 bytes are in it: enough for copying to be worth rounds, and little for an emulated machine.
const KEYS: u32 = 20_000;

fn installs(lab: &mut Lab) -> Result<String> {
    lab.cluster.install()?;
    lab.cluster.await_nodes(3)?;
    let guest = lab.cluster.guest(2)?;
    let keys = "stat -c '%a %U' /etc/dray/*/key.pem | sort -u";
    ensure!(guest.run(keys, SOON)? == "600 root\n", "keys are readable: {}", guest.run(keys, SOON)?);
    let user = guest.run("ps -o user= -C dray-scheduler", SOON)?;
    ensure!(user.trim() != "root" && !user.trim().is_empty(), "the scheduler runs as {user}");
    guest
        .run(&format!("{MOUNT}/deploy/install.sh --from {MOUNT}/bin --no-setup"), PATIENT)
        .context("again")?;
    lab.cluster.await_nodes(3)?;
    Ok(String::from("schedulers without privileges, keys for root alone"))
}

/// An emulated machine takes seconds for what takes a real one 60 ms: copying goes on in vain for the usual budget.
fn starts(lab: &mut Lab) -> Result<String> {
    let cluster = &lab.cluster;
    cluster.ctl(&format!("image import {MOUNT}/images/redis.tar"))?;
    let patient =
        format!("sed 's/timeout: 1m/timeout: 10m\\n    downtimeBudget: 2s/' {MOUNT}/examples/redis.yaml");
    cluster.guest(1)?.run(&format!("{patient} | clusterctl apply -f -"), PATIENT)?;
    let task = cluster.await_running(TASK, None)?;
    let fill = format!("for i = 1, {KEYS} do redis.call(\"set\", i, string.rep(\"x\", 1000)) end");
    cluster.ctl(&format!("exec {TASK} -- redis-cli eval '{fill}' 0"))?;
    Ok(format!("on {} as {}", task.node, task.ip))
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
    ensure!(guest.run(init, SOON)? == before, "the container did not live on");
    Ok(String::from("its process lived on"))
}

fn drains(lab: &mut Lab) -> Result<String> {
    let before = lab.cluster.await_running(TASK, None)?;
    lab.cluster.ctl(&format!("drain {} --timeout 4m", before.node))?;
    let after = lab.cluster.await_running(TASK, None)?;
    lab.cluster.ctl(&format!("uncordon {}", before.node))?;
    ensure!(after.node != before.node, "it still is on {}", before.node);
    ensure!(after.restarts == before.restarts, "it was started anew");
    Ok(format!("{TASK} moved from {} to {}", before.node, after.node))
}

/// In rounds, by soft-dirty bits: the machines with the older kernel have nothing better.
pub(crate) fn was_copied_before_the_freeze(migration: &Migration) -> Result<()> {
    let Migration { terms, rounds, memory_bytes, frozen_bytes, .. } = migration;
    ensure!(terms.engine == "softDirty", "changed memory was found by {}", terms.engine);
    let first = rounds.first().context("it had no round while the task ran")?;
    ensure!(*memory_bytes > u64::from(KEYS) * 1000, "it has {memory_bytes} bytes of memory");
    ensure!(frozen_bytes * 4 < first.sent_bytes, "{frozen_bytes} bytes while it was frozen: {rounds:?}");
    Ok(())
}

/// It runs there and nowhere else, with all it had: what a machine that is on runs beside it would be seen.
pub(crate) fn only_runs_on(cluster: &Cluster, nodes: &[&str]) -> Result<()> {
    for machine in cluster.machines.iter().filter(|machine| machine.is_on()) {
        let expected = nodes.iter().filter(|node| **node == machine.name).count();
        let found = machine.guest().run("pgrep -c -x redis-server || true", SOON)?;
        ensure!(found.trim() == expected.to_string(), "{} runs on {}", found.trim(), machine.name);
    }
    Ok(())
}

/// Not for how long it was frozen: the machines' clocks are minutes apart.
pub(crate) fn figures(migration: &Migration) -> String {
    let Migration { source, target, rounds, frozen_bytes, .. } = migration;
    format!("{source} → {target} {} rounds, {} KiB frozen", rounds.len(), frozen_bytes >> 10)
}

/// What a client saw, by its own clock.
pub(crate) fn seen(tally: &Tally) -> String {
    let stall_ms = tally.longest_stall_us(0, u64::MAX) / 1000;
    format!("{} replies over one connection, the latest after {stall_ms} ms", tally.requests)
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
