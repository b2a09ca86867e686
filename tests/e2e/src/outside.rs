//! Python scripts that run beside the cluster: on its client machine, or on a node.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Child, ChildStdout, Stdio};

use anyhow::{Context as _, Result, ensure};

use crate::cluster::Cluster;

/// The client machine's address.
pub const CLIENT: &str = "10.77.0.200";

/// A script that prints one line when it is ready, runs until its standard input is closed, and
/// prints its result.
#[derive(Debug)]
pub struct Script {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Cluster {
    /// Runs a Python script on a member to its end, and returns what it has printed.
    pub fn python(&self, member: &str, script: &str, args: &[&str]) -> Result<String> {
        Ok(self
            .ctl(&[&["local", "exec", member, "python3", "-c", script], args].concat())?
            .trim()
            .into())
    }

    /// Starts a Python script on the client machine, and waits until it is ready.
    pub fn start_script(&self, script: &str, args: &[&str]) -> Result<Script> {
        let mut command = self.command(
            &[&["local", "exec", "client", "python3", "-u", "-c", script], args].concat(),
        )?;
        let mut child = command.stdin(Stdio::piped()).stderr(Stdio::inherit()).spawn()?;
        let output = BufReader::new(child.stdout.take().context("the script has no output")?);
        let mut script = Script { child, output };
        ensure!(
            script.output.read_line(&mut String::new())? > 0,
            "the script has exited before it was ready"
        );
        Ok(script)
    }
}

impl Script {
    /// Stops the script, and returns its result.
    pub fn finish(mut self) -> Result<String> {
        drop(self.child.stdin.take());
        let mut result = String::new();
        self.output.read_to_string(&mut result)?;
        ensure!(self.child.wait()?.success(), "the script failed: {result}");
        Ok(result.trim().into())
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        // Waiting closes the script's standard input.
        let _ = self.child.wait();
    }
}
