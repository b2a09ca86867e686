//! Syscall injection sessions that complete even if the calling process is killed.
//!
//! During a session, only the tracer holds the tracee's saved registers and signal mask. If the agent were
//! the tracer and were killed between two syscalls, the kernel would resume the tracee at the wrong
//! instruction with all signals blocked. So a forked child of the agent runs the session, and finishes it
//! even if its parent dies.
//!
//! ```text
//! parent: finds the instruction ─► forks ─► waits for the reply, with a timeout
//! child:                             └─► injects ─► restores the tracee ─► sends the descriptor ─► exits
//! ```
//!
//! Locks held by the parent's other threads are never released in the child. So after the fork, the child
//! must not allocate, and writes nothing but its reply.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::thread;
use std::time::Duration;

use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};

use super::tracee::{InjectionSession, trace_error};
use super::{InjectError, run_session};
use crate::sys::fork::fork_with;
use dray_linux::process::wait_readable;

/// Timeout for the reply of the forked child that injects syscalls. It expires only if the tracee was frozen
/// during the injection or its other threads interfere.
const CHILD_REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a [syscall injection session](super::inject_syscalls) in a forked child and returns the descriptor
/// that it produces. The tracee's state is restored even if the caller is killed. `work` must not allocate.
///
/// # Errors
/// Fails if the session fails or times out. After a timeout, the child keeps running until it has restored
/// the tracee.
pub fn inject_from_child(
    pid: i32,
    work: impl FnOnce(&mut InjectionSession) -> Result<OwnedFd, InjectError>,
) -> Result<OwnedFd, InjectError> {
    let session = InjectionSession::open(pid)?;
    let pair = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None);
    let (ours, theirs) = pair.map_err(|errno| trace_error(pid, "create a socket pair", errno.into()))?;
    let [process, memory] = session.descriptors();
    let keep = [process, memory, theirs.as_raw_fd()];
    let child =
        fork_with(keep, || send_reply(&theirs, &run_session(session, super::RUNNING_STOP_TIMEOUT, work)));
    let child = child.map_err(|cause| trace_error(pid, "fork the tracer", cause))?;
    drop(theirs);
    let child = Pid::from_raw(child);
    if matches!(wait_readable(&ours, CHILD_REPLY_TIMEOUT), Ok(false)) {
        thread::spawn(move || waitpid(child, None));
        return Err(InjectError::Busy { pid });
    }
    let reply = receive(&ours);
    // The child has replied and exits on its own.
    let _reaped = waitpid(child, None);
    reply.map_err(|cause| from_errno(pid, cause))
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

/// Converts the errno from the forked child that injected syscalls back into an error. Only the errors that
/// callers distinguish map back to their own variant.
fn from_errno(pid: i32, cause: io::Error) -> InjectError {
    match cause.raw_os_error() {
        Some(libc::EBUSY) => InjectError::Busy { pid },
        Some(libc::ENOEXEC) => InjectError::Not64Bit { pid },
        Some(libc::ENOSYS) => InjectError::NoInstruction { pid },
        _ => trace_error(pid, "get a descriptor", cause),
    }
}
