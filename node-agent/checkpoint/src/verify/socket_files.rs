//! The file at which a Unix socket is reached. Programs bind a temporary name and rename it, as a JVM does for `jcmd`. CRIU binds
//! the temporary name again, and nobody finds the socket.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use super::Row;
use super::container::{Container, ProcDir};
use super::snapshot::{Snapshot, Subject};
use crate::inject::{Visit, visit};
use crate::ranges::PAGE_BYTES;
use crate::sys::socket;

const FILE: &str = "its file";

pub(super) fn note(socket: BorrowedFd<'_>, subject: Subject, into: &mut Snapshot) {
    // An abstract socket has no file.
    if let Ok((path, names)) = file(socket) {
        into.note(Row::Sockets, subject, FILE, path);
        into.note(Row::Sockets, subject, "the number of its file's names", names);
    }
}

/// Has each process give the files of its sockets the names that they had. If one can't, the comparison says so.
pub(super) fn rename_again(had: &Snapshot, container: &Container) -> io::Result<()> {
    for fact in had.facts(Row::Sockets).filter(|fact| fact.name == FILE && fact.value.starts_with('/')) {
        let Ok((bound, _)) = file(container.fetch(fact.subject)?.as_fd()) else { continue };
        let both = format!("{bound}\0{}\0", fact.value);
        // A path with a backslash has been escaped.
        if bound == fact.value || both.contains('\\') || both.len() as u64 > PAGE_BYTES {
            continue;
        }
        let rename = |visit: &mut Visit, page: u64| {
            visit.write(page, both.as_bytes())?;
            visit.call(libc::SYS_rename, [page, page + bound.len() as u64 + 1, 0, 0, 0, 0])
        };
        let _compared_later = visit(container.pid_of(fact.subject)?, |visit| visit.with_page(rename));
    }
    Ok(())
}

/// The file's path in the container, and how many names it has.
fn file(socket: BorrowedFd<'_>) -> io::Result<(String, u64)> {
    let file = socket::file(socket)?;
    let path = ProcDir::of(std::process::id().cast_signed())?.link(&format!("fd/{}", file.as_raw_fd()))?;
    Ok((path, rustix::fs::fstat(file)?.st_nlink))
}
