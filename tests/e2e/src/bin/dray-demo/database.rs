//! PostgreSQL demo: while pgbench runs, the database's node is drained, and then the node it
//! migrated to.

use anyhow::{Context, Result, ensure};
use dray_e2e::app_fixture::{AppFixture, CLIENT_TASK};
use dray_e2e::client::ClientStats;
use dray_e2e::cluster::{Cluster, repository};
use dray_e2e::postgres::{
    CONNECTIONS, DatabaseTotals, check_files, init_pgbench, pgbench_script, pgbench_stats,
    query_totals, verify_consistency,
};

use crate::scenario::{QUIET_PERIOD, ScenarioResult, TimedMigration};

const TASK: &str = "postgres-0";
/// pgbench scale factor, which gives 75 MB of tables and indexes.
const SCALE: u32 = 5;

pub(crate) fn run(cluster: &Cluster, log: &dyn Fn(&str)) -> Result<ScenarioResult> {
    let stage = start(cluster, log)?;
    log(&format!("pgbench -i -s {SCALE}: creating {} accounts", SCALE * 100_000));
    init_pgbench(&stage, SCALE)?;
    log(&format!("pgbench -c {CONNECTIONS}: running transactions over {CONNECTIONS} connections"));

    let client = stage.spawn_client(&pgbench_script(&stage, "")?)?;
    let migrations = drain_twice(cluster, &stage, log);

    // Attach pgbench's output, which also helps explain a failed migration.
    let printed = client.stop();
    let migrations = migrations.with_context(|| format!("pgbench: {printed:?}"))?;
    log("pgbench finished; verifying account balances with SQL, and every table and index with \
         pg_amcheck");

    let totals = query_totals(&stage)?;
    let tally = pgbench_stats(&stage, &printed?, totals)?;
    verify_consistency(&tally, totals)?;
    check_files(&stage)?;

    Ok(ScenarioResult {
        application: "PostgreSQL",
        counts: format_counts(&tally, totals),
        summary: format_summary(totals),
        migrations,
        tally,
    })
}

/// Starts PostgreSQL on one node and its client container on another.
fn start<'c>(cluster: &'c Cluster, log: &dyn Fn(&str)) -> Result<AppFixture<'c>> {
    log("clusterctl image import postgres.tar");
    cluster.import("postgres")?;
    log("clusterctl apply -f examples/postgres.yaml (plus a client container for pgbench)");

    let manifest = repository().join("examples/postgres.yaml");
    cluster.ctl(&["apply", "--no-wait", "-f", &manifest.to_string_lossy()])?;
    let stage = AppFixture::for_task(cluster, TASK, "postgres")?;
    let task = cluster.wait_running(TASK)?;
    let client = cluster.wait_running(CLIENT_TASK)?;

    ensure!(
        task.node != client.node,
        "{TASK} and {CLIENT_TASK} must run on different nodes, but both are on {}",
        task.node
    );

    log(&format!(
        "{TASK} is running on {} with IP {}; its clients are on {}",
        task.node, task.ip, client.node
    ));

    // Cordon the clients' node, so that each drain has only one possible target.
    log(&format!("clusterctl cordon {}", client.node));
    cluster.ctl(&["cordon", &client.node])?;
    Ok(stage)
}

fn drain_twice(
    cluster: &Cluster,
    stage: &AppFixture<'_>,
    log: &dyn Fn(&str),
) -> Result<Vec<TimedMigration>> {
    let mut moves = Vec::new();
    for _way in ["there", "back"] {
        std::thread::sleep(QUIET_PERIOD);
        moves.push(drain(cluster, stage, log)?);
    }
    std::thread::sleep(QUIET_PERIOD);
    Ok(moves)
}

/// Drains the node that PostgreSQL runs on, then uncordons it.
fn drain(cluster: &Cluster, stage: &AppFixture<'_>, log: &dyn Fn(&str)) -> Result<TimedMigration> {
    let node = cluster.task(TASK)?.node;
    log(&format!("clusterctl drain {node}"));
    let moved = TimedMigration::record(|| stage.drain_node())?;
    log(&format!("{TASK} migrated to {}; clusterctl uncordon {node}", moved.migration.target));
    cluster.ctl(&["uncordon", &node])?;
    Ok(moved)
}

fn format_counts(tally: &ClientStats, totals: DatabaseTotals) -> String {
    format!(
        "{} transactions over {CONNECTIONS} connections; the history table has {} rows and the \
         balances match",
        tally.requests, totals.transactions
    )
}

fn format_summary(totals: DatabaseTotals) -> String {
    format!(
        "Node drain: PostgreSQL ({} MB) was live-migrated off its node and back while pgbench used {CONNECTIONS} TCP connections.\n  No client had to reconnect. Every acknowledged transaction was stored exactly once: the account, teller and\n  branch balances match the history table. All page checksums are valid, and no index is missing a row.",
        totals.bytes / 1_000_000
    )
}
