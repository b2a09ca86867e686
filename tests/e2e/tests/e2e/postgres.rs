//! PostgreSQL in a volume: what its clients were told is done is there after edits, outages, and the loss of its node.

use crate::THREE;
use anyhow::{Context as _, Result, ensure};
use dray_e2e::cluster::{Cluster, repository, with};
use dray_e2e::manifest::hurried;
use dray_e2e::postgres::{books, check_files, fill};
use dray_e2e::stage::{CLIENT, Stage};
use dray_e2e::wait;
use std::time::{Duration, Instant};

const TASK: &str = "postgres-0";
/// A database that starts, and looks through its log first.
const PATIENT: Duration = Duration::from_secs(60);

/// The example, as users get it, with these replacements.
fn manifest(edits: &[(&str, &str)]) -> Result<String> {
    let text = std::fs::read_to_string(repository().join("examples/postgres.yaml"))?;
    edits.iter().try_fold(hurried(&text), |text, (old, new)| {
        ensure!(text.contains(old), "the example has no {old:?}");
        Ok(text.replace(old, new))
    })
}

/// Has 100 transactions done, once it answers. The client is told that all of them are.
fn work(stage: &Stage<'_>) -> Result<u64> {
    let host = format!("-h {} -U postgres", stage.ip()?);
    stage.answers(&format!("psql {host} -c 'SELECT 1'"))?;
    stage.run(&format!("pgbench {host} -n -c 4 -t 25 >/dev/null 2>&1"))?;
    Ok(100)
}

/// All that was promised is there, and nothing else.
fn has_exactly(stage: &Stage<'_>, promised: u64, after: &str) -> Result<()> {
    let books = books(stage)?;
    let is_right = books.balance && books.checksum_failures == 0 && books.transactions == promised;
    ensure!(is_right, "after {after}: {promised} transactions were promised; {books:?}");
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
            // Two of three edits change what a running container can take over.
            let edits = if edit % 3 == 0 { &edits[..] } else { &edits[..2] };
            apply(cluster, &manifest(edits)?)?;
            promised += work(&stage)?;
            has_exactly(&stage, promised, &format!("edit {edit}"))?;
        }
        for replicas in ["0", "1"] {
            cluster.ctl(&["scale", "postgres", "--replicas", replicas, "--wait", "--timeout", "60s"])?;
        }
        promised += work(&stage)?;
        has_exactly(&stage, promised, "a night at zero")?;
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
        ensure!(cluster.task(TASK)?.phase == "unknown", "nobody noticed");
        cluster.cut_off(&before.node, false)?;
        let after = wait::until("its node to be back", PATIENT, || Ok(Some(cluster.running(TASK)?)))?;
        ensure!((after.epoch, after.restarts) == (before.epoch, 0), "it was started anew: {after:?}");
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
        // The state that is copied next may have been taken before.
        for _copy in 0..2 {
            let last = copied()?;
            wait::until("a newer copy", PATIENT, || Ok(copied()?.filter(|at| Some(at) != last.as_ref())))?;
        }
        let promised = covered + work(&stage)?;
        let home = cluster.running(TASK)?.node;
        ensure!(cluster.task(CLIENT)?.node != home, "the client is on {home}, too");
        cluster.power_off(&home)?;
        wait::settled("it to run elsewhere", PATIENT, || {
            let task = cluster.task(TASK)?;
            ensure!(task.phase == "running" && task.node != home, "{task:?}");
            Ok(())
        })?;
        stage.answers(&format!("psql -h {} -U postgres -c 'SELECT 1'", stage.ip()?))?;
        let books = books(&stage)?;
        let has_enough = (covered..=promised).contains(&books.transactions);
        ensure!(books.balance && has_enough, "{covered} were copied, {promised} promised: {books:?}");
        check_files(&stage)?;
        cluster.up()
    })
}
