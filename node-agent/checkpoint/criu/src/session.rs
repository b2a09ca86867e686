//! A conversation with one CRIU process.
//!
//! ```text
//! start ──► call (version, features) ──► drop
//!      └──► run: request ─► notification ─► answer ─► ... ─► response ─► CRIU exits
//! ```
//!
//! **This module never kills CRIU.** While CRIU holds a container, it traces the container's tasks, and their TCP sockets
//! are in repair mode. A killed CRIU can't undo that (see [`checkpoint_fixups::sockets`]). To end a conversation early, we close the
//! socket. CRIU takes that for a refusal, undoes what it has done, and exits.

use checkpoint_process::error::chain;
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read, Seek};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use prost::Message;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{MemfdFlags, OFlags};
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use thiserror::Error;

use crate::log::LogTail;
use crate::rpc::{Kind, Request, Response};
use crate::sys::{self, CgroupVisit, ChildSetup};

/// The size of our buffer. The largest message that CRIU sends has a few hundred bytes.
const MESSAGE_BYTES: usize = 64 << 10;

/// A point of its work at which CRIU waits for an answer. The names are CRIU's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// During a dump: CRIU is ready, and has touched nothing yet.
    PreDump,
    /// During a dump: CRIU has seized the tasks, and has looked at none of them yet.
    QueryExtFiles,
    /// During a dump: the images are complete, and the tasks are stopped. If the answer is a refusal, CRIU lets the tasks
    /// go on, else it kills them.
    PostDump,
    /// During a restore: CRIU has read the images.
    PreRestore,
    /// During a restore: the init exists in its namespaces, and has no children. Its network namespace is empty.
    SetupNamespaces,
    /// During a restore: the mounts and all other namespaces exist.
    PostSetupNamespaces,
    /// During a restore: the message has the master of a terminal, as a descriptor.
    OrphanPtsMaster,
    /// During a restore: the container is complete, and nothing of it has run. **This is the last moment to refuse.**
    PostRestore,
    /// During a restore: CRIU is about to let the container run. The answer changes nothing any more.
    PreResume,
    /// During a restore: the container runs.
    PostResume,
    /// Another event, such as `network-lock` or `network-unlock`.
    Other(String),
}

impl Event {
    fn named(name: &str) -> Self {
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

/// A message from CRIU that an [`Event`] has been reached.
#[derive(Debug)]
pub struct Notification {
    /// The event.
    pub event: Event,
    /// The process id of the restored init, if CRIU names it. It does at `setup-namespaces` and `post-restore`.
    pub pid: Option<i32>,
    /// A descriptor that came with the message.
    pub fd: Option<OwnedFd>,
}

/// Why a hook refuses to go on.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{reason}")]
pub struct Refused {
    /// The reason, for the user.
    pub reason: String,
}

impl Refused {
    /// Refuses for `reason`.
    #[must_use]
    pub fn because(reason: impl Into<String>) -> Self {
        Self { reason: reason.into() }
    }
}

/// The answer of a hook.
pub type Answer = Result<(), Refused>;

/// Why a conversation failed.
#[derive(Debug, Error)]
pub enum SessionError {
    /// CRIU can't be started.
    #[error("start {program}")]
    Start {
        /// The program.
        program: PathBuf,
        /// The cause.
        #[source]
        cause: io::Error,
    },
    /// The namespace or cgroup in which CRIU should start can't be opened.
    #[error("open {path} to start CRIU there")]
    Place {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        cause: io::Error,
    },
    /// The socket to CRIU failed.
    #[error("talk to CRIU")]
    Talk(#[source] io::Error),
    /// A message from CRIU can't be decoded.
    #[error("decode CRIU's message")]
    Decode(#[from] prost::DecodeError),
    /// CRIU ended without an answer, because it was killed or has crashed. The state of the container is unknown.
    #[error("CRIU ended without an answer ({status}). {said}{log}")]
    Gone {
        /// CRIU's exit status.
        status: String,
        /// What CRIU has written to its standard error.
        said: String,
        /// The end of CRIU's log.
        log: LogTail,
    },
    /// CRIU reports that it has failed. It has undone what it had done.
    #[error("CRIU failed. {log}")]
    Failed {
        /// The end of CRIU's log.
        log: LogTail,
    },
    /// A hook refused, and CRIU has undone what it had done.
    #[error("refused at {event:?}")]
    Refused {
        /// The event at which the hook refused.
        event: Event,
        /// The reason.
        #[source]
        reason: Refused,
    },
}

/// In which namespaces and cgroups CRIU starts, and with which descriptors.
#[derive(Debug, Default)]
pub struct Place {
    /// The network namespace for CRIU, for example `/proc/4711/ns/net`.
    pub network: Option<PathBuf>,
    /// Directories of cgroups that become the roots of a new cgroup namespace. CRIU itself stays in the caller's cgroups.
    pub cgroups: Vec<PathBuf>,
    /// Descriptors that CRIU inherits, under the numbers that they have here.
    pub inherit: Vec<OwnedFd>,
    /// Mounts that only CRIU sees.
    pub mounts: Vec<sys::ChildMount>,
}

/// A running CRIU that waits for requests.
#[derive(Debug)]
pub struct Session {
    // This field comes first, so that it is closed before the child is waited for.
    socket: Option<OwnedFd>,
    child: Child,
    process: OwnedFd,
    said: File,
}

impl Place {
    pub(super) fn setup(self) -> Result<ChildSetup, SessionError> {
        let network = self.network.map(|path| open(&path, OFlags::RDONLY)).transpose()?;
        let cgroups = if self.cgroups.is_empty() { None } else { Some(visit(&self.cgroups)?) };
        Ok(ChildSetup { inherit: self.inherit, network, cgroups, mounts: self.mounts, jail: None })
    }
}

/// The files `cgroup.procs` of the cgroups to visit, and of those that this process is in, by hierarchy.
fn visit(dirs: &[PathBuf]) -> Result<CgroupVisit, SessionError> {
    let door = |dir: &Path| open(&dir.join("cgroup.procs"), OFlags::WRONLY);
    let back = crate::cgroups::own_cgroups(dirs)
        .map_err(|cause| SessionError::Place { path: PathBuf::from("/proc/self/cgroup"), cause })?;
    Ok(CgroupVisit {
        visit: dirs.iter().map(|dir| door(dir)).collect::<Result<_, _>>()?,
        back: back.iter().map(|dir| door(dir)).collect::<Result<_, _>>()?,
    })
}

fn open(path: &Path, flags: OFlags) -> Result<OwnedFd, SessionError> {
    rustix::fs::open(path, flags | OFlags::CLOEXEC, rustix::fs::Mode::empty())
        .map_err(|errno| SessionError::Place { path: path.to_owned(), cause: errno.into() })
}

impl Session {
    /// Starts `program` as `criu swrk`. CRIU does nothing until it gets a request.
    pub(super) fn start(program: &Path, mut setup: ChildSetup) -> Result<Self, SessionError> {
        let failed = |cause: io::Error| SessionError::Start { program: program.to_owned(), cause };
        let (ours, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)
                .map_err(|errno| failed(errno.into()))?;
        let said = rustix::fs::memfd_create("criu-stderr", MemfdFlags::CLOEXEC)
            .map_err(|errno| failed(errno.into()))
            .map(File::from)?;
        let mut command = Command::new(program);
        command.arg("swrk").arg(theirs.as_raw_fd().to_string());
        command.stdin(Stdio::null()).stdout(Stdio::null());
        command.stderr(said.try_clone().map_err(failed)?);
        setup.inherit.push(theirs);
        sys::prepare(&mut command, setup);
        let child = command.spawn().map_err(failed)?;
        let process = Pid::from_raw(child.id().cast_signed())
            .ok_or(Errno::SRCH)
            .and_then(|pid| pidfd_open(pid, PidfdFlags::empty()))
            .map_err(|errno| failed(errno.into()))?;
        Ok(Self { socket: Some(ours), child, process, said })
    }

    /// The process id of CRIU.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a request for which CRIU sends no notifications, and returns the response.
    ///
    /// # Errors
    /// When the socket fails, or CRIU reports a failure.
    pub fn call(&mut self, request: &Request) -> Result<Response, SessionError> {
        self.run(request, Path::new(""), &mut |_| Ok(()))
    }

    /// Sends `request`, answers CRIU's notifications by `hook`, and returns the response. `log` is the file to which CRIU
    /// logs.
    ///
    /// # Errors
    /// When a hook refuses, CRIU reports a failure, or CRIU ends without an answer ([`SessionError::Gone`]).
    pub fn run(
        &mut self,
        request: &Request,
        log: &Path,
        hook: &mut dyn FnMut(Notification) -> Answer,
    ) -> Result<Response, SessionError> {
        let mut refusal: Option<(Event, Refused)> = None;
        if self.send(request).is_err() {
            return Err(self.gone(log));
        }
        loop {
            let Some((response, fd)) = self.receive()? else { return Err(self.gone(log)) };
            let Some(notify) = response.notify.as_ref().filter(|_| response.kind() == Kind::Notify) else {
                return match refusal {
                    Some((event, reason)) => Err(SessionError::Refused { event, reason }),
                    None if response.success => Ok(response),
                    None => Err(SessionError::Failed { log: LogTail::read(log) }),
                };
            };
            let event = Event::named(notify.script());
            let answer = hook(Notification { event: event.clone(), pid: notify.pid, fd });
            let sent = self.send(&Request::answer(answer.is_ok()));
            // The first refusal is the reason. CRIU may call the hook again while it undoes its work.
            refusal = refusal.or(answer.err().map(|reason| (event, reason)));
            if sent.is_err() {
                return Err(self.gone(log));
            }
        }
    }

    fn send(&self, request: &Request) -> Result<(), Errno> {
        let bytes = request.encode_to_vec();
        let socket = self.socket.as_ref().ok_or(Errno::PIPE)?;
        let parts = [IoSlice::new(&bytes)];
        retry(|| sendmsg(socket, &parts, &mut SendAncillaryBuffer::default(), SendFlags::NOSIGNAL)).map(drop)
    }

    /// The next message. Returns nothing when CRIU has closed its end, or has ended. What CRIU restores may keep a copy of
    /// that end open for longer.
    fn receive(&self) -> Result<Option<(Response, Option<OwnedFd>)>, SessionError> {
        let mut bytes = vec![0_u8; MESSAGE_BYTES];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let Some(socket) = &self.socket else { return Ok(None) };
        let mut either = [PollFd::new(socket, PollFlags::IN), PollFd::new(&self.process, PollFlags::IN)];
        retry(|| poll(&mut either, None)).map_err(|errno| SessionError::Talk(errno.into()))?;
        // A message that CRIU has sent before it ended is still received.
        if either[0].revents().is_empty() {
            return Ok(None);
        }
        let received = retry(|| {
            recvmsg(socket, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::CMSG_CLOEXEC)
        });
        let received = match received {
            Ok(received) => received,
            Err(Errno::CONNRESET | Errno::PIPE) => return Ok(None),
            Err(errno) => return Err(SessionError::Talk(errno.into())),
        };
        if received.bytes == 0 {
            return Ok(None);
        }
        if received.flags.contains(ReturnFlags::TRUNC) {
            return Err(SessionError::Talk(io::Error::from(Errno::MSGSIZE)));
        }
        let fd = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
            _ => None,
        });
        Ok(Some((Response::decode(&bytes[..received.bytes])?, fd)))
    }

    fn gone(&mut self, log: &Path) -> SessionError {
        let status = self.end();
        let mut said = String::new();
        let read = self.said.rewind().and_then(|()| self.said.read_to_string(&mut said));
        if read.is_err() || said.trim().is_empty() {
            said.clear();
        }
        SessionError::Gone { status, said, log: LogTail::read(log) }
    }

    /// Closes the socket, and waits for CRIU to end by itself.
    fn end(&mut self) -> String {
        drop(self.socket.take());
        // If another thread of ours traces CRIU, a wait in this thread would take the stops that the other thread waits
        // for. So this thread waits for CRIU only after it has ended.
        let mut ended = [PollFd::new(&self.process, PollFlags::IN)];
        let _ended = retry(|| poll(&mut ended, None));
        match self.child.wait() {
            Ok(status) => ExitStatus::to_string(&status),
            // The shim reaps all its children in one place, and may have been faster.
            Err(cause) => cause.to_string(),
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let _status = self.end();
    }
}

fn retry<T>(mut call: impl FnMut() -> Result<T, Errno>) -> Result<T, Errno> {
    loop {
        match call() {
            Err(Errno::INTR) => {}
            done => return done,
        }
    }
}

/// An error and its causes as a refusal, which has only text.
pub fn refusal(error: &dyn std::error::Error) -> Refused {
    Refused { reason: chain(error) }
}
