//! The agent's handle to one container. Each method sends a request to the container's shim.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dray_migration::SealedStore;
use dray_migration::pager::supply::PagerConnection;

use super::events::ContainerEvents;
use crate::channel::Channel;
use crate::exec::{Exec, ExecError, ExecJob, ExecRequest};
use crate::id::InstanceId;
use crate::pidfd::ProcessHandle;
use crate::protocol::{Refusal, RequestError, ShimReply, ShimRequest};
use crate::state::{ContainerPhase, RestoreHook, ShimState};

/// Timeout for a reply from a container's shim. The slowest request, freezing the container, times
/// out after 5 s.
const SHIM_REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// A handle to a container's shim. Each request opens its own connection, so the handle can be
/// shared between threads.
#[derive(Debug, Clone)]
pub struct Container {
    instance: InstanceId,
    dir: PathBuf,
    run_dir: PathBuf,
}

/// The stdio streams of a container's init process. Both file descriptors are non-blocking.
#[derive(Debug)]
pub struct Attachment {
    /// A socket that carries the container's output. Each read returns one packet, which
    /// [`crate::AttachPacket::parse`] decodes.
    pub output: OwnedFd,
    /// The container's PTY master, or the pipe to its stdin. Only the container's shim may read
    /// from this descriptor.
    pub input: Option<OwnedFd>,
}

impl Container {
    pub(crate) fn new(instance: InstanceId, dir: &Path, run_dir: &Path) -> Self {
        Self { instance, dir: dir.to_owned(), run_dir: run_dir.to_owned() }
    }

    #[must_use]
    pub fn instance(&self) -> &InstanceId {
        &self.instance
    }

    /// Queries the container's shim for the container's state.
    ///
    /// # Errors
    /// Fails if the shim has exited ([`RequestError::Connect`]) or does not respond
    /// ([`RequestError::Transport`]).
    pub fn status(&self) -> Result<ShimState, RequestError> {
        self.request(&ShimRequest::Status)
    }

    /// Opens a handle to the container's init process. `None` if it does not exist yet or has
    /// exited.
    ///
    /// # Errors
    /// Fails as [`Self::status`] does. A failure to open the pidfd is also a `Transport` error.
    pub fn init(&self) -> Result<Option<ProcessHandle>, RequestError> {
        let init = self.status()?.init;
        init.map_or(Ok(None), ProcessHandle::open).map_err(|cause| self.transport_error(cause))
    }

    /// Opens a handle to the container's shim process, for example to wait for it to exit.
    ///
    /// # Errors
    /// Fails as [`Self::status`] does. A failure to open the pidfd is also a `Transport` error.
    pub fn shim(&self) -> Result<Option<ProcessHandle>, RequestError> {
        ProcessHandle::open(self.status()?.shim).map_err(|cause| self.transport_error(cause))
    }

    /// Starts the container's command and returns once `execve` has succeeded.
    ///
    /// # Errors
    /// [`Refusal::Program`] means that the command could not be executed, and the container has
    /// exited with the code in that error.
    pub fn start(&self) -> Result<ShimState, RequestError> {
        self.request(&ShimRequest::Start)
    }

    /// Sends a signal to the container's init.
    ///
    /// # Errors
    /// The shim rejects the request if the container has no process.
    pub fn signal(&self, signal: i32) -> Result<ShimState, RequestError> {
        self.request(&ShimRequest::Signal { signal })
    }

    /// Kills all processes in the container. Watch [`Container::events`] for the exit.
    ///
    /// # Errors
    /// Fails if the shim can't be reached, or can't signal init or kill the cgroup. A container
    /// that has already exited is no error.
    pub fn kill_all(&self) -> Result<ShimState, RequestError> {
        self.request(&ShimRequest::KillAll)
    }

    /// Hands control of the container's cgroup freezer to the caller until [`Container::resume`],
    /// which a restarted agent may also call. Meanwhile the container's shim still freezes it when
    /// its lease (this node's right to run it) expires, but does not thaw it on renewal. Call this
    /// before a CRIU dump.
    ///
    /// # Errors
    /// Fails only as [`Self::status`] does: the shim never rejects this request.
    pub fn hold(&self) -> Result<ShimState, RequestError> {
        self.request(&ShimRequest::Hold)
    }

    /// Freezes the container until [`Container::resume`], regardless of lease renewals or agent
    /// restarts. Returns once the container is frozen.
    ///
    /// # Errors
    /// The shim rejects the request if the container does not freeze within 5 s.
    pub fn pause(&self) -> Result<ShimState, RequestError> {
        self.request(&ShimRequest::Pause)
    }

    /// Undoes [`Container::hold`] and [`Container::pause`], and thaws the container unless its
    /// lease (this node's right to run it) has expired.
    ///
    /// # Errors
    /// Fails if the shim can't be reached, or can't thaw the cgroup. In the latter case the
    /// container stays paused.
    pub fn resume(&self) -> Result<ShimState, RequestError> {
        self.request(&ShimRequest::Resume)
    }

    /// Flushes all pending output of a frozen container to its `logs` directory, so the directory
    /// can be copied. Logging continues there on resume, or in the copy on restore. Call this after
    /// [`Container::hold`] and a freeze.
    ///
    /// # Errors
    /// The shim rejects the request if unread input cannot be saved, or [`Container::hold`] was
    /// not called. Output that the log can't take is lost.
    pub fn flush_output(&self) -> Result<ShimState, RequestError> {
        self.request(&ShimRequest::FlushOutput)
    }

    /// Sets the container's lease (this node's right to run it) to expire at `until_ms`, in
    /// milliseconds since boot ([`dray_linux::clock::boot_ms`]). The container's shim freezes it at
    /// that time unless the lease is renewed. `None` means no expiry.
    ///
    /// The lease is an absolute deadline rather than a duration, so a slow caller or shim cannot
    /// extend it.
    ///
    /// # Errors
    /// Fails if the shim can't be reached, can't set its timer, or can't thaw a container whose
    /// lease had expired.
    pub fn lease(&self, until_ms: Option<u64>) -> Result<ShimState, RequestError> {
        self.request(&ShimRequest::Lease { until_ms })
    }

    /// Starts restoring the container with CRIU and returns immediately. [`Container::events`]
    /// reports the hooks at which CRIU waits, and the result.
    ///
    /// # Errors
    /// The shim rejects the request unless the container was created by
    /// [`super::Runtime::prepare_restore`].
    pub fn restore(&self) -> Result<ShimState, RequestError> {
        self.request(&ShimRequest::Restore { memfds: Vec::new() })
    }

    /// Like [`Container::restore`], but also supplies memory pages that are not in the CRIU images.
    /// The container may run before all pages are loaded. [`ShimState::loading_pages`] is set until
    /// [`crate::ShimEvent::PagesLoaded`] reports completion.
    ///
    /// # Errors
    /// The shim rejects the request unless a restore is prepared and no pre-restore is in progress,
    /// or if CRIU can't be started. A later failure is reported as an event.
    pub fn restore_with(&self, mut memory: SealedStore) -> Result<ShimState, RequestError> {
        let (memfds, files): (_, Vec<_>) =
            memory.memfds.drain(..).map(|memfd| (memfd.origin, memfd.file)).unzip();
        let fds = memory.into_fds();
        let fds: Vec<BorrowedFd<'_>> = fds.iter().chain(&files).map(AsFd::as_fd).collect();
        self.request_with(&ShimRequest::Restore { memfds }, &fds)
    }

    /// Opens a connection on which the container's pager (userfaultfd handler) requests the memory
    /// pages that were not among those passed to [`Container::restore_with`]. Closes any previous
    /// connection.
    ///
    /// # Errors
    /// The shim rejects the request if the container has no missing pages.
    pub fn connect_to_pager(&self) -> Result<PagerConnection, RequestError> {
        let (channel, ..) = self.exchange(&ShimRequest::SupplyPages, &[])?;
        Ok(PagerConnection::new(channel.into_fd()))
    }

    /// Replies to the hook at which a CRIU restore is waiting. If `proceed` is set the restore
    /// continues, otherwise it is aborted and cleaned up.
    ///
    /// # Errors
    /// The shim rejects the request if CRIU is not waiting at `hook`.
    pub fn reply_to_hook(
        &self,
        hook: RestoreHook,
        proceed: bool,
    ) -> Result<ShimState, RequestError> {
        self.request(&ShimRequest::HookReply { hook, proceed })
    }

    /// Makes a container that was restored on its original's mounts acquire its file locks. It
    /// can't be resumed before that.
    ///
    /// # Errors
    /// The shim rejects the request while the original holds one of them. It can be repeated.
    pub fn take_locks(&self) -> Result<ShimState, RequestError> {
        self.request(&ShimRequest::TakeLocks)
    }

    /// Starts CRIU ahead of [`Self::restore`], unless it is waiting already.
    ///
    /// # Errors
    /// Fails unless a restore is prepared.
    pub fn start_criu(&self) -> Result<ShimState, RequestError> {
        self.request(&ShimRequest::StartCriu)
    }

    /// Shuts down the container's shim, keeping the container's persisted state and logs.
    ///
    /// # Errors
    /// The shim rejects the request while the container has a process.
    pub fn shut_down_shim(&self) -> Result<ShimState, RequestError> {
        self.request(&ShimRequest::Shutdown)
    }

    /// Subscribes to the container's events. The first event is the current state.
    ///
    /// # Errors
    /// `Connect` if the shim has exited, and `Transport` if the request can't be sent. The call
    /// doesn't wait for a reply.
    pub fn events(&self) -> Result<ContainerEvents, RequestError> {
        let channel = self.connect()?;
        channel.send(&ShimRequest::Subscribe).map_err(|cause| self.transport_error(cause))?;
        Ok(ContainerEvents::new(channel))
    }

    /// Attaches to the stdio of the container's init process.
    ///
    /// # Errors
    /// The shim rejects the request unless the container is running.
    pub fn attach(&self) -> Result<Attachment, RequestError> {
        let (channel, _, mut fds) = self.exchange(&ShimRequest::Attach, &[])?;
        rustix::io::ioctl_fionbio(&channel, true)
            .map_err(|errno| self.transport_error(errno.into()))?;
        Ok(Attachment { output: channel.into_fd(), input: fds.pop() })
    }

    /// Executes a command in the running container.
    ///
    /// # Errors
    /// Fails if the container is not running or the command cannot be executed.
    pub fn exec(&self, runtime: &super::Runtime, request: &ExecRequest) -> Result<Exec, ExecError> {
        let state = self.status()?;
        let (ContainerPhase::Running, Some(init)) = (state.phase, state.init) else {
            return Err(Refusal::phase("exec", "the container is not running").into());
        };
        let job = ExecJob { instance_dir: self.dir.clone(), init, request: request.clone() };
        Exec::start(runtime.shim_binary(), job)
    }

    pub(super) fn request(&self, request: &ShimRequest) -> Result<ShimState, RequestError> {
        self.request_with(request, &[])
    }

    pub(super) fn request_with(
        &self,
        request: &ShimRequest,
        fds: &[BorrowedFd<'_>],
    ) -> Result<ShimState, RequestError> {
        Ok(self.exchange(request, fds)?.1)
    }

    fn exchange(
        &self,
        request: &ShimRequest,
        fds: &[BorrowedFd<'_>],
    ) -> Result<(Channel, ShimState, Vec<OwnedFd>), RequestError> {
        let channel = self.connect()?;
        match round_trip(&channel, request, fds).map_err(|cause| self.transport_error(cause))? {
            (ShimReply::Done { state }, fds) => Ok((channel, *state, fds)),
            (ShimReply::Refused { refusal }, _) => Err(refusal.into()),
        }
    }

    /// Connects to the container's shim. Only a missing socket or a refused connection means that
    /// the shim has exited. Other errors may be caused by a slow shim or by this process, such as
    /// running out of file descriptors.
    fn connect(&self) -> Result<Channel, RequestError> {
        Channel::connect(&self.run_dir, SHIM_REPLY_TIMEOUT).map_err(|cause| match cause.kind() {
            io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound => {
                RequestError::Connect { instance: self.instance.clone(), cause }
            }
            _ => self.transport_error(cause),
        })
    }

    fn transport_error(&self, cause: io::Error) -> RequestError {
        RequestError::Transport { instance: self.instance.clone(), cause }
    }
}

fn round_trip(
    channel: &Channel,
    request: &ShimRequest,
    fds: &[BorrowedFd<'_>],
) -> io::Result<(ShimReply, Vec<OwnedFd>)> {
    channel.set_timeout(SHIM_REPLY_TIMEOUT)?;
    channel.send_with(request, fds)?;

    let (reply, fds) = channel.receive_with::<ShimReply>()?;
    Ok((reply.ok_or(io::ErrorKind::UnexpectedEof)?, fds))
}
