//! An RPC session with one CRIU process.
//!
//! ```text
//! start ──► call (version, features) ──► drop
//!      └──► run: request ─► notification ─► reply ─► ... ─► response ─► CRIU exits
//! ```
//!
//! **This module never kills CRIU.** While CRIU holds a container, it ptraces the container's
//! threads and keeps their TCP sockets in repair mode. A killed CRIU cannot undo that (see
//! `dray_fixups::sockets`). To abort a session, we close the socket: CRIU treats that as a failed
//! hook, rolls back and exits.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read, Seek};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use dray_linux::error::{OsContext, OsError};
use dray_linux::process::{pidfd, wait_either};
use dray_process::error::chain;
use prost::Message;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{MemfdFlags, OFlags};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags,
    SendAncillaryBuffer, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use thiserror::Error;

use crate::log::LogTail;
use crate::rpc::{CriuRequest, CriuResponse, Kind};
use crate::sys::{self, CgroupNamespaceSetup, ChildSetup};

/// Size of the RPC receive buffer. CRIU's largest message is a few hundred bytes.
const RECEIVE_BUFFER_BYTES: usize = 64 << 10;

/// A hook point at which CRIU pauses and waits for a reply. The names match CRIU's action scripts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CriuEvent {
    /// During a dump: CRIU is ready and has not touched the container yet.
    PreDump,
    /// During a dump: CRIU has seized the threads but has not inspected them yet.
    QueryExtFiles,
    /// During a dump: CRIU's image files are complete and the container's threads are stopped. If
    /// the hook returns an error, CRIU releases the threads; otherwise it kills them.
    PostDump,
    /// During a restore: CRIU has read its image files.
    PreRestore,
    /// During a CRIU restore: the container's init process exists in its namespaces and has no
    /// children yet. Its network namespace is empty.
    SetupNamespaces,
    /// During a CRIU restore: the container's mounts and all its other namespaces exist.
    PostSetupNamespaces,
    /// During a restore: CRIU hands over the file descriptor of a pseudoterminal master.
    OrphanPtsMaster,
    /// During a restore: the container is fully restored but has not run yet. **This is the last
    /// chance to abort.**
    PostRestore,
    /// During a restore: CRIU is about to resume the container and ignores the reply.
    PreResume,
    /// During a restore: the container is running.
    PostResume,
    /// Another CRIU hook, such as `network-lock` or `network-unlock`.
    Other(String),
}

impl CriuEvent {
    fn from_name(name: &str) -> Self {
        match name {
            "pre-dump" => Self::PreDump,
            "query-ext-files" => Self::QueryExtFiles,
            "post-dump" => Self::PostDump,
            "pre-restore" => Self::PreRestore,
            "setup-namespaces" => Self::SetupNamespaces,
            "post-setup-namespaces" => Self::PostSetupNamespaces,
            "orphan-pts-master" => Self::OrphanPtsMaster,
            "post-restore" => Self::PostRestore,
            "pre-resume" => Self::PreResume,
            "post-resume" => Self::PostResume,
            other => Self::Other(other.to_owned()),
        }
    }
}

/// A message from CRIU reporting that it has reached a hook point ([`CriuEvent`]).
#[derive(Debug)]
pub struct CriuNotification {
    pub event: CriuEvent,
    /// PID of the restored init. CRIU sends it at `setup-namespaces` and `post-restore`.
    pub pid: Option<i32>,
    /// A file descriptor that CRIU attached to the notification, such as a pseudoterminal master.
    pub fd: Option<OwnedFd>,
}

/// How far CRIU has come with a request.
#[derive(Debug)]
pub enum CriuProgress {
    /// CRIU waits for [`CriuSession::proceed`] or [`CriuSession::abort`].
    AtHook(CriuNotification),
    Done(CriuResponse),
}

/// The error with which a hook callback aborts a CRIU dump or restore.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{reason}")]
pub struct HookRefusal {
    /// User-facing explanation of why the hook aborted the CRIU dump or restore.
    pub reason: String,
}

impl HookRefusal {
    #[must_use]
    pub fn because(reason: impl Into<String>) -> Self {
        Self { reason: reason.into() }
    }
}

/// The result of a CRIU hook: `Ok` continues the dump or restore, `Err` aborts it.
pub type HookResult = Result<(), HookRefusal>;

/// An error in an RPC session with CRIU.
#[derive(Debug, Error)]
pub enum CriuSessionError {
    /// CRIU could not be started, or its socket failed.
    #[error(transparent)]
    Os(#[from] OsError),
    #[error("failed to decode RPC message from CRIU")]
    Decode(#[from] prost::DecodeError),
    /// CRIU crashed or was killed before responding. The state of the container is unknown.
    #[error("CRIU exited without responding ({status}): {stderr}{log}")]
    Exited {
        /// CRIU's exit status.
        status: String,
        stderr: String,
        log: LogTail,
    },
    /// CRIU reported a failure and rolled back its changes.
    #[error("CRIU failed: {log}")]
    Failed { log: LogTail },
    /// A hook callback aborted the dump or restore, and CRIU rolled back its changes.
    #[error("the dump or restore was aborted at CRIU's {event:?} step")]
    Refused {
        /// The CRIU hook point at which the dump or restore was aborted.
        event: CriuEvent,
        #[source]
        reason: HookRefusal,
    },
}

/// The namespaces, cgroups, descriptors and mounts with which a CRIU process starts.
#[derive(Debug, Default)]
pub struct CriuEnvironment {
    /// The network namespace for CRIU, for example `/proc/4711/ns/net`.
    pub network: Option<PathBuf>,
    /// Cgroup directories that become the roots of CRIU's new cgroup namespace. CRIU itself stays
    /// in the caller's cgroups.
    pub cgroups: Vec<PathBuf>,
    /// Descriptors that CRIU inherits, under the same numbers as in this process.
    pub inherit: Vec<OwnedFd>,
    /// Mounts that only CRIU sees.
    pub mounts: Vec<sys::ChildMount>,
}

/// A running CRIU process and its RPC socket.
#[derive(Debug)]
pub struct CriuSession {
    // Declared first so that the socket is closed before waiting for the child.
    socket: Option<OwnedFd>,
    child: Child,
    process: OwnedFd,
    stderr: File,
    /// The log file of the current request.
    log: PathBuf,
    is_at_hook: bool,
}

impl CriuEnvironment {
    pub(super) fn setup(self) -> Result<ChildSetup, OsError> {
        let network = self.network.map(|path| open(&path, OFlags::RDONLY)).transpose()?;
        let cgroups =
            if self.cgroups.is_empty() { None } else { Some(open_cgroup_procs(&self.cgroups)?) };
        Ok(ChildSetup {
            inherit: self.inherit,
            network,
            cgroups,
            mounts: self.mounts,
            kernel_cache: None,
            jail: None,
        })
    }
}

/// Opens two `cgroup.procs` files per cgroup hierarchy: that of the cgroup which CRIU joins briefly
/// to make it the root of its cgroup namespace, and that of this process's cgroup, to which CRIU
/// then returns.
fn open_cgroup_procs(dirs: &[PathBuf]) -> Result<CgroupNamespaceSetup, OsError> {
    let open_procs = |dir: &Path| open(&dir.join("cgroup.procs"), OFlags::WRONLY);
    let back =
        crate::cgroups::own_cgroups(dirs).context("find the cgroups that CRIU will run in")?;
    Ok(CgroupNamespaceSetup {
        root_procs: dirs.iter().map(|dir| open_procs(dir)).collect::<Result<_, _>>()?,
        original_procs: back.iter().map(|dir| open_procs(dir)).collect::<Result<_, _>>()?,
    })
}

fn open(path: &Path, flags: OFlags) -> Result<OwnedFd, OsError> {
    rustix::fs::open(path, flags | OFlags::CLOEXEC, rustix::fs::Mode::empty())
        .context(format_args!("open {} while setting up CRIU's environment", path.display()))
}

impl CriuSession {
    /// Starts `program` as `criu swrk`. CRIU does nothing until it gets a request.
    pub(super) fn start(program: &Path, setup: ChildSetup) -> Result<Self, CriuSessionError> {
        Ok(Self::spawn(program, setup).path_context("start", program)?)
    }

    /// Spawns CRIU's RPC worker (`swrk`), which takes its end of the socket as a descriptor number.
    /// Its stderr goes to a memfd, to be quoted if CRIU exits without responding.
    fn spawn(program: &Path, mut setup: ChildSetup) -> io::Result<Self> {
        let (ours, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let stderr = File::from(rustix::fs::memfd_create("criu-stderr", MemfdFlags::CLOEXEC)?);
        let mut command = Command::new(program);
        command.arg("swrk").arg(theirs.as_raw_fd().to_string());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr.try_clone()?);
        setup.inherit.push(theirs);
        sys::set_up_before_exec(&mut command, setup);

        let child = command.spawn()?;
        let process = pidfd(child.id().cast_signed())?;
        Ok(Self {
            socket: Some(ours),
            child,
            process,
            stderr,
            log: PathBuf::new(),
            is_at_hook: false,
        })
    }

    /// Returns the PID of the CRIU process.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends CRIU a request that triggers no notifications, and returns the response.
    ///
    /// # Errors
    /// Fails if CRIU reports a failure, exits without responding, or sends an undecodable response.
    /// The error has no lines from CRIU's log.
    pub fn call(&mut self, request: &CriuRequest) -> Result<CriuResponse, CriuSessionError> {
        self.run(request, Path::new(""), &mut |_| Ok(()))
    }

    /// Sends `request` to CRIU, passes each notification to `hook`, and returns the final response.
    /// `log` is the path of CRIU's log file.
    ///
    /// # Errors
    /// Fails if `hook` refuses, CRIU reports a failure, or CRIU exits without responding
    /// ([`CriuSessionError::Exited`]).
    pub fn run(
        &mut self,
        request: &CriuRequest,
        log: &Path,
        hook: &mut dyn FnMut(CriuNotification) -> HookResult,
    ) -> Result<CriuResponse, CriuSessionError> {
        self.submit(request, log)?;
        loop {
            let notification = match self.proceed()? {
                CriuProgress::AtHook(notification) => notification,
                CriuProgress::Done(response) => return Ok(response),
            };

            let event = notification.event.clone();
            if let Err(reason) = hook(notification) {
                self.abort_with(hook)?;
                return Err(CriuSessionError::Refused { event, reason });
            }
        }
    }

    /// Sends a request without waiting. `log` is the path of CRIU's log file.
    ///
    /// # Errors
    /// Fails if CRIU has exited.
    pub fn submit(&mut self, request: &CriuRequest, log: &Path) -> Result<(), CriuSessionError> {
        log.clone_into(&mut self.log);
        self.send(request).map_err(|_| self.exited_error())
    }

    /// Lets CRIU run to its next hook, or to the end of the request.
    ///
    /// # Errors
    /// Fails if CRIU reports a failure, or exits without responding.
    pub fn proceed(&mut self) -> Result<CriuProgress, CriuSessionError> {
        match self.reply_and_wait(true)? {
            CriuProgress::Done(response) if !response.success => {
                Err(CriuSessionError::Failed { log: LogTail::read(&self.log) })
            }
            progress => Ok(progress),
        }
    }

    /// Makes a CRIU that is at a hook roll back, and waits for that.
    ///
    /// # Errors
    /// Fails if CRIU exits without responding.
    pub fn abort(&mut self) -> Result<(), CriuSessionError> {
        self.abort_with(&mut |_| Ok(()))
    }

    /// CRIU may reach further hooks while it rolls back.
    fn abort_with(
        &mut self,
        hook: &mut dyn FnMut(CriuNotification) -> HookResult,
    ) -> Result<(), CriuSessionError> {
        let mut is_success = false;
        while self.is_at_hook
            && let CriuProgress::AtHook(notification) = self.reply_and_wait(is_success)?
        {
            is_success = hook(notification).is_ok();
        }
        Ok(())
    }

    fn reply_and_wait(&mut self, is_success: bool) -> Result<CriuProgress, CriuSessionError> {
        if std::mem::take(&mut self.is_at_hook) {
            self.send(&CriuRequest::notify_reply(is_success)).map_err(|_| self.exited_error())?;
        }

        let Some((response, fd)) = self.receive()? else { return Err(self.exited_error()) };
        let (Kind::Notify, Some(notify)) = (response.kind(), &response.notify) else {
            return Ok(CriuProgress::Done(response));
        };

        self.is_at_hook = true;
        let event = CriuEvent::from_name(notify.script());
        Ok(CriuProgress::AtHook(CriuNotification { event, pid: notify.pid, fd }))
    }

    fn send(&self, request: &CriuRequest) -> Result<(), Errno> {
        let bytes = request.encode_to_vec();
        let socket = self.socket.as_ref().ok_or(Errno::PIPE)?;
        let parts = [IoSlice::new(&bytes)];
        retry_on_intr(|| {
            sendmsg(socket, &parts, &mut SendAncillaryBuffer::default(), SendFlags::NOSIGNAL)
        })
        .map(drop)
    }

    /// Receives the next message, or `None` if CRIU has closed the socket or exited. Exit is
    /// checked separately, because restored processes may keep CRIU's end of the socket open.
    fn receive(&self) -> Result<Option<(CriuResponse, Option<OwnedFd>)>, CriuSessionError> {
        let mut bytes = vec![0_u8; RECEIVE_BUFFER_BYTES];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let Some(socket) = &self.socket else { return Ok(None) };

        // A message that CRIU sent before exiting is still received.
        let [has_message, _has_exited] =
            wait_either(socket, &self.process).context("wait for CRIU's response")?;
        if !has_message {
            return Ok(None);
        }

        let received = retry_on_intr(|| {
            recvmsg(
                socket,
                &mut [IoSliceMut::new(&mut bytes)],
                &mut control,
                RecvFlags::CMSG_CLOEXEC,
            )
        });

        let received = match received {
            Err(Errno::CONNRESET | Errno::PIPE) => return Ok(None),
            received => received.context("read CRIU's response")?,
        };
        if received.bytes == 0 {
            return Ok(None);
        }
        if received.flags.contains(ReturnFlags::TRUNC) {
            return Err(OsError::new("read CRIU's response", Errno::MSGSIZE).into());
        }

        let fd = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
            _ => None,
        });
        Ok(Some((CriuResponse::decode(&bytes[..received.bytes])?, fd)))
    }

    fn exited_error(&mut self) -> CriuSessionError {
        let status = self.close_and_wait();
        let mut stderr = String::new();
        let read = self.stderr.rewind().and_then(|()| self.stderr.read_to_string(&mut stderr));
        if read.is_err() || stderr.trim().is_empty() {
            stderr.clear();
        }
        CriuSessionError::Exited { status, stderr, log: LogTail::read(&self.log) }
    }

    /// Closes the RPC socket, waits for CRIU to exit on its own and returns its exit status as
    /// text.
    fn close_and_wait(&mut self) -> String {
        drop(self.socket.take());
        // If another of our threads is ptracing CRIU, waiting here would consume its ptrace stops.
        // So poll the pidfd and call wait only after CRIU has exited.
        let mut ended = [PollFd::new(&self.process, PollFlags::IN)];
        let _ended = retry_on_intr(|| poll(&mut ended, None));

        match self.child.wait() {
            Ok(status) => ExitStatus::to_string(&status),
            // The shim reaps all its children centrally and may have reaped CRIU first.
            Err(cause) => cause.to_string(),
        }
    }
}

impl Drop for CriuSession {
    fn drop(&mut self) {
        let status = self.close_and_wait();
        tracing::debug!(pid = self.child.id(), "CRIU has ended: {status}");
    }
}

/// Converts an error and its causes into the text-only error with which a hook aborts a CRIU dump
/// or restore.
pub fn refusal(error: &dyn std::error::Error) -> HookRefusal {
    HookRefusal { reason: chain(error) }
}
