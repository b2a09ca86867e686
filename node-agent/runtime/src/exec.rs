//! Executes a command in a running container.
//!
//! A short-lived helper (a re-exec of this binary) forks the command into the container. Neither
//! the agent nor the shim can do this, because joining a PID or user namespace requires a
//! single-threaded process and is irreversible. The helper stays outside the container and kills
//! the command if its caller disconnects.
//!
//! A container cannot be checkpointed while an exec is running, because the command's parent is
//! outside the container.

mod helper;

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use dray_linux::error::{OsContext, OsError};
use dray_linux::process::wait_readable;
pub(crate) use helper::run;
use rustix::pipe::{PipeFlags, pipe_with};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::channel::Channel;
use crate::protocol::{Refusal, RequestError};
use crate::shim_binary::ShimBinary;
use crate::state::ProcessId;
use crate::terminal::TerminalSize;

/// A command to run in a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ExecRequest {
    /// Command and arguments.
    pub args: Vec<String>,
    /// Environment variables (`NAME=value`) added to the container's environment.
    pub env: Vec<String>,
    /// Working directory. `None` uses the container's.
    pub cwd: Option<PathBuf>,
    /// The user to run the command as (`name`, `uid`, `name:group` or `uid:gid`). `None` uses the
    /// container's.
    pub user: Option<String>,
    /// The size of the command's TTY. `None` connects stdio to pipes instead.
    pub terminal: Option<TerminalSize>,
}

/// The caller's ends of an exec command's stdio. The descriptors are blocking.
#[derive(Debug)]
pub enum ExecStdio {
    /// Pipes for a command without a terminal.
    Pipes {
        /// The command's stdin. Closing it sends EOF.
        stdin: OwnedFd,
        stdout: OwnedFd,
        stderr: OwnedFd,
    },
    /// The PTY of a command that requested a terminal.
    Terminal {
        /// The PTY master. Reads fail with `EIO` after the command exits.
        master: OwnedFd,
    },
}

/// A command running in a container. Dropping this value kills the command. The value's file
/// descriptor becomes readable when the command exits.
#[derive(Debug)]
pub struct Exec {
    stdio: Option<ExecStdio>,
    control: Channel,
    helper: Child,
}

/// The exit status of an exec command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecExit {
    /// The exit code, or 128 + the signal number if the command was killed, as in a shell.
    pub code: i32,
    /// The signal that killed the command.
    pub signal: Option<i32>,
}

/// An error from executing a command in a container.
#[derive(Debug, Error)]
pub enum ExecError {
    /// The helper process that runs the command in the container failed to start or did not
    /// respond.
    #[error(transparent)]
    Helper(#[from] OsError),
    /// The request to the container's shim failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The container is not running, or the command cannot be executed.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// The input of the exec helper process: a command and the container to run it in.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ExecJob {
    /// The directory that contains the container's configuration (`spec.json`).
    pub instance_dir: PathBuf,
    /// The container's init process.
    pub init: ProcessId,
    pub request: ExecRequest,
}

/// Timeout for an exec command to start. Generous, because the command's binary may come from a
/// slow disk.
const EXEC_START_TIMEOUT: Duration = Duration::from_secs(10);

/// A message to the helper process that runs a command in a container. `Run` carries the command's
/// three stdio pipes, unless it uses a terminal.
#[derive(Debug, Serialize, Deserialize)]
enum HelperRequest {
    Run { job: ExecJob },
    Signal { signal: i32 },
}

/// A message from the helper process that runs a command in a container. `Started` carries the PTY
/// master, if there is one.
#[derive(Debug, Serialize, Deserialize)]
enum HelperEvent {
    Started,
    Exited { exit: ExecExit },
    Failed { refusal: Refusal },
}

impl Exec {
    pub(crate) fn start(program: &ShimBinary, job: ExecJob) -> Result<Self, ExecError> {
        let (control, theirs) = Channel::pair()?;
        let mut command = program.command("container-exec");
        command.stdin(theirs.into_fd()).stdout(Stdio::null()).stderr(Stdio::null());

        let helper = command.spawn().context("start the exec helper")?;
        // Close this process's copy of the helper's socket, so that the helper's exit shows as end
        // of stream.
        drop(command);
        let mut exec = Self { stdio: None, control, helper };
        exec.stdio = Some(exec.send_job(job)?);

        Ok(exec)
    }

    /// Sends the command to the exec helper, and waits until it has started. Returns the caller's
    /// ends of its stdio: pipes that are created here, or a PTY master that the helper sends back.
    fn send_job(&self, job: ExecJob) -> Result<ExecStdio, ExecError> {
        if job.request.terminal.is_some() {
            let master = self.start_command(job, &[])?.ok_or_else(unexpected_reply)?;
            return Ok(ExecStdio::Terminal { master });
        }

        let (ours, theirs) = pipes().context("create pipes")?;
        self.start_command(job, &theirs)?;
        Ok(ours)
    }

    /// Has the exec helper start the command with the stdio `pipes`. Returns the PTY master, if the
    /// helper sends one.
    fn start_command(&self, job: ExecJob, pipes: &[OwnedFd]) -> Result<Option<OwnedFd>, ExecError> {
        let pipes: Vec<BorrowedFd<'_>> = pipes.iter().map(AsFd::as_fd).collect();
        self.control
            .send_with(&HelperRequest::Run { job }, &pipes)
            .context("send the command to the exec helper")?;

        // The container can SIGSTOP the new process before it execs, in which case no reply ever
        // arrives.
        let has_replied = wait_readable(&self.control, EXEC_START_TIMEOUT)
            .context("read the exec helper's reply")?;
        if !has_replied {
            return Err(OsError::new("start the command", io::ErrorKind::TimedOut).into());
        }

        let (event, fds) =
            self.control.receive_with::<HelperEvent>().context("read the exec helper's reply")?;
        match event {
            Some(HelperEvent::Started) => Ok(fds.into_iter().next()),
            Some(HelperEvent::Failed { refusal }) => Err(refusal.into()),
            Some(HelperEvent::Exited { .. }) | None => Err(unexpected_reply()),
        }
    }

    /// Takes the caller's ends of the command's stdio. Returns `None` if already taken.
    #[must_use]
    pub fn take_stdio(&mut self) -> Option<ExecStdio> {
        self.stdio.take()
    }

    /// Sends a signal to the command.
    ///
    /// # Errors
    /// `Helper` if the exec helper has exited. A failure to deliver the signal isn't reported.
    pub fn signal(&self, signal: i32) -> Result<(), ExecError> {
        Ok(self.control.send(&HelperRequest::Signal { signal }).context("send a signal")?)
    }

    /// Waits for the command to exit. Output may still be buffered in the pipes.
    ///
    /// # Errors
    /// Fails if the exec helper was killed.
    pub fn wait(&mut self) -> Result<ExecExit, ExecError> {
        let lost = |cause: io::Error| ExecError::from(OsError::new("wait for the command", cause));
        match self.control.receive::<HelperEvent>().map_err(lost)? {
            Some(HelperEvent::Exited { exit }) => Ok(exit),
            Some(HelperEvent::Failed { refusal }) => Err(refusal.into()),
            Some(HelperEvent::Started) | None => Err(lost(io::ErrorKind::UnexpectedEof.into())),
        }
    }
}

impl AsFd for Exec {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.control.as_fd()
    }
}

impl Drop for Exec {
    fn drop(&mut self) {
        // Shutting down the channel makes the helper kill the command and exit. The shutdown fails
        // harmlessly if the helper has already exited.
        let _gone = self.control.shut_down();
        let _reaped = self.helper.wait();
    }
}

fn unexpected_reply() -> ExecError {
    OsError::new("read the exec helper's reply", io::ErrorKind::UnexpectedEof).into()
}

/// Creates the stdio pipes and returns the caller's ends and the command's ends.
fn pipes() -> io::Result<(ExecStdio, Vec<OwnedFd>)> {
    let (their_stdin, stdin) = pipe_with(PipeFlags::CLOEXEC)?;
    let (stdout, their_stdout) = pipe_with(PipeFlags::CLOEXEC)?;
    let (stderr, their_stderr) = pipe_with(PipeFlags::CLOEXEC)?;
    Ok((ExecStdio::Pipes { stdin, stdout, stderr }, vec![their_stdin, their_stdout, their_stderr]))
}
