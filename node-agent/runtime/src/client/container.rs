//! One container, as its agent sees it. Each method is a request to the container's shim.

use crate::protocol::{Refusal, Reply, Request, RequestError};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use container_checkpoint::SealedStore;
use container_checkpoint::pager::supply::Line;

use crate::channel::Channel;
use crate::exec::{Exec, ExecError, ExecRequest, Job};
use crate::id::InstanceId;
use crate::state::{Hook, Phase, State};

use super::events::Events;
use crate::pidfd::Process;

/// How long a shim may take to answer. Its slowest work, to freeze a container, ends after 5 s.
const SHIM_ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// A container with a shim. Every request makes its own connection, so any thread may use this.
#[derive(Debug, Clone)]
pub struct Container {
    instance: InstanceId,
    dir: PathBuf,
    run_dir: PathBuf,
}

/// The streams of a container's first process. Neither descriptor blocks.
#[derive(Debug)]
pub struct Attachment {
    /// Each read gives one packet for [`crate::Heard::parse`].
    pub output: OwnedFd,
    /// The master of the container's terminal, or the pipe to its standard input. Only the shim may read from it.
    pub input: Option<OwnedFd>,
}

impl Container {
    pub(crate) fn new(instance: InstanceId, dir: &Path, run_dir: &Path) -> Self {
        Self { instance, dir: dir.to_owned(), run_dir: run_dir.to_owned() }
    }

    /// The container's id.
    #[must_use]
    pub fn instance(&self) -> &InstanceId {
        &self.instance
    }

    /// Asks the shim for the state.
    ///
    /// # Errors
    /// When the shim is gone ([`RequestError::Connect`]) or doesn't answer ([`RequestError::Talk`]).
    pub fn status(&self) -> Result<State, RequestError> {
        self.request(&Request::Status)
    }

    /// The container's first process. `None` before it exists and after its end.
    ///
    /// # Errors
    /// As [`Container::status`].
    pub fn init(&self) -> Result<Option<Process>, RequestError> {
        let init = self.status()?.init;
        init.map_or(Ok(None), Process::open).map_err(|cause| self.talk(cause))
    }

    /// The shim's own process, for example to wait for its end.
    ///
    /// # Errors
    /// As [`Container::status`].
    pub fn shim(&self) -> Result<Option<Process>, RequestError> {
        Process::open(self.status()?.shim).map_err(|cause| self.talk(cause))
    }

    /// Runs the container's program. Returns when the kernel has executed it.
    ///
    /// # Errors
    /// As [`Container::status`]. With [`Refusal::Program`] the program can't be executed, and the container has exited
    /// with the code in that error.
    pub fn start(&self) -> Result<State, RequestError> {
        self.request(&Request::Start)
    }

    /// Sends a signal to the container's init.
    ///
    /// # Errors
    /// As [`Container::status`]. The shim refuses when the container has no process.
    pub fn signal(&self, signal: i32) -> Result<State, RequestError> {
        self.request(&Request::Signal { signal })
    }

    /// Kills every process of the container. Watch [`Container::events`] for the exit.
    ///
    /// # Errors
    /// As [`Container::status`].
    pub fn kill_all(&self) -> Result<State, RequestError> {
        self.request(&Request::KillAll)
    }

    /// Leaves the freezer to the caller until [`Container::resume`]. Until then the shim freezes the container when its
    /// lease runs out, but thaws it for no lease. Also a later agent can end this. Call it before a dump.
    ///
    /// # Errors
    /// As [`Container::status`].
    pub fn hold(&self) -> Result<State, RequestError> {
        self.request(&Request::Hold)
    }

    /// Freezes the container until [`Container::resume`], whatever becomes of its lease and of this agent. Returns when
    /// the container is frozen.
    ///
    /// # Errors
    /// As [`Container::status`]. The shim refuses when the container doesn't freeze within 5 s.
    pub fn pause(&self) -> Result<State, RequestError> {
        self.request(&Request::Pause)
    }

    /// Undoes [`Container::hold`] and [`Container::pause`], and thaws the container unless its lease has run out.
    ///
    /// # Errors
    /// As [`Container::status`].
    pub fn resume(&self) -> Result<State, RequestError> {
        self.request(&Request::Resume)
    }

    /// Writes all that a frozen container has said into its directory `logs`. The directory can then be copied: the log
    /// goes on in it when the container is resumed, or in the copy when it is restored there. Call this after
    /// [`Container::hold`] and a freeze.
    ///
    /// # Errors
    /// As [`Container::status`]. The shim refuses when the log can't be written, or without [`Container::hold`].
    pub fn put_output_aside(&self) -> Result<State, RequestError> {
        self.request(&Request::PutAside)
    }

    /// Lets the container run until `until_ms` by [`dray_linux::clock::boot_ms`]. The shim freezes it then, unless it has got
    /// another lease. With `None` the container may run for ever.
    ///
    /// The lease is a moment and no length of time, because a caller or a shim that is slow must not make it longer.
    ///
    /// # Errors
    /// As [`Container::status`].
    pub fn lease(&self, until_ms: Option<u64>) -> Result<State, RequestError> {
        self.request(&Request::Lease { until_ms })
    }

    /// Begins a restore and returns at once. [`Container::events`] tells of its hooks and its end.
    ///
    /// # Errors
    /// As [`Container::status`]. The shim refuses unless [`super::Runtime::prepare_restore`] has made it.
    pub fn restore(&self) -> Result<State, RequestError> {
        self.request(&Request::Restore)
    }

    /// Begins a restore as [`Container::restore`] does, with memory that CRIU's images lack. The container may run
    /// before it has all of that memory. Meanwhile [`State::filling`] is set; [`crate::Event::Filled`] tells of the
    /// end.
    ///
    /// # Errors
    /// As [`Container::restore`].
    pub fn restore_with(&self, memory: SealedStore) -> Result<State, RequestError> {
        let fds = memory.into_fds();
        let fds: Vec<BorrowedFd<'_>> = fds.iter().map(AsFd::as_fd).collect();
        self.request_with(&Request::Restore, &fds)
    }

    /// Offers to bring memory that the store of [`Container::restore_with`] lacks. The container's pager asks for it on
    /// the line that is returned. An earlier line is closed.
    ///
    /// # Errors
    /// As [`Container::status`]. The shim refuses when the container lacks no memory.
    pub fn supply(&self) -> Result<Line, RequestError> {
        let (channel, ..) = self.exchange(&Request::Supply, &[])?;
        Ok(Line::new(channel.into_fd()))
    }

    /// Answers the hook in which CRIU waits. With `proceed` the restore goes on, else it ends and nothing is left of
    /// it.
    ///
    /// # Errors
    /// As [`Container::status`]. The shim refuses when CRIU doesn't wait in `hook`.
    pub fn answer(&self, hook: Hook, proceed: bool) -> Result<State, RequestError> {
        self.request(&Request::Answer { hook, proceed })
    }

    /// Ends the shim, and keeps the container's record and logs.
    ///
    /// # Errors
    /// As [`Container::status`]. The shim refuses while the container has a process.
    pub fn release(&self) -> Result<State, RequestError> {
        self.request(&Request::Shutdown)
    }

    /// Opens a stream of what happens to the container. It begins with the present state.
    ///
    /// # Errors
    /// As [`Container::status`].
    pub fn events(&self) -> Result<Events, RequestError> {
        let channel = self.connect()?;
        channel.send(&Request::Subscribe).map_err(|cause| self.talk(cause))?;
        Ok(Events::new(channel))
    }

    /// Attaches to the container's first process.
    ///
    /// # Errors
    /// As [`Container::status`]. The shim refuses unless the container runs.
    pub fn attach(&self) -> Result<Attachment, RequestError> {
        let (channel, _, mut fds) = self.exchange(&Request::Attach, &[])?;
        rustix::io::ioctl_fionbio(&channel, true).map_err(|errno| self.talk(errno.into()))?;
        Ok(Attachment { output: channel.into_fd(), input: fds.pop() })
    }

    /// Runs another command in the container.
    ///
    /// # Errors
    /// When the container doesn't run, or the command can't be executed.
    pub fn exec(&self, runtime: &super::Runtime, request: &ExecRequest) -> Result<Exec, ExecError> {
        let state = self.status()?;
        let Some(init) = state.init.filter(|_| state.phase == Phase::Running) else {
            let reason = "the container isn't running".to_owned();
            return Err(Refusal::Phase { request: "exec".to_owned(), reason }.into());
        };
        let job = Job { instance_dir: self.dir.clone(), init, request: request.clone() };
        Exec::start(runtime.program(), job)
    }

    pub(super) fn request(&self, request: &Request) -> Result<State, RequestError> {
        self.request_with(request, &[])
    }

    fn request_with(&self, request: &Request, fds: &[BorrowedFd<'_>]) -> Result<State, RequestError> {
        Ok(self.exchange(request, fds)?.1)
    }

    fn exchange(
        &self,
        request: &Request,
        fds: &[BorrowedFd<'_>],
    ) -> Result<(Channel, State, Vec<OwnedFd>), RequestError> {
        let channel = self.connect()?;
        let exchange = || {
            channel.set_timeout(SHIM_ANSWER_TIMEOUT)?;
            channel.send_with(request, fds)?;
            let (reply, fds) = channel.receive_with::<Reply>()?;
            Ok((reply.ok_or(io::ErrorKind::UnexpectedEof)?, fds))
        };
        match exchange().map_err(|cause| self.talk(cause))? {
            (Reply::Done { state }, fds) => Ok((channel, *state, fds)),
            (Reply::Refused { refusal }, _) => Err(refusal.into()),
        }
    }

    /// Connects to the shim. Only a socket that is gone, or at which nobody listens, means that the shim is gone. Any
    /// other error may come from a slow shim, or from this process, for example when it has no descriptor left.
    fn connect(&self) -> Result<Channel, RequestError> {
        Channel::connect(&self.run_dir, SHIM_ANSWER_TIMEOUT).map_err(|cause| match cause.kind() {
            io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound => {
                RequestError::Connect { instance: self.instance.clone(), cause }
            }
            _ => self.talk(cause),
        })
    }

    fn talk(&self, cause: io::Error) -> RequestError {
        RequestError::Talk { instance: self.instance.clone(), cause }
    }
}
