//! Exec probes: runs a command in a container, with the user and environment of the container's main process.

use super::ask::failure;
use super::turns::Turn;
use crate::instance::{Member, live};
use crate::machine::Machine;
use agent_core::health::Failure;
use anyhow::{Context as _, Result, anyhow};
use container_runtime::{Exec, ExecExit, ExecRequest, ExecStdio};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{Shutdown, shutdown};
use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, OwnedFd};

/// Maximum number of bytes kept from an exec probe's output.
const SAID_BYTES: usize = 200;
/// Maximum number of characters of a command name shown in messages.
const SHOWN_LETTERS: usize = 60;

/// Runs an exec probe, which succeeds on exit code 0. Dropping the future kills the command. `turn` is
/// released only after the command has exited.
pub(super) async fn run(
    machine: &Machine,
    id: &Member,
    command: &[String],
    turn: Turn,
) -> Result<(), Failure> {
    let request = ExecRequest { args: command.to_vec(), ..ExecRequest::default() };
    let id = id.clone();
    let begun = machine.blocking(move |machine| {
        let (container, _) = live(machine, &id)?;
        let exec = container.exec(&machine.runtime, &request).map_err(|error| anyhow!(error))?;
        let line = Line(exec.as_fd().try_clone_to_owned()?);
        Ok((exec, line, turn))
    });
    let (exec, _line, turn) =
        begun.await.map_err(|error| failure(format!("failed to run {}: {error:#}", shown(command))))?;
    let ended = tokio::task::spawn_blocking(move || {
        let ended = attend(exec);
        drop(turn);
        ended
    });
    let ended = ended.await.context("worker thread panicked").flatten();
    let (exit, said) = ended.map_err(|error| failure(format!("failed to run {}: {error:#}", shown(command))))?;
    match exit.code {
        0 => Ok(()),
        code => Err(Failure { what: format!("{} exited with code {code}", shown(command)), said }),
    }
}

/// The socket to the exec helper process. Dropping it kills the command.
struct Line(OwnedFd);

impl Drop for Line {
    fn drop(&mut self) {
        // Shutdown fails harmlessly if the command has already exited.
        let _gone = shutdown(&self.0, Shutdown::Both);
    }
}

/// Waits for a command to exit, and returns its status and first line of output. Doesn't wait for background
/// processes that it leaves behind.
fn attend(mut exec: Exec) -> Result<(ExecExit, String)> {
    let Some(ExecStdio::Pipes { stdin, stdout, stderr }) = exec.take_stdio() else {
        return Err(anyhow!("exec session has no stdio pipes"));
    };
    drop(stdin);
    let mut outputs = vec![File::from(stdout), File::from(stderr)];
    let mut said = Vec::new();
    loop {
        let mut fds = vec![PollFd::new(&exec, PollFlags::IN)];
        fds.extend(outputs.iter().map(|output| PollFd::new(output, PollFlags::IN)));
        match poll(&mut fds, None) {
            Err(rustix::io::Errno::INTR) => continue,
            polled => polled?,
        };
        let ready: Vec<bool> = fds.iter().map(|fd| !fd.revents().is_empty()).collect();
        let mut heard = ready[1..].iter();
        outputs.retain_mut(|output| !heard.next().is_some_and(|heard| *heard) || hear(output, &mut said));
        if ready[0] {
            return Ok((exec.wait()?, first_line(&said)));
        }
    }
}

/// Reads the available output into `said`, up to [`SAID_BYTES`]. Returns false at end of file.
fn hear(output: &mut File, said: &mut Vec<u8>) -> bool {
    let mut buffer = [0; 4096];
    let count = output.read(&mut buffer).unwrap_or_default();
    let room = SAID_BYTES.saturating_sub(said.len());
    said.extend(buffer[..count].iter().take(room));
    count > 0
}

fn first_line(said: &[u8]) -> String {
    let text = String::from_utf8_lossy(said);
    text.lines().map(str::trim).find(|line| !line.is_empty()).unwrap_or_default().to_owned()
}

/// Formats a command for messages. Only the executable is shown, because arguments and scripts often contain
/// passwords.
pub(super) fn shown(command: &[String]) -> String {
    let line = command.first().and_then(|program| program.split_whitespace().next()).unwrap_or_default();
    match line.char_indices().nth(SHOWN_LETTERS) {
        Some((end, _)) => format!("`{}...`", &line[..end]),
        None => format!("`{line}`"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_has_a_short_name() {
        let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
        assert_eq!(shown(&words(&["redis-cli", "-a", "password", "ping"])), "`redis-cli`");
        assert_eq!(shown(&words(&["/bin/sh", "-c", "PASSWORD=x psql"])), "`/bin/sh`");
        assert_eq!(shown(&words(&[&"é".repeat(61)])), format!("`{}...`", "é".repeat(60)));
    }

    #[test]
    fn the_first_line_that_says_something_is_kept() {
        assert_eq!(first_line(b"\n  no response \nmore"), "no response");
        assert_eq!(first_line(b""), "");
    }
}
