//! Migrations that build the task's processes on the target while the task still runs.

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::faults::{FaultAction, FaultPoint};
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::manifest::redis;
use dray_e2e::view::Migration;
use dray_e2e::{migration_count, process};

use crate::hidden_state::{TASK, resume, script_manifest, wait_for_step, with_manifest, with_script};
use crate::migration::{RedisFixture, expect_phase};
use crate::{THREE_NODES, TWO_NODES};

const PRE_RESTORE: [&str; 2] = ["--engine", "prerestore"];
const AUTO: [&str; 2] = ["--engine", "auto"];

#[test]
fn kernel_objects_survive() -> Result<()> {
    let manifest = script_manifest(include_str!("pre_restore/objects.py"))
        .replace(r#""user":"0""#, r#""user":"0","ulimits":{"nofile":256}"#);
    with_manifest("pre-objects", &manifest, |cluster| migrate_and_verify(cluster, 2))
}

#[test]
fn task_may_change_until_the_freeze() -> Result<()> {
    with_script("pre-churn", include_str!("pre_restore/churn.py"), |cluster| {
        migrate_and_verify(cluster, migration_count(4)?)
    })
}

#[test]
fn forked_pages_stay_shared() -> Result<()> {
    let manifest = script_manifest(include_str!("pre_restore/workers.py"))
        .replace(r#""user":"0""#, r#""resources":{"limits":{"memory":"80Mi"}}"#);
    with_manifest("pre-workers", &manifest, |cluster| {
        migrate_and_verify(cluster, 1)?;

        let plan = dry_run(cluster, "criu")?;
        ensure!(plan.contains("cannot be migrated") && plan.contains("limit"), "{plan}");
        Ok(())
    })
}

#[test]
fn criu_takes_over_at_any_point() -> Result<()> {
    const SCRIPT: &str = "pause('supported'); libc.inotify_init(); pause('unsupported')\n";

    with_script("pre-fallback", SCRIPT, |cluster| {
        wait_for_step(cluster, "supported")?;
        let home = cluster.task(TASK)?.node;
        let away = cluster.node_names().into_iter().find(|node| *node != home).context("no second node")?;
        let plan = dry_run(cluster, "auto")?;
        ensure!(plan.contains("engine prerestore"), "{plan}");

        // The target fails during pre-copy.
        let failing = cluster.failpoint(&away, FaultPoint::TargetBuilding, FaultAction::Fail)?;
        expect_criu(cluster, &cluster.migrate_with(TASK, &away, &AUTO)?, "target-building")?;
        drop(failing);

        // Only the freeze finds what isn't supported.
        let pause = cluster.failpoint(&away, FaultPoint::SourceConverged, FaultAction::Pause)?;
        let name = cluster.migrate_with(TASK, &home, &AUTO)?;
        pause.wait_reached()?;
        resume(cluster)?;
        wait_for_step(cluster, "unsupported")?;
        drop(pause);
        expect_criu(cluster, &name, "inotify")?;

        // It is known from the start.
        expect_criu(cluster, &cluster.migrate_with(TASK, &away, &AUTO)?, "inotify")?;
        let plan = dry_run(cluster, "prerestore")?;
        ensure!(plan.contains("cannot be migrated") && plan.contains("inotify"), "{plan}");
        Ok(())
    })
}

#[test]
fn checkpoints_and_groups_use_criu() -> Result<()> {
    with_cluster("pre-policy", TWO_NODES, |cluster| {
        cluster.import("redis")?;
        cluster.ctl(&["cordon", "node-2"])?;
        cluster.apply(&redis(2, "20s, engine: auto"))?;
        cluster.wait_running("redis-0")?;
        cluster.wait_running("redis-1")?;
        cluster.ctl(&["uncordon", "node-2"])?;

        cluster.ctl(&["migrate", "redis-0", "redis-1", "--group", "--wait"])?;
        cluster.ctl(&["migrate", "redis-0", "--wait"])?;
        let engines: Vec<_> = cluster.migrations()?.into_iter().map(|migration| migration.engine).collect();
        ensure!(engines == ["criu", "criu", "prerestore"], "{engines:?}");

        cluster.ctl(&["exec", "redis-0", "--", "redis-cli", "set", "key", "kept"])?;
        cluster.ctl(&["checkpoint", "create", "redis-0", "--name", "saved"])?;
        cluster.ctl(&["checkpoint", "restore", "saved", "--wait"])?;
        cluster.wait_for_output(&["exec", "redis-0", "--", "redis-cli", "get", "key"], "kept").map(drop)
    })
}

#[test]
fn failures_leave_the_task_intact() -> Result<()> {
    with_cluster("pre-failures", THREE_NODES, |cluster| {
        let scene = RedisFixture::start(cluster, &redis(1, "20s"))?;

        for point in [
            FaultPoint::TargetBuilding,
            FaultPoint::SourceDumping,
            FaultPoint::SourceTrackingPages,
            FaultPoint::TargetRestoring,
        ] {
            let _failing = cluster.failpoint(node_of(&scene, point), point, FaultAction::Fail)?;
            let flags = [PRE_RESTORE, ["--verify", "contents"]].concat();
            let name = cluster.migrate_with("redis-0", &scene.target, &flags)?;
            expect_outcome(cluster, &scene, &name, "aborted").with_context(|| format!("{point:?}"))?;
        }

        for point in [FaultPoint::TargetJoining, FaultPoint::TargetRestored] {
            let name = interrupt(cluster, &scene, point, || {
                let shims = cluster.shims_of(&scene.target, "redis-0")?;
                shims.into_iter().try_for_each(process::kill_and_wait)
            })?;
            expect_outcome(cluster, &scene, &name, "aborted").with_context(|| format!("{point:?}"))?;
        }

        let name = cluster.migrate_with("redis-0", &scene.target, &PRE_RESTORE)?;
        expect_outcome(cluster, &scene, &name, "cleaned")?;
        scene.finish()
    })
}

#[test]
fn killed_agents_leave_the_task_intact() -> Result<()> {
    with_cluster("pre-killed", THREE_NODES, |cluster| {
        let scene = RedisFixture::start(cluster, &redis(1, "20s"))?;

        for (point, phase) in [
            (FaultPoint::SourceDumping, "aborted"),
            (FaultPoint::TargetJoining, "aborted"),
            (FaultPoint::TargetCommitted, "cleaned"),
        ] {
            let name = interrupt(cluster, &scene, point, || cluster.kill(node_of(&scene, point)))?;
            cluster.up()?;
            expect_outcome(cluster, &scene, &name, phase).with_context(|| format!("{point:?}"))?;
        }
        scene.finish()
    })
}

fn migrate_and_verify(cluster: &Cluster, count: usize) -> Result<()> {
    wait_for_step(cluster, "migratable")?;
    for number in 1..=count {
        let arguments = ["migrate", TASK, "--wait", "--engine", "prerestore", "--verify", "contents"];
        cluster.ctl(&arguments).with_context(|| format!("migration {number}"))?;
    }
    Ok(())
}

fn dry_run(cluster: &Cluster, engine: &str) -> Result<String> {
    let output = cluster.ctl_output(&["migrate", TASK, "--dry-run", "--engine", engine], b"")?;
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

/// Starts a migration, causes a fault while it waits at `point`, and returns its name.
fn interrupt(
    cluster: &Cluster,
    scene: &RedisFixture,
    point: FaultPoint,
    fault: impl FnOnce() -> Result<()>,
) -> Result<String> {
    let pause = cluster.failpoint(node_of(scene, point), point, FaultAction::Pause)?;
    let name = cluster.migrate_with("redis-0", &scene.target, &PRE_RESTORE)?;
    pause.wait_reached()?;
    fault()?;
    Ok(name)
}

fn node_of(scene: &RedisFixture, point: FaultPoint) -> &str {
    if point.is_on_source() { &scene.source } else { &scene.target }
}

fn expect_outcome(cluster: &Cluster, scene: &RedisFixture, name: &str, phase: &str) -> Result<()> {
    let migration = cluster.wait_for_migration(name)?;
    expect_phase(&migration, phase)?;
    scene.check_outcome(cluster, &migration)
}

fn expect_criu(cluster: &Cluster, name: &str, reason: &str) -> Result<()> {
    let migration = cluster.wait_for_migration(name)?;
    expect_phase(&migration, "cleaned")?;

    let Migration { engine, engine_reason, .. } = &migration;
    ensure!(engine == "criu" && engine_reason.contains(reason), "{migration:?}");
    Ok(())
}
