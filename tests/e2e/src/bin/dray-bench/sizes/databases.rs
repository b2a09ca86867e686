//! PostgreSQL with much shared memory, a large page cache or a large volume.

use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use dray_e2e::app_fixture::{AppFixture, CLIENT_TASK};
use dray_e2e::client::ClientStats;
use dray_e2e::cluster::Cluster;
use dray_e2e::{postgres, wait};
use serde_json::json;

use super::{Case, LARGE, SMALL};
use crate::engines::{Sample, free_node, timed_migration};
use crate::report::millis;

const READING: &str = "-S";
const WRITING: &str = "-R 100";
const RECONNECTING: &str = "-R 20 --connect";
const COPY_TIMEOUT: Duration = Duration::from_secs(20 * 60);

const DEFAULT: Database =
    Database { shared_buffers_mib: 128, scale: 5, ballast_gib: 0, replicas: 1 };

struct Database {
    shared_buffers_mib: u32,
    scale: u32,
    /// Incompressible data beside the tables.
    ballast_gib: u32,
    replicas: u32,
}

pub(super) fn shared_buffers(case: &mut Case<'_>) -> Result<()> {
    for (task, shared_buffers_mib) in [(LARGE, 4096), (SMALL, 128)] {
        let app = Database { shared_buffers_mib, ..DEFAULT }.start(case, task)?;
        // Each row takes a page of 8 KiB, whose buffer keeps its content.
        app.run_in_app(&format!(
            "psql -h /tmp -c 'CREATE UNLOGGED TABLE filler (t text) WITH (fillfactor = 10);
            INSERT INTO filler SELECT repeat(md5(n::text), 16) FROM generate_series(1, {shared_buffers_mib} * 128) n;
            DROP TABLE filler' -c CHECKPOINT"
        ))?;
    }

    let cluster = case.cluster;
    for (name, pgbench_flags, flags) in [
        ("sizes.shared-buffers", WRITING, &[][..]),
        // These two compare all shared memory in the freeze.
        ("sizes.shared-buffers.exits", RECONNECTING, &[]),
        ("sizes.shared-buffers.criu", WRITING, &["--engine", "criu"]),
    ] {
        case.name = name;
        case.take_turns(|task| {
            under_pgbench(cluster, task, pgbench_flags, || migrate(cluster, task, flags))
        })?;
    }

    Ok(())
}

pub(super) fn warm_start(case: &mut Case<'_>) -> Result<()> {
    const WINDOW_US: u64 = 10_000_000;

    let app = Database { scale: 64, ..DEFAULT }.start(case, LARGE)?;
    let mut ratios = Vec::new();
    for _ in case.turns() {
        let (sample, _) = under_pgbench(case.cluster, LARGE, READING, || {
            thread::sleep(Duration::from_micros(WINDOW_US));
            let sample = migrate(case.cluster, LARGE, &[]);
            thread::sleep(Duration::from_micros(WINDOW_US));
            sample
        })?;

        let count = |from_us| {
            postgres::transactions_during(&app, from_us..from_us + WINDOW_US).map(f64::from)
        };
        let before = count(sample.during_us.start - WINDOW_US)?;
        let after = count(sample.frozen_us + sample.migration.freeze_us)?;
        println!("{before} transactions before, {after} after");
        ratios.push(after / before);
    }

    case.add("throughput", "times", &ratios);
    Ok(())
}

pub(super) fn to_replica(case: &mut Case<'_>) -> Result<()> {
    let cluster = case.cluster;
    for (task, ballast_gib) in [(LARGE, 10), (SMALL, 1)] {
        Database { ballast_gib, replicas: 2, ..DEFAULT }.start(case, task)?;
        // The snapshot in progress may lack some of the data.
        wait_for_snapshot(cluster, task)?;
    }

    let mut sent = Vec::new();
    let mut read = Vec::new();
    case.take_turns(|task| {
        under_pgbench(cluster, task, WRITING, || {
            let target = wait_for_snapshot(cluster, task)?;
            let read_before = cluster.disk_read_bytes()?;
            let sample = timed_migration(cluster, task, &target, &[])?;
            if task == LARGE {
                sent.push(mib(sample.migration.sent.files));
                read.push(mib(cluster.disk_read_bytes()? - read_before));
            }
            Ok(sample)
        })
    })?;

    case.add("sent", "MiB", &sent);
    case.add("read_with_warm_up", "MiB", &read);
    Ok(())
}

pub(super) fn interrupted(case: &mut Case<'_>) -> Result<()> {
    let cluster = case.cluster;
    Database { ballast_gib: 10, ..DEFAULT }.start(case, LARGE)?;
    let source = cluster.task(LARGE)?.node;
    let target = free_node(cluster, LARGE, &cluster.task(CLIENT_TASK)?.node)?;
    let size_bytes = cluster.stored_volume_bytes(&source)?;
    let sent_before = sent_bytes(cluster, &source)?;

    let (mut sample, clients) = under_pgbench(cluster, LARGE, WRITING, || {
        let name = cluster.migrate(LARGE, &target)?;
        wait::until_ok("most of the volume to arrive", COPY_TIMEOUT, || {
            ensure!(cluster.stored_volume_bytes(&target)? > size_bytes / 5 * 4);
            Ok(())
        })?;
        cluster.restart(&target)?;
        ensure!(cluster.wait_for_migration(&name)?.phase == "aborted");
        migrate(cluster, LARGE, &[])
    })?;

    case.add(
        "sent",
        "times",
        &[mib(sent_bytes(cluster, &source)? - sent_before) / mib(size_bytes)],
    );
    sample.during_us.start = 0;
    case.add("before_freeze", "ms", &[millis(sample.longest_wait_before_freeze_us(&clients))]);
    case.add("freeze", "ms", &[millis(sample.migration.freeze_us)]);
    case.add("downtime", "ms", &[millis(clients.max_latency_us(0, sample.during_us.end))]);
    Ok(())
}

impl Database {
    fn start<'a>(self, case: &Case<'a>, task: &str) -> Result<AppFixture<'a>> {
        let Self { shared_buffers_mib, scale, ballast_gib, replicas } = self;
        let size = format!("{}Gi", ballast_gib + 6);
        let container = json!({
            "image": "postgres:15",
            "args": ["-c", format!("shared_buffers={shared_buffers_mib}MB")],
            "resources": { "limits": { "memory": format!("{}Mi", shared_buffers_mib * 5 / 4 + scale * 24 + 128) } },
            "volumes": [{ "name": "data", "mountPath": "/data", "size": size, "replicas": replicas, "replicationInterval": "5s" }],
        });
        case.cluster.import("postgres")?;
        case.start(task, &container)?;

        let app = AppFixture::for_task(case.cluster, task, "postgres")?;
        app.run_in_app(&format!(
            "dd if=/dev/urandom of=/data/ballast bs=16M count={} oflag=direct",
            ballast_gib * 64
        ))?;
        postgres::init_pgbench(&app, scale)?;
        Ok(app)
    }
}

fn under_pgbench(
    cluster: &Cluster,
    task: &str,
    flags: &str,
    migrate: impl FnOnce() -> Result<Sample>,
) -> Result<(Sample, ClientStats)> {
    let app = AppFixture::for_task(cluster, task, "postgres")?;
    let earlier = postgres::query_totals(&app)?.transactions;
    let client = app.spawn_client(&postgres::pgbench_script(&app, flags)?)?;
    let sample = migrate()?;

    let summary = client.stop()?;
    let mut totals = postgres::query_totals(&app)?;
    totals.transactions -= earlier;
    let stats = postgres::pgbench_stats(&app, &summary, totals)?;
    if flags != READING {
        postgres::verify_consistency(&stats, totals)?;
    }
    Ok((sample, stats))
}

fn migrate(cluster: &Cluster, task: &str, flags: &[&str]) -> Result<Sample> {
    timed_migration(
        cluster,
        task,
        &free_node(cluster, task, &cluster.task(CLIENT_TASK)?.node)?,
        flags,
    )
}

/// Returns the replica's node.
fn wait_for_snapshot(cluster: &Cluster, task: &str) -> Result<String> {
    let replica = || {
        let volume = cluster.volumes()?.into_iter().find(|volume| volume.name.starts_with(task));
        volume.and_then(|volume| volume.copy).context("the volume has no replica")
    };
    let before = replica()?.at;
    wait::until("a new snapshot", COPY_TIMEOUT, || {
        replica().map(|now| (now.at != before).then_some(now.node))
    })
}

fn sent_bytes(cluster: &Cluster, node: &str) -> Result<u64> {
    Ok(cluster.sh(node, "awk '/eth0:/ { print $10 }' /proc/net/dev")?.trim().parse()?)
}

fn mib(bytes: u64) -> f64 {
    u32::try_from(bytes >> 10).map_or(f64::INFINITY, f64::from) / 1024.0
}
