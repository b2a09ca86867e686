//! State that CRIU loses or changes without an error. Each script sets up such state, and checks it
//! after the migrations.

use std::io::Read;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::faults::{FaultAction, FaultPoint};
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::{manifest, wait};

use crate::TWO_NODES;

pub(crate) const TASK: &str = "subject-0";

/// `pause` reports a step to the test, and returns when the test resumes the script. A failed
/// script doesn't exit, so that its error stays in the log.
const PRELUDE: &str = include_str!("hidden_state/prelude.py");

/// Runs a script and `body`, then lets the script run to its end.
pub(crate) fn with_script(
    name: &str,
    script: &str,
    body: fn(&Cluster) -> Result<()>,
) -> Result<()> {
    with_manifest(name, &script_manifest(script), body)
}

pub(crate) fn script_manifest(script: &str) -> String {
    manifest::python("subject", &format!("{PRELUDE}{script}pause('end')"))
}

pub(crate) fn with_manifest(
    name: &str,
    manifest: &str,
    body: fn(&Cluster) -> Result<()>,
) -> Result<()> {
    with_cluster(name, TWO_NODES, |cluster| {
        cluster.import("python")?;
        cluster.apply(manifest)?;
        body(cluster)?;

        resume(cluster)?;
        wait_for_step(cluster, "end")?;
        ensure!(cluster.task(TASK)?.restarts == 0, "the task has restarted");
        Ok(())
    })
}

pub(crate) fn wait_for_step(cluster: &Cluster, step: &str) -> Result<()> {
    let line = format!("reached {step}");
    let log = wait::until(&line, Duration::from_secs(60), || {
        let log = cluster.ctl(&["logs", TASK])?;
        Ok((log.contains(&line) || log.contains("Error")).then_some(log))
    })?;

    ensure!(!log.contains("Error"), "{log}");
    Ok(())
}

pub(crate) fn resume(cluster: &Cluster) -> Result<()> {
    cluster.ctl(&["exec", TASK, "--", "touch", "/tmp/resume"]).map(drop)
}

fn migrate_with_criu(cluster: &Cluster) -> Result<()> {
    wait_for_step(cluster, "migratable")?;
    cluster.ctl(&["migrate", TASK, "--wait", "--engine=criu"]).map(drop)
}

fn migrate_with_both_engines(cluster: &Cluster) -> Result<()> {
    wait_for_step(cluster, "migratable")?;
    for (engine, verify) in [("criu", "state"), ("criu", "contents"), ("auto", "state")] {
        cluster.ctl(&["migrate", TASK, "--wait", "--engine", engine, "--verify", verify])?;
    }
    Ok(())
}

/// Checks that a dry run names a blocker, and has the script remove it.
fn expect_blocker(cluster: &Cluster, message: &str) -> Result<()> {
    wait_for_step(cluster, "blocked")?;
    let output = cluster.ctl_output(&["migrate", TASK, "--dry-run"], b"")?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(text.contains(message), "{text}");

    resume(cluster)
}

fn expect_rollback(cluster: &Cluster, message: &str) -> Result<()> {
    let output = cluster.ctl_output(&["migrate", TASK, "--wait", "--engine=criu"], b"")?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(!output.status.success() && text.contains(message), "{text}");

    Ok(())
}

#[test]
fn zombies_keep_their_exit_statuses() -> Result<()> {
    with_script("statuses", include_str!("hidden_state/zombies.py"), |cluster| {
        wait_for_step(cluster, "no terminal")?;
        cluster.ctl(&["migrate", TASK, "--wait", "--engine=criu"])?;

        resume(cluster)?;
        migrate_with_both_engines(cluster)
    })
}

#[test]
fn multiprocessing_migrates_with_every_start_method() -> Result<()> {
    with_script("pools", include_str!("hidden_state/pools.py"), migrate_with_both_engines)
}

#[test]
fn aio_requests_complete_or_block() -> Result<()> {
    with_script("aio", include_str!("hidden_state/aio.py"), |cluster| {
        expect_blocker(cluster, "is polling a descriptor through AIO")?;
        migrate_with_both_engines(cluster)
    })
}

#[test]
fn no_thread_resumes_inside_another_vdso() -> Result<()> {
    with_script("vdso", include_str!("hidden_state/vdso.py"), |cluster| {
        wait_for_step(cluster, "stopped")?;
        expect_rollback(cluster, "was frozen inside a vDSO")?;

        for step in [
            "in handler",
            "stopped in handler",
            "deep in a coroutine",
            "nested",
            "too much to search",
        ] {
            resume(cluster)?;
            wait_for_step(cluster, step)?;
            expect_rollback(cluster, "may return into a vDSO")?;
        }

        resume(cluster)?;
        migrate_with_both_engines(cluster)?;

        resume(cluster)?;
        wait_for_step(cluster, "in the added vDSO")?;
        expect_rollback(cluster, "a vDSO that can't be dumped")
    })
}

#[test]
fn unix_datagrams_are_never_lost() -> Result<()> {
    with_script("datagrams", include_str!("hidden_state/datagrams.py"), |cluster| {
        expect_blocker(cluster, "has an unread empty datagram")?;
        migrate_with_both_engines(cluster)
    })
}

#[test]
fn semaphore_operations_are_undone_at_exit() -> Result<()> {
    with_script("sem-undo", include_str!("hidden_state/semaphores.py"), migrate_with_both_engines)
}

#[test]
fn tmpfiles_can_still_be_linked() -> Result<()> {
    with_script("tmpfiles", include_str!("hidden_state/tmpfiles.py"), |cluster| {
        expect_blocker(cluster, "has an O_TMPFILE that is mapped")?;

        wait_for_step(cluster, "opened twice")?;
        expect_rollback(cluster, "linking the O_TMPFILE was possible")?;

        resume(cluster)?;
        migrate_with_both_engines(cluster)
    })
}

#[test]
fn directories_skip_and_repeat_no_entry() -> Result<()> {
    with_script("readdir", include_str!("hidden_state/directories.py"), |cluster| {
        expect_blocker(cluster, "is in the middle of reading")?;
        migrate_with_both_engines(cluster)
    })
}

#[test]
fn poll_and_sleep_are_not_interrupted() -> Result<()> {
    with_script("waits", include_str!("hidden_state/waits.py"), |cluster| {
        migrate_with_both_engines(cluster)?;
        dray_e2e::side_effects::take_and_delete_checkpoint(cluster, TASK)
    })
}

#[test]
fn interrupted_connects_succeed() -> Result<()> {
    with_script("connects", include_str!("hidden_state/connects.py"), migrate_with_criu)
}

#[test]
fn timers_that_expire_during_a_dump_send_their_signals() -> Result<()> {
    with_script("expiries", include_str!("hidden_state/expiries.py"), migrate_with_criu)
}

#[test]
fn data_in_an_unanswered_syn_aborts_the_migration() -> Result<()> {
    with_script("fast-open", include_str!("hidden_state/fast_open.py"), |cluster| {
        wait_for_step(cluster, "unanswered")?;
        expect_rollback(cluster, "1 TCP handshakes in progress")
    })
}

#[test]
fn urgent_data_in_a_send_queue_aborts_the_migration() -> Result<()> {
    with_script("urgent", include_str!("hidden_state/urgent.py"), |cluster| {
        wait_for_step(cluster, "queued")?;
        let refused = cluster.ctl_output(&["migrate", TASK, "--wait"], b"")?;
        ensure!(!refused.status.success(), "{refused:?}");
        expect_rollback(cluster, "an urgent byte")
    })
}

#[test]
fn absolute_timerfds_do_not_fire_early() -> Result<()> {
    with_script("deadlines", include_str!("hidden_state/deadlines.py"), migrate_with_criu)
}

#[test]
fn signals_from_a_freeze_end_blocked_calls() -> Result<()> {
    with_script("interruptions", include_str!("hidden_state/interruptions.py"), |cluster| {
        wait_for_step(cluster, "checkpoint")?;
        dray_e2e::side_effects::take_and_delete_checkpoint(cluster, TASK)?;

        resume(cluster)?;
        migrate_with_criu(cluster)
    })
}

#[test]
fn watch_stays_on_its_symlink() -> Result<()> {
    with_script("symlink", include_str!("hidden_state/watches.py"), |cluster| {
        crate::side_effects::wait_for_migratable(cluster, TASK, "no")?;
        expect_blocker(cluster, "watch on the dangling symlink /tmp/dir/link")?;
        migrate_with_both_engines(cluster)
    })
}

#[test]
fn dangling_watch_that_outlives_its_exec_command_blocks() -> Result<()> {
    with_script("survivor", "pause('started')\n", |cluster| {
        wait_for_step(cluster, "started")?;
        let script = include_str!("hidden_state/surviving_watch.py");
        let mut command = cluster.command(&["exec", TASK, "--", "python3", "-c", script])?;
        let mut exec = command.stdout(Stdio::piped()).spawn()?;
        exec.stdout.as_mut().context("no pipe")?.read_exact(&mut [0])?;

        expect_rollback(cluster, "watch on the dangling symlink /tmp/link")?;
        exec.wait()?;
        Ok(())
    })
}

#[test]
fn lucene_lock_outside_of_volumes_blocks() -> Result<()> {
    const SCRIPT: &str = "lock = os.open('/tmp/write.lock', os.O_CREAT | os.O_RDWR); \
                          os.lockf(lock, os.F_LOCK, 0); pause('blocked')";

    with_cluster("lucene", TWO_NODES, |cluster| {
        cluster.import("python")?;
        let manifest =
            manifest::python("subject", &format!("{PRELUDE}pause('free'); {SCRIPT}; pause('end')"));
        cluster.ctl(&["cordon", "node-2"])?;
        cluster.apply(
            &manifest.replace("allowFileRenumbering: true", "allowFileRenumbering: false"),
        )?;
        wait_for_step(cluster, "free")?;
        cluster.ctl(&["uncordon", "node-2"])?;

        // The lock is taken after the preflight checks.
        let pause = cluster.failpoint("node-1", FaultPoint::SourceConverged, FaultAction::Pause)?;
        let migration = cluster.migrate(TASK, "node-2")?;
        pause.wait_reached()?;
        resume(cluster)?;
        wait_for_step(cluster, "blocked")?;
        drop(pause);
        let ended = cluster.wait_for_migration(&migration)?;
        ensure!(ended.failure.contains("would have another birth time"), "{ended:?}");

        expect_blocker(cluster, "would have another birth time")
    })
}

#[test]
fn tcp_md5_keys_block() -> Result<()> {
    const SCRIPT: &str = include_str!("hidden_state/tcp_md5.py");

    with_script("tcp-md5", SCRIPT, |cluster| {
        expect_blocker(cluster, "has a socket with TCP-MD5")?;
        wait_for_step(cluster, "closed")
    })
}

#[test]
fn reuseport_program_and_unread_semaphore_block() -> Result<()> {
    with_script("unreadable", include_str!("hidden_state/unreadable.py"), |cluster| {
        expect_blocker(cluster, "has a BPF program for SO_REUSEPORT")?;
        wait_for_step(cluster, "counter")?;

        // The semaphore is sent after the preflight checks.
        let home = cluster.task(TASK)?.node;
        let pause = cluster.failpoint(&home, FaultPoint::SourceConverged, FaultAction::Pause)?;
        let migration = cluster.migrate(TASK, &cluster.other_node(&home)?)?;
        pause.wait_reached()?;
        resume(cluster)?;
        wait_for_step(cluster, "semaphore")?;
        drop(pause);
        let ended = cluster.wait_for_migration(&migration)?;
        ensure!(
            ended.failure.contains("semaphore") || ended.failure.contains("SEMAPHORE"),
            "{ended:?}"
        );

        expect_blocker(cluster, "has an unread eventfd with EFD_SEMAPHORE")
    })
}
