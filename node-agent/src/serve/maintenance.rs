//! Runs the commands of a rolling maintenance, each attempt at most once.
//!
//! A command may restart the agent, so it runs in a process group of its own and leaves its outcome in files:
//!
//! ```text
//! ATTEMPT.log      created first; the command's output
//! ATTEMPT.lock     locked while the command runs
//! ATTEMPT.status   its exit code
//! ```

use crate::files::PathContext as _;
use crate::machine::{Machine, private_dir};
use anyhow::{Context as _, Result};
use dray_proto::internal::run_command_request::Command;
use dray_proto::internal::run_command_response::Outcome;
use dray_proto::internal::{RunCommandRequest, RunCommandResponse};
use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Stdio;

/// Only this shell has the lock, as its standard input, so a daemon that the command starts doesn't hold it.
const WRAPPER: &str =
    r#"sh -c "$0" </dev/null >>"$1.log" 2>&1; echo $? >"$1.new" && mv "$1.new" "$1.status""#;
const LOG_TAIL_LINES: usize = 5;

/// Starts the request's command unless that has been done, and returns its outcome once it has one.
pub(super) fn run_command(machine: &Machine, request: &RunCommandRequest) -> Result<RunCommandResponse> {
    let config = &machine.config.maintenance;
    let command = match request.command.as_ref().context("the request has no command")? {
        Command::RebootFrom(boot_id) if *boot_id != machine.about.boot_id => {
            return Ok(RunCommandResponse::default());
        }
        Command::RebootFrom(_) => &config.reboot_command,
        Command::Upgrade(_) => &config.upgrade_command,
        Command::Shell(text) if config.allow_commands => text,
        Command::Shell(_) => {
            return Ok(RunCommandResponse {
                outcome: Some(Outcome::Failure("`maintenance.allow_commands` is off".into())),
            });
        }
    };
    let dir = machine.config.data_dir.join("maintenance");
    private_dir(&dir)?;
    let outcome = ensure_started(
        &dir.join(format!("{}-{}", request.started_ms, request.attempt)),
        command,
        &machine.config.name.to_string(),
    )?;
    let is_reboot = matches!(request.command, Some(Command::RebootFrom(_)));
    // A shutdown may end the command that has begun it.
    let was_killed =
        |outcome: &Outcome| matches!(outcome, Outcome::Failure(why) if why.starts_with(INTERRUPTED));
    Ok(RunCommandResponse { outcome: outcome.filter(|outcome| !(is_reboot && was_killed(outcome))) })
}

const INTERRUPTED: &str = "the command was interrupted";

fn ensure_started(base: &Path, command: &str, node: &str) -> Result<Option<Outcome>> {
    let [log, lock, status] = ["log", "lock", "status"].map(|kind| base.with_extension(kind));
    let lock = File::create(&lock).failed_to("create", &lock)?;
    if lock.try_lock().is_err() {
        return Ok(None);
    }
    if !log.exists() {
        File::create(&log).and_then(|file| file.sync_all()).failed_to("create", &log)?;
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", WRAPPER, command]).arg(base).env("DRAY_NODE", node).process_group(0);
        let mut child = shell
            .stdin(lock)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("failed to run sh")?;
        std::thread::spawn(move || child.wait());
        return Ok(None);
    }
    let failure = match fs::read_to_string(status).ok().and_then(|code| code.trim().parse::<u8>().ok()) {
        Some(0) => return Ok(Some(Outcome::Succeeded(true))),
        Some(code @ 1..128) => format!("the command exited with code {code}"),
        Some(_) | None => INTERRUPTED.into(),
    };
    let output = String::from_utf8_lossy(&fs::read(&log).failed_to("read", &log)?).into_owned();
    let lines: Vec<&str> = output.lines().collect();
    let tail: String =
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].iter().flat_map(|line| ["\n| ", line]).collect();
    Ok(Some(Outcome::Failure(format!("{failure}; its output is in {}{tail}", log.display()))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finish(base: &Path, command: &str) -> Outcome {
        let poll = || {
            std::thread::sleep(std::time::Duration::from_millis(10));
            ensure_started(base, command, "node-1").unwrap()
        };
        std::iter::repeat_with(poll).take(3000).flatten().next().unwrap()
    }

    #[test]
    fn each_attempt_runs_once() {
        let dir = tempfile::tempdir().unwrap();
        let append = format!("echo $DRAY_NODE >>{}/runs", dir.path().display());
        for attempt in ["1-1", "1-1", "1-2"] {
            assert_eq!(finish(&dir.path().join(attempt), &append), Outcome::Succeeded(true));
        }
        assert_eq!(fs::read_to_string(dir.path().join("runs")).unwrap(), "node-1\nnode-1\n");
        for (attempt, command, start, end) in [
            ("1-3", "echo full; exit 3", "the command exited with code 3", "\n| full"),
            ("1-4", "kill -9 $PPID", INTERRUPTED, ".log"),
        ] {
            let outcome = finish(&dir.path().join(attempt), command);
            assert!(
                matches!(&outcome, Outcome::Failure(why) if why.starts_with(start) && why.ends_with(end)),
                "{outcome:?}"
            );
        }
    }
}
