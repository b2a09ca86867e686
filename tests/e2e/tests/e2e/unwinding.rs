//! Failures during a migration's rollback or after its commit, and a CRIU that hangs or dies. The task is
//! never lost, and keeps running with all its state.

use crate::THREE;
use crate::migration::{Scene, expect};
use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::disks::Full;
use dray_e2e::cluster::faults::{Action, Point};
use dray_e2e::cluster::{Cluster, with};
use dray_e2e::manifest::redis;
use dray_e2e::process::{self, Stopped};
use dray_e2e::view::Migration;
use dray_e2e::wait;
use std::time::{Duration, Instant};

const PATIENT: Duration = Duration::from_secs(30);

/// Runs a migration that fails after the target has received everything, so that both sides must roll back.
fn unwound(cluster: &Cluster, scene: &Scene) -> Result<Migration> {
    let failing = cluster.failpoint(&scene.target, Point::TargetReceived, Action::Fail)?;
    let name = cluster.migrate("redis-0", &scene.target)?;
    failing.reached()?;
    cluster.migration_over(&name)
}

#[test]
fn a_failure_while_a_move_is_unwound_is_tried_again() -> Result<()> {
    with("unwinding-fails", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "20s"))?;
        for (node, point) in [(&scene.source, Point::SourceThawing), (&scene.target, Point::Removing)] {
            let failing = cluster.failpoint(node, point, Action::Fail)?;
            let migration = unwound(cluster, &scene)?;
            failing.reached().with_context(|| format!("{point:?}"))?;
            expect(&migration, "aborted")?;
            scene.outcome(cluster, &migration).with_context(|| format!("{point:?}"))?;
        }
        cluster.moved("redis-0", &scene.target).context("failed to migrate after the injected failures")?;
        scene.end()
    })
}

#[test]
fn the_sources_agent_is_killed_while_it_thaws() -> Result<()> {
    with("killed-thawing", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "20s"))?;
        let held = cluster.failpoint(&scene.source, Point::SourceThawing, Action::Pause)?;
        let migration = unwound(cluster, &scene)?;
        held.reached()?;
        cluster.kill(&scene.source)?;
        drop(held);
        cluster.up()?;
        expect(&migration, "aborted")?;
        scene.outcome(cluster, &migration)?;
        scene.end()
    })
}

#[test]
fn a_failure_after_the_commit_is_tried_again() -> Result<()> {
    with("committed-fails", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "20s"))?;
        let (mut from, mut to) = (&scene.source, &scene.target);
        for (is_target, point) in [
            (true, Point::TargetCommitted),
            (true, Point::TargetResuming),
            (true, Point::TargetFilling),
            (false, Point::SourceCommitted),
            (false, Point::Removing),
        ] {
            let failing = cluster.failpoint(if is_target { to } else { from }, point, Action::Fail)?;
            cluster.moved("redis-0", to).with_context(|| format!("{point:?}"))?;
            failing.reached().with_context(|| format!("{point:?}"))?;
            scene.client.goes_on(PATIENT)?;
            ensure!(cluster.running("redis-0")?.restarts == 0, "{point:?}: the task was restarted");
            cluster.audit()?;
            (from, to) = (to, from);
        }
        scene.end()
    })
}

#[test]
fn a_move_is_cancelled_until_it_is_committed() -> Result<()> {
    with("cancelled-late", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "20s"))?;
        for (node, point) in [
            (&scene.source, Point::SourceDumping),
            (&scene.source, Point::SourceFrozen),
            (&scene.target, Point::TargetJoining),
            (&scene.target, Point::TargetRestored),
        ] {
            let held = cluster.failpoint(node, point, Action::Pause)?;
            let name = cluster.migrate("redis-0", &scene.target)?;
            held.reached().with_context(|| format!("{point:?}"))?;
            cluster.ctl(&["cancel", &name])?;
            drop(held);
            let migration = cluster.migration_over(&name)?;
            expect(&migration, "aborted").with_context(|| format!("{point:?}"))?;
            scene.outcome(cluster, &migration).with_context(|| format!("{point:?}"))?;
        }
        let held = cluster.failpoint(&scene.target, Point::TargetCommitted, Action::Pause)?;
        let name = cluster.migrate("redis-0", &scene.target)?;
        held.reached()?;
        let said = cluster.ctl_refused(&["cancel", &name], b"")?;
        ensure!(said.contains("committed"), "{said:?} doesn't mention the commit");
        drop(held);
        let migration = cluster.migration_over(&name)?;
        expect(&migration, "cleaned")?;
        scene.outcome(cluster, &migration)?;
        scene.end()
    })
}

#[test]
fn who_still_writes_files_is_waited_for_when_they_are_not_wanted() -> Result<()> {
    with("cancelled-writing", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "20s"))?;
        let writing = cluster.failpoint(&scene.target, Point::TargetUnpacking, Action::Pause)?;
        let name = cluster.migrate("redis-0", &scene.target)?;
        writing.reached()?;
        cluster.ctl(&["cancel", &name])?;
        // Give the cleanup time to run, in case it wrongly doesn't wait for the unpacking.
        std::thread::sleep(Duration::from_secs(2));
        drop(writing);
        let migration = cluster.migration_over(&name)?;
        expect(&migration, "aborted")?;
        scene.outcome(cluster, &migration)?;
        scene.end()
    })
}

/// Starts a migration, and suspends the CRIU process once it has seized the task.
fn stuck(cluster: &Cluster, scene: &Scene) -> Result<(String, Stopped)> {
    let held = cluster.failpoint(&scene.source, Point::SourceDumping, Action::Pause)?;
    let name = cluster.migrate("redis-0", &scene.target)?;
    held.reached()?;
    let criu = process::crius_of(cluster.pid(&scene.source)?);
    let [criu] = criu[..] else { anyhow::bail!("expected one CRIU process on {}, found {criu:?}", scene.source) };
    let processes: Vec<i32> = cluster.processes_of("redis-0")?.into_values().flatten().collect();
    drop(held);
    let began = Instant::now();
    while !processes.iter().any(|pid| process::is_traced(*pid)) {
        ensure!(began.elapsed() < PATIENT, "timed out waiting for CRIU to seize the task");
        std::thread::yield_now();
    }
    Ok((name, Stopped::stop(criu)?))
}

#[test]
fn a_criu_that_does_not_go_on_is_refused_when_it_does() -> Result<()> {
    with("stuck", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "60s"))?;
        let (name, stopped) = stuck(cluster, &scene)?;
        wait::settled("the migration to reach the frozen phase", PATIENT, || {
            let phase = cluster.migrations()?.into_iter().find(|migration| migration.name == name);
            ensure!(phase.as_ref().is_some_and(|m| m.phase == "frozen"), "{phase:?}");
            Ok(())
        })?;
        let counted = scene.client.tally().requests;
        cluster.ctl(&["cancel", &name])?;
        let migration = cluster.migration_over(&name)?;
        expect(&migration, "aborted")?;
        ensure!(scene.client.tally().requests == counted, "the task ran while CRIU was holding it");
        drop(stopped);
        scene.outcome(cluster, &migration)?;
        cluster.moved("redis-0", &scene.target).context("failed to retry the migration")?;
        scene.end()
    })
}

#[test]
fn a_criu_that_outlives_its_agent_is_waited_for() -> Result<()> {
    with("orphaned", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "60s"))?;
        let (name, stopped) = stuck(cluster, &scene)?;
        cluster.kill(&scene.source)?;
        cluster.up()?;
        let migration = cluster.migration_over(&name)?;
        expect(&migration, "aborted")?;
        // The restarted agent has tried to thaw the task by now, or is about to.
        let logged = || cluster.log(&scene.source);
        wait::settled("the agent to wait for CRIU", PATIENT, || {
            ensure!(logged()?.contains("still holds process"), "the agent hasn't logged that it waits");
            Ok(())
        })?;
        drop(stopped);
        scene.outcome(cluster, &migration)?;
        scene.end()
    })
}

#[test]
fn a_criu_that_is_killed_while_it_restores_is_noticed() -> Result<()> {
    with("restore-killed", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "60s"))?;
        for point in [Point::TargetJoining, Point::TargetRestored] {
            let held = cluster.failpoint(&scene.target, point, Action::Pause)?;
            let name = cluster.migrate("redis-0", &scene.target)?;
            held.reached()?;
            process::kill_hard(restoring(cluster, &scene.target)?.1)?;
            cluster.ends_on(&scene.target, "redis-0")?;
            drop(held);
            let migration = cluster.migration_over(&name)?;
            expect(&migration, "aborted").with_context(|| format!("{point:?}"))?;
            // The abort must be caused by CRIU's exit, not by the migration deadline.
            ensure!(migration.failure.contains("ended"), "{point:?}: {}", migration.failure);
            scene.outcome(cluster, &migration).with_context(|| format!("{point:?}"))?;
        }
        scene.end()
    })
}

/// Regression test for soak seed 1572: the agent relied on the shim's last report, so the migration was
/// committed to a target that no longer had the task.
#[test]
fn a_criu_whose_end_its_shim_could_not_say_yet_is_noticed() -> Result<()> {
    with("restore-killed-unsaid", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "60s"))?;
        let held = cluster.failpoint(&scene.target, Point::TargetRestored, Action::Pause)?;
        let name = cluster.migrate("redis-0", &scene.target)?;
        held.reached()?;
        let (shim, criu) = restoring(cluster, &scene.target)?;
        let stopped = Stopped::stop(shim)?;
        process::kill_hard(criu)?;
        drop(held);
        // Wait much longer than a commit would take.
        std::thread::sleep(Duration::from_secs(1));
        drop(stopped);
        let migration = cluster.migration_over(&name)?;
        expect(&migration, "aborted")?;
        ensure!(migration.failure.contains("ended"), "{}", migration.failure);
        scene.outcome(cluster, &migration)?;
        scene.end()
    })
}

/// With a full run directory the dump fails, and so does the next write of the persisted assignment, by this
/// agent or a restarted one.
#[test]
fn a_full_run_directory_costs_no_task() -> Result<()> {
    with("full-run-dir", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "60s"))?;
        for is_killed in [false, true] {
            let held = cluster.failpoint(&scene.source, Point::SourceDumping, Action::Pause)?;
            let name = cluster.migrate("redis-0", &scene.target)?;
            held.reached()?;
            let full = Full::of_run_dir(cluster, &scene.source, "redis-0")?;
            let agent = cluster.pid(&scene.source)?;
            if is_killed {
                cluster.kill(&scene.source)?;
            }
            drop(held);
            cluster.up()?;
            let migration = cluster.migration_over(&name)?;
            expect(&migration, "aborted")?;
            scene.outcome(cluster, &migration).with_context(|| format!("killed: {is_killed}"))?;
            ensure!(is_killed || cluster.pid(&scene.source)? == agent, "the agent exited");
            let said =
                cluster.ctl_output(&["migrate", "redis-0", "--to", &scene.target, "--dry-run"], b"")?;
            let said = String::from_utf8_lossy(&said.stdout);
            ensure!(said.contains("of the agent's run directory here"), "{said}");
            drop(full);
        }
        cluster.moved("redis-0", &scene.target)?;
        scene.end()
    })
}

/// The migration is committed and CRIU was asked to resume the task, but hasn't yet. A restarted target agent
/// finds the task neither held nor running.
#[test]
fn a_target_that_is_about_to_run_is_waited_for() -> Result<()> {
    with("about-to-run", THREE, |cluster| {
        let scene = Scene::set(cluster, &redis(1, "60s"))?;
        let held = cluster.failpoint(&scene.target, Point::TargetResuming, Action::Pause)?;
        let name = cluster.migrate("redis-0", &scene.target)?;
        held.reached()?;
        let (shim, criu) = restoring(cluster, &scene.target)?;
        let stopped = Stopped::stop(criu)?;
        drop(held);
        let instance = format!("redis-0@{}", cluster.task("redis-0")?.epoch);
        let record = format!("/proc/{shim}/root/run/dray/containers/{instance}/state.json");
        wait::settled("the shim to ask CRIU to resume the task", PATIENT, || {
            let state: serde_json::Value = serde_json::from_slice(&std::fs::read(&record)?)?;
            ensure!(state["phase"] == "restoring" && state["held"].is_null(), "{state}");
            Ok(())
        })?;
        cluster.kill(&scene.target)?;
        cluster.up()?;
        cluster.finds_silent(&scene.target)?;
        drop(stopped);
        let migration = cluster.migration_over(&name)?;
        expect(&migration, "cleaned")?;
        scene.outcome(cluster, &migration)?;
        scene.end()
    })
}

/// Returns the PIDs of the shim and the CRIU process that are restoring the task on `node`.
fn restoring(cluster: &Cluster, node: &str) -> Result<(i32, i32)> {
    let shims = cluster.shims_of(node, "redis-0")?;
    let found: Vec<_> =
        shims.iter().flat_map(|s| process::crius_of(*s).into_iter().map(|c| (*s, c))).collect();
    let [both] = found[..] else { anyhow::bail!("expected one shim with a CRIU process on {node}, found {found:?}") };
    Ok(both)
}
