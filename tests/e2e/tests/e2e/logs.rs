//! A task's log has every line exactly once and in order across migrations, and so does the output
//! of `logs -f`.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use dray_e2e::cluster::faults::{FaultAction, FaultPoint};
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::manifest::{COUNTER_SCRIPT, shell};
use dray_e2e::wait;

use crate::{THREE_NODES, TWO_NODES};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Script that prints thousands of numbered lines per second. Its last line is almost always
/// unterminated.
const FAST_LOGGER_SCRIPT: &str = "trap 'exit 1' TERM; n=0; while true; do i=0; \
    while [ $i -lt 50 ]; do i=$((i+1)); n=$((n+1)); echo line $n; done; \
    n=$((n+1)); echo -n 'line '; sleep 0.01; echo $n; done";

/// Checks that the lines are numbered consecutively from 1, and returns the last number.
fn check_sequence<'l>(lines: impl Iterator<Item = &'l str>) -> Result<u64> {
    lines.zip(1..).try_fold(0, |_, (line, number)| {
        ensure!(line == format!("line {number}"), "{line:?} instead of line {number}");
        Ok(number)
    })
}

/// Checks that the task's log has no gaps, and returns its last line number.
fn last_line_number(cluster: &Cluster) -> Result<u64> {
    check_sequence(cluster.ctl(&["logs", "fast-0"])?.lines())
}

/// Waits until the task has logged over 500 more lines, and returns the last line number.
fn wait_for_more_lines(cluster: &Cluster) -> Result<u64> {
    let before = last_line_number(cluster)?;
    wait::until("the task to log more lines", WAIT_TIMEOUT, || {
        Ok(Some(last_line_number(cluster)?).filter(|now| *now > before + 500))
    })
}

/// A running `logs -f`, whose output is checked for gaps and duplicates.
struct LogFollower {
    child: Child,
    seen: Arc<AtomicU64>,
    reader: JoinHandle<Result<()>>,
}

impl LogFollower {
    fn start(cluster: &Cluster) -> Result<LogFollower> {
        let mut child =
            cluster.command(&["logs", "-f", "fast-0"])?.stderr(Stdio::null()).spawn()?;
        let stdout = child.stdout.take().context("stdout isn't piped")?;
        let seen = Arc::new(AtomicU64::new(0));
        let last = seen.clone();

        let reader = std::thread::spawn(move || {
            for (line, number) in BufReader::new(stdout).lines().zip(1..) {
                let line = line?;
                ensure!(
                    line == format!("line {number}"),
                    "`logs -f` printed {line:?} instead of line {number}"
                );
                last.store(number, Ordering::Relaxed);
            }
            Ok(())
        });

        Ok(LogFollower { child, seen, reader })
    }

    /// Waits until the follower has seen line `number`, then stops it.
    fn stop_at(mut self, number: u64) -> Result<()> {
        let caught_up = wait::until("the log follower to catch up", WAIT_TIMEOUT, || {
            let is_there = self.seen.load(Ordering::Relaxed) >= number;
            Ok((is_there || self.reader.is_finished()).then_some(()))
        });
        self.child.kill()?;
        self.child.wait()?;
        self.reader.join().map_err(|_| anyhow!("the reader panicked"))??;
        caught_up
    }
}

#[test]
fn migrations_keep_every_line_exactly_once() -> Result<()> {
    with_cluster("logs", THREE_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&shell("fast", 1, FAST_LOGGER_SCRIPT))?;
        let home = cluster.wait_running("fast-0")?.node;
        let following = LogFollower::start(cluster)?;
        wait_for_more_lines(cluster)?;

        let others: Vec<String> =
            cluster.node_names().into_iter().filter(|node| *node != home).collect();
        for target in &others {
            cluster.migrate_and_wait("fast-0", target)?;
            wait_for_more_lines(cluster).with_context(|| format!("on {target}"))?;
        }

        let failing = cluster.failpoint(&home, FaultPoint::TargetRestored, FaultAction::Fail)?;
        let aborted = cluster.wait_for_migration(&cluster.migrate("fast-0", &home)?)?;
        ensure!(aborted.phase == "aborted", "{aborted:?}");
        drop(failing);
        check_stopcopy_sends_log_early(cluster, &home)?;

        let last = wait_for_more_lines(cluster)?;
        following.stop_at(last)?;
        check_tail(cluster)?;

        check_previous_log(cluster, &others[0])
    })
}

/// Checks that a stop-and-copy migration, which pre-copies nothing else, sends the log before the
/// freeze.
fn check_stopcopy_sends_log_early(cluster: &Cluster, target: &str) -> Result<()> {
    let printed = cluster.ctl(&["logs", "fast-0"])?.len() as u64;
    cluster.ctl(&["migrate", "fast-0", "--to", target, "--mode", "stopcopy", "--wait"])?;
    let migration = cluster.migrations()?.pop().context("no migration found")?;
    // Allow for compression of the log.
    ensure!(
        migration.bytes - migration.frozen_bytes > printed / 4,
        "{printed} bytes of text: {migration:?}"
    );

    Ok(())
}

/// Checks that `--tail` and `--timestamps` work on lines that were logged on different nodes.
fn check_tail(cluster: &Cluster) -> Result<()> {
    let tail = cluster.ctl(&["logs", "fast-0", "--tail", "2000", "--timestamps"])?;
    let lines: Vec<_> = tail
        .lines()
        .map(|line| line.split_once(" line "))
        .collect::<Option<_>>()
        .context(tail.clone())?;
    ensure!(lines.len() == 2000, "{} lines", lines.len());

    let numbers: Vec<u64> =
        lines.iter().map(|(_, number)| number.parse()).collect::<Result<_, _>>()?;
    ensure!(numbers.windows(2).all(|pair| pair[1] == pair[0] + 1), "{numbers:?}");

    // The timestamps are sorted because all nodes of a local cluster share one clock.
    ensure!(lines.is_sorted_by_key(|(time, _)| *time), "{tail}");
    Ok(())
}

fn check_previous_log(cluster: &Cluster, target: &str) -> Result<()> {
    let least = last_line_number(cluster)?;
    // All processes die with PID 1, possibly before `kill` exits, so ignore the result.
    let _killed = cluster.ctl(&["exec", "fast-0", "--", "kill", "-TERM", "1"]);
    wait::until_ok("the task to restart", WAIT_TIMEOUT, || {
        let task = cluster.task("fast-0")?;
        ensure!(task.restarts == 1 && task.phase == "running", "{task:?}");
        Ok(())
    })?;

    let previous = || cluster.ctl(&["logs", "fast-0", "--previous"]);
    let before = previous()?;
    // The last line may have no number.
    let ended = before.rsplit_once("line ").map_or("", |(ended, _)| ended);
    ensure!(
        check_sequence(ended.lines())? + 1 >= least,
        "the previous log should have at least {least} lines"
    );
    cluster.migrate_and_wait("fast-0", target)?;
    ensure!(previous()? == before, "the previous log changed during migration");

    wait_for_more_lines(cluster).map(drop)
}

/// A shell's stdout is a file for a moment whenever it runs `echo >file`, so PID 1's descriptors
/// don't identify the log's pipes.
#[test]
fn output_survives_migration_while_init_is_redirected() -> Result<()> {
    with_cluster("logs-redirect", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let writer = "until [ -e /go ]; do sleep 0.1; done; echo out; echo err >&2; sleep 999";
        cluster.apply(&shell(
            "away",
            1,
            &format!("({writer}) & exec 2>&1 >/dev/null; : >/ready; wait"),
        ))?;

        let source = cluster.wait_running("away-0")?.node;
        let exec = |command, path| cluster.ctl(&["exec", "away-0", "--", command, path]).map(drop);
        wait::until_ok("the redirection", WAIT_TIMEOUT, || exec("rm", "/ready"))?;
        cluster.migrate_and_wait("away-0", if source == "node-1" { "node-2" } else { "node-1" })?;
        exec("touch", "/go")?;

        wait::until_ok("each line on its own stream", WAIT_TIMEOUT, || {
            let log = cluster.ctl_output(&["logs", "away-0"], b"")?;
            ensure!(log.stdout == b"out\n" && log.stderr == b"err\n", "{log:?}");
            Ok(())
        })
    })
}

#[test]
fn follow_stops_when_task_exits() -> Result<()> {
    with_cluster("logs-end", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let brief = shell("brief", 1, "echo one; sleep 1; echo two");
        cluster.apply(&brief.replace("restart: {", "restart: { mode: never,"))?;
        wait::until("the task's log", WAIT_TIMEOUT, || {
            cluster.ctl(&["logs", "brief-0"]).map(Some)
        })?;

        let followed = cluster.ctl(&["logs", "-f", "brief-0"])?;
        ensure!(followed == "one\ntwo\n", "{followed:?}");
        cluster.ctl(&["delete", "workload", "brief", "--wait", "--timeout", "30s"]).map(drop)
    })
}

#[test]
fn checkpoint_includes_log() -> Result<()> {
    with_cluster("logs-kept", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&shell("counter", 1, COUNTER_SCRIPT))?;
        cluster.wait_running("counter-0")?;

        let log = |task: &str| cluster.ctl(&["logs", task]);
        let grows = |task: &str, least: usize| {
            wait::until(&format!("{task} to print"), WAIT_TIMEOUT, || {
                Ok(Some(log(task)?).filter(|text| text.lines().count() > least))
            })
        };
        let before = grows("counter-0", 10)?;
        cluster.ctl(&["checkpoint", "create", "counter-0", "--name", "then", "--leave-running"])?;

        let after = log("counter-0")?;
        cluster.ctl(&[
            "checkpoint",
            "restore",
            "then",
            "--as",
            "copy",
            "--allow-shared-random-state",
        ])?;
        let copy = grows("copy-0", after.lines().count())?;
        ensure!(copy.starts_with(&before), "{copy:?} doesn't start with {before:?}");
        for (line, number) in copy.lines().zip(1..) {
            ensure!(line == format!("count {number}"), "{copy:?}");
        }

        cluster.audit()
    })
}
