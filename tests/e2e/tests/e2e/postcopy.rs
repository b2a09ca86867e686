//! Post-copy migration: the task resumes on the target before all its memory has arrived. Either
//! every page arrives, or the task is restarted with a reason. The task never runs with corrupt
//! memory.

use std::time::Duration;

use anyhow::{Result, ensure};
use dray_e2e::cluster::faults::{FaultAction, FaultPoint};
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::link::BandwidthLimit;
use dray_e2e::view::Migration;
use dray_e2e::wait;

use crate::THREE_NODES;
use crate::precopy::{LoadFixture, MigrationSide, expect_phase};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Load arguments: dirty 60 MB/s within 32 of 40 MiB.
const BUSY_LOAD: [&str; 4] = ["--mib=40", "--hot-mib=32", "--rate=60", "--threads=2"];
const POSTCOPY_ON_TIMEOUT_POLICY: &str =
    "{ mode: precopy, timeout: 10s, downtimeBudget: 50ms, onTimeout: postcopy }";
const POSTCOPY_POLICY: &str = "{ mode: postcopy, timeout: 90s, downtimeBudget: 50ms }";
/// Link bandwidth below the task's dirty rate, and low enough that fetching the remaining pages
/// takes seconds.
const SLOW_LINK_RATE: &str = "60mbit";

fn entered(migration: &Migration, phase: &str) -> bool {
    migration.history.iter().any(|time| time.phase == phase)
}

/// Starts a migration, and waits until the task runs on the target while some of its memory is
/// still on the source.
fn migrate_until_resumed(cluster: &Cluster, scene: &LoadFixture) -> Result<String> {
    let name = scene.start_migration(cluster)?;
    wait::until("the task to resume on the target", WAIT_TIMEOUT, || {
        let all = cluster.migrations()?;
        let migration = all.into_iter().find(|migration| migration.name == name);
        let phase = migration.map(|migration| migration.phase).unwrap_or_default();
        ensure!(
            !["filled", "cleaned", "aborted"].contains(&phase.as_str()),
            "missed the post-copy phase: the migration is {phase}"
        );
        Ok((phase == "resumed").then_some(()))
    })?;

    Ok(name)
}

#[test]
fn precopy_timeout_falls_back_to_postcopy() -> Result<()> {
    with_cluster("postcopy-timeout", THREE_NODES, |cluster| {
        let mut scene = LoadFixture::start(cluster, &BUSY_LOAD, POSTCOPY_ON_TIMEOUT_POLICY)?;
        let output = cluster.ctl(&["migrate", "load-0", "--to", &scene.target, "--dry-run"])?;
        ensure!(output.contains("loses its memory"), "{output}");

        let slow = BandwidthLimit::all(cluster, SLOW_LINK_RATE)?;
        let name = migrate_until_resumed(cluster, &scene)?;
        let described = cluster.ctl(&["describe", "migration", &name])?;
        ensure!(described.contains("then postcopy"), "{described}");

        let migration = scene.check_outcome(cluster, &name)?;
        expect_phase(&migration, "cleaned")?;
        ensure!(entered(&migration, "filled"), "{migration:?}");
        drop(slow);

        scene.finish()
    })
}

#[test]
fn postcopy_mode_runs_one_precopy_round() -> Result<()> {
    with_cluster("postcopy-mode", THREE_NODES, |cluster| {
        let mut scene = LoadFixture::start(cluster, &BUSY_LOAD, POSTCOPY_POLICY)?;
        let slow = BandwidthLimit::all(cluster, SLOW_LINK_RATE)?;
        let name = migrate_until_resumed(cluster, &scene)?;
        let migration = scene.check_outcome(cluster, &name)?;
        expect_phase(&migration, "cleaned")?;
        ensure!(migration.rounds.len() == 1 && !migration.forced, "{migration:?}");
        drop(slow);
        scene.finish()
    })
}

#[test]
fn transient_source_failure_loses_no_memory() -> Result<()> {
    with_cluster("postcopy-busy", THREE_NODES, |cluster| {
        let mut scene = LoadFixture::start(cluster, &BUSY_LOAD, POSTCOPY_POLICY)?;
        let slow = BandwidthLimit::all(cluster, SLOW_LINK_RATE)?;
        let failing =
            cluster.failpoint(&scene.source, FaultPoint::SourceServingPages, FaultAction::Fail)?;
        let name = migrate_until_resumed(cluster, &scene)?;
        failing.wait_reached()?;

        let migration = scene.check_outcome(cluster, &name)?;
        expect_phase(&migration, "cleaned")?;
        drop(slow);

        scene.finish()
    })
}

/// Kills and restarts the agent on `side` during post-copy, and checks that the migration
/// completes.
fn agent_killed(side: MigrationSide) -> Result<()> {
    with_cluster("postcopy-killed", THREE_NODES, |cluster| {
        let mut scene = LoadFixture::start(cluster, &BUSY_LOAD, POSTCOPY_POLICY)?;
        let slow = BandwidthLimit::all(cluster, SLOW_LINK_RATE)?;
        let name = migrate_until_resumed(cluster, &scene)?;
        cluster.kill(scene.node(side))?;
        cluster.up()?;

        let migration = scene.check_outcome(cluster, &name)?;
        expect_phase(&migration, "cleaned")?;
        drop(slow);

        scene.finish()
    })
}

#[test]
fn source_agent_killed_during_postcopy() -> Result<()> {
    agent_killed(MigrationSide::Source)
}

#[test]
fn target_agent_killed_during_postcopy() -> Result<()> {
    agent_killed(MigrationSide::Target)
}

#[test]
fn lost_source_restarts_task() -> Result<()> {
    with_cluster("postcopy-lost", THREE_NODES, |cluster| {
        let scene = LoadFixture::start(cluster, &BUSY_LOAD, POSTCOPY_POLICY)?;
        let slow = BandwidthLimit::all(cluster, SLOW_LINK_RATE)?;
        let name = migrate_until_resumed(cluster, &scene)?;
        cluster.kill(&scene.source)?;
        drop(slow);

        wait::until_ok("a restart", WAIT_TIMEOUT, || {
            let task = cluster.task("load-0")?;
            ensure!(task.node == scene.target && task.restarts == 1, "{task:?}");
            Ok(())
        })?;

        let events = cluster.events()?;
        let why = format!("{} was lost before the post-copy completed", scene.source);
        ensure!(
            events.iter().any(|event| event.message.contains(&why)),
            "no event contains {why:?}: {events:?}"
        );
        cluster.up()?;
        expect_phase(&cluster.wait_for_migration(&name)?, "cleaned")?;
        cluster.wait_running("load-0")?;
        cluster.load_client("load-0", &scene.target)?.check()?;

        cluster.audit()
    })
}
