//! Reopens FIFOs that never had a writer, such as those that runit and daemontools hold. CRIU
//! briefly opens a writer, after which poll(2) reports a hangup forever. Only a reader that is
//! opened later doesn't see the hangup.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use dray_process::inject::{InjectError, InjectionSession, inject_syscalls};
use rustix::event::PollFlags;
use rustix::fs::{OFlags, Stat, fcntl_getfl, fcntl_setfl, fstat};

use super::Row;
use super::container::Container;
use super::inspect::objects::{PIPE_IS_OPEN, ProcessFd};
use super::poll::events;
use super::property::Property;
use super::snapshot::{FactSubject, Snapshot};

/// Makes each process reopen its FIFOs that wrongly report a hangup, unless another descriptor
/// refers to the same FIFO. Call this in CRIU's `post-restore` hook.
pub(super) fn reopen(had: &Snapshot, container: &Container) {
    let is_named = |subject| {
        had.value(Row::Descriptors, subject, Property::Object)
            .is_some_and(|path| path.starts_with('/'))
    };
    let shared =
        had.facts(Row::Descriptors).filter(|fact| fact.property == Property::FirstDescriptor);
    let shared: BTreeSet<&str> = shared.map(|fact| fact.value).collect();

    for fact in had
        .facts(Row::Queues)
        .filter(|fact| fact.property == Property::PipeInput && fact.value == PIPE_IS_OPEN)
    {
        if let FactSubject::Descriptor(process, fd) = fact.subject
            && is_named(fact.subject)
            && !shared.contains(ProcessFd { process, fd }.to_string().as_str())
        {
            let _the_comparison_decides = replace(container, fact.subject, fd);
        }
    }
}

fn replace(container: &Container, subject: FactSubject, fd: i32) -> io::Result<()> {
    let old = container.fetch(subject)?;
    let flags = fcntl_getfl(&old)?;
    let was = fstat(&old)?;
    let has_ended = events(old.as_fd(), PollFlags::HUP, Duration::ZERO)?.contains(PollFlags::HUP);
    if !has_ended || flags.contains(OFlags::ASYNC) {
        return Ok(());
    }

    inject_syscalls(container.pid_of(subject)?, |session| {
        session.with_scratch_page(|session, page| reopen_fifo(session, page, fd, flags, &was))
    })
    .map_err(io::Error::other)
}

/// Makes a process replace its descriptor `fd` of the FIFO `was` with a newly opened one.
fn reopen_fifo(
    session: &mut InjectionSession,
    page: u64,
    fd: i32,
    flags: OFlags,
    was: &Stat,
) -> Result<(), InjectError> {
    let number = u64::from(fd.cast_unsigned());
    session.write(page, format!("/proc/self/fd/{fd}\0").as_bytes())?;
    let new =
        session.syscall(libc::SYS_openat, [0, page, OFlags::NONBLOCK.bits().into(), 0, 0, 0])?;
    let opened = session.duplicate_fd(i32::try_from(new).unwrap_or(-1))?;

    // Check that it is the same FIFO: the process is still root and may have a fake `/proc`.
    let is_same = fstat(&opened).is_ok_and(|is| (is.st_dev, is.st_ino) == (was.st_dev, was.st_ino));
    if is_same && fcntl_setfl(&opened, flags).is_ok() {
        let closes = session
            .syscall(libc::SYS_fcntl, [number, libc::F_GETFD.cast_unsigned().into(), 0, 0, 0, 0])?;
        session.syscall(
            libc::SYS_dup3,
            [new, number, closes * u64::from(OFlags::CLOEXEC.bits()), 0, 0, 0],
        )?;
    }

    session.syscall(libc::SYS_close, [new, 0, 0, 0, 0, 0]).map(drop)
}
