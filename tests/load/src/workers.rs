//! Worker processes: additional copies of `dray-load`, controlled by the main process.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::Arguments;

/// A worker process that reads commands from stdin.
pub(crate) struct Worker {
    commands: ChildStdin,
    responses: BufReader<ChildStdout>,
    /// Never waited for. The worker exits with the container.
    _child: Child,
}

impl Worker {
    /// Spawns a worker with the same memory size and write rate as this process.
    pub(crate) fn spawn(arguments: &Arguments) -> Result<Worker> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("--worker");
        for (name, value) in [
            ("--mib", arguments.mib.to_string()),
            ("--hot-mib", arguments.hot_mib.to_string()),
            ("--rate", arguments.rate.to_string()),
            ("--threads", arguments.threads.to_string()),
        ] {
            command.args([name, &value]);
        }

        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let commands = child.stdin.take().context("worker's stdin is not piped")?;
        let responses =
            BufReader::new(child.stdout.take().context("worker's stdout is not piped")?);
        Ok(Worker { commands, responses, _child: child })
    }

    /// Sends a command and returns the response without its trailing newline.
    pub(crate) fn request(&mut self, command: &str) -> Result<String> {
        writeln!(self.commands, "{command}").context("failed to send a command to a worker")?;
        let mut line = String::new();
        ensure!(self.responses.read_line(&mut line)? > 0, "worker process exited");
        Ok(line.trim_end().to_owned())
    }
}
