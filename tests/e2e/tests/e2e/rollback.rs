//! Failures during a migration's rollback or after its commit, and a CRIU that hangs or dies. The
//! task is never lost, and keeps running with all its state.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::disks::FullDisk;
use dray_e2e::cluster::faults::{FaultAction, FaultPoint};
use dray_e2e::cluster::{Cluster, with_cluster, with_criu};
use dray_e2e::manifest::redis;
use dray_e2e::process::{self, StoppedProcess};
use dray_e2e::view::Migration;
use dray_e2e::wait;

use crate::THREE_NODES;
use crate::migration::{RedisFixture, expect_phase};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs a migration that fails after the target has received everything, so that both sides must
/// roll back.
fn migrate_and_roll_back(cluster: &Cluster, scene: &RedisFixture) -> Result<Migration> {
    let failing =
        cluster.failpoint(&scene.target, FaultPoint::TargetReceived, FaultAction::Fail)?;
    let name = cluster.migrate("redis-0", &scene.target)?;
    failing.wait_reached()?;
    cluster.wait_for_migration(&name)
}

#[test]
fn failed_rollback_step_is_retried() -> Result<()> {
    with_cluster("unwinding-fails", THREE_NODES, |cluster| {
        let scene = RedisFixture::start(cluster, &redis(1, "20s"))?;
        for (node, point) in
            [(&scene.source, FaultPoint::SourceThawing), (&scene.target, FaultPoint::Removing)]
        {
            let failing = cluster.failpoint(node, point, FaultAction::Fail)?;
            let migration = migrate_and_roll_back(cluster, &scene)?;
            failing.wait_reached().with_context(|| format!("{point:?}"))?;
            expect_phase(&migration, "aborted")?;
            scene.check_outcome(cluster, &migration).with_context(|| format!("{point:?}"))?;
        }

        cluster
            .migrate_and_wait("redis-0", &scene.target)
            .context("failed to migrate after the injected failures")?;

        scene.finish()
    })
}

#[test]
fn source_agent_killed_while_thawing() -> Result<()> {
    with_cluster("killed-thawing", THREE_NODES, |cluster| {
        let scene = RedisFixture::start(cluster, &redis(1, "20s"))?;
        let held =
            cluster.failpoint(&scene.source, FaultPoint::SourceThawing, FaultAction::Pause)?;
        let migration = migrate_and_roll_back(cluster, &scene)?;
        held.wait_reached()?;
        cluster.kill(&scene.source)?;
        drop(held);
        cluster.up()?;
        expect_phase(&migration, "aborted")?;
        scene.check_outcome(cluster, &migration)?;
        scene.finish()
    })
}

#[test]
fn failed_step_after_commit_is_retried() -> Result<()> {
    with_criu("committed-fails", THREE_NODES, |cluster| {
        let scene = RedisFixture::start(cluster, &redis(1, "20s"))?;
        let mut from = &scene.source;
        let mut to = &scene.target;
        for (is_target, point) in [
            (true, FaultPoint::TargetCommitted),
            (true, FaultPoint::TargetResuming),
            (true, FaultPoint::TargetFilling),
            (false, FaultPoint::SourceCommitted),
            (false, FaultPoint::Removing),
        ] {
            let failing =
                cluster.failpoint(if is_target { to } else { from }, point, FaultAction::Fail)?;
            cluster.migrate_and_wait("redis-0", to).with_context(|| format!("{point:?}"))?;
            failing.wait_reached().with_context(|| format!("{point:?}"))?;
            scene.client.wait_for_progress(WAIT_TIMEOUT)?;
            ensure!(
                cluster.wait_running("redis-0")?.restarts == 0,
                "{point:?}: the task was restarted"
            );
            cluster.audit()?;
            (from, to) = (to, from);
        }

        scene.finish()
    })
}

#[test]
fn cancel_works_until_commit() -> Result<()> {
    with_cluster("cancelled-late", THREE_NODES, |cluster| {
        let scene = RedisFixture::start(cluster, &redis(1, "20s"))?;
        for (node, point) in [
            (&scene.source, FaultPoint::SourceDumping),
            (&scene.source, FaultPoint::SourceFrozen),
            (&scene.target, FaultPoint::TargetJoining),
            (&scene.target, FaultPoint::TargetRestored),
        ] {
            let held = cluster.failpoint(node, point, FaultAction::Pause)?;
            let name = cluster.migrate("redis-0", &scene.target)?;
            held.wait_reached().with_context(|| format!("{point:?}"))?;
            cluster.ctl(&["cancel", &name])?;
            drop(held);

            let migration = cluster.wait_for_migration(&name)?;
            expect_phase(&migration, "aborted").with_context(|| format!("{point:?}"))?;
            scene.check_outcome(cluster, &migration).with_context(|| format!("{point:?}"))?;
        }

        let held =
            cluster.failpoint(&scene.target, FaultPoint::TargetCommitted, FaultAction::Pause)?;
        let name = cluster.migrate("redis-0", &scene.target)?;
        held.wait_reached()?;

        let stderr = cluster.ctl_refused(&["cancel", &name], b"")?;
        ensure!(stderr.contains("committed"), "{stderr:?} doesn't mention the commit");
        drop(held);

        let migration = cluster.wait_for_migration(&name)?;
        expect_phase(&migration, "cleaned")?;
        scene.check_outcome(cluster, &migration)?;

        scene.finish()
    })
}

#[test]
fn rollback_waits_for_file_unpacking() -> Result<()> {
    with_cluster("cancelled-writing", THREE_NODES, |cluster| {
        let scene = RedisFixture::start(cluster, &redis(1, "20s"))?;
        let writing =
            cluster.failpoint(&scene.target, FaultPoint::TargetUnpacking, FaultAction::Pause)?;
        let name = cluster.migrate("redis-0", &scene.target)?;
        writing.wait_reached()?;
        cluster.ctl(&["cancel", &name])?;

        // Give the cleanup time to run, in case it wrongly doesn't wait for the unpacking.
        std::thread::sleep(Duration::from_secs(2));
        drop(writing);
        let migration = cluster.wait_for_migration(&name)?;
        expect_phase(&migration, "aborted")?;
        scene.check_outcome(cluster, &migration)?;

        scene.finish()
    })
}

/// Starts a migration, and suspends the CRIU process once it has seized the task.
fn migrate_with_hung_criu(
    cluster: &Cluster,
    scene: &RedisFixture,
) -> Result<(String, StoppedProcess)> {
    let held = cluster.failpoint(&scene.source, FaultPoint::SourceDumping, FaultAction::Pause)?;
    let name = cluster.migrate("redis-0", &scene.target)?;
    held.wait_reached()?;

    let criu = process::criu_children(cluster.pid(&scene.source)?);
    let [criu] = criu[..] else {
        anyhow::bail!("expected one CRIU process on {}, found {criu:?}", scene.source)
    };

    let processes: Vec<i32> = cluster.processes_of("redis-0")?.into_values().flatten().collect();
    drop(held);
    let started = Instant::now();
    while !processes.iter().any(|pid| process::is_traced(*pid)) {
        ensure!(started.elapsed() < WAIT_TIMEOUT, "timed out waiting for CRIU to seize the task");
        std::thread::yield_now();
    }

    Ok((name, StoppedProcess::stop(criu)?))
}

#[test]
fn cancel_with_hung_criu_thaws_once_criu_resumes() -> Result<()> {
    with_criu("stuck", THREE_NODES, |cluster| {
        let scene = RedisFixture::start(cluster, &redis(1, "60s"))?;
        let (name, stopped) = migrate_with_hung_criu(cluster, &scene)?;
        wait::until_ok("the migration to reach the frozen phase", WAIT_TIMEOUT, || {
            let phase = cluster.migrations()?.into_iter().find(|migration| migration.name == name);
            ensure!(phase.as_ref().is_some_and(|m| m.phase == "frozen"), "{phase:?}");
            Ok(())
        })?;

        let counted = scene.client.stats().requests;
        cluster.ctl(&["cancel", &name])?;
        let migration = cluster.wait_for_migration(&name)?;
        expect_phase(&migration, "aborted")?;
        ensure!(scene.client.stats().requests == counted, "the task ran while CRIU was holding it");
        drop(stopped);
        scene.check_outcome(cluster, &migration)?;
        cluster
            .migrate_and_wait("redis-0", &scene.target)
            .context("failed to retry the migration")?;

        scene.finish()
    })
}

#[test]
fn restarted_agent_waits_for_orphaned_criu() -> Result<()> {
    with_criu("orphaned", THREE_NODES, |cluster| {
        let scene = RedisFixture::start(cluster, &redis(1, "60s"))?;
        let (name, stopped) = migrate_with_hung_criu(cluster, &scene)?;
        cluster.kill(&scene.source)?;
        cluster.up()?;

        let migration = cluster.wait_for_migration(&name)?;
        expect_phase(&migration, "aborted")?;

        // The restarted agent has tried to thaw the task by now, or is about to.
        let logged = || cluster.log(&scene.source);
        wait::until_ok("the agent to wait for CRIU", WAIT_TIMEOUT, || {
            ensure!(
                logged()?.contains("to detach from container process"),
                "the agent hasn't logged that it waits"
            );
            Ok(())
        })?;

        drop(stopped);
        scene.check_outcome(cluster, &migration)?;
        scene.finish()
    })
}

#[test]
fn criu_killed_during_restore_aborts_migration() -> Result<()> {
    with_criu("restore-killed", THREE_NODES, |cluster| {
        let scene = RedisFixture::start(cluster, &redis(1, "60s"))?;
        for point in [FaultPoint::TargetJoining, FaultPoint::TargetRestored] {
            let held = cluster.failpoint(&scene.target, point, FaultAction::Pause)?;
            let name = cluster.migrate("redis-0", &scene.target)?;
            held.wait_reached()?;
            process::kill_and_wait(restore_pids(cluster, &scene.target)?.1)?;
            cluster.wait_for_exit_on(&scene.target, "redis-0")?;
            drop(held);

            let migration = cluster.wait_for_migration(&name)?;
            expect_phase(&migration, "aborted").with_context(|| format!("{point:?}"))?;

            // The abort must be caused by CRIU's exit, not by the migration deadline.
            ensure!(migration.failure.contains("exited"), "{point:?}: {}", migration.failure);
            scene.check_outcome(cluster, &migration).with_context(|| format!("{point:?}"))?;
        }

        scene.finish()
    })
}

/// Regression test for soak seed 1572: the agent relied on the shim's last report, so the migration
/// was committed to a target that no longer had the task.
#[test]
fn unreported_criu_exit_aborts_migration() -> Result<()> {
    with_criu("restore-killed-unsaid", THREE_NODES, |cluster| {
        let scene = RedisFixture::start(cluster, &redis(1, "60s"))?;
        let held =
            cluster.failpoint(&scene.target, FaultPoint::TargetRestored, FaultAction::Pause)?;
        let name = cluster.migrate("redis-0", &scene.target)?;
        held.wait_reached()?;

        let (shim, criu) = restore_pids(cluster, &scene.target)?;
        let stopped = StoppedProcess::stop(shim)?;
        process::kill_and_wait(criu)?;
        drop(held);

        // Wait much longer than a commit would take.
        std::thread::sleep(Duration::from_secs(1));
        drop(stopped);
        let migration = cluster.wait_for_migration(&name)?;
        expect_phase(&migration, "aborted")?;
        ensure!(migration.failure.contains("exited"), "{}", migration.failure);
        scene.check_outcome(cluster, &migration)?;

        scene.finish()
    })
}

/// With a full run directory the dump fails, and so does the next write of the persisted
/// assignment, by this agent or a restarted one.
#[test]
fn task_survives_full_run_directory() -> Result<()> {
    with_criu("full-run-dir", THREE_NODES, |cluster| {
        let scene = RedisFixture::start(cluster, &redis(1, "60s"))?;
        for is_killed in [false, true] {
            let held =
                cluster.failpoint(&scene.source, FaultPoint::SourceDumping, FaultAction::Pause)?;
            let name = cluster.migrate("redis-0", &scene.target)?;
            held.wait_reached()?;

            let full = FullDisk::of_run_dir(cluster, &scene.source, "redis-0")?;
            let agent = cluster.pid(&scene.source)?;
            if is_killed {
                cluster.kill(&scene.source)?;
            }

            drop(held);
            cluster.up()?;
            let migration = cluster.wait_for_migration(&name)?;
            expect_phase(&migration, "aborted")?;
            scene
                .check_outcome(cluster, &migration)
                .with_context(|| format!("killed: {is_killed}"))?;
            ensure!(is_killed || cluster.pid(&scene.source)? == agent, "the agent exited");

            let stdout = cluster
                .ctl_output(&["migrate", "redis-0", "--to", &scene.target, "--dry-run"], b"")?;
            let stdout = String::from_utf8_lossy(&stdout.stdout);
            ensure!(stdout.contains("in the source agent's run directory"), "{stdout}");

            drop(full);
        }

        cluster.migrate_and_wait("redis-0", &scene.target)?;
        scene.finish()
    })
}

/// The migration is committed and CRIU was asked to resume the task, but hasn't yet. A restarted
/// target agent finds the task neither held nor running.
#[test]
fn restarted_agent_waits_for_resuming_task() -> Result<()> {
    with_criu("about-to-run", THREE_NODES, |cluster| {
        let scene = RedisFixture::start(cluster, &redis(1, "60s"))?;
        let held =
            cluster.failpoint(&scene.target, FaultPoint::TargetResuming, FaultAction::Pause)?;
        let name = cluster.migrate("redis-0", &scene.target)?;
        held.wait_reached()?;

        let (shim, criu) = restore_pids(cluster, &scene.target)?;
        let stopped = StoppedProcess::stop(criu)?;
        drop(held);

        let instance = format!("redis-0@{}", cluster.task("redis-0")?.epoch);
        let record = format!("/proc/{shim}/root/run/dray/containers/{instance}/state.json");
        wait::until_ok("the shim to ask CRIU to resume the task", WAIT_TIMEOUT, || {
            let state: serde_json::Value = serde_json::from_slice(&std::fs::read(&record)?)?;
            ensure!(state["phase"] == "restoring" && state["held"].is_null(), "{state}");
            Ok(())
        })?;

        cluster.kill(&scene.target)?;
        cluster.up()?;
        cluster.wait_for_silent_instance(&scene.target)?;
        drop(stopped);

        let migration = cluster.wait_for_migration(&name)?;
        expect_phase(&migration, "cleaned")?;
        scene.check_outcome(cluster, &migration)?;

        scene.finish()
    })
}

/// Returns the PIDs of the shim and the CRIU process that are restoring the task on `node`.
fn restore_pids(cluster: &Cluster, node: &str) -> Result<(i32, i32)> {
    let shims = cluster.shims_of(node, "redis-0")?;
    let found: Vec<_> = shims
        .iter()
        .flat_map(|s| process::criu_children(*s).into_iter().map(|c| (*s, c)))
        .collect();
    let [both] = found[..] else {
        anyhow::bail!("expected one shim with a CRIU process on {node}, found {found:?}")
    };
    Ok(both)
}
