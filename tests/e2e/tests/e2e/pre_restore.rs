//! Migrations that build the task's processes on the target while the task still runs.

use std::fs::File;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::faults::{FaultAction, FaultPoint};
use dray_e2e::cluster::{Cluster, with_cluster, with_handover};
use dray_e2e::manifest::redis;
use dray_e2e::view::Migration;
use dray_e2e::{migration_count, process, short_or_full, wait};
use dray_migration::dirty::DirtyTracking;

use crate::hidden_state::{
    TASK, resume, script_manifest, wait_for_step, with_manifest, with_script,
};
use crate::migration::{RedisFixture, expect_phase};
use crate::{THREE_NODES, TWO_NODES};

const PRE_RESTORE: [&str; 2] = ["--engine", "prerestore"];
const VERIFIED: [&str; 4] = ["--engine", "prerestore", "--verify", "contents"];
const AUTO: [&str; 2] = ["--engine", "auto"];

#[test]
fn kernel_objects_survive() -> Result<()> {
    let manifest = script_manifest(include_str!("pre_restore/objects.py"))
        .replace(r#""user":"0""#, r#""user":"0","ulimits":{"nofile":256}"#);
    with_manifest("pre-objects", &manifest, |cluster| migrate_and_verify(cluster, 2))
}

#[test]
fn each_connection_keeps_its_own_options() -> Result<()> {
    with_script("pre-options", include_str!("pre_restore/options.py"), |cluster| {
        migrate_and_verify(cluster, 1)
    })
}

#[test]
fn note_that_criu_leaves_in_a_new_vdso_is_no_modification() -> Result<()> {
    const SCRIPT: &str = include_str!("pre_restore/vdso_note.py");
    with_script("pre-noted", SCRIPT, |cluster| migrate_and_verify(cluster, 1))
}

#[test]
fn task_may_change_until_the_freeze() -> Result<()> {
    with_script("pre-churn", include_str!("pre_restore/churn.py"), |cluster| {
        migrate_and_verify(cluster, migration_count(short_or_full(2, 4))?)
    })
}

#[test]
fn ids_may_be_reused_before_the_freeze() -> Result<()> {
    with_script("pre-reuse", include_str!("pre_restore/reuse.py"), |cluster| {
        wait_for_step(cluster, "old")?;
        let home = cluster.task(TASK)?.node;
        let pids = cluster.processes_of(TASK)?.into_values().next().context("no container")?;
        let namespace = File::open(format!("/proc/{}/ns/pid", pids[0]))?;

        let pause = cluster.failpoint(&home, FaultPoint::SourceConverged, FaultAction::Pause)?;
        let name = cluster.migrate_with(TASK, &cluster.other_node(&home)?, &VERIFIED)?;
        pause.wait_reached()?;
        resume(cluster)?;
        wait_for_step(cluster, "free")?;

        let rewind = ["--pid=/dev/stdin", "sh", "-c", "echo 1 >/proc/sys/kernel/ns_last_pid"];
        ensure!(Command::new("nsenter").args(rewind).stdin(namespace).status()?.success());
        resume(cluster)?;
        wait_for_step(cluster, "new")?;
        drop(pause);
        expect_phase(&cluster.wait_for_migration(&name)?, "cleaned")
    })
}

#[test]
fn vfork_child_hides_no_writes_of_its_parent() -> Result<()> {
    with_script("pre-spawn", include_str!("pre_restore/vfork.py"), |cluster| {
        wait_for_step(cluster, "spawning")?;
        step_before_freeze(cluster, "spawned")
    })
}

#[test]
fn no_write_to_shared_memory_escapes_tracking() -> Result<()> {
    let is_tracked = u8::from(DirtyTracking::detect() == DirtyTracking::WriteProtect);
    let script = format!("IS_TRACKED = {is_tracked}\n{}", include_str!("pre_restore/shared.py"));
    with_script("pre-shared", &script, |cluster| {
        for number in 0..2 {
            wait_for_step(cluster, &format!("filled {number}"))?;
            step_before_freeze(cluster, &format!("changed {number}"))?;
            resume(cluster)?;
        }
        wait_for_step(cluster, "checked")
    })
}

#[test]
fn shared_memory_is_tracked_into_the_freeze() -> Result<()> {
    const SCRIPT: &str = include_str!("pre_restore/tracked_memfd.py");

    if DirtyTracking::detect() != DirtyTracking::WriteProtect {
        eprintln!("skipped: this kernel has no asynchronous write protection");
        return Ok(());
    }

    with_script("pre-tracked", SCRIPT, |cluster| {
        let loses_track = |number: u32| {
            let home = cluster.task(TASK)?.node;
            let seen = cluster.log(&home)?.len();
            step_before_freeze(cluster, &format!("changed {number}"))?;
            anyhow::Ok(cluster.log(&home)?[seen..].contains("lost track of shared memory"))
        };
        wait_for_step(cluster, "filled")?;
        ensure!(loses_track(0)?, "write(2) went unnoticed");

        // Other tests can overflow the log of the machine's mappings.
        for number in 1..10 {
            if !loses_track(number)? {
                return Ok(());
            }
        }
        anyhow::bail!("every freeze has compared all of the memory")
    })
}

/// Migrates the task, and lets it run up to `step` after the last round.
fn step_before_freeze(cluster: &Cluster, step: &str) -> Result<()> {
    let home = cluster.task(TASK)?.node;
    let pause = cluster.failpoint(&home, FaultPoint::SourceConverged, FaultAction::Pause)?;
    let name = cluster.migrate_with(TASK, &cluster.other_node(&home)?, &PRE_RESTORE)?;
    pause.wait_reached()?;

    resume(cluster)?;
    wait_for_step(cluster, step)?;
    drop(pause);
    expect_phase(&cluster.wait_for_migration(&name)?, "cleaned")
}

#[test]
fn page_stream_may_end_at_any_time() -> Result<()> {
    const SCRIPT: &str = "data = os.urandom(32 << 20); pause('migratable')\n";

    let manifest = script_manifest(SCRIPT).replace("downtimeBudget: 5s", "bandwidth: 1Mi");
    with_manifest("pre-stream", &manifest, |cluster| {
        wait_for_step(cluster, "migratable")?;
        let home = cluster.task(TASK)?.node;
        let away = cluster.other_node(&home)?;

        let cancel = |name: &str| cluster.ctl(&["cancel", name]).map(drop);
        let kill_source = |_: &str| cluster.kill(&home).and_then(|()| cluster.up());
        for fault in [&cancel as &dyn Fn(&str) -> Result<()>, &kill_source] {
            let pause = cluster.failpoint(&away, FaultPoint::TargetBuilding, FaultAction::Pause)?;
            let name = cluster.migrate_with(TASK, &away, &PRE_RESTORE)?;
            pause.wait_reached()?;
            drop(pause);

            fault(&name)?;
            expect_phase(&cluster.wait_for_migration(&name)?, "aborted")?;
            cluster.wait_for_exit_on(&away, TASK)?;
        }
        Ok(())
    })
}

#[test]
fn relatives_survive() -> Result<()> {
    with_script("pre-relatives", include_str!("pre_restore/relatives.py"), |cluster| {
        migrate_and_verify(cluster, 2)
    })
}

#[test]
fn vdso_can_be_replaced_repeatedly() -> Result<()> {
    with_script("pre-vdso", include_str!("pre_restore/clock.py"), |cluster| {
        let differ = |node: &String| {
            cluster.failpoint(node, FaultPoint::SourceComparingVdso, FaultAction::Fail)
        };
        let failpoints = cluster.node_names().iter().map(differ).collect::<Result<Vec<_>>>()?;
        migrate_and_verify(cluster, 2)?;
        drop(failpoints);

        cluster.ctl(&["migrate", TASK, "--wait", "--engine", "criu"])?;
        migrate_and_verify(cluster, 1)
    })
}

#[test]
fn sidecars_keep_their_connections_and_locks() -> Result<()> {
    const MAIN: &str = include_str!("pre_restore/locking_main.py");
    const SIDECAR: &str = include_str!("pre_restore/sending_sidecar.py");

    with_handover("pre-sidecar", TWO_NODES, |cluster| {
        cluster.import("python")?;
        cluster.apply(&manifest_with_sidecar(MAIN, &["/usr/bin/python3", "-c", SIDECAR]))?;
        migrate_and_verify(cluster, 2)?;

        let home = cluster.task(TASK)?.node;
        let away = cluster.other_node(&home)?;
        let _failing = cluster.failpoint(&away, FaultPoint::TargetBuilding, FaultAction::Fail)?;
        expect_criu(cluster, &cluster.migrate_with(TASK, &away, &AUTO)?, "target-building")?;

        resume(cluster)?;
        wait_for_step(cluster, "end")?;
        // The final audit expects one container per task.
        cluster.ctl(&["delete", "workload", "subject"]).map(drop)
    })
}

#[test]
fn sidecar_keeps_its_own_system_v_segments() -> Result<()> {
    const SCRIPT: &str = include_str!("pre_restore/segment.py");
    const PYTHON: [&str; 3] = ["/usr/bin/python3", "-c", SCRIPT];

    let command = [&PYTHON[..], &["1", "attached", "stay"]].concat();
    let manifest = manifest_with_sidecar("pause('started')\n", &command);

    with_handover("pre-segments", TWO_NODES, |cluster| {
        let segment = |arguments: &[&str]| {
            cluster.ctl(&[&["exec", "-c", "side", TASK, "--"], &PYTHON[..], arguments].concat())
        };
        cluster.import("python")?;
        cluster.apply(&manifest)?;
        wait_for_step(cluster, "started")?;
        wait::until_ok("the segment", Duration::from_secs(60), || segment(&["1"]).map(drop))?;

        let home = cluster.task(TASK)?.node;
        let name = cluster.migrate_with(TASK, &cluster.other_node(&home)?, &PRE_RESTORE)?;
        expect_phase(&cluster.wait_for_migration(&name)?, "cleaned")?;

        // Only CRIU carries a segment that no process has attached.
        segment(&["2", "unattached"])?;
        expect_criu(cluster, &cluster.migrate_with(TASK, &home, &AUTO)?, "System V")?;
        assert_eq!(segment(&["1"])?.trim(), "attached");
        assert_eq!(segment(&["2"])?.trim(), "unattached");

        // The final audit expects one container per task.
        cluster.ctl(&["delete", "workload", "subject"]).map(drop)
    })
}

#[test]
fn overwritten_mapping_is_refused() -> Result<()> {
    const SCRIPT: &str = include_str!("pre_restore/overwritten.py");

    with_script("pre-overwritten", SCRIPT, |cluster| {
        wait_for_step(cluster, "copied up")?;
        let home = cluster.task(TASK)?.node;
        let away = cluster.other_node(&home)?;

        let pause = cluster.failpoint(&home, FaultPoint::SourceConverged, FaultAction::Pause)?;
        let name = cluster.migrate_with(TASK, &away, &AUTO)?;
        pause.wait_reached()?;
        resume(cluster)?;
        wait_for_step(cluster, "overwritten")?;
        drop(pause);

        let migration = cluster.wait_for_migration(&name)?;
        expect_phase(&migration, "aborted")?;
        for text in [format!("{migration:?}"), dry_run(cluster, "auto")?] {
            ensure!(text.contains("overwritten"), "{text}");
        }
        Ok(())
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
    const SCRIPT: &str = "pause('supported'); kept = open('/proc/uptime'); pause('unsupported')\n";

    with_script("pre-fallback", SCRIPT, |cluster| {
        wait_for_step(cluster, "supported")?;
        let home = cluster.task(TASK)?.node;
        let away = cluster.other_node(&home)?;
        let plan = dry_run(cluster, "auto")?;
        ensure!(plan.contains("engine prerestore"), "{plan}");

        // The target fails during pre-copy.
        let failing = cluster.failpoint(&away, FaultPoint::TargetBuilding, FaultAction::Fail)?;
        expect_criu(cluster, &cluster.migrate_with(TASK, &away, &AUTO)?, "target-building")?;
        drop(failing);
        cluster
            .ctl(&["exec", TASK, "--", "sh", "-c", ":"])
            .context("the cgroup is unusable after a fallback")?;

        // The target fails in the freeze, so the next attempt avoids that.
        let failing = cluster.failpoint(&home, FaultPoint::TargetJoining, FaultAction::Fail)?;
        expect_phase(
            &cluster.wait_for_migration(&cluster.migrate_with(TASK, &home, &AUTO)?)?,
            "aborted",
        )?;
        drop(failing);
        expect_criu(cluster, &cluster.migrate_with(TASK, &home, &AUTO)?, "aborted")?;

        // Only the freeze finds what isn't supported.
        let pause = cluster.failpoint(&home, FaultPoint::SourceConverged, FaultAction::Pause)?;
        let name = cluster.migrate_with(TASK, &away, &AUTO)?;
        pause.wait_reached()?;
        resume(cluster)?;
        wait_for_step(cluster, "unsupported")?;
        drop(pause);
        expect_criu(cluster, &name, "/proc/uptime")?;

        // It is known from the start.
        expect_criu(cluster, &cluster.migrate_with(TASK, &home, &AUTO)?, "/proc/uptime")?;
        let plan = dry_run(cluster, "prerestore")?;
        ensure!(plan.contains("cannot be migrated") && plan.contains("/proc/uptime"), "{plan}");
        Ok(())
    })
}

#[test]
fn task_is_not_shown_as_frozen_after_a_fallback() -> Result<()> {
    /// Only the freeze finds the large datagram, and it takes long for the sockets.
    const SCRIPT: &str = include_str!("pre_restore/large_datagram.py");

    with_script("pre-thawed", SCRIPT, |cluster| {
        wait_for_step(cluster, "ready")?;
        let home = cluster.task(TASK)?.node;
        let converged =
            cluster.failpoint(&home, FaultPoint::SourceConverged, FaultAction::Pause)?;
        let flags = ["--engine=auto", "--max-downtime=5m"];
        let name = cluster.migrate_with(TASK, &cluster.other_node(&home)?, &flags)?;
        converged.wait_reached()?;

        let starting_over =
            cluster.failpoint(&home, FaultPoint::SourcePreCopy, FaultAction::Pause)?;
        drop(converged);
        starting_over.wait_reached()?;
        let migrations = cluster.migrations()?;
        ensure!(migrations[0].phase != "frozen", "{migrations:?}");

        drop(starting_over);
        expect_criu(cluster, &name, "doesn't support")
    })
}

#[test]
fn state_that_a_copy_would_lack_is_refused() -> Result<()> {
    let more = r#""user":"0","ulimits":{"nofile":256},"tmpfs":[{"mountPath":"/app/cache"}]"#;
    let manifest =
        script_manifest(include_str!("pre_restore/refused.py")).replace(r#""user":"0""#, more);

    with_manifest("pre-refused", &manifest, |cluster| {
        for reason in [
            "Unix connection",
            "relative.sock",
            "mc_list",
            "leases",
            "login",
            "limit of open files",
            "moved away",
        ] {
            wait_for_step(cluster, reason)?;
            let plan = dry_run(cluster, "auto")?;
            ensure!(plan.contains(reason), "{plan}");
            resume(cluster)?;
        }

        wait_for_step(cluster, "exited listener")?;
        let refusal =
            cluster.ctl_refused(&["migrate", TASK, "--wait", "--engine=prerestore"], b"")?;
        ensure!(refusal.contains("Unix connection"), "{refusal}");
        resume(cluster)?;

        // The next migration remembers what only a freeze finds, whatever happens in between.
        wait_for_step(cluster, "exited client")?;
        let refusal =
            cluster.ctl_refused(&["migrate", TASK, "--wait", "--engine=prerestore"], b"")?;
        ensure!(refusal.contains("Unix connection"), "{refusal}");
        dray_e2e::side_effects::take_and_delete_checkpoint(cluster, TASK)?;

        let away = cluster.other_node(&cluster.task(TASK)?.node)?;
        expect_criu(cluster, &cluster.migrate_with(TASK, &away, &AUTO)?, "aborted")
    })
}

#[test]
fn criu_takes_over_if_threads_could_not_be_stopped() -> Result<()> {
    /// Holds a process with `PTRACE_SEIZE` until the end of its input.
    const TRACER: &str = "syscall(101, 0x4206, $ARGV[0] + 0, 0, 0); <STDIN>";

    with_script("pre-unstoppable", "pause('ready')\n", |cluster| {
        wait_for_step(cluster, "ready")?;
        let home = cluster.task(TASK)?.node;
        let away = cluster.other_node(&home)?;
        let pid =
            cluster.processes_of(TASK)?.into_values().flatten().next().context("no process")?;

        let pause = cluster.failpoint(&home, FaultPoint::SourceConverged, FaultAction::Pause)?;
        let name = cluster.migrate_with(TASK, &away, &AUTO)?;
        pause.wait_reached()?;
        let mut tracer = Command::new("perl")
            .args(["-e", TRACER, &pid.to_string()])
            .stdin(Stdio::piped())
            .spawn()?;
        wait::until("the tracer", Duration::from_secs(30), || {
            Ok(process::is_traced(pid).then_some(()))
        })?;
        drop(pause);
        expect_phase(&cluster.wait_for_migration(&name)?, "aborted")?;
        tracer.wait()?;

        expect_criu(cluster, &cluster.migrate_with(TASK, &away, &AUTO)?, "aborted")
    })
}

#[test]
fn groups_are_pre_restored_and_checkpoints_are_not() -> Result<()> {
    with_cluster("pre-policy", TWO_NODES, |cluster| {
        cluster.import("redis")?;
        cluster.ctl(&["cordon", "node-2"])?;
        cluster.apply(&redis(2, "20s"))?;
        cluster.wait_running("redis-0")?;
        cluster.wait_running("redis-1")?;
        cluster.ctl(&["uncordon", "node-2"])?;

        cluster.ctl(&["migrate", "redis-0", "redis-1", "--group", "--wait"])?;
        let migrations = cluster.migrations()?;
        ensure!(migrations.iter().map(|one| &one.engine).eq(["prerestore"; 2]), "{migrations:?}");

        cluster.ctl(&["exec", "redis-0", "--", "redis-cli", "set", "key", "kept"])?;
        cluster.ctl(&["checkpoint", "create", "redis-0", "--name", "saved"])?;
        cluster.ctl(&["checkpoint", "restore", "saved", "--wait"])?;
        cluster
            .wait_for_output(&["exec", "redis-0", "--", "redis-cli", "get", "key"], "kept")
            .map(drop)
    })
}

#[test]
fn frozen_group_does_not_wait_for_a_fallback() -> Result<()> {
    /// Only the freeze finds a large unread datagram.
    const SCRIPT: &str = "pair = socket.socketpair(type=socket.SOCK_DGRAM); pair[0].send(bytes(99999)); pause('ready')\n";

    with_cluster("pre-group", TWO_NODES, |cluster| {
        start_pair(cluster, SCRIPT, "node-2")?;

        let migrate = ["migrate", TASK, "subject-1", "--group", "--wait", "--engine=auto"];
        let refusal = cluster.ctl_refused(&migrate, b"")?;
        ensure!(refusal.contains("the frozen group can't wait"), "{refusal}");
        cluster.wait_for_output(&migrate, "migrated to").map(drop)
    })
}

#[test]
fn converged_group_member_does_not_start_over() -> Result<()> {
    /// The copy on the target can't follow a change to the path of a file that it has mapped.
    const SCRIPT: &str = "pause('ready'); os.chmod('/usr', 0o751)\n";

    with_cluster("pre-converged", THREE_NODES, |cluster| {
        start_pair(cluster, SCRIPT, "node-3")?;

        // One member converges while the other is held back, and then needs CRIU.
        let slow_node = cluster.task("subject-1")?.node;
        let pause = cluster.failpoint(&slow_node, FaultPoint::SourcePreCopy, FaultAction::Pause)?;
        cluster.migrate_with(TASK, "node-3", &["subject-1", "--group", "--engine=auto"])?;
        let converged = wait::until("a member to converge", Duration::from_secs(60), || {
            Ok(cluster.migrations()?.into_iter().find(|migration| migration.phase == "converged"))
        })?;
        resume(cluster)?;

        let failure = cluster.wait_for_migration(&converged.name)?.failure;
        drop(pause);
        ensure!(failure.contains("can't wait for CRIU's pre-copy"), "{failure}");
        Ok(())
    })
}

#[test]
fn failures_leave_the_task_intact() -> Result<()> {
    with_cluster("pre-failures", THREE_NODES, |cluster| {
        let scene = RedisFixture::start(cluster, &redis(1, "20s"))?;

        for point in
            [FaultPoint::TargetBuilding, FaultPoint::SourceDumping, FaultPoint::TargetRestoring]
        {
            let _failing = cluster.failpoint(node_of(&scene, point), point, FaultAction::Fail)?;

            let name = cluster.migrate_with("redis-0", &scene.target, &VERIFIED)?;
            expect_outcome(cluster, &scene, &name, "aborted")
                .with_context(|| format!("{point:?}"))?;
        }

        // The freeze can only lose a page that has changed since the last round.
        let losing =
            cluster.failpoint(&scene.source, FaultPoint::SourceTrackingPages, FaultAction::Fail)?;
        let pause =
            cluster.failpoint(&scene.source, FaultPoint::SourceConverged, FaultAction::Pause)?;
        let name = cluster.migrate_with("redis-0", &scene.target, &VERIFIED)?;
        pause.wait_reached()?;
        scene.client.wait_for_progress(Duration::from_secs(30))?;
        drop(pause);
        expect_outcome(cluster, &scene, &name, "aborted")?;
        drop(losing);

        for point in [FaultPoint::TargetJoining, FaultPoint::TargetRestored] {
            let name = interrupt(cluster, &scene, point, || {
                let shims = cluster.shims_of(&scene.target, "redis-0")?;
                shims.into_iter().try_for_each(process::kill_and_wait)
            })?;
            expect_outcome(cluster, &scene, &name, "aborted")
                .with_context(|| format!("{point:?}"))?;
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

/// Returns a manifest that runs `script`, and `command` in a second container named `side`.
fn manifest_with_sidecar(script: &str, command: &[&str]) -> String {
    let sidecar = serde_json::json!({ "name": "side", "image": "python:3.11", "command": command });
    script_manifest(script).replace("}] }", &format!("}}, {sidecar}] }}"))
}

fn migrate_and_verify(cluster: &Cluster, count: usize) -> Result<()> {
    wait_for_step(cluster, "migratable")?;
    for number in 1..=count {
        let arguments = [&["migrate", TASK, "--wait"][..], &VERIFIED].concat();
        cluster.ctl(&arguments).with_context(|| format!("migration {number}"))?;
    }
    Ok(())
}

/// Runs `script` in two tasks up to its step `ready`, and keeps both off `free_node`.
fn start_pair(cluster: &Cluster, script: &str, free_node: &str) -> Result<()> {
    cluster.import("python")?;
    cluster.ctl(&["cordon", free_node])?;
    cluster.apply(&script_manifest(script).replace("type: service", "replicas: 2"))?;
    wait_for_step(cluster, "ready")?;
    cluster.wait_for_output(&["logs", "subject-1"], "ready")?;
    cluster.ctl(&["uncordon", free_node]).map(drop)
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
