//! The three-VM cluster tests, in run order. Each step leaves the cluster in the state that the
//! next one needs.

pub mod cross_kernel;
pub mod identity;
pub mod kernel;
pub mod part;
pub mod power;
pub mod reach;
pub mod reboot;
pub mod units;
pub mod upgrade;

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use dray_e2e::client::ClientStats;
use dray_e2e::view::Migration;

use crate::cluster::{LONG_TIMEOUT, SHORT_TIMEOUT, VmCluster};
use crate::counter::GuestCounter;
use crate::machine::Debian;
use crate::payload::{MOUNT, TestBinary};

/// The environment that all test steps share.
#[derive(Debug)]
pub struct VmTestEnv {
    /// The cluster of VMs under test.
    pub cluster: VmCluster,
    /// The kernel-facing test binaries to run in a VM.
    pub tests: Vec<TestBinary>,
    /// The release of Debian that the VMs run.
    pub debian: Debian,
    /// Directory with the VM images of that release.
    pub images: std::path::PathBuf,
    /// Root directory of the repository that everything was built in.
    pub repository: std::path::PathBuf,
    /// Which share of the kernel tier runs.
    pub part: part::Part,
}

/// One named test step.
pub struct TestStep {
    /// The description printed in the results.
    pub name: &'static str,
    /// Runs the step. The returned text is printed next to the name.
    pub run: fn(&mut VmTestEnv) -> Result<String>,
}

/// The steps of the cluster tier, including an upgrade to a simulated next release. Machine 3 is
/// the one that loses power; the first time, it reboots into the newer kernel.
pub const STEPS: [TestStep; 18] = [
    TestStep { name: kernel::ENVIRONMENT_STEP, run: kernel::check_environment },
    TestStep { name: "three commands create a cluster from the packages", run: installs },
    TestStep { name: "an image is imported and Redis runs", run: starts_redis },
    TestStep { name: "a package upgrade keeps a client connected", run: upgrade::upgrades },
    TestStep {
        name: "Redis migrates back and forth under load, with the kernel's dirty page tracking",
        run: migrates_back_and_forth,
    },
    TestStep {
        name: "Firebird, runit, tar and SQLite find the same device and inode numbers",
        run: identity::files_keep_their_numbers,
    },
    TestStep { name: "a container survives an agent restart", run: agent_restarts },
    TestStep {
        name: "the units check a reload, and allow a scheduled backup",
        run: units::reload_and_back_up,
    },
    TestStep { name: "a drained node is empty", run: drains },
    TestStep { name: "the target loses power during a migration", run: power::target_loses_power },
    TestStep {
        name: "a task migrates between two kernels, in both directions",
        run: cross_kernel::migrates_across_kernels,
    },
    TestStep {
        name: "a task is pre-restored on an older and a newer kernel",
        run: cross_kernel::pre_restores_across_kernels,
    },
    TestStep {
        name: "inaccessible memory migrates to and from the newer kernel",
        run: cross_kernel::migrates_inaccessible_memory,
    },
    TestStep {
        name: "the source loses power during two migrations",
        run: power::source_loses_power,
    },
    TestStep { name: "the cluster recovers from a reboot of all machines", run: power::all_reboot },
    TestStep {
        name: "Debian with systemd migrates, with its units' limits",
        run: reach::system_container,
    },
    TestStep {
        name: "a CPU baseline lets tasks migrate to an older CPU",
        run: reach::cpu_baseline,
    },
    TestStep { name: "a rotation, a removal and a purge leave only volumes", run: purges },
];

/// The task that the steps migrate.
pub(crate) const TASK: &str = "redis-0";
/// Number of 1000-byte keys stored in Redis: enough to make pre-copy worthwhile, yet small enough
/// for an emulated VM.
const KEYS: u32 = 20_000;

fn installs(lab: &mut VmTestEnv) -> Result<String> {
    lab.cluster.install()?;
    lab.cluster.await_nodes(3)?;
    let guest = lab.cluster.guest(2)?;
    let keys =
        "stat -c %a /etc/dray/node/key.pem /var/lib/dray-scheduler-key/cluster.key | sort -u";

    ensure!(
        guest.run(keys, SHORT_TIMEOUT)? == "600\n",
        "private keys must have mode 600, found: {}",
        guest.run(keys, SHORT_TIMEOUT)?
    );

    let user = guest.run("ps -o user= -C dray-scheduler", SHORT_TIMEOUT)?;
    ensure!(
        user.trim() != "root" && !user.trim().is_empty(),
        "scheduler must run as an unprivileged user, but runs as {user}"
    );
    lab.cluster.as_admin(&format!("node add root@{}", lab.cluster.machines[1].address))?;
    lab.cluster.await_nodes(3)?;

    Ok(String::from("schedulers run unprivileged, and only their owners can read the keys"))
}

/// Removes machine 3 from the cluster, and purges the packages on machine 2 while it runs a
/// container.
fn purges(lab: &mut VmTestEnv) -> Result<String> {
    lab.cluster.ensure_on()?;
    let cluster = &lab.cluster;
    // The schedulers rewrite their key from within their sandbox.
    cluster.as_admin("cluster rotate-key")?;

    // The second task may have restarted on machine 3's newer CPU, from which it can't migrate.
    cluster.ctl("scale workload redis --replicas 1 --wait")?;
    cluster.as_admin("node remove machine-3")?;
    if cluster.await_running(TASK, None)?.node != "machine-2" {
        cluster.migrate(TASK, "machine-2")?;
    }

    let purge = "set -e; cd /var/lib/dray; mkdir -p volumes; touch volumes/kept; cd /
        dpkg --purge dray dray-criu clusterctl
        cd /var/lib/dray; test -e volumes/kept; rm -r volumes format; cd /; rmdir /var/lib/dray";
    cluster.guest(2)?.run(purge, LONG_TIMEOUT)?;
    let find = "find /etc /usr /var/lib /run -xdev \\( -path /run/systemd -o -name '*.service.d' \\) -prune -o \
            \\( -name '*dray*' -o -name 'clusterctl*' \\) -print
        pgrep -l 'dray|redis|shim'; nft list tables; ip -o link | grep -E 'dray|: dv'; grep /dray/ /proc/mounts; true";
    for number in [2, 3] {
        let left = cluster.guest(number)?.run(find, SHORT_TIMEOUT)?;
        ensure!(left.is_empty(), "left on machine {number}: {left}");
    }

    Ok(String::from("no file, process, mount, link or firewall table is left"))
}

/// Starts Redis with a relaxed downtime budget. An emulated VM needs seconds where real hardware
/// needs 60 ms, so pre-copy would never meet the default budget.
fn starts_redis(lab: &mut VmTestEnv) -> Result<String> {
    let cluster = &lab.cluster;
    cluster.ctl(&format!("image import {MOUNT}/images/redis.tar"))?;
    let relaxed_manifest = format!(
        "sed 's/timeout: 1m/timeout: 10m\\n    downtimeBudget: 2s/' {MOUNT}/examples/redis.yaml"
    );
    cluster
        .guest(1)?
        .run(&format!("{relaxed_manifest} | clusterctl apply --no-wait -f -"), LONG_TIMEOUT)?;

    let task = cluster.await_running(TASK, None)?;
    let fill = format!("for i = 1, {KEYS} do redis.call(\"set\", i, string.rep(\"x\", 1000)) end");
    cluster.ctl(&format!("exec {TASK} -- redis-cli eval '{fill}' 0"))?;

    Ok(format!("on {} with IP {}", task.node, task.ip))
}

fn migrates_back_and_forth(lab: &mut VmTestEnv) -> Result<String> {
    let cluster = &lab.cluster;
    let task = cluster.await_running(TASK, None)?;
    let away = other_than(&task.node);
    let counter = GuestCounter::start(
        cluster.guest(number_of(third(&task.node, away)))?,
        redis_address(task.ip),
    )?;

    let there = cluster.migrate(TASK, away)?;
    let back = cluster.migrate(TASK, &task.node)?;
    let tally = counter.stop()?;
    for migration in [&there, &back] {
        check_precopy(migration, lab.debian).with_context(|| migration.name.clone())?;
    }

    Ok(format!(
        "{}; {}; {}",
        migration_summary(&there),
        migration_summary(&back),
        client_summary(&tally)
    ))
}

fn agent_restarts(lab: &mut VmTestEnv) -> Result<String> {
    let task = lab.cluster.await_running(TASK, None)?;
    let guest = lab.cluster.guest(number_of(&task.node))?;
    let init = "pgrep -o -x redis-server";
    let before = guest.run(init, SHORT_TIMEOUT)?;

    for signal in ["TERM", "KILL"] {
        guest.run(
            &format!("systemctl kill --kill-whom=main --signal={signal} dray-node-agent"),
            SHORT_TIMEOUT,
        )?;
        guest.run(
            "until systemctl is-active -q dray-node-agent; do sleep 0.5; done",
            SHORT_TIMEOUT,
        )?;
        lab.cluster.await_running(TASK, Some(&task.node))?;
    }

    ensure!(
        guest.run(init, SHORT_TIMEOUT)? == before,
        "container did not survive the agent restart"
    );

    Ok(String::from("the container's process survived"))
}

fn drains(lab: &mut VmTestEnv) -> Result<String> {
    let before = lab.cluster.await_running(TASK, None)?;
    lab.cluster.ctl(&format!("drain {} --timeout 4m", before.node))?;
    let after = lab.cluster.await_running(TASK, None)?;
    lab.cluster.ctl(&format!("uncordon {}", before.node))?;
    ensure!(after.node != before.node, "task is still on the drained node {}", before.node);
    ensure!(after.restarts == before.restarts, "task was restarted by the drain");
    Ok(format!("{TASK} migrated from {} to {}", before.node, after.node))
}

/// Checks that a migration pre-copied most memory using the best tracking that the stock kernel
/// supports.
pub(crate) fn check_precopy(migration: &Migration, debian: Debian) -> Result<()> {
    let Migration { params, rounds, memory_bytes, frozen_bytes, .. } = migration;
    let expected = debian.dirty_tracking();
    ensure!(
        params.dirty_tracking == expected,
        "expected {expected} page tracking, got {}",
        params.dirty_tracking
    );

    let first = rounds.first().context("migration had no pre-copy round")?;
    ensure!(
        *memory_bytes > u64::from(KEYS) * 1000,
        "task has only {memory_bytes} bytes of memory, less than its stored keys"
    );
    ensure!(
        frozen_bytes * 4 < first.sent_bytes,
        "too much data sent while frozen ({frozen_bytes} bytes); pre-copy rounds: {rounds:?}"
    );

    Ok(())
}

/// Checks that each powered-on VM runs exactly one Redis process per occurrence in `nodes`, and no
/// others.
pub(crate) fn only_runs_on(cluster: &VmCluster, nodes: &[&str]) -> Result<()> {
    for machine in cluster.machines.iter().filter(|machine| machine.is_on()) {
        let expected = nodes.iter().filter(|node| **node == machine.name).count();
        let found = machine.guest().run("pgrep -c -x redis-server || true", SHORT_TIMEOUT)?;
        ensure!(
            found.trim() == expected.to_string(),
            "unexpected number of Redis processes ({}) on {}",
            found.trim(),
            machine.name
        );
    }
    Ok(())
}

/// Summarizes a migration. Omits the freeze time, because the VMs' clocks differ by minutes.
pub(crate) fn migration_summary(migration: &Migration) -> String {
    let Migration { source, target, rounds, frozen_bytes, .. } = migration;
    format!(
        "{source} → {target} {} pre-copy rounds, {} KiB sent while frozen",
        rounds.len(),
        frozen_bytes >> 10
    )
}

/// Summarizes a client's statistics, measured by its own clock.
pub(crate) fn client_summary(tally: &ClientStats) -> String {
    let stall_ms = tally.max_latency_us(0, u64::MAX) / 1000;
    format!("{} replies over one connection, max latency {stall_ms} ms", tally.requests)
}

pub(crate) fn redis_address(ip: std::net::Ipv4Addr) -> SocketAddr {
    (ip, 6379).into()
}

pub(crate) fn other_than(node: &str) -> &'static str {
    if node == "machine-1" { "machine-2" } else { "machine-1" }
}

pub(crate) fn third(one: &str, other: &str) -> &'static str {
    let rest = ["machine-1", "machine-2", "machine-3"]
        .into_iter()
        .find(|name| *name != one && *name != other);
    rest.unwrap_or("machine-1")
}

pub(crate) fn number_of(node: &str) -> usize {
    node.rsplit('-').next().and_then(|number| number.parse().ok()).unwrap_or(1)
}
