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
    // The snapshot describes a pipe only under its first descriptor. Each further descriptor just
    // has a fact that names the first, so these are the first descriptors of shared objects.
    let shared_descriptors: BTreeSet<&str> = expected
        .facts(Row::Descriptors)
        .filter(|fact| fact.property == Property::FirstDescriptor)
        .map(|fact| fact.value)
        .collect();

    // `expected` is the snapshot from the source. A hangup is wrong only on a pipe that had none
    // there.
    let pipes_without_hangup = expected
        .facts(Row::Queues)
        .filter(|fact| fact.property == Property::PipeInput && fact.value == PIPE_IS_OPEN);
    for fact in pipes_without_hangup {
        if let FactSubject::Descriptor(process, fd) = fact.subject
            && is_named_fifo(fact.subject)
            && !shared_descriptors.contains(ProcessFd { process, fd }.to_string().as_str())
        {
            // If this fails, the later comparison reports the hangup as a difference.
            let _reported_later = reopen_if_hung_up(container, fact.subject, fd);
        }
    }
}

fn reopen_if_hung_up(container: &Container, subject: FactSubject, fd: i32) -> io::Result<()> {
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

/// Makes a process replace its descriptor `fd` of the FIFO `old_stat` with a newly opened one that
/// has the status `flags`. `page` is scratch memory in the process. Keeps the old descriptor if the
/// new one is for another file, or the flags can't be set.
fn reopen_fifo(
    session: &mut InjectionSession,
    page: u64,
    fd: i32,
    flags: OFlags,
    old_stat: &Stat,
) -> Result<(), InjectError> {
    let old_fd = u64::from(fd.cast_unsigned());
    session.write(page, format!("/proc/self/fd/{fd}\0").as_bytes())?;
    // Open the FIFO for reading (`O_RDONLY` is zero), without waiting for a writer. The path is
    // absolute, so openat(2) ignores its first argument.
    let new_fd =
        session.syscall(libc::SYS_openat, [0, page, OFlags::NONBLOCK.bits().into(), 0, 0, 0])?;
    let opened = session.duplicate_fd(i32::try_from(new_fd).unwrap_or(-1))?;

    // Check that it is the same FIFO: the process is still root and may have a fake `/proc`.
    let is_same = fstat(&opened).is_ok_and(|new_stat| {
        (new_stat.st_dev, new_stat.st_ino) == (old_stat.st_dev, old_stat.st_ino)
    });
    if is_same && fcntl_setfl(&opened, flags).is_ok() {
        let fd_flags = session
            .syscall(libc::SYS_fcntl, [old_fd, libc::F_GETFD.cast_unsigned().into(), 0, 0, 0, 0])?;
        // `FD_CLOEXEC` is the only descriptor flag.
        let dup_flags = if fd_flags == 0 { OFlags::empty() } else { OFlags::CLOEXEC };
        session.syscall(libc::SYS_dup3, [new_fd, old_fd, dup_flags.bits().into(), 0, 0, 0])?;
    }

    session.syscall(libc::SYS_close, [new_fd, 0, 0, 0, 0, 0]).map(drop)
}
