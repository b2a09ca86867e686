//! Syscall injection sessions that complete even if the calling process is killed.
//!
//! During a session, only the tracer holds the tracee's saved registers and signal mask. If the
//! agent were the tracer and were killed between two syscalls, the kernel would resume the tracee
//! at the wrong instruction with all signals blocked. So a forked child of the agent runs the
//! session, and finishes it even if its parent dies.
//!
//! ```text
//! parent: finds the instruction ─► asks ─► waits for the reply, with a timeout
//! child:                             └─► injects ─► restores the tracee ─► sends the descriptor
//! ```
//!
//! Locks held by the parent's other threads are never released in the child. So after the fork, the
//! child must not allocate, and writes nothing but its replies.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::Duration;

use dray_linux::process::{pidfd, wait_readable};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, Shutdown, SocketFlags, SocketType, recvmsg, send, sendmsg,
    shutdown, socketpair,
};

use super::tracee::{InjectionSession, locate_instruction};
use super::{InjectError, run_session, trace_error};
use crate::sys::fork::fork_with;

/// Timeout for the reply of the forked child that injects syscalls. It expires only if the tracee
/// was frozen during the injection or its other threads interfere. Longer than
/// `RESTORED_STOP_TIMEOUT` and `INJECTED_SYSCALL_TIMEOUT`, so that the child's own error comes
/// first.
const CHILD_REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a child takes new sessions. A fork of the agent costs more than a session, but the
/// child keeps a copy of the agent's memory.
const CHILD_LIFETIME: Duration = Duration::from_millis(500);

/// Gets a descriptor from a stopped process. Must not allocate.
type Work = fn(&mut InjectionSession) -> Result<OwnedFd, InjectError>;

/// Runs one kind of [syscall injection session](super::inject_syscalls) in forked children.
#[derive(Debug)]
pub struct ChildInjector {
    work: Work,
    idle: Mutex<Vec<Weak<Child>>>,
}

/// Exits when its socket is closed.
#[derive(Debug)]
struct Child {
    socket: OwnedFd,
    process: OwnedFd,
}

impl ChildInjector {
    pub const fn new(work: Work) -> Self {
        Self { work, idle: Mutex::new(Vec::new()) }
    }

    /// Returns the descriptor that a session with `pid` produces. The tracee's state is restored
    /// even if the caller is killed.
    ///
    /// # Errors
    /// Fails if the session fails or times out. After a timeout, the child keeps running until it
    /// has restored the tracee.
    pub fn inject(&self, pid: i32) -> Result<OwnedFd, InjectError> {
        let request = [i64::from(pid).to_ne_bytes(), locate_instruction(pid)?.to_ne_bytes()];
        let child =
            self.idle_or_new_child().map_err(|cause| trace_error(pid, "fork the tracer", cause))?;

        send(&child.socket, request.as_flattened(), SendFlags::NOSIGNAL)
            .map_err(|errno| trace_error(pid, "reach the tracer", errno.into()))?;
        let has_timed_out = matches!(wait_readable(&child.socket, CHILD_REPLY_TIMEOUT), Ok(false));
        if has_timed_out {
            return Err(InjectError::Busy { pid });
        }

        let reply = receive(&child.socket);
        // A child is reused only after a success, because it exits after a failure. The idle list
        // has only a weak reference, so that the child still ends after `CHILD_LIFETIME`.
        if reply.is_ok() {
            self.idle().push(Arc::downgrade(&child));
        } else {
            // Make the child exit, and wait for that, because no other tracer can attach to the
            // tracee until then. Errors are ignored in favor of the session's own.
            let _has_hung_up = shutdown(&child.socket, Shutdown::Both);
            let _exited = wait_readable(&child.process, CHILD_REPLY_TIMEOUT);
        }
        reply.map_err(|cause| from_errno(pid, cause))
    }

    fn idle_or_new_child(&self) -> io::Result<Arc<Child>> {
        while let Some(child) = self.idle().pop() {
            if let Some(child) = child.upgrade() {
                return Ok(child);
            }
        }

        let (socket, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let pid = fork_with([theirs.as_raw_fd()], || serve(&theirs, self.work))?;
        Child::adopt(pid, socket).inspect_err(|_| {
            let _reaped = waitpid(Pid::from_raw(pid), None);
        })
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Weak<Child>>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Child {
    /// Keeps the socket open for [`CHILD_LIFETIME`], and reaps the child afterwards.
    fn adopt(pid: i32, socket: OwnedFd) -> io::Result<Arc<Self>> {
        let child = Arc::new(Self { socket, process: pidfd(pid)? });

        let kept = child.clone();
        thread::Builder::new().name("injector".into()).spawn(move || {
            thread::sleep(CHILD_LIFETIME);
            drop(kept);
            waitpid(Pid::from_raw(pid), None)
        })?;
        Ok(child)
    }
}

/// The child's loop. It ends after a failure, because only an exit detaches a tracee that has never
/// stopped.
fn serve(socket: &OwnedFd, work: Work) {
    let mut request = [[0; 8]; 2];
    while rustix::io::read(socket, request.as_flattened_mut()) == Ok(size_of_val(&request)) {
        let Ok(pid) = i32::try_from(i64::from_ne_bytes(request[0])) else { return };
        let done = InjectionSession::open_at(pid, u64::from_ne_bytes(request[1]))
            .and_then(|session| run_session(session, super::RUNNING_STOP_TIMEOUT, work));

        send_reply(socket, &done);
        if done.is_err() {
            return;
        }
    }
}

/// Sends the result of a syscall injection, a file descriptor or an errno, to the parent process.
fn send_reply(socket: &OwnedFd, done: &Result<OwnedFd, InjectError>) {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let descriptor = done.as_ref().map(|fd| [fd.as_fd()]);
    if let Ok(descriptor) = &descriptor {
        control.push(SendAncillaryMessage::ScmRights(descriptor));
    }

    let number = descriptor.as_ref().map_or_else(|error| to_errno(error), |_| 0).to_ne_bytes();
    // If the parent has exited, nobody needs the reply.
    let _sent = sendmsg(socket, &[IoSlice::new(&number)], &mut control, SendFlags::NOSIGNAL);
}

fn receive(socket: &OwnedFd) -> io::Result<OwnedFd> {
    let mut number = [0; 4];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(socket, &mut [IoSliceMut::new(&mut number)], &mut control, RecvFlags::CMSG_CLOEXEC)?;

    let descriptor = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    descriptor.ok_or_else(|| match i32::from_ne_bytes(number) {
        0 => io::ErrorKind::UnexpectedEof.into(),
        number => io::Error::from_raw_os_error(number),
    })
}

/// Encodes a syscall injection error as an errno for the reply to the parent process.
fn to_errno(error: &InjectError) -> i32 {
    match error {
        InjectError::Busy { .. } => libc::EBUSY,
        InjectError::Not64Bit { .. } => libc::ENOEXEC,
        InjectError::NoInstruction { .. } => libc::ENOSYS,
        InjectError::Exited { .. } => libc::ESRCH,
        InjectError::Thread(cause)
        | InjectError::Seize { cause, .. }
        | InjectError::Trace { cause, .. }
        | InjectError::Syscall { cause, .. } => cause.raw_os_error().unwrap_or(libc::EIO),
    }
}

/// Converts the errno from the forked child that injected syscalls back into an error. Only the
/// errors that callers distinguish map back to their own variant.
fn from_errno(pid: i32, cause: io::Error) -> InjectError {
    match cause.raw_os_error() {
        Some(libc::EBUSY) => InjectError::Busy { pid },
        Some(libc::ENOEXEC) => InjectError::Not64Bit { pid },
        Some(libc::ENOSYS) => InjectError::NoInstruction { pid },
        _ => trace_error(pid, "get a descriptor", cause),
    }
}
