//! Runs another command in a running container.
//!
//! A short-lived process (the helper, a re-exec of our own program) forks the command and leads it into the container.
//! Neither the agent nor the shim can do that: only a process with one thread can enter a pid or user namespace, and it
//! can't go back. The helper itself stays outside, and kills the command when its caller is gone.
//!
//! A container can't be checkpointed while such a command runs, because the command's parent is outside.

mod helper;

use crate::terminal::TerminalSize;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::pipe::{PipeFlags, pipe_with};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::channel::Channel;
use crate::program::Program;
use crate::protocol::{Refusal, RequestError};
use crate::state::ProcessId;

pub(crate) use helper::run;

/// A command to run in a container.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ExecRequest {
    /// Command and arguments.
    pub args: Vec<String>,
    /// Variables (`NAME=value`) that are added to the container's own environment.
    pub env: Vec<String>,
    /// Working directory. `None` is that of the container's own program.
    pub cwd: Option<PathBuf>,
    /// The user, written as in [`crate::Bundle::user`]. `None` is that of the container's own program.
    pub user: Option<String>,
    /// The size of the command's terminal. `None` gives the command three pipes instead.
    pub terminal: Option<TerminalSize>,
}

/// The caller's ends of a command's standard input and output. They block, and belong to the caller.
#[derive(Debug)]
pub enum ExecStdio {
    /// Pipes for a command without a terminal.
    Pipes {
        /// What is written here is the command's input. Closing it ends the input.
        stdin: OwnedFd,
        /// The command's standard output.
        stdout: OwnedFd,
        /// The command's standard error.
        stderr: OwnedFd,
    },
    /// The terminal of a command that wanted one.
    Terminal {
        /// The terminal's master. Reading it fails with `EIO` when the command has ended.
        master: OwnedFd,
    },
}

/// A command that runs in a container. Dropping this value kills the command. The descriptor is readable when the
/// command has ended.
#[derive(Debug)]
pub struct Exec {
    stdio: Option<ExecStdio>,
    control: Channel,
    helper: Child,
}

/// How a command ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecExit {
    /// The exit code, or 128 + the number of the signal that killed the command, as a shell says it.
    pub code: i32,
    /// The signal that killed the command.
    pub signal: Option<i32>,
}

/// Why a command couldn't be run in a container.
#[derive(Debug, Error)]
pub enum ExecError {
    /// The exec helper couldn't be started, or didn't answer.
    #[error("{step}")]
    Helper {
        /// What was being done.
        step: &'static str,
        /// The error that caused it.
        #[source]
        cause: io::Error,
    },
    /// The shim couldn't be asked.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The container doesn't run, or the command can't be executed.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// A command for a container.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    /// Holds the container's specification.
    pub instance_dir: PathBuf,
    /// The container's init.
    pub init: ProcessId,
    pub request: ExecRequest,
}

/// How long a command may take to begin.
const START_TIMEOUT: Timespec = Timespec { tv_sec: 10, tv_nsec: 0 };

/// From caller to helper. The first one comes with the command's three pipe ends, unless it wants a terminal.
#[derive(Debug, Serialize, Deserialize)]
enum Order {
    Run { job: Job },
    Signal { signal: i32 },
}

/// From helper to caller. `Started` comes with the terminal's master, if there is one.
#[derive(Debug, Serialize, Deserialize)]
enum Notice {
    Started,
    Exited { exit: ExecExit },
    Failed { refusal: Refusal },
}

fn failed(step: &'static str) -> impl Fn(io::Error) -> ExecError {
    move |cause| ExecError::Helper { step, cause }
}

impl Exec {
    pub(crate) fn start(program: &Program, job: Job) -> Result<Self, ExecError> {
        let pair = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC);
        let (ours, theirs) = pair.map_err(|errno| failed("make a socket pair")(errno.into()))?;
        let helper = Command::new(format!("/proc/self/fd/{}", program.as_raw_fd()))
            .arg("container-exec")
            .current_dir("/")
            .stdin(Stdio::from(theirs))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(failed("start the exec helper"))?;
        let mut exec = Self { stdio: None, control: Channel::new(ours), helper };
        exec.stdio = Some(exec.order(job)?);
        Ok(exec)
    }

    fn order(&self, job: Job) -> Result<ExecStdio, ExecError> {
        let (ours, theirs) = match job.request.terminal {
            Some(_) => (None, Vec::new()),
            None => pipes().map(|(ours, theirs)| (Some(ours), theirs)).map_err(failed("make pipes"))?,
        };
        let fds: Vec<BorrowedFd<'_>> = theirs.iter().map(AsFd::as_fd).collect();
        self.control.send_with(&Order::Run { job }, &fds).map_err(failed("order the command"))?;
        // The container can stop the command's process before it has begun, so that no answer ever comes.
        let answered = poll(&mut [PollFd::new(&self.control, PollFlags::IN)], Some(&START_TIMEOUT));
        if answered.map_err(|errno| failed("hear from the exec helper")(errno.into()))? == 0 {
            return Err(failed("start the command")(io::ErrorKind::TimedOut.into()));
        }
        let (notice, fds) =
            self.control.receive_with::<Notice>().map_err(failed("hear from the exec helper"))?;
        match (notice, ours, fds.into_iter().next()) {
            (Some(Notice::Started), Some(pipes), _) => Ok(pipes),
            (Some(Notice::Started), None, Some(master)) => Ok(ExecStdio::Terminal { master }),
            (Some(Notice::Failed { refusal }), ..) => Err(refusal.into()),
            (Some(Notice::Started | Notice::Exited { .. }) | None, ..) => {
                Err(failed("hear from the exec helper")(io::ErrorKind::UnexpectedEof.into()))
            }
        }
    }

    /// Takes the caller's ends of the command's input and output. `None` if they have been taken before.
    #[must_use]
    pub fn take_stdio(&mut self) -> Option<ExecStdio> {
        self.stdio.take()
    }

    /// Sends a signal to the command.
    ///
    /// # Errors
    /// When the helper is gone.
    pub fn signal(&self, signal: i32) -> Result<(), ExecError> {
        self.control.send(&Order::Signal { signal }).map_err(failed("send a signal"))
    }

    /// Waits until the command has ended. Some of its output may still be in the pipes.
    ///
    /// # Errors
    /// When the helper was killed.
    pub fn wait(&mut self) -> Result<ExecExit, ExecError> {
        let lost = failed("wait for the command");
        match self.control.receive::<Notice>().map_err(&lost)? {
            Some(Notice::Exited { exit }) => Ok(exit),
            Some(Notice::Failed { refusal }) => Err(refusal.into()),
            Some(Notice::Started) | None => Err(lost(io::ErrorKind::UnexpectedEof.into())),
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
        // The end of the conversation tells the helper to kill and end; then it is ours to reap. If it has ended
        // already, there is nobody to tell.
        let _gone = self.control.shut_down();
        let _reaped = self.helper.wait();
    }
}

/// The caller's ends and the command's.
fn pipes() -> io::Result<(ExecStdio, Vec<OwnedFd>)> {
    let (their_stdin, stdin) = pipe_with(PipeFlags::CLOEXEC)?;
    let (stdout, their_stdout) = pipe_with(PipeFlags::CLOEXEC)?;
    let (stderr, their_stderr) = pipe_with(PipeFlags::CLOEXEC)?;
    Ok((ExecStdio::Pipes { stdin, stdout, stderr }, vec![their_stdin, their_stdout, their_stderr]))
}
