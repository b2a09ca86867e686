//! `logs` and `exec` deliver a container's output byte for byte.

use std::io::{Read, Write};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::manifest::shell;
use dray_e2e::{short_or_full, wait};

use crate::TWO_NODES;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Script that prints a 6 MB line, left unterminated until `/go` exists, then invalid UTF-8 and
/// terminal escape sequences, with no final newline.
const PRINTER_SCRIPT: &str = include_str!("output/printer.sh");

#[test]
fn logs_and_exec_deliver_every_byte() -> Result<()> {
    with_cluster("output", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        check_log_bytes(cluster)?;
        check_logs_during_restarts(cluster)?;
        cluster.apply(&shell("box", 1, "exec sleep 9999").replace("pids: 32", "pids: 200"))?;

        let node = cluster.wait_running("box-0")?.node;
        check_execs_hold_no_threads(cluster, &node)?;
        check_exec_with_background_process(cluster)?;

        cluster.ctl(&["migrate", "box-0", "--wait"]).map(drop)
    })
}

fn check_log_bytes(cluster: &Cluster) -> Result<()> {
    cluster
        .apply(&shell("say", 1, PRINTER_SCRIPT).replace("restart: {", "restart: { mode: never,"))?;
    wait::until_ok("the long line", WAIT_TIMEOUT, || {
        cluster.ctl(&["exec", "say-0", "ls", "/begun"]).map(drop)
    })?;
    cluster.ctl(&["migrate", "say-0", "--wait"])?;

    // The task may exit before the exec command does, so ignore the result.
    let _ended = cluster.ctl(&["exec", "say-0", "touch", "/go"]);
    let long = [b"x", "ü".repeat(3_000_000).as_bytes(), b"\xff\0\n"].concat();
    let last = &b"\x1b[31mred\x1b]0;title\x07"[..];
    let all = cluster.ctl_output(&["logs", "-f", "say-0"], b"")?;
    ensure!(all.stderr == b"ERROR\n", "{}", all.stderr.escape_ascii());
    ensure!(
        all.stdout == [b"step\n", &long[..], last].concat(),
        "the log differs from what the task printed"
    );

    let tail = cluster.ctl_output(&["logs", "-l", "app=say", "--tail", "2"], b"")?;
    ensure!(
        tail.stdout == [b"[say-0] ", &long[..], b"[say-0] ", last, b"\n"].concat(),
        "the log tail differs from what the task printed"
    );

    let terminal = nix::pty::openpty(None, None)?;
    cluster.command(&["logs", "say-0", "--tail", "1"])?.stdout(terminal.slave).output()?;
    rustix::io::ioctl_fionbio(&terminal.master, true)?;

    let mut shown = Vec::new();
    // Reading a pty master fails with an error instead of returning EOF.
    let _end = std::fs::File::from(terminal.master).read_to_end(&mut shown);
    ensure!(shown == b"\x1b[31mred\\x1b]0;title\\x07\x1b[0m\r\n", "{}", shown.escape_ascii());

    cluster.ctl(&["delete", "workload", "say", "--wait"]).map(drop)
}

fn check_logs_during_restarts(cluster: &Cluster) -> Result<()> {
    cluster.apply(
        &shell("loop", 1, "echo again; exit 1").replace("backoffMax: 2s", "backoffMax: 200ms"),
    )?;
    wait::until_ok("a restart", WAIT_TIMEOUT, || {
        cluster.ctl(&["logs", "loop-0", "--previous"]).map(drop)
    })?;

    for _ in 0..short_or_full(15, 50) {
        cluster.ctl(&["logs", "loop-0"])?;
        cluster.ctl(&["logs", "loop-0", "--previous"])?;
    }

    cluster.ctl(&["delete", "workload", "loop", "--wait"]).map(drop)
}

fn check_execs_hold_no_threads(cluster: &Cluster, node: &str) -> Result<()> {
    let threads =
        || anyhow::Ok(std::fs::read_dir(format!("/proc/{}/task", cluster.pid(node)?))?.count());
    let before = threads()?;
    let mut execs = Vec::new();
    for _ in 0..30 {
        let mut exec =
            cluster.command(&["exec", "-i", "box-0", "cat"])?.stdin(Stdio::piped()).spawn()?;
        exec.stdin.as_mut().context("stdin isn't piped")?.write_all(b"x")?;
        exec.stdout.as_mut().context("stdout isn't piped")?.read_exact(&mut [0])?;
        execs.push(exec);
    }

    let with_execs = threads()?;
    ensure!(
        with_execs < before + execs.len(),
        "the agent's thread count grew from {before} to {with_execs}"
    );

    execs.iter_mut().try_for_each(|exec| Ok(exec.wait().map(drop)?))
}

fn check_exec_with_background_process(cluster: &Cluster) -> Result<()> {
    for background in ["sleep 300", "yes >&2"] {
        let script = format!("{background} & head -c 3000000 /dev/zero; exit 7");
        let output = cluster.ctl_output(&["exec", "box-0", "--", "sh", "-c", &script], b"")?;
        let got = (output.status.code(), output.stdout.len());
        ensure!(got == (Some(7), 3_000_000), "with `{background}`: {got:?}");
    }

    ensure!(
        cluster.ctl(&["exec", "box-0", "ps"])?.contains("sleep 300"),
        "exec waited for the background process, or killed it"
    );

    Ok(())
}
