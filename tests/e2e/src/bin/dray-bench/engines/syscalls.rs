//! Counts the system calls of the whole machine during a freeze, with perf(1).

use std::io::Read as _;
use std::process::{Command, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use dray_e2e::view::Migration;

pub(super) fn in_freeze(migrate: impl FnOnce() -> Result<Migration>) -> Result<u32> {
    let dir = tempfile::tempdir()?;
    let perf = |arguments: &str| {
        let mut command = Command::new("perf");
        command.current_dir(dir.path()).args(arguments.split(' '));
        command
    };

    // The recording has begun when the shell prints, and ends with the shell's input.
    let mut recorder =
        perf("record -o perf.data -a -N -m 64M -k realtime -e raw_syscalls:sys_enter --exclude-perf -q")
            .args(["--", "sh", "-c", "echo; exec cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("failed to run perf")?;
    recorder.stdout.as_mut().context("perf has no output")?.read_exact(&mut [0])?;
    let migration = migrate();
    ensure!(recorder.wait()?.success(), "perf has failed");

    let Migration { steps, freeze_us, .. } = migration?;
    let first = steps.iter().find(|step| step.name == "freeze").context("the migration has no freeze")?;
    let start = first.started_at.duration_since(UNIX_EPOCH)?;
    let end = start + Duration::from_micros(freeze_us);
    let window = format!("{:.6},{:.6}", start.as_secs_f64(), end.as_secs_f64());

    let calls = perf("script -i perf.data -F tid --time").arg(window).output()?;
    ensure!(calls.status.success(), "perf has failed: {}", String::from_utf8_lossy(&calls.stderr));
    Ok(String::from_utf8(calls.stdout)?.lines().count().try_into()?)
}
