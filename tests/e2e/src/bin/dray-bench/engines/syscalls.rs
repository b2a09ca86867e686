//! Counts the system calls of the whole machine during a freeze, with perf(1).

use std::io::Read as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::client::now_us;
use nix::time::{ClockId, clock_gettime};

use super::Sample;

pub(super) fn in_freeze(migrate: impl FnOnce() -> Result<Sample>) -> Result<u32> {
    let dir = tempfile::tempdir()?;
    let perf = |arguments: &str| {
        // perf hangs if it can't open its event. It also mounts tracefs, and leaves it mounted.
        let mut command = Command::new("timeout");
        command.args(["--signal=KILL", "1m", "unshare", "--mount", "perf"]);
        command.current_dir(dir.path()).args(arguments.split(' '));
        command
    };

    // The recording has begun when the shell prints, and ends with the shell's input.
    let mut recorder = perf(
        "record -o perf.data -a -N -m 64M -k monotonic -e raw_syscalls:sys_enter --exclude-perf -q",
    )
    .args(["--", "sh", "-c", "echo; exec cat"])
    .stdin(Stdio::piped())
    .stdout(Stdio::piped())
    .spawn()
    .context("failed to run perf")?;
    recorder
        .stdout
        .as_mut()
        .context("perf has no output")?
        .read_exact(&mut [0])
        .context("perf has failed to start")?;
    let sample = migrate();
    ensure!(recorder.wait()?.success(), "perf has failed");

    let Sample { migration, frozen_us, .. } = sample?;
    let now = Duration::from(clock_gettime(ClockId::CLOCK_MONOTONIC)?);
    let start = now.saturating_sub(Duration::from_micros(now_us() - frozen_us));
    let end = start + Duration::from_micros(migration.freeze_us);
    let window = format!("{:.6},{:.6}", start.as_secs_f64(), end.as_secs_f64());

    let calls = perf("script -i perf.data -F tid --time").arg(window).output()?;
    ensure!(calls.status.success(), "perf has failed: {}", String::from_utf8_lossy(&calls.stderr));
    Ok(String::from_utf8(calls.stdout)?.lines().count().try_into()?)
}
