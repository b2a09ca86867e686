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
pub(super) fn reopen(expected: &Snapshot, container: &Container) {
    let is_named_fifo = |subject| {
        expected
            .value(Row::Descriptors, subject, Property::Object)
            .is_some_and(|path| path.starts_with('/'))
    };
    let shared_fifos =
        expected.facts(Row::Descriptors).filter(|fact| fact.property == Property::FirstDescriptor);
    let shared_fifos: BTreeSet<&str> = shared_fifos.map(|fact| fact.value).collect();

    for fact in expected
        .facts(Row::Queues)
        .filter(|fact| fact.property == Property::PipeInput && fact.value == PIPE_IS_OPEN)
    {
        if let FactSubject::Descriptor(process, fd) = fact.subject
            && is_named_fifo(fact.subject)
            && !shared_fifos.contains(ProcessFd { process, fd }.to_string().as_str())
        {
            // If this fails, the later comparison reports the hangup as a difference.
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

/// Makes a process replace its descriptor `fd` of the FIFO `old_stat` with a newly opened one.
fn reopen_fifo(
    session: &mut InjectionSession,
    page: u64,
    fd: i32,
    flags: OFlags,
    old_stat: &Stat,
) -> Result<(), InjectError> {
    let old_fd = u64::from(fd.cast_unsigned());
    session.write(page, format!("/proc/self/fd/{fd}\0").as_bytes())?;
    let new_fd =
        session.syscall(libc::SYS_openat, [0, page, OFlags::NONBLOCK.bits().into(), 0, 0, 0])?;
    let opened = session.duplicate_fd(i32::try_from(new_fd).unwrap_or(-1))?;

    // Check that it is the same FIFO: the process is still root and may have a fake `/proc`.
    let is_same = fstat(&opened).is_ok_and(|new_stat| {
        (new_stat.st_dev, new_stat.st_ino) == (old_stat.st_dev, old_stat.st_ino)
    });
    if is_same && fcntl_setfl(&opened, flags).is_ok() {
        // `F_GETFD` returns 1 with close-on-exec and 0 without, which `dup3` is told to keep.
        let has_cloexec = session
            .syscall(libc::SYS_fcntl, [old_fd, libc::F_GETFD.cast_unsigned().into(), 0, 0, 0, 0])?;
        session.syscall(
            libc::SYS_dup3,
            [new_fd, old_fd, has_cloexec * u64::from(OFlags::CLOEXEC.bits()), 0, 0, 0],
        )?;
    }

    session.syscall(libc::SYS_close, [new_fd, 0, 0, 0, 0, 0]).map(drop)
}
