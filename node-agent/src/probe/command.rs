//! Exec probes: runs a command in a container, with the user and environment of the container's
//! main process.

use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, OwnedFd};

use anyhow::{Result, anyhow};
use dray_agent_core::health::ProbeFailure;
use dray_runtime::{Exec, ExecExit, ExecRequest, ExecStdio};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{Shutdown, shutdown};
use tokio::sync::oneshot;

use super::failure::failure;
use super::locks::ProbeGuard;
use crate::instance::{InstanceContainer, live_container};
use crate::machine::Machine;

/// Maximum number of bytes kept from an exec probe's output. Enough for an error line in the task's
/// status.
const MAX_OUTPUT_BYTES: usize = 200;
/// Maximum number of characters of a command name shown in messages. That leaves part of a line for
/// the error itself.
const MAX_DISPLAY_CHARS: usize = 60;

/// Runs an exec probe, which succeeds on exit code 0. Dropping the future kills the command. The
/// probe lock `guard`, which holds off migrations, is released only after the command has exited.
pub(super) async fn run(
    machine: &Machine,
    id: &InstanceContainer,
    command: &[String],
    guard: ProbeGuard,
) -> Result<(), ProbeFailure> {
    let request = ExecRequest { args: command.to_vec(), ..ExecRequest::default() };
    let id = id.clone();
    let started = machine.blocking(move |machine| {
        let (container, _) = live_container(machine, &id)?;
        let exec = container.exec(&machine.runtime, &request).map_err(|error| anyhow!(error))?;
        let kill_on_drop = KillOnDrop(exec.as_fd().try_clone_to_owned()?);
        Ok((exec, kill_on_drop, guard))
    });
    let failed_to_run = |error: anyhow::Error| {
        failure(format!("failed to run {}: {error:#}", display_name(command)))
    };
    let (exec, _kill_on_drop, guard) = started.await.map_err(failed_to_run)?;

    // A command may hang for its whole timeout, so it must not take one of the threads that all
    // tasks share.
    let (sender, exited) = oneshot::channel();
    let spawned = std::thread::Builder::new().name("probe".into()).spawn(move || {
        let result = wait_with_output(exec);
        drop(guard);
        // The probe may have timed out.
        let _ = sender.send(result);
    });
    spawned.map_err(|error| failed_to_run(error.into()))?;

    // The channel closes only if the thread has panicked.
    let result = exited.await.map_err(|error| failed_to_run(error.into()))?;
    let (exit, output) = result.map_err(failed_to_run)?;
    match exit.code {
        0 => Ok(()),
        code => Err(ProbeFailure {
            summary: format!("{} exited with code {code}", display_name(command)),
            output,
        }),
    }
}

/// The socket to the helper process that runs an exec probe's command. Dropping it kills the
/// command.
struct KillOnDrop(OwnedFd);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // Shutdown fails harmlessly if the command has already exited.
        let _gone = shutdown(&self.0, Shutdown::Both);
    }
}

/// Waits for a command to exit, and returns its status and first line of output. Doesn't wait for
/// background processes that it leaves behind.
fn wait_with_output(mut exec: Exec) -> Result<(ExecExit, String)> {
    let Some(ExecStdio::Pipes { stdin, stdout, stderr }) = exec.take_stdio() else {
        return Err(anyhow!("exec session has no stdio pipes"));
    };

    drop(stdin);
    let mut outputs = vec![File::from(stdout), File::from(stderr)];
    let mut captured = Vec::new();
    loop {
        // The session becomes readable when the command exits.
        let mut fds = vec![PollFd::new(&exec, PollFlags::IN)];
        fds.extend(outputs.iter().map(|output| PollFd::new(output, PollFlags::IN)));
        match poll(&mut fds, None) {
            Ok(_) => {}
            Err(rustix::io::Errno::INTR) => continue,
            Err(error) => return Err(error.into()),
        }

        let mut is_readable = fds.iter().map(|fd| !fd.revents().is_empty());
        let has_exited = is_readable.next() == Some(true);
        let readable_outputs: Vec<bool> = is_readable.collect();

        let mut still_open = Vec::new();
        for (mut output, is_readable) in outputs.into_iter().zip(readable_outputs) {
            if is_readable {
                let is_open = read_output(&mut output, &mut captured);
                if !is_open {
                    continue;
                }
            }
            still_open.push(output);
        }
        outputs = still_open;

        if has_exited {
            return Ok((exec.wait()?, first_line(&captured)));
        }
    }
}

/// Reads a probe command's available output into `captured`, up to [`MAX_OUTPUT_BYTES`]. Returns
/// false at end of file.
fn read_output(output: &mut File, captured: &mut Vec<u8>) -> bool {
    let mut buffer = [0; 4096];
    let count = output.read(&mut buffer).unwrap_or_default();
    let room = MAX_OUTPUT_BYTES.saturating_sub(captured.len());
    captured.extend(buffer[..count].iter().take(room));
    count > 0
}

fn first_line(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(output);
    text.lines().map(str::trim).find(|line| !line.is_empty()).unwrap_or_default().to_owned()
}

/// Formats a command for messages. Only the executable is shown, because arguments and scripts
/// often contain passwords.
pub(super) fn display_name(command: &[String]) -> String {
    let word = command.first().and_then(|program| program.split_whitespace().next());
    let line = word.and_then(|word| word.split('=').next()).unwrap_or_default();
    match line.char_indices().nth(MAX_DISPLAY_CHARS) {
        Some((end, _)) => format!("`{}...`", &line[..end]),
        None => format!("`{line}`"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn display_name_omits_arguments() {
        let reply =
            |reply: &[&str]| reply.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
        assert_eq!(display_name(&reply(&["redis-cli", "-a", "password", "ping"])), "`redis-cli`");
        assert_eq!(display_name(&reply(&["/bin/sh", "-c", "PASSWORD=x psql"])), "`/bin/sh`");
        assert_eq!(display_name(&reply(&["PGPASSWORD=x", "psql"])), "`PGPASSWORD`");
        assert_eq!(display_name(&reply(&[&"é".repeat(61)])), format!("`{}...`", "é".repeat(60)));
    }

    #[test]
    fn keeps_first_non_empty_line() {
        assert_eq!(first_line(b"\n  no response \nmore"), "no response");
        assert_eq!(first_line(b""), "");
    }
}
