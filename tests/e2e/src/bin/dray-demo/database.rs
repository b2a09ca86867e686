//! PostgreSQL demo: while pgbench runs, the database's node is drained, and then the node it migrated to.

use crate::act::{Act, Moved, UNDISTURBED};
use anyhow::{Context, Result, ensure};
use dray_e2e::client::Tally;
use dray_e2e::cluster::{Cluster, repository};
use dray_e2e::postgres::{Books, CONNECTIONS, books, check_files, fill, judge, tally, work};
use dray_e2e::stage::{CLIENT, Stage};

const TASK: &str = "postgres-0";
/// pgbench scale factor, which gives 75 MB of tables and indexes.
const SCALE: u32 = 5;

pub(crate) fn perform(cluster: &Cluster, say: &dyn Fn(&str)) -> Result<Act> {
    let stage = start(cluster, say)?;
    say(&format!("pgbench -i -s {SCALE}: creating {} accounts", SCALE * 100_000));
    fill(&stage, SCALE)?;
    say(&format!("pgbench -c {CONNECTIONS}: running transactions over {CONNECTIONS} connections"));
    let client = stage.client(&work(&stage)?)?;
    let moves = there_and_back(cluster, &stage, say);
    // Attach pgbench's output, which also helps explain a failed migration.
    let printed = client.end();
    let moves = moves.with_context(|| format!("pgbench: {printed:?}"))?;
    say("pgbench finished; verifying account balances with SQL, and every table and index with pg_amcheck");
    let books = books(&stage)?;
    let tally = tally(&stage, &printed?, books)?;
    judge(&tally, books)?;
    check_files(&stage)?;
    Ok(Act { program: "PostgreSQL", counted: counted(&tally, books), shown: shown(books), moves, tally })
}

/// Starts PostgreSQL on one node and its client container on another.
fn start<'c>(cluster: &'c Cluster, say: &dyn Fn(&str)) -> Result<Stage<'c>> {
    say("clusterctl image import postgres.tar");
    cluster.import("postgres")?;
    say("clusterctl apply -f examples/postgres.yaml (plus a client container for pgbench)");
    let manifest = repository().join("examples/postgres.yaml");
    cluster.ctl(&["apply", "--no-wait", "-f", &manifest.to_string_lossy()])?;
    let stage = Stage::beside(cluster, TASK, "postgres")?;
    let (task, client) = (cluster.running(TASK)?, cluster.running(CLIENT)?);
    ensure!(task.node != client.node, "{TASK} and {CLIENT} must run on different nodes, but both are on {}", task.node);
    say(&format!("{TASK} is running on {} with IP {}; its clients are on {}", task.node, task.ip, client.node));
    // Cordon the clients' node, so that each drain has only one possible target.
    say(&format!("clusterctl cordon {}", client.node));
    cluster.ctl(&["cordon", &client.node])?;
    Ok(stage)
}

fn there_and_back(cluster: &Cluster, stage: &Stage<'_>, say: &dyn Fn(&str)) -> Result<Vec<Moved>> {
    let mut moves = Vec::new();
    for _way in ["there", "back"] {
        std::thread::sleep(UNDISTURBED);
        moves.push(drain(cluster, stage, say)?);
    }
    std::thread::sleep(UNDISTURBED);
    Ok(moves)
}

/// Drains the node that PostgreSQL runs on, then uncordons it.
fn drain(cluster: &Cluster, stage: &Stage<'_>, say: &dyn Fn(&str)) -> Result<Moved> {
    let node = cluster.task(TASK)?.node;
    say(&format!("clusterctl drain {node}"));
    let moved = Moved::by(|| stage.drained())?;
    say(&format!("{TASK} migrated to {}; clusterctl uncordon {node}", moved.migration.target));
    cluster.ctl(&["uncordon", &node])?;
    Ok(moved)
}

fn counted(tally: &Tally, books: Books) -> String {
    format!(
        "{} transactions over {CONNECTIONS} connections; the history table has {} rows and the balances match",
        tally.requests, books.transactions
    )
}

fn shown(books: Books) -> String {
    format!(
        "Node drain: PostgreSQL ({} MB) was live-migrated off its node and back while pgbench used {CONNECTIONS} TCP connections.\n  No client had to reconnect. Every acknowledged transaction was stored exactly once: the account, teller and\n  branch balances match the history table. All page checksums are valid, and no index is missing a row.",
        books.bytes / 1_000_000
    )
}
