//! PostgreSQL under pgbench: its node is drained, and then the one it went to.

use crate::act::{Act, Moved, UNDISTURBED};
use anyhow::{Context, Result, ensure};
use dray_e2e::client::Tally;
use dray_e2e::cluster::{Cluster, repository};
use dray_e2e::postgres::{Books, CONNECTIONS, books, check_files, fill, judge, tally, work};
use dray_e2e::stage::{CLIENT, Stage};

const TASK: &str = "postgres-0";
/// 75 MB of tables and indexes.
const SCALE: u32 = 5;

pub(crate) fn perform(cluster: &Cluster, say: &dyn Fn(&str)) -> Result<Act> {
    let stage = start(cluster, say)?;
    say(&format!("pgbench -i -s {SCALE}: {} accounts", SCALE * 100_000));
    fill(&stage, SCALE)?;
    say(&format!("pgbench -c {CONNECTIONS}: transactions over {CONNECTIONS} connections"));
    let client = stage.client(&work(&stage)?)?;
    let moves = there_and_back(cluster, &stage, say);
    // What pgbench says explains why a move failed, too.
    let printed = client.end();
    let moves = moves.with_context(|| format!("pgbench: {printed:?}"))?;
    say("pgbench ended; SQL sums up its books, pg_amcheck reads every table and index");
    let books = books(&stage)?;
    let tally = tally(&stage, &printed?, books)?;
    judge(&tally, books)?;
    check_files(&stage)?;
    Ok(Act { program: "PostgreSQL", counted: counted(&tally, books), shown: shown(books), moves, tally })
}

/// PostgreSQL runs on one node, and a container with its clients on another.
fn start<'c>(cluster: &'c Cluster, say: &dyn Fn(&str)) -> Result<Stage<'c>> {
    say("clusterctl image import postgres.tar");
    cluster.import("postgres")?;
    say("clusterctl apply -f examples/postgres.yaml, and a container with its clients");
    let manifest = repository().join("examples/postgres.yaml");
    cluster.ctl(&["apply", "--no-wait", "-f", &manifest.to_string_lossy()])?;
    let stage = Stage::beside(cluster, TASK, "postgres")?;
    let (task, client) = (cluster.running(TASK)?, cluster.running(CLIENT)?);
    ensure!(task.node != client.node, "{TASK} and {CLIENT} are both on {}", task.node);
    say(&format!("{TASK} runs on {} as {}, its clients on {}", task.node, task.ip, client.node));
    // Nothing else shall go where the clients are, so that there is one way only.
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

/// Empties the node that it is on, and lets tasks onto that node again.
fn drain(cluster: &Cluster, stage: &Stage<'_>, say: &dyn Fn(&str)) -> Result<Moved> {
    let node = cluster.task(TASK)?.node;
    say(&format!("clusterctl drain {node}"));
    let moved = Moved::by(|| stage.drained())?;
    say(&format!("{TASK} runs on {}; clusterctl uncordon {node}", moved.migration.target));
    cluster.ctl(&["uncordon", &node])?;
    Ok(moved)
}

fn counted(tally: &Tally, books: Books) -> String {
    format!(
        "{} transactions over {CONNECTIONS} connections; its history has {} rows, its sums agree",
        tally.requests, books.transactions
    )
}

fn shown(books: Books) -> String {
    format!(
        "PostgreSQL ({} MB) was drained off its node and back while pgbench worked over {CONNECTIONS} TCP connections.
  No connection was made again. Every transaction that pgbench was told is done is there, once: accounts,
  tellers and branches have the sums of the history. No page has a wrong checksum, no index lacks a row.",
        books.bytes / 1_000_000
    )
}
