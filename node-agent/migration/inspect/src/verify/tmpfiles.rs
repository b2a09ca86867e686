//! Keeps files that were created with `O_TMPFILE` linkable (open(2)).
//!
//! Applications write such a file, and then publish it with linkat(2). CRIU restores it as a
//! deleted file, which the kernel refuses to link. So each is replaced with a copy in a new
//! `O_TMPFILE`.
//!
//! A file that is used other than through its descriptors is left alone, because those users would
//! keep the old file. The verification of the restored container then finds that the file isn't
//! linkable, and rolls the migration back.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, FileTimes};
use std::io::{self, Read, Seek};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, fchown};

use dray_linux::process::{duplicate_fd, pidfd};
use dray_process::inject::{InjectError, InjectionSession, inject_syscalls};
use dray_process::kernel::KernelThread;
use dray_process::maps::{MapsLine, map_files_path};
use dray_process::sys::process::has_open;
use rustix::fs::{OFlags, SeekFrom, fcntl_getfl, fcntl_setfl, seek};
use rustix::io::Errno;

use super::Row;
use super::container::{Container, Process, open_dir_no_symlinks};
use super::property::Property;
use super::snapshot::{FactSubject, Snapshot};
use crate::proc::ProcDir;

/// A device and an inode number.
type FileId = (u64, u64);

/// A descriptor of a restored process.
#[derive(Clone, Copy)]
struct Holder {
    /// Host PID.
    pid: i32,
    fd: i32,
}

/// Records whether a descriptor's deleted file can be linked.
pub(super) fn record(process: Process, fd: i32, into: &mut Snapshot) -> io::Result<()> {
    if KernelThread::get(process.pid)?.is_linkable(fd)? {
        into.record(
            Row::Descriptors,
            FactSubject::Descriptor(process.id, fd),
            Property::Linkable,
            "possible",
        );
    }

    Ok(())
}

/// Replaces the files that were linkable. Call this in CRIU's `post-restore` hook.
pub(super) fn restore(had: &Snapshot, container: &Container) -> io::Result<()> {
    let files = linkable_files(had, container)?;
    if files.is_empty()
        || had.facts(Row::Queues).any(|fact| fact.property == Property::UnreadDescriptors)
    {
        return Ok(());
    }

    let mapped = mapped_deleted_files(container)?;
    for (id, holders) in files {
        if !mapped.contains(&id) {
            replace(&holders).map_err(|cause| {
                io::Error::other(format!("failed to recreate an O_TMPFILE: {cause}"))
            })?;
        }
    }

    Ok(())
}

fn linkable_files(
    had: &Snapshot,
    container: &Container,
) -> io::Result<BTreeMap<FileId, Vec<Holder>>> {
    let mut files = BTreeMap::<FileId, Vec<Holder>>::new();
    for fact in had.facts(Row::Descriptors).filter(|fact| fact.property == Property::Linkable) {
        let FactSubject::Descriptor(_, fd) = fact.subject else { return Err(fact.malformed()) };
        let pid = container.pid_of(fact.subject)?;

        // The snapshot is untrusted, and must not get any other file copied.
        let file = fs::metadata(format!("/proc/{pid}/fd/{fd}"))?;
        if !file.is_file() || ProcDir::of(pid)?.link(&format!("fd/{fd}"))? != ProcDir::DELETED {
            return Err(fact.malformed());
        }
        files.entry((file.dev(), file.ino())).or_default().push(Holder { pid, fd });
    }

    Ok(files)
}

fn mapped_deleted_files(container: &Container) -> io::Result<BTreeSet<FileId>> {
    let mut files = BTreeSet::new();
    for process in &container.processes {
        let maps = ProcDir::of(process.pid)?.read("maps")?;
        for line in
            maps.lines().filter(|line| line.ends_with(" (deleted)")).filter_map(MapsLine::parse)
        {
            let file = fs::metadata(map_files_path(process.pid, line.span))?;
            files.insert((file.dev(), file.ino()));
        }
    }

    Ok(files)
}

/// Replaces the file that `holders` have open with a linkable copy, if all of them share one open
/// file description.
fn replace(holders: &[Holder]) -> io::Result<()> {
    let first = holders[0];
    let mut old = File::from(duplicate_fd(pidfd(first.pid)?, first.fd)?);
    if !holders.iter().all(|holder| has_open(holder.pid, holder.fd, old.as_fd())) {
        return Ok(());
    }

    let flags = fcntl_getfl(&old)?;
    let dir = nearest_directory(first)?;
    let new = inject_syscalls(first.pid, |session| create_tmpfile(session, &dir, flags));
    let mut new = File::from(new.map_err(io::Error::other)?);

    // Open the old file again, because its descriptor may be write-only.
    copy(&File::open(format!("/proc/self/fd/{}", old.as_raw_fd()))?, &new)?;
    new.seek(io::SeekFrom::Start(old.stream_position()?))?;
    fcntl_setfl(&new, flags)?;

    for holder in holders {
        inject_syscalls(holder.pid, |session| replace_descriptor(session, &new, holder.fd))
            .map_err(io::Error::other)?;
    }

    Ok(())
}

/// Opens the directory in which a file was created or, if that is gone, the closest one above.
fn nearest_directory(Holder { pid, fd }: Holder) -> io::Result<OwnedFd> {
    let path = fs::read_link(format!("/proc/{pid}/fd/{fd}"))?;
    let found =
        path.ancestors().skip(1).find_map(|dir| open_dir_no_symlinks(pid, dir.to_str()?).ok());

    found.ok_or_else(|| io::ErrorKind::NotFound.into())
}

/// Has the process create the file, so that the descriptor carries none of the node's privileges.
fn create_tmpfile(
    session: &mut InjectionSession,
    dir: &OwnedFd,
    flags: OFlags,
) -> Result<OwnedFd, InjectError> {
    let flags = OFlags::TMPFILE | (flags & (OFlags::ACCMODE | OFlags::SYNC));
    let dir = session.install_fd(dir.as_fd())?;

    let created = session.with_scratch_page(|session, page| {
        session.write(page, b".\0")?;
        session.syscall(libc::SYS_openat, [register(dir), page, flags.bits().into(), 0, 0, 0])
    })?;

    session.close(dir)?;
    session.take_fd(created)
}

/// Copies a file with its holes, owner, mode and times.
fn copy(old: &File, mut new: &File) -> io::Result<()> {
    let metadata = old.metadata()?;
    new.set_len(metadata.len())?;

    let mut end = 0;
    loop {
        let start = match seek(old, SeekFrom::Data(end)) {
            // There is no more data after `end`.
            Err(Errno::NXIO) => break,
            start => start?,
        };
        end = seek(old, SeekFrom::Hole(start))?;

        seek(old, SeekFrom::Start(start))?;
        seek(new, SeekFrom::Start(start))?;
        io::copy(&mut old.take(end - start), &mut new)?;
    }

    fchown(new, Some(metadata.uid()), Some(metadata.gid()))?;
    new.set_permissions(metadata.permissions())?;
    new.set_times(
        FileTimes::new().set_accessed(metadata.accessed()?).set_modified(metadata.modified()?),
    )
}

/// Makes descriptor `fd` of the process refer to `file`.
fn replace_descriptor(
    session: &mut InjectionSession,
    file: &File,
    fd: i32,
) -> Result<(), InjectError> {
    let fd_flags =
        session.syscall(libc::SYS_fcntl, [register(fd), register(libc::F_GETFD), 0, 0, 0, 0])?;
    let flags = if fd_flags == 0 { 0 } else { libc::O_CLOEXEC };

    let temporary = session.install_fd(file.as_fd())?;
    session.syscall(libc::SYS_dup3, [temporary, fd, flags, 0, 0, 0].map(register))?;
    session.close(temporary)
}

fn register(value: i32) -> u64 {
    value.cast_unsigned().into()
}
