//! Preserves the paths of Unix socket files. HAProxy, supervisord, ssh and the JVM bind a temporary
//! path and then rename or link it. CRIU binds the temporary path again, wherever it now leads, so
//! clients can't find the socket.
//!
//! The restored init process therefore renames the file. If the temporary path was unlinked, CRIU
//! would unlink it again and the file could never be renamed, so the source node clears the
//! socket's deleted flag in the CRIU images.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use dray_criu::image_file::{ImageFile, ImagePatchError};
use dray_criu::messages::{FileEntry, file_kind};
use dray_linux::process::{descriptors, duplicate_fd, pidfd};
use dray_process::inject::{InjectionSession, inject_syscalls};
use dray_process::ranges::PAGE_BYTES;
use dray_process::sys::socket;
use rustix::fs::{AtFlags, Dir, FileType, Stat, fstat, statat};

use super::Row;
use super::container::{Container, open_dir_no_symlinks};
use super::property::Property;
use super::snapshot::{Fact, FactSubject, Snapshot};
use crate::proc::ProcDir;

pub(super) fn record(socket: BorrowedFd<'_>, subject: FactSubject, init: i32, into: &mut Snapshot) {
    // An abstract socket has no file.
    if let Ok((path, names)) = path_and_links(socket, init) {
        into.record(Row::Sockets, subject, Property::SocketFile, path);
        into.record(Row::Sockets, subject, Property::SocketFileLinks, names);
    }
}

/// Lists the files of a frozen container's Unix sockets, each as its open directory and its name.
///
/// # Errors
/// Fails if a process has exited, a socket can't be duplicated, or a socket's directory can't be
/// opened. Returns `InvalidFilename` if that directory's path isn't UTF-8.
pub fn bound_sockets(init: i32, pids: &[i32]) -> io::Result<Vec<(OwnedFd, OsString)>> {
    let mut paths = BTreeSet::new();
    for &pid in pids {
        let process = pidfd(pid)?;
        for fd in descriptors(pid, |link| link.as_os_str().as_bytes().starts_with(b"socket:"))? {
            // Other sockets have no file.
            if let Ok((bound, stat)) = bound(duplicate_fd(&process, fd)?.as_fd()) {
                paths.extend(current_path(bound, &stat, init));
            }
        }
    }

    let mut files = Vec::new();
    for path in paths {
        let parts = path.parent().and_then(Path::to_str).zip(path.file_name());
        let (parent, name) = parts.ok_or(io::ErrorKind::InvalidFilename)?;
        files.push((open_dir_no_symlinks(init, parent)?, name.to_owned()));
    }
    Ok(files)
}

/// Returns the inodes of the sockets whose bound path was unlinked after being hard-linked to
/// another name.
pub(super) fn linked(has: &Snapshot, container: &Container) -> io::Result<BTreeSet<u64>> {
    let mut inodes = BTreeSet::new();
    for fact in socket_file_facts(has) {
        let socket = container.fetch(fact.subject)?;
        if is_deleted(&bound(socket.as_fd())?.0) {
            inodes.insert(fstat(socket)?.st_ino);
        }
    }
    Ok(inodes)
}

/// Clears the deleted flag of these sockets in the CRIU images, so that CRIU keeps their bound
/// paths.
pub(super) fn undelete(images: &Path, inodes: &BTreeSet<u64>) -> Result<(), ImagePatchError> {
    if inodes.is_empty() {
        return Ok(());
    }

    ImageFile::load(images.join("files.img"))?.edit_each(|file: &mut FileEntry<'_>| {
        if file.kind()? == file_kind::UNIX_SOCKET {
            let mut socket = file.unix_socket()?;
            if inodes.contains(&socket.inode()?) {
                socket.set_is_deleted(None);
                file.set_unix_socket(socket);
            }
        }
        Ok(())
    })
}

/// Makes the restored container's init process rename Unix socket files to the paths they had
/// before the dump. Init is used because other processes may have changed their root directory.
pub(super) fn restore_paths(expected: &Snapshot, container: &Container) -> io::Result<()> {
    for fact in socket_file_facts(expected) {
        let socket = container.fetch(fact.subject)?;
        let restored = path_and_links(socket.as_fd(), container.init);
        drop(socket);
        // Without the file's current path, there is nothing to rename.
        let Ok((restored_path, _)) = restored else { continue };
        if restored_path == fact.value {
            continue;
        }

        // Both arguments of rename(2) share one page, as consecutive C strings.
        let both_paths = format!("{restored_path}\0{}\0", fact.value);
        // Both paths are in escaped form. A backslash shows that escaping has changed one, so that
        // it isn't the real name.
        if both_paths.contains('\\') || both_paths.len() as u64 > PAGE_BYTES {
            return Err(fact.malformed());
        }

        let rename = |session: &mut InjectionSession, page: u64| {
            session.write(page, both_paths.as_bytes())?;
            let old_path = page;
            let new_path = page + restored_path.len() as u64 + 1;
            session.syscall(libc::SYS_rename, [old_path, new_path, 0, 0, 0, 0])
        };

        inject_syscalls(container.init, |session| session.with_scratch_page(rename)).map_err(
            |error| {
                io::Error::other(format!(
                    "failed to rename socket {restored_path} to {:?}: {}",
                    fact.value,
                    dray_process::error::chain(&error)
                ))
            },
        )?;
    }

    Ok(())
}

fn socket_file_facts(snapshot: &Snapshot) -> impl Iterator<Item = Fact<'_>> {
    snapshot
        .facts(Row::Sockets)
        .filter(|fact| fact.property == Property::SocketFile && fact.value.starts_with('/'))
}

/// Returns the current path and metadata of the file that a socket was bound to.
fn bound(socket: BorrowedFd<'_>) -> io::Result<(PathBuf, Stat)> {
    let file = socket::file(socket)?;
    Ok((fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?, fstat(&file)?))
}

fn is_deleted(bound: &Path) -> bool {
    bound.as_os_str().as_bytes().ends_with(b" (deleted)")
}

/// Returns the path of a socket's file inside the container, and its link count.
fn path_and_links(socket: BorrowedFd<'_>, init: i32) -> io::Result<(String, u64)> {
    let (bound, stat) = bound(socket)?;
    let path = current_path(bound, &stat, init);
    Ok((
        path.map_or(ProcDir::DELETED.to_owned(), |path| {
            path.as_os_str().as_bytes().escape_ascii().to_string()
        }),
        stat.st_nlink,
    ))
}

fn current_path(bound: PathBuf, stat: &Stat, init: i32) -> Option<PathBuf> {
    if !is_deleted(&bound) {
        return Some(bound);
    }
    if stat.st_nlink == 0 {
        return None;
    }
    other_name(init, bound.parent()?, stat)
}

/// Searches `parent` for a hard link to a socket's file.
fn other_name(init: i32, parent: &Path, socket: &Stat) -> Option<PathBuf> {
    let dir = open_dir_no_symlinks(init, parent.to_str()?).ok()?;
    let mut sockets =
        Dir::read_from(&dir).ok()?.flatten().filter(|entry| entry.file_type() == FileType::Socket);
    let link = sockets.find(|entry| {
        statat(&dir, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW)
            .is_ok_and(|stat| stat.st_ino == socket.st_ino)
    })?;
    Some(parent.join(OsStr::from_bytes(link.file_name().to_bytes())))
}
