//! A process that runs beside a test or the demo, and ends with it.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};

/// Kills its process on drop. The kernel does so if the thread that has started it dies first.
#[derive(Debug)]
pub struct Background(Child);

impl Background {
    /// Starts the program of `command`, with its arguments and environment.
    pub fn spawn(command: &Command, stderr: impl Into<Stdio>) -> Result<Background> {
        let mut guarded = Command::new("setpriv");
        guarded.args(["--pdeathsig", "KILL"]).arg(command.get_program()).args(command.get_args());
        guarded.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let child = guarded.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(stderr).spawn();
        child
            .map(Background)
            .with_context(|| format!("failed to start {}", command.get_program().display()))
    }

    /// Reads the first line of the standard output.
    pub fn first_line(&mut self) -> Result<String> {
        let stdout = self.0.stdout.as_mut().context("the process has no output")?;
        Ok(BufReader::new(stdout).lines().next().context("the process has printed nothing")??)
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
