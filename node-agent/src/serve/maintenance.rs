//! Runs the commands of a rolling maintenance, one at a time. A *job* is one command that must
//! succeed once, and the scheduler may make several *attempts* at it. Each attempt runs at most
//! once, and none runs after its job has succeeded.
//!
//! A command may restart the agent, so it runs in a process group of its own and leaves its outcome
//! in files:
//!
//! ```text
//! lock                 locked while any command runs
//! JOB-ATTEMPT.log      created first; the command's output
//! JOB-ATTEMPT.status   its exit code
//! ```

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result};
use dray_linux::error::OsContext as _;
use dray_proto::internal::run_command_request::Command;
use dray_proto::internal::run_command_response::Outcome;
use dray_proto::internal::{RunCommandRequest, RunCommandResponse};

use crate::machine::{Machine, MaintenanceConfig, private_dir};

/// The default of `maintenance.install_command`.
const APT_INSTALL: &str = include_str!("../../../deploy/host/install-dray.sh");
/// The default of `maintenance.upgrade_command`.
const APT_UPGRADE: &str = "apt-get update --error-on=any && DEBIAN_FRONTEND=noninteractive apt-get \
                           upgrade --yes --with-new-pkgs -o DPkg::Lock::Timeout=300 -o \
                           Dpkg::Options::=--force-confold";

/// Only this shell has the lock, as its standard input, so a daemon that the command starts doesn't
/// hold it.
const WRAPPER: &str =
    r#"sh -c "$0" </dev/null >>"$1.log" 2>&1; echo $? >"$1.new" && mv "$1.new" "$1.status""#;
/// Enough for a command's last error, and few because they go into the replicated state.
const LOG_TAIL_LINES: usize = 5;

/// One attempt to run a job's command.
#[derive(Clone, Copy)]
struct Attempt<'a> {
    job: &'a str,
    number: u64,
}

/// How a command has ended. `output` names its log, and quotes the last lines.
#[derive(Debug, PartialEq, Eq)]
enum CommandEnd {
    Succeeded,
    Failed { code: u8, output: String },
    Interrupted { output: String },
}

impl From<CommandEnd> for Outcome {
    fn from(end: CommandEnd) -> Self {
        match end {
            CommandEnd::Succeeded => Outcome::Succeeded(true),
            CommandEnd::Failed { code, output } => {
                Outcome::Failure(format!("the command exited with code {code}; {output}"))
            }
            CommandEnd::Interrupted { output } => {
                Outcome::Failure(format!("the command was interrupted; {output}"))
            }
        }
    }
}

/// Starts the request's command unless that has been done, and returns its outcome once it has one.
/// The scheduler repeats the request until then.
pub(super) fn run_command(
    machine: &Machine,
    request: &RunCommandRequest,
) -> Result<RunCommandResponse> {
    let config = &machine.config.maintenance;
    let command: &str = match request.command.as_ref().context("the request has no command")? {
        // The boot ID has changed, so the machine has rebooted already and must not do so again. No
        // outcome is needed, because the scheduler ends the step when it sees the new boot ID.
        Command::RebootFrom(boot_id) if *boot_id != machine.about.boot_id => {
            return Ok(RunCommandResponse::default());
        }
        Command::RebootFrom(_) => &config.reboot_command,
        Command::Upgrade(_) => config.upgrade_command.as_deref().unwrap_or(APT_UPGRADE),
        Command::Install(_) => install_command(config),
        Command::Shell(text) if config.allow_commands => text,
        Command::Shell(_) => {
            return Ok(RunCommandResponse {
                outcome: Some(Outcome::Failure("`maintenance.allow_commands` is off".into())),
                ..RunCommandResponse::default()
            });
        }
    };

    let dir = machine.config.data_dir.join("maintenance");
    private_dir(&dir)?;
    let is_reboot = matches!(request.command, Some(Command::RebootFrom(_)));
    // A job that has succeeded never runs again. A reboot command that has succeeded without a
    // reboot is worth repeating, so each of its attempts is a job of its own.
    let job = if is_reboot {
        format!("{}-reboot{}", request.started_ms, request.attempt)
    } else if matches!(request.command, Some(Command::Install(_))) {
        format!("{}-install", request.started_ms)
    } else {
        format!("{}-command", request.started_ms)
    };
    let end = ensure_started(
        &dir,
        Attempt { job: &job, number: request.attempt },
        command,
        machine.config.name.as_str(),
    )?;

    let outcome = match end {
        // A reboot command may be killed by the shutdown that it has started, which is no failure.
        // Report no outcome, so that the scheduler keeps waiting for the reboot.
        Some(CommandEnd::Interrupted { .. }) if is_reboot => None,
        end => end.map(Outcome::from),
    };
    let agent_version = machine.about.capabilities.agent_version.clone();
    Ok(RunCommandResponse { outcome, agent_version })
}

/// A node with an upgrade command of its own may not get its software from apt, or not the latest,
/// so by default nothing is installed there.
fn install_command(config: &MaintenanceConfig) -> &str {
    let default = if config.upgrade_command.is_some() { "true" } else { APT_INSTALL };
    config.install_command.as_deref().unwrap_or(default)
}

/// Starts `command`, unless this attempt has started before or any attempt of its job has
/// succeeded. Returns how the command ended, or `None` while it or another command is running.
fn ensure_started(
    dir: &Path,
    attempt: Attempt<'_>,
    command: &str,
    node: &str,
) -> Result<Option<CommandEnd>> {
    let lock_path = dir.join("lock");
    let lock = File::create(&lock_path).path_context("create", &lock_path)?;
    if !try_lock(&lock).path_context("lock", &lock_path)? {
        return Ok(None);
    }

    if has_succeeded(dir, attempt.job)? {
        return Ok(Some(CommandEnd::Succeeded));
    }

    // The log is created first, so it records that this attempt has started.
    let base = dir.join(format!("{}-{}", attempt.job, attempt.number));
    let log = base.with_extension("log");
    if !log.exists() {
        File::create(&log).and_then(|file| file.sync_all()).path_context("create", &log)?;
        spawn_shell(command, &base, node, lock)?;
        return Ok(None);
    }

    // The attempt has started, is over, and hasn't succeeded.
    let output = describe_output(&log)?;
    Ok(Some(match read_exit_code(&base) {
        Some(code @ 1..128) => CommandEnd::Failed { code, output },
        // A shell reports death by a signal as 128 or more. Without an exit code, the wrapper
        // itself was killed.
        Some(_) | None => CommandEnd::Interrupted { output },
    }))
}

/// Locks `file`. Returns false if another process has the lock.
fn try_lock(file: &File) -> io::Result<bool> {
    match file.try_lock() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Whether any attempt of `job` has exited with code 0.
fn has_succeeded(dir: &Path, job: &str) -> Result<bool> {
    let prefix = format!("{job}-");
    let files = fs::read_dir(dir).path_context("list", dir)?.flatten();
    let mut job_files =
        files.filter(|file| file.file_name().to_string_lossy().starts_with(&prefix));
    Ok(job_files.any(|file| read_exit_code(&file.path()) == Some(0)))
}

/// Reads the exit code of the attempt that has `path`, with any extension or none.
fn read_exit_code(path: &Path) -> Option<u8> {
    fs::read_to_string(path.with_extension("status")).ok()?.trim().parse().ok()
}

/// Runs `command` in the background. Its output goes to `BASE.log`, and its exit code to
/// `BASE.status`.
fn spawn_shell(command: &str, base: &Path, node: &str, lock: File) -> Result<()> {
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", WRAPPER, command]).arg(base).env("DRAY_NODE", node).process_group(0);

    // The shell inherits the lock as its stdin, and so holds it even if the agent restarts.
    let mut child = shell
        .stdin(lock)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .path_context("run", "sh")?;
    std::thread::spawn(move || child.wait());
    Ok(())
}

/// Names a command's log, and quotes its last lines.
fn describe_output(log: &Path) -> Result<String> {
    let output = String::from_utf8_lossy(&fs::read(log).path_context("read", log)?).into_owned();
    let lines: Vec<&str> = output.lines().collect();
    let tail: String = lines[lines.len().saturating_sub(LOG_TAIL_LINES)..]
        .iter()
        .flat_map(|line| ["\n| ", line])
        .collect();

    Ok(format!("its output is in {}{tail}", log.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::OpenOptionsExt as _;

    use super::*;

    fn finish(dir: &Path, (job, number): (&str, u64), command: &str) -> Outcome {
        let poll = || {
            std::thread::sleep(std::time::Duration::from_millis(10));
            ensure_started(dir, Attempt { job, number }, command, "node-1").unwrap()
        };
        std::iter::repeat_with(poll).take(3000).flatten().next().unwrap().into()
    }

    #[test]
    fn apt_installs_dray_only_where_it_upgrades_the_machine() {
        for (text, expected) in [
            ("", APT_INSTALL),
            ("upgrade_command = 'ansible-pull'", "true"),
            ("upgrade_command = 'ansible-pull'\ninstall_command = 'own'", "own"),
        ] {
            assert_eq!(install_command(&toml::from_str(text).unwrap()), expected);
        }
    }

    #[test]
    fn failure_to_lock_is_not_taken_for_a_running_command() {
        // flock(2) refuses a descriptor that was opened with `O_PATH`.
        let unlockable = File::options().read(true).custom_flags(libc::O_PATH).open("/").unwrap();
        assert_eq!(try_lock(&unlockable).unwrap_err().raw_os_error(), Some(libc::EBADF));
    }

    #[test]
    fn commands_run_one_at_a_time_until_one_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        let runs = dir.path().join("runs");
        let script = |end: &str| {
            format!("echo $DRAY_NODE >>{0}; sleep 0.2; echo end >>{0}; {end}", runs.display())
        };

        for (attempt, command, start, end) in [
            (1, "echo full; exit 3", "the command exited with code 3", "\n| full"),
            (2, "kill -9 $PPID", "the command was interrupted", ".log"),
        ] {
            let outcome = finish(dir.path(), ("a", attempt), &script(command));
            assert!(
                matches!(
                    &outcome,
                    Outcome::Failure(why) if why.starts_with(start) && why.ends_with(end)
                ),
                "{outcome:?}"
            );
        }

        // The third attempt times out, and the next ones begin while it runs.
        let third = Attempt { job: "a", number: 3 };
        assert_eq!(ensure_started(dir.path(), third, &script(""), "node-1").unwrap(), None);
        for job in [("b", 1), ("a", 4)] {
            assert_eq!(finish(dir.path(), job, &script("")), Outcome::Succeeded(true));
        }

        assert_eq!(fs::read_to_string(runs).unwrap(), "node-1\nend\n".repeat(4));
    }
}
