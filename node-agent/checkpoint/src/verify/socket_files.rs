//! The file at which a Unix socket is reached. HAProxy, supervisord, ssh and the JVM bind a temporary name, and then rename or link it.
//! CRIU binds the temporary name again, wherever that leads by now, and nobody finds the socket.

use std::ffi::OsStr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{AtFlags, Dir, FileType, Stat, fstat, statat};

use super::Row;
use super::container::{Container, ProcDir};
use super::look::namespaces::directory;
use super::snapshot::{Snapshot, Subject};
use crate::inject::{Visit, visit};
use crate::ranges::PAGE_BYTES;
use crate::sys::socket;

const FILE: &str = "its file";

pub(super) fn note(socket: BorrowedFd<'_>, subject: Subject, init: i32, into: &mut Snapshot) {
    // An abstract socket has no file.
    if let Ok((path, names)) = file(socket, init) {
        into.note(Row::Sockets, subject, FILE, path);
        into.note(Row::Sockets, subject, "the number of its file's names", names);
    }
}

/// Has each process give the files of its sockets the names that they had.
pub(super) fn rename_again(had: &Snapshot, container: &Container) -> io::Result<()> {
    for fact in had.facts(Row::Sockets).filter(|fact| fact.name == FILE && fact.value.starts_with('/')) {
        let Ok((bound, _)) = file(container.fetch(fact.subject)?.as_fd(), container.init) else { continue };
        // CRIU restores a socket that was linked into place without any name. The comparison then undoes the move.
        if bound == fact.value || bound == ProcDir::DELETED {
            continue;
        }
        let both = format!("{bound}\0{}\0", fact.value);
        // A path with a backslash has been escaped.
        if both.contains('\\') || both.len() as u64 > PAGE_BYTES {
            return Err(fact.malformed());
        }
        let rename = |visit: &mut Visit, page: u64| {
            visit.write(page, both.as_bytes())?;
            visit.call(libc::SYS_rename, [page, page + bound.len() as u64 + 1, 0, 0, 0, 0])
        };
        visit(container.pid_of(fact.subject)?, |visit| visit.with_page(rename)).map_err(|error| {
            io::Error::other(format!(
                "rename the socket {bound} to {:?}: {}",
                fact.value,
                crate::chain(&error)
            ))
        })?;
    }
    Ok(())
}

/// The file's path in the container, and how many names it has.
fn file(socket: BorrowedFd<'_>, init: i32) -> io::Result<(String, u64)> {
    let file = socket::file(socket)?;
    let (bound, stat) = (fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?, fstat(&file)?);
    let is_gone = bound.as_os_str().as_bytes().ends_with(b" (deleted)");
    let path = if is_gone {
        bound.parent().filter(|_| stat.st_nlink > 0).and_then(|dir| other_name(init, dir, &stat))
    } else {
        Some(bound)
    };
    Ok((
        path.map_or(ProcDir::DELETED.to_owned(), |path| {
            path.as_os_str().as_bytes().escape_ascii().to_string()
        }),
        stat.st_nlink,
    ))
}

/// Looks for a hard link to a socket's file.
fn other_name(init: i32, parent: &Path, socket: &Stat) -> Option<PathBuf> {
    let dir = directory(init, parent.to_str()?).ok()?;
    let mut sockets =
        Dir::read_from(&dir).ok()?.flatten().filter(|entry| entry.file_type() == FileType::Socket);
    let link = sockets.find(|entry| {
        statat(&dir, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW)
            .is_ok_and(|stat| stat.st_ino == socket.st_ino)
    })?;
    Some(parent.join(OsStr::from_bytes(link.file_name().to_bytes())))
}
