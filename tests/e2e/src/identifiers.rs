//! Drives `identifiers.py`, which checks real programs that identify files by device and inode
//! number.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::wait;

/// The script. It needs a volume at `/data`, and takes the programs' names as its arguments.
pub const SCRIPT: &str = include_str!("identifiers.py");
/// The image with the programs.
pub const IMAGE: &str = "identifiers:1";
/// The file that makes the script run its final checks.
pub const FINISH_FILE: &str = "/tmp/finish";

/// Waits until a round of checks has started and passed. `read_log` returns the task's log.
pub fn wait_for_round(timeout: Duration, read_log: impl Fn() -> Result<String>) -> Result<()> {
    let before = read_log()?.lines().count();
    wait_for(timeout, read_log, |log| log.lines().count() >= before + 2)
}

/// Waits until the final checks have passed.
pub fn wait_for_finish(timeout: Duration, read_log: impl Fn() -> Result<String>) -> Result<()> {
    wait_for(timeout, read_log, |log| log.contains("finished"))
}

fn wait_for(
    timeout: Duration,
    read_log: impl Fn() -> Result<String>,
    is_done: impl Fn(&str) -> bool,
) -> Result<()> {
    let has_failed = |log: &str| log.lines().any(|line| line != "ok" && line != "finished");
    let log = wait::until("the programs' checks", timeout, || {
        Ok(Some(read_log()?).filter(|log| is_done(log) || has_failed(log)))
    })?;

    ensure!(!has_failed(&log), "{}", read_log()?.replace("ok\n", ""));
    Ok(())
}
