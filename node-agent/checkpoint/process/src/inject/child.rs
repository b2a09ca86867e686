//! Visits that are finished even if this process is killed.
//!
//! During a visit only the tracer knows the registers and blocked signals that the process gets back afterwards. If the
//! agent itself were the tracer and were killed between two calls, the kernel would let the process run on as it is: at a
//! foreign place in its code, and with all signals blocked. So a child of the agent makes the visit. The child goes on when
//! its parent dies.
//!
//! ```text
//! parent: finds the instruction ─► forks ─► waits for the answer, but not for ever
//! child:                             └─► visit ─► all is put back ─► answers with the descriptor ─► ends
//! ```
//!
//! The parent may have other threads. Their locks are held for ever in the child. So the child allocates nothing after the
//! fork, and writes nothing but its answer.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::thread;

use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};

use super::tracee::{Visit, trace};
use super::{InjectError, pay};
use crate::sys::fork::fork_with;

/// How long the parent waits for the answer. It takes longer only if the process has been frozen meanwhile, or if its other
/// threads resist the visit.
const PATIENCE: Timespec = Timespec { tv_sec: 10, tv_nsec: 0 };

/// Has a child process make a [visit](super::visit) that results in a descriptor. If the caller is killed meanwhile, the
/// visited process still gets back all that it had. `errand` must not allocate.
///
/// # Errors
/// The errors of a visit. If there is no answer in time, the child stays until the visited process has all it had.
pub fn visit_by_child(
    pid: i32,
    errand: impl FnOnce(&mut Visit) -> Result<OwnedFd, InjectError>,
) -> Result<OwnedFd, InjectError> {
    let visit = Visit::to(pid)?;
    let pair = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None);
    let (ours, theirs) = pair.map_err(|errno| trace(pid, "start a visit", errno.into()))?;
    let [process, memory] = visit.descriptors();
    let keep = [process, memory, theirs.as_raw_fd()];
    let child = fork_with(keep, || answer(&theirs, &pay(visit, super::PATIENCE, errand)));
    let child = child.map_err(|cause| trace(pid, "start a visit", cause))?;
    drop(theirs);
    let waited = retry_on_intr(|| poll(&mut [PollFd::new(&ours, PollFlags::IN)], Some(&PATIENCE)));
    let child = Pid::from_raw(child);
    if waited == Ok(0) {
        thread::spawn(move || waitpid(child, None));
        return Err(InjectError::Busy { pid });
    }
    let answer = receive(&ours);
    // The child has answered, and ends by itself.
    let _reaped = waitpid(child, None);
    answer.map_err(|cause| error(pid, cause))
}

/// Sends the descriptor, or the number of an error.
fn answer(socket: &OwnedFd, done: &Result<OwnedFd, InjectError>) {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    let descriptor = done.as_ref().map(|fd| [fd.as_fd()]);
    if let Ok(descriptor) = &descriptor {
        control.push(SendAncillaryMessage::ScmRights(descriptor));
    }
    let number = descriptor.as_ref().map_or_else(|error| number(error), |_| 0).to_ne_bytes();
    // If the parent has ended, nobody needs the answer.
    let _heard = sendmsg(socket, &[IoSlice::new(&number)], &mut control, SendFlags::NOSIGNAL);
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

/// The system's error number that stands for an error.
fn number(error: &InjectError) -> i32 {
    match error {
        InjectError::Busy { .. } => libc::EBUSY,
        InjectError::NotNative { .. } => libc::ENOEXEC,
        InjectError::NoInstruction { .. } => libc::ENOSYS,
        InjectError::Ended { .. } => libc::ESRCH,
        InjectError::Thread(cause)
        | InjectError::Seize { cause, .. }
        | InjectError::Trace { cause, .. }
        | InjectError::Call { cause, .. } => cause.raw_os_error().unwrap_or(libc::EIO),
    }
}

/// The error for such a number. Only those that callers tell apart get a variant of their own.
fn error(pid: i32, cause: io::Error) -> InjectError {
    match cause.raw_os_error() {
        Some(libc::EBUSY) => InjectError::Busy { pid },
        Some(libc::ENOEXEC) => InjectError::NotNative { pid },
        Some(libc::ENOSYS) => InjectError::NoInstruction { pid },
        _ => trace(pid, "get a descriptor", cause),
    }
}
