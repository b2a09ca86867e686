//! Post-copy migration: the task resumes on the target before all its memory has arrived. Either every page
//! arrives, or the task is restarted with a reason. The task never runs with corrupt memory.

use crate::THREE;
use crate::precopy::{Scene, Side, expect};
use anyhow::{Result, ensure};
use dray_e2e::cluster::faults::{Action, Point};
use dray_e2e::cluster::{Cluster, with};
use dray_e2e::link::Shaped;
use dray_e2e::view::Migration;
use dray_e2e::wait;
use std::time::Duration;

const PATIENT: Duration = Duration::from_secs(60);
/// Load arguments: dirty 200 MB/s within 32 of 64 MiB.
const BUSY: [&str; 4] = ["--mib=64", "--hot-mib=32", "--rate=200", "--threads=2"];
const IN_THE_END: &str = "{ mode: precopy, timeout: 10s, downtimeBudget: 50ms, onTimeout: postcopy }";
const AT_ONCE: &str = "{ mode: postcopy, timeout: 90s, downtimeBudget: 50ms }";
/// Link bandwidth below the task's dirty rate, and low enough that fetching the remaining pages takes
/// seconds.
const SLOW: &str = "60mbit";

fn entered(migration: &Migration, phase: &str) -> bool {
    migration.history.iter().any(|time| time.phase == phase)
}

/// Starts a migration, and waits until the task runs on the target while some of its memory is still on the
/// source.
fn moved_in_part(cluster: &Cluster, scene: &Scene) -> Result<String> {
    let name = scene.begin(cluster)?;
    wait::until("the task to resume on the target", PATIENT, || {
        let all = cluster.migrations()?;
        let migration = all.into_iter().find(|migration| migration.name == name);
        let phase = migration.map(|migration| migration.phase).unwrap_or_default();
        ensure!(!["filled", "cleaned", "aborted"].contains(&phase.as_str()), "missed the post-copy phase: the migration is {phase}");
        Ok((phase == "resumed").then_some(()))
    })?;
    Ok(name)
}

#[test]
fn what_does_not_converge_is_fetched_when_it_runs() -> Result<()> {
    with("postcopy-timeout", THREE, |cluster| {
        let mut scene = Scene::set(cluster, &BUSY, IN_THE_END)?;
        let said = cluster.ctl(&["migrate", "load-0", "--to", &scene.target, "--dry-run"])?;
        ensure!(said.contains("loses its memory"), "{said}");
        let slow = Shaped::all(cluster, SLOW)?;
        let name = moved_in_part(cluster, &scene)?;
        let described = cluster.ctl(&["describe", "migration", &name])?;
        ensure!(described.contains("then postcopy"), "{described}");
        let migration = scene.outcome(cluster, &name)?;
        expect(&migration, "cleaned")?;
        ensure!(entered(&migration, "filled"), "{migration:?}");
        drop(slow);
        scene.end()
    })
}

#[test]
fn one_round_is_enough() -> Result<()> {
    with("postcopy-mode", THREE, |cluster| {
        let mut scene = Scene::set(cluster, &BUSY, AT_ONCE)?;
        let slow = Shaped::all(cluster, SLOW)?;
        let name = moved_in_part(cluster, &scene)?;
        let migration = scene.outcome(cluster, &name)?;
        expect(&migration, "cleaned")?;
        ensure!(migration.rounds.len() == 1 && !migration.forced, "{migration:?}");
        drop(slow);
        scene.end()
    })
}

#[test]
fn a_source_that_fails_for_a_moment_costs_no_memory() -> Result<()> {
    with("postcopy-busy", THREE, |cluster| {
        let mut scene = Scene::set(cluster, &BUSY, AT_ONCE)?;
        let slow = Shaped::all(cluster, SLOW)?;
        let failing = cluster.failpoint(&scene.source, Point::SourceLending, Action::Fail)?;
        let name = moved_in_part(cluster, &scene)?;
        failing.reached()?;
        let migration = scene.outcome(cluster, &name)?;
        expect(&migration, "cleaned")?;
        drop(slow);
        scene.end()
    })
}

/// Kills and restarts the agent on `side` during post-copy, and checks that the migration completes.
fn agent_killed(side: Side) -> Result<()> {
    with("postcopy-killed", THREE, |cluster| {
        let mut scene = Scene::set(cluster, &BUSY, AT_ONCE)?;
        let slow = Shaped::all(cluster, SLOW)?;
        let name = moved_in_part(cluster, &scene)?;
        cluster.kill(scene.node(side))?;
        cluster.up()?;
        let migration = scene.outcome(cluster, &name)?;
        expect(&migration, "cleaned")?;
        drop(slow);
        scene.end()
    })
}

#[test]
fn the_sources_agent_is_killed_while_memory_is_fetched() -> Result<()> {
    agent_killed(Side::Source)
}

#[test]
fn the_targets_agent_is_killed_while_memory_is_fetched() -> Result<()> {
    agent_killed(Side::Target)
}

#[test]
fn a_source_that_is_lost_takes_the_memory_along() -> Result<()> {
    with("postcopy-lost", THREE, |cluster| {
        let scene = Scene::set(cluster, &BUSY, AT_ONCE)?;
        let slow = Shaped::all(cluster, SLOW)?;
        let name = moved_in_part(cluster, &scene)?;
        cluster.kill(&scene.source)?;
        drop(slow);
        wait::settled("a restart", PATIENT, || {
            let task = cluster.task("load-0")?;
            ensure!(task.node == scene.target && task.restarts == 1, "{task:?}");
            Ok(())
        })?;
        let events = cluster.events()?;
        let why = format!("{} was lost before all of it had come", scene.source);
        ensure!(events.iter().any(|event| event.message.contains(&why)), "no event contains {why:?}: {events:?}");
        cluster.up()?;
        expect(&cluster.migration_over(&name)?, "cleaned")?;
        cluster.running("load-0")?;
        cluster.load("load-0", &scene.target)?.check()?;
        cluster.audit()
    })
}
