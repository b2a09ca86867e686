//! The helper process of an exec: forks the command into the container, and waits for it.
//!
//! The helper stays outside, but for the pid namespace of its children.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::process::ExitCode;

use nix::sched::{CloneFlags, setns};
use nix::sys::prctl::{set_dumpable, set_pdeathsig};
use nix::sys::signal::{SigSet, Signal, killpg};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};
use nix::unistd::{
    Gid, Pid, Uid, dup2_stderr, dup2_stdin, dup2_stdout, setgroups, setresgid, setresuid, setsid,
};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{WaitId, WaitIdOptions, waitid};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{ExecExit, ExecRequest, Job, Notice, Order};
use crate::bundle::{Bundle, read_bundle};
use crate::cgroup::{CgroupError, Entry};
use crate::channel::Channel;
use crate::pidfd::Process;
use crate::process::{Program, ProgramError};
use crate::protocol::Refusal;
use crate::state::exit_of;
use crate::sys::{
    CloneOptions, Forked, clone3, close_all_but, default_signal_actions, exit_now, send_signal, take_stdin,
};
use crate::terminal::open_terminal;
use container_checkpoint::{Freezer, chain};

/// How long a killed command may take to end.
const KILL_TIMEOUT: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };

/// Why the command can't be run.
#[derive(Debug, Error)]
enum HelperError {
    #[error("{step}")]
    Step {
        step: &'static str,
        #[source]
        cause: io::Error,
    },
    #[error("the container isn't running")]
    NotRunning,
    #[error("the container is frozen")]
    Frozen,
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    #[error(transparent)]
    Program(#[from] ProgramError),
    #[error(transparent)]
    Refused(#[from] Refusal),
}

fn step(step: &'static str) -> impl FnOnce(io::Error) -> HelperError {
    move |cause| HelperError::Step { step, cause }
}

impl From<HelperError> for Refusal {
    fn from(error: HelperError) -> Self {
        let message = chain(&error);
        match error {
            HelperError::Refused(refusal) => refusal,
            HelperError::NotRunning | HelperError::Frozen => {
                Self::Phase { request: "exec".into(), reason: message }
            }
            HelperError::Program(error) => match error.exit_code() {
                Some(code) => Self::Program { message, code },
                None => Self::Failed { message },
            },
            HelperError::Step { .. } | HelperError::Cgroup(_) => Self::Failed { message },
        }
    }
}

/// Runs the helper: standard input is the socket to the caller.
pub(crate) fn run() -> ExitCode {
    let Ok(control) = take_stdin().map(Channel::new) else { return ExitCode::FAILURE };
    let (job, fds) = match control.receive_with::<Order>() {
        Ok((Some(Order::Run { job }), fds)) => (job, fds),
        Ok((Some(Order::Signal { .. }) | None, _)) | Err(_) => return ExitCode::FAILURE,
    };
    let notice = match start(&job, fds, &control) {
        Ok(command) => attend(&command, &control),
        Err(error) => Some(Notice::Failed { refusal: error.into() }),
    };
    // A caller that is gone needs no answer.
    let _told = notice.map(|notice| control.send(&notice));
    ExitCode::SUCCESS
}

/// What the command's process tells the helper.
#[derive(Debug, Serialize, Deserialize)]
enum Progress {
    /// Its terminal's master comes with it.
    Terminal,
    /// It can't become the command.
    Failed { refusal: Refusal },
}

/// The command's process, which leads a session of its own.
struct Command {
    pid: Pid,
    fd: OwnedFd,
}

/// A process on its way to become the command.
struct Birth<'a> {
    bundle: Bundle,
    init: Process,
    request: &'a ExecRequest,
    /// The command's ends of its pipes, unless it wants a terminal.
    pipes: Vec<OwnedFd>,
}

fn start(job: &Job, pipes: Vec<OwnedFd>, control: &Channel) -> Result<Command, HelperError> {
    // Inherited by the command's process: in the container, but still made of the node's memory.
    set_dumpable(false).map_err(|errno| step("hide from the container")(errno.into()))?;
    let mut bundle = read_bundle(&job.instance_dir).ok_or(HelperError::NotRunning)?;
    // Inherited, too: a command must not outrank its container before the OOM killer. Lowering the value may not be allowed.
    let score = bundle.spec.process().as_ref().and_then(|process| process.oom_score_adj());
    let _set_or_not_allowed = std::fs::write("/proc/self/oom_score_adj", score.unwrap_or(0).to_string());
    bundle.load_secret_env().map_err(step("read the secret variables"))?;
    let init = Process::open(job.init).map_err(step("open the container's init"))?;
    let init = init.ok_or(HelperError::NotRunning)?;
    if bundle.cgroup.is_frozen()? {
        // What is born there would not even begin.
        return Err(HelperError::Frozen);
    }
    let freezer = bundle.cgroup.freezer_dir().and_then(|dir| Freezer::at(dir).ok());
    let _entrance =
        freezer.as_ref().map(Freezer::open_entrance).transpose().map_err(|_| HelperError::Frozen)?;
    let entry = bundle.cgroup.open_entry()?;
    // Only what is forked from here on is in it. The other namespaces are for the command alone to enter.
    setns(init.as_fd(), CloneFlags::CLONE_NEWPID)
        .map_err(|errno| step("enter the container's pid namespace")(errno.into()))?;
    let (command, master) = Birth { bundle, init, request: &job.request, pipes }.give(entry, control)?;
    let master: Vec<BorrowedFd<'_>> = master.iter().map(AsFd::as_fd).collect();
    control.send_with(&Notice::Started, &master).map_err(step("tell the caller"))?;
    Ok(command)
}

impl Birth<'_> {
    /// Forks the command's process, and returns when it has executed its program: the process, and its terminal's master.
    fn give(self, entry: Entry, control: &Channel) -> Result<(Command, Option<OwnedFd>), HelperError> {
        let pair = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC);
        let (ours, theirs) = pair.map_err(|errno| step("make a socket pair")(errno.into()))?;
        let options = CloneOptions { namespaces: 0, cgroup: entry.birthplace() };
        match clone3(&options).map_err(step("fork"))? {
            Forked::Child => {
                drop(ours);
                let channel = Channel::new(theirs);
                let refusal = Refusal::from(self.become_command(entry, &channel));
                let _told = channel.send(&Progress::Failed { refusal });
                exit_now(125)
            }
            Forked::Parent(pid, fd) => {
                drop(theirs);
                let command = Command { pid: Pid::from_raw(pid), fd };
                let master = hear(&Channel::new(ours), control).inspect_err(|_| kill(&command))?;
                Ok((command, master))
            }
        }
    }

    /// Becomes the command; returns only why not.
    fn become_command(&self, entry: Entry, channel: &Channel) -> HelperError {
        match self.prepare(entry, channel) {
            Ok(program) => program.execute().into(),
            Err(error) => error,
        }
    }

    fn prepare(&self, entry: Entry, channel: &Channel) -> Result<Program, HelperError> {
        // Nothing of the container's own choosing is done before it counts against the container's limits.
        entry.pass()?;
        self.enter().map_err(step("enter the container's namespaces"))?;
        let needed: Vec<BorrowedFd<'_>> =
            [channel.as_fd()].into_iter().chain(self.pipes.iter().map(AsFd::as_fd)).collect();
        close_all_but(&needed).map_err(step("close what the exec helper has open"))?;
        self.connect_stdio(channel).map_err(step("connect standard input and output"))?;
        let process = process_of(&self.bundle, self.request).ok_or(HelperError::NotRunning)?;
        let user = self.request.user.as_deref().or(self.bundle.user.as_deref());
        let seccomp = self.bundle.spec.linux().as_ref().and_then(|linux| linux.seccomp().as_ref());
        Ok(Program::look_up(&process, user, seccomp)?)
    }

    fn enter(&self) -> io::Result<()> {
        set_pdeathsig(Signal::SIGKILL)?;
        default_signal_actions();
        SigSet::empty().thread_set_mask()?;
        let all = CloneFlags::CLONE_NEWNS
            | CloneFlags::CLONE_NEWUTS
            | CloneFlags::CLONE_NEWIPC
            | CloneFlags::CLONE_NEWNET
            | CloneFlags::CLONE_NEWCGROUP
            | CloneFlags::from_bits_retain(libc::CLONE_NEWTIME);
        let user = if self.bundle.idmap.is_some() { CloneFlags::CLONE_NEWUSER } else { CloneFlags::empty() };
        setns(self.init.as_fd(), all | user)?;
        setgroups(&[])?;
        setresgid(Gid::from_raw(0), Gid::from_raw(0), Gid::from_raw(0))?;
        setresuid(Uid::from_raw(0), Uid::from_raw(0), Uid::from_raw(0))?;
        // A change of user forgets this.
        set_pdeathsig(Signal::SIGKILL)?;
        setsid()?;
        Ok(())
    }

    fn connect_stdio(&self, channel: &Channel) -> io::Result<()> {
        match (self.request.terminal, self.pipes.as_slice()) {
            (Some(size), _) => {
                let (master, slave) = open_terminal(size)?;
                channel.send_with(&Progress::Terminal, &[master.as_fd()])?;
                rustix::process::ioctl_tiocsctty(&slave)?;
                connect(&slave, &slave, &slave)
            }
            (None, [stdin, stdout, stderr]) => connect(stdin, stdout, stderr),
            (None, _missing) => Err(io::ErrorKind::InvalidInput.into()),
        }
    }
}

fn connect(stdin: &OwnedFd, stdout: &OwnedFd, stderr: &OwnedFd) -> io::Result<()> {
    dup2_stdin(stdin)?;
    dup2_stdout(stdout)?;
    Ok(dup2_stderr(stderr)?)
}

/// Hears from the command's process until it has executed its program, which closes the channel. The container can stop the
/// process before that. So this is also over when the caller hangs up.
fn hear(channel: &Channel, control: &Channel) -> Result<Option<OwnedFd>, HelperError> {
    let mut master = None;
    loop {
        let mut fds = [PollFd::new(channel, PollFlags::IN), PollFd::new(control, PollFlags::IN)];
        match poll(&mut fds, None) {
            Err(rustix::io::Errno::INTR) => continue,
            polled => polled.map_err(|errno| step("wait for the command")(errno.into()))?,
        };
        if !fds[1].revents().is_empty() {
            return Err(step("start the command")(io::ErrorKind::ConnectionAborted.into()));
        }
        match channel.receive_with::<Progress>().map_err(step("hear from the command"))? {
            (Some(Progress::Terminal), fds) => master = fds.into_iter().next(),
            (Some(Progress::Failed { refusal }), _) => return Err(refusal.into()),
            (None, _) => return Ok(master),
        }
    }
}

/// The container's own process with the request's differences.
fn process_of(bundle: &Bundle, request: &ExecRequest) -> Option<oci_spec::runtime::Process> {
    let mut process = bundle.spec.process().clone()?;
    process.set_args(Some(request.args.clone()));
    let env = process.env().iter().flatten().chain(&request.env).cloned().collect();
    process.set_env(Some(env));
    if let Some(cwd) = &request.cwd {
        process.set_cwd(cwd.clone());
    }
    Some(process)
}

/// Waits for the command's end, or for the caller's. `None` when nobody is left to be told.
fn attend(command: &Command, control: &Channel) -> Option<Notice> {
    loop {
        let mut fds = [PollFd::new(&command.fd, PollFlags::IN), PollFd::new(control, PollFlags::IN)];
        match poll(&mut fds, None) {
            Err(rustix::io::Errno::INTR) => continue,
            Err(_) => return None,
            Ok(_ready) => {}
        }
        if !fds[0].revents().is_empty() {
            let status = waitid(WaitId::PidFd(command.fd.as_fd()), WaitIdOptions::EXITED).ok().flatten()?;
            let (code, signal) = exit_of(&status);
            return Some(Notice::Exited { exit: ExecExit { code, signal } });
        }
        match control.receive::<Order>() {
            Ok(Some(Order::Signal { signal })) => {
                // A command that has just ended needs no signal, and one that doesn't exist does nothing.
                let _gone = send_signal(command.fd.as_fd(), signal);
            }
            Ok(Some(Order::Run { .. }) | None) | Err(_) => {
                kill(command);
                return None;
            }
        }
    }
}

/// Kills the command with what it has started, and waits for its end: whoever has hung up may want to save the container, where
/// nothing of the command may be left. In a frozen container it ends later, and nobody waits for that.
fn kill(command: &Command) {
    // The first one finds nothing if the command doesn't lead its group yet.
    let _gone = killpg(command.pid, Signal::SIGKILL);
    let _gone = send_signal(command.fd.as_fd(), libc::SIGKILL);
    let ended = poll(&mut [PollFd::new(&command.fd, PollFlags::IN)], Some(&KILL_TIMEOUT));
    if ended.is_ok_and(|ended| ended > 0) {
        let _reaped = waitid(WaitId::PidFd(command.fd.as_fd()), WaitIdOptions::EXITED);
    }
}
