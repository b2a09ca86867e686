//! PostgreSQL on a volume: committed transactions survive manifest edits, outages, and the loss of the node.

use crate::THREE;
use anyhow::{Context as _, Result, ensure};
use dray_e2e::cluster::{Cluster, repository, with};
use dray_e2e::manifest::hurried;
use dray_e2e::postgres::{books, check_files, fill};
use dray_e2e::stage::{CLIENT, Stage};
use dray_e2e::wait;
use std::time::{Duration, Instant};

const TASK: &str = "postgres-0";
/// Long enough for PostgreSQL to start and replay its write-ahead log.
const PATIENT: Duration = Duration::from_secs(60);

/// Returns `examples/postgres.yaml` with the text replacements in `edits` applied.
fn manifest(edits: &[(&str, &str)]) -> Result<String> {
    let text = std::fs::read_to_string(repository().join("examples/postgres.yaml"))?;
    edits.iter().try_fold(hurried(&text), |text, (old, new)| {
        ensure!(text.contains(old), "the example has no {old:?}");
        Ok(text.replace(old, new))
    })
}

/// Waits until PostgreSQL responds, commits 100 transactions, and returns that number.
fn work(stage: &Stage<'_>) -> Result<u64> {
    let host = format!("-h {} -U postgres", stage.ip()?);
    stage.answers(&format!("psql {host} -c 'SELECT 1'"))?;
    stage.run(&format!("pgbench {host} -n -c 4 -t 25 >/dev/null 2>&1"))?;
    Ok(100)
}

/// Checks that the database is consistent and has exactly `promised` transactions.
fn has_exactly(stage: &Stage<'_>, promised: u64, after: &str) -> Result<()> {
    let books = books(stage)?;
    let is_right = books.balance && books.checksum_failures == 0 && books.transactions == promised;
    ensure!(is_right, "after {after}: expected a consistent database with {promised} transactions, got {books:?}");
    Ok(())
}

fn apply(cluster: &Cluster, manifest: &str) -> Result<()> {
    cluster.ctl_with(&["apply", "-f", "-", "--wait", "--timeout", "60s"], manifest.as_bytes()).map(drop)
}

#[test]
fn it_keeps_its_promises_through_ten_edits_and_a_night_at_zero() -> Result<()> {
    with("postgres-edits", THREE, |cluster| {
        cluster.import("postgres")?;
        apply(cluster, &manifest(&[])?)?;
        let stage = Stage::beside(cluster, TASK, "postgres")?;
        fill(&stage, 1)?;
        let mut promised = 0;
        for edit in 1..=10 {
            let (grace, memory) =
                (format!("terminationGracePeriod: {}s", 30 + edit), format!("memory: {}Mi", 512 + edit));
            let zone = format!("env: [{{ name: TZ, value: 'UTC+{edit}' }}]\n        user:");
            let edits =
                [("terminationGracePeriod: 30s", &*grace), ("memory: 512Mi", &*memory), ("user:", &*zone)];
            // Two out of three edits change only fields that can be applied to a running container.
            let edits = if edit % 3 == 0 { &edits[..] } else { &edits[..2] };
            apply(cluster, &manifest(edits)?)?;
            promised += work(&stage)?;
            has_exactly(&stage, promised, &format!("edit {edit}"))?;
        }
        for replicas in ["0", "1"] {
            cluster.ctl(&["scale", "postgres", "--replicas", replicas, "--wait", "--timeout", "60s"])?;
        }
        promised += work(&stage)?;
        has_exactly(&stage, promised, "scaling to zero and back")?;
        check_files(&stage)
    })
}

#[test]
fn it_works_on_while_its_node_is_cut_off_for_a_minute() -> Result<()> {
    with("postgres-cut-off", THREE, |cluster| {
        cluster.import("postgres")?;
        apply(cluster, &manifest(&[])?)?;
        let stage = Stage::beside(cluster, TASK, "postgres")?;
        fill(&stage, 1)?;
        let before = cluster.running(TASK)?;
        if cluster.task(CLIENT)?.node == before.node {
            let nodes = cluster.node_names();
            cluster.moved(CLIENT, nodes.iter().find(|node| **node != before.node).context("nodes")?)?;
        }
        cluster.cut_off(&before.node, true)?;
        let (since, mut promised) = (Instant::now(), 0);
        while since.elapsed() < Duration::from_secs(60) {
            promised += work(&stage)?;
        }
        ensure!(cluster.task(TASK)?.phase == "unknown", "the schedulers didn't detect the partition");
        cluster.cut_off(&before.node, false)?;
        let after = wait::until("the task's node to reconnect", PATIENT, || Ok(Some(cluster.running(TASK)?)))?;
        ensure!((after.epoch, after.restarts) == (before.epoch, 0), "the task was restarted: {after:?}");
        promised += work(&stage)?;
        has_exactly(&stage, promised, "a minute without schedulers")
    })
}

#[test]
fn it_goes_on_from_its_second_copy_when_its_node_never_returns() -> Result<()> {
    with("postgres-copied", THREE, |cluster| {
        cluster.import("postgres")?;
        let copied = ("mountPath: /data", "mountPath: /data,  replicas: 2, replicationInterval: 5s");
        apply(cluster, &(manifest(&[copied])? + "  onNodeLoss: restart\n"))?;
        let stage = Stage::beside(cluster, TASK, "postgres")?;
        fill(&stage, 1)?;
        let copied = || -> Result<Option<String>> {
            Ok(cluster.volumes()?.into_iter().find_map(|volume| volume.copy?.at))
        };
        let covered = work(&stage)?;
        // Wait for two replications: the next snapshot to arrive may predate the transactions.
        for _copy in 0..2 {
            let last = copied()?;
            wait::until("a newer volume replica", PATIENT, || Ok(copied()?.filter(|at| Some(at) != last.as_ref())))?;
        }
        let promised = covered + work(&stage)?;
        let home = cluster.running(TASK)?.node;
        ensure!(cluster.task(CLIENT)?.node != home, "the client is on {home}, too");
        cluster.power_off(&home)?;
        wait::settled("the task to run on another node", PATIENT, || {
            let task = cluster.task(TASK)?;
            ensure!(task.phase == "running" && task.node != home, "{task:?}");
            Ok(())
        })?;
        stage.answers(&format!("psql -h {} -U postgres -c 'SELECT 1'", stage.ip()?))?;
        let books = books(&stage)?;
        let has_enough = (covered..=promised).contains(&books.transactions);
        ensure!(books.balance && has_enough, "{covered} transactions were replicated and {promised} committed, got {books:?}");
        check_files(&stage)?;
        cluster.up()
    })
}
