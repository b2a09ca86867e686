//! Runs commands inside a VM through the QEMU guest agent, using JSON lines over a Unix socket
//! instead of the network.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

/// The next unique ID for `guest-sync`.
static NEXT_SYNC_ID: AtomicU32 = AtomicU32::new(1);

/// Interval at which a running command's status is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for one guest agent response. The VM is emulated and may still be booting.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A handle for running commands in one VM.
#[derive(Debug, Clone)]
pub struct Guest {
    name: String,
    socket: PathBuf,
}

/// The result of a command run in a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommandOutput {
    /// The exit status, or 128 plus the signal that killed the command.
    pub status: i64,
    /// The command's combined stdout and stderr.
    pub text: String,
}

impl Guest {
    /// Creates a handle for the VM `name`, whose guest agent listens on `socket`.
    #[must_use]
    pub fn new(name: &str, socket: &Path) -> Guest {
        Guest { name: name.to_owned(), socket: socket.to_owned() }
    }

    /// Waits up to `limit` until the guest agent responds.
    pub fn await_ready(&self, limit: Duration) -> Result<()> {
        dray_e2e::wait::until(&format!("{} to come up", self.name), limit, || {
            Session::open(&self.socket)?.call("guest-ping", &json!({})).map(|_| Some(()))
        })
    }

    /// Runs a shell script and returns its output. Fails if the script fails or runs longer than
    /// `limit`.
    pub fn run(&self, script: &str, limit: Duration) -> Result<String> {
        let output = self.try_run(script, limit)?;
        ensure!(
            output.status == 0,
            "{}: `{script}` failed with status {}:\n{}",
            self.name,
            output.status,
            output.text
        );
        Ok(output.text)
    }

    /// Runs a shell script and returns its output whatever the exit status. Fails if it runs longer
    /// than `limit` or the VM doesn't respond.
    pub fn try_run(&self, script: &str, limit: Duration) -> Result<CommandOutput> {
        self.execute(script, &[], limit).with_context(|| format!("{}: `{script}`", self.name))
    }

    /// Writes a file in the VM that only root can read.
    pub fn put(&self, path: &str, content: &[u8]) -> Result<()> {
        let script = format!("umask 077 && mkdir -p \"$(dirname {path})\" && cat >{path}");
        let output = self.execute(&script, content, Duration::from_secs(60))?;
        ensure!(output.status == 0, "{}: failed to write {path}: {}", self.name, output.text);
        Ok(())
    }

    fn execute(&self, script: &str, input: &[u8], limit: Duration) -> Result<CommandOutput> {
        let deadline = Instant::now() + limit;
        let mut session = Session::open(&self.socket)?;
        let command = json!({
            "path": "/bin/bash",
            "arg": ["-c", format!("exec 2>&1\n{script}")],
            "env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root"],
            "input-data": BASE64.encode(input),
            "capture-output": true,
        });
        let pid = session.call("guest-exec", &command)?["pid"].clone();

        loop {
            let status = session.call("guest-exec-status", &json!({ "pid": pid }))?;
            if status["exited"] == true {
                let text = BASE64.decode(status["out-data"].as_str().unwrap_or_default())?;
                let text = String::from_utf8_lossy(&text).into_owned();
                let killed = || 128 + status["signal"].as_i64().unwrap_or(0);
                return Ok(CommandOutput {
                    status: status["exitcode"].as_i64().unwrap_or_else(killed),
                    text,
                });
            }

            if Instant::now() > deadline {
                bail!("command timed out after {} s", limit.as_secs());
            }

            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// A connection to the guest agent, which serves only one at a time.
struct Session {
    stream: UnixStream,
    lines: BufReader<UnixStream>,
}

impl Session {
    /// Connects, and discards any stale responses from an interrupted session.
    fn open(socket: &Path) -> Result<Session> {
        let stream = UnixStream::connect(socket).context("failed to connect to the guest agent")?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        let lines = BufReader::new(stream.try_clone()?);
        let mut session = Session { stream, lines };

        // Use a fresh ID, because an earlier session's response may still arrive.
        let id = NEXT_SYNC_ID.fetch_add(1, Ordering::Relaxed);
        session.send("guest-sync", &json!({ "id": id }))?;
        while session.receive()?["return"] != id {}

        Ok(session)
    }

    fn call(&mut self, command: &str, arguments: &Value) -> Result<Value> {
        self.send(command, arguments)?;
        let mut response = self.receive()?;
        match response.get("error") {
            Some(error) => Err(anyhow!("{command}: {error}")),
            None => Ok(response["return"].take()),
        }
    }

    fn send(&mut self, command: &str, arguments: &Value) -> Result<()> {
        let line = json!({ "execute": command, "arguments": arguments });
        writeln!(self.stream, "{line}").context("failed to send a request to the guest agent")
    }

    fn receive(&mut self) -> Result<Value> {
        let mut line = String::new();
        let length = self
            .lines
            .read_line(&mut line)
            .context("failed to read a response from the guest agent")?;
        ensure!(length > 0, "the guest agent's socket was closed");
        serde_json::from_str(&line)
            .with_context(|| format!("invalid response from the guest agent: {line:?}"))
    }
}
