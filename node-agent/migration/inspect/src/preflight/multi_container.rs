//! Additional pre-migration (preflight) checks for tasks with several containers.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use dray_linux::error::OsContext;
use dray_linux::process::is_gone;
use dray_process::bounded;
use dray_process::freezer::{Freezer, FreezerError};
use dray_process::kernel::KernelThread;
use dray_process::maps::{MapsLine, map_files_path};

use super::report::{Blocker, PreflightReport};
use super::{PreflightError, diag};

impl PreflightReport {
    /// Merges one container's preflight report into the report for its whole task, and labels each
    /// of its blockers with the container's name.
    pub fn add_labeled(&mut self, container: &str, other: PreflightReport) {
        let named = |blocker| Blocker::InContainer {
            container: container.to_owned(),
            blocker: Box::new(blocker),
        };
        self.blockers.extend(other.blockers.into_iter().map(named));
        self.counts += other.counts;
        self.resident_bytes += other.resident_bytes;
        self.shared_bytes += other.shared_bytes;
        self.huge_bytes += other.huge_bytes;
        self.ghost_bytes += other.ghost_bytes;
        self.deleted_bytes += other.deleted_bytes;
        self.defer_accept_ports.extend(other.defer_accept_ports);

        self.bits32 = self.bits32.take().or(other.bits32);
    }
}

/// Finds an object without a name that is open in two containers. CRIU can't detect this, because
/// each CRIU process sees only one container.
///
/// # Errors
/// Fails if a container's processes can't be listed.
pub fn find_shared_open_file<'a>(
    containers: impl Iterator<Item = &'a Freezer>,
) -> Result<Option<Blocker>, FreezerError> {
    let open_in = |pid| copied_by_criu(pid).context("read a process's open files");

    let mut openers = BTreeMap::new();
    for (number, freezer) in containers.enumerate() {
        for pid in freezer.pids()? {
            for (id, path) in open_in(pid)? {
                let (first_number, first_pid) = *openers.entry(id).or_insert((number, pid));
                // In a running task, the first object may be gone, and its address reused.
                if first_number != number && open_in(first_pid)?.any(|(other, _)| other == id) {
                    return Ok(Some(Blocker::OpenTwice { path }));
                }
            }
        }
    }
    Ok(None)
}

/// Returns whether a Unix socket connects two of the containers, which all share the network
/// namespace of `init`. Such a connection may be short-lived.
///
/// # Errors
/// Fails if the processes or sockets can't be listed.
pub fn have_unix_connection<'a>(
    init: i32,
    containers: impl Iterator<Item = &'a Freezer>,
) -> Result<bool, PreflightError> {
    let mut container_by_socket = BTreeMap::new();
    for (container_index, freezer) in containers.enumerate() {
        for fd in freezer.pids()?.into_iter().flat_map(descriptors) {
            if let Ok(file) = fs::metadata(fd.path())
                && file.file_type().is_socket()
            {
                container_by_socket.insert(file.ino(), container_index);
            }
        }
    }

    let sockets = diag::unix_sockets(init).map_err(|cause| PreflightError::Init { init, cause })?;
    for (inode, socket) in &sockets {
        let Some(owner) = container_by_socket.get(inode) else { continue };
        // A listener is also connected to the clients in its accept queue.
        let mut peers = socket.peer.iter().chain(&socket.waiting);
        if peers.any(|peer| container_by_socket.get(peer).is_some_and(|other| other != owner)) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn descriptors(pid: i32) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten()
}

/// Tells whether two descriptors or mappings refer to the same object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ObjectId {
    Inode {
        device: u64,
        inode: u64,
    },
    /// The inode of a socket.
    Socket(u64),
    /// The kernel's address of an object such as an eventfd. All of those share one inode.
    OpenFile(u64),
}

/// Returns the ID and path of each object that a migration recreates for one container: pipes,
/// sockets, eventfds and the like, and open or mapped files without a name. System V segments
/// belong to the whole task.
fn copied_by_criu(pid: i32) -> io::Result<impl Iterator<Item = (ObjectId, PathBuf)>> {
    let thread = KernelThread::find(pid)?;
    let maps = match bounded::read_to_string(format!("/proc/{pid}/maps")) {
        Err(cause) if is_gone(&cause) => String::new(),
        read => read?,
    };
    let is_unnamed = |name: &str| name.ends_with(" (deleted)") && !name.starts_with("/SYSV");
    let unnamed = maps.lines().filter_map(MapsLine::parse).filter(|line| is_unnamed(line.name));
    let mapped: Vec<PathBuf> = unnamed.map(|line| map_files_path(pid, line.span)).collect();

    let links = descriptors(pid).map(|fd| fd.path()).chain(mapped);
    Ok(links.filter_map(move |link| identify_copied(thread?, &link)))
}

/// Identifies the object behind a link in `/proc/PID/fd` or `map_files`, if a migration copies it.
fn identify_copied(thread: KernelThread, link: &Path) -> Option<(ObjectId, PathBuf)> {
    let path = fs::read_link(link).ok()?;
    let text = path.to_str().unwrap_or_default();
    // This runs in the freeze, and a server has thousands of sockets, so don't stat them.
    if let Some(inode) = text.strip_prefix("socket:[") {
        return Some((ObjectId::Socket(inode.strip_suffix(']')?.parse().ok()?), path));
    }
    if text.starts_with("anon_inode:") {
        let fd = link.file_name()?.to_str()?.parse().ok()?;
        // A descriptor that has just been closed has the address zero.
        let address = thread.file_address(fd).ok().filter(|address| *address != 0)?;
        return Some((ObjectId::OpenFile(address), path));
    }

    let file = fs::metadata(link).ok()?;
    let is_copied = file.file_type().is_fifo() || (file.is_file() && file.nlink() == 0);
    is_copied.then_some((ObjectId::Inode { device: file.dev(), inode: file.ino() }, path))
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::os::fd::{AsFd, AsRawFd, OwnedFd};

    use dray_process::sys::mapped::MappedFile;
    use rustix::event::{EventfdFlags, eventfd};
    use rustix::fs::{MemfdFlags, memfd_create};

    use super::*;

    #[test]
    fn memfd_that_is_only_mapped_cannot_be_shared_either() {
        let _mapped =
            MappedFile::new(memfd_create("only-mapped", MemfdFlags::CLOEXEC).unwrap().as_fd(), 1)
                .unwrap();
        let mut copied = copied_by_criu(std::process::id().cast_signed()).unwrap();
        assert!(copied.any(|(_, path)| path.as_os_str() == "/memfd:only-mapped (deleted)"));
    }

    #[test]
    fn eventfds_and_sockets_are_told_apart_from_their_duplicates() {
        let own = std::process::id().cast_signed();
        let id_of = |fd: &OwnedFd| {
            let link = format!("/proc/{own}/fd/{}", fd.as_raw_fd());
            identify_copied(KernelThread::get(own).unwrap(), link.as_ref()).unwrap().0
        };

        let event = || eventfd(0, EventfdFlags::CLOEXEC).unwrap();
        let socket = || UdpSocket::bind("127.0.0.1:0").unwrap().into();
        for [one, other] in [[event(), event()], [socket(), socket()]] {
            assert_eq!(id_of(&one), id_of(&one.try_clone().unwrap()));
            assert_ne!(id_of(&one), id_of(&other));
        }
    }

    #[test]
    fn deleted_file_that_is_only_mapped_cannot_be_shared_either() {
        let file = tempfile::tempfile().unwrap();
        let inode = file.metadata().unwrap().ino();
        let _mapped = MappedFile::new(file.as_fd(), 1).unwrap();
        drop(file);

        assert!(
            copied_by_criu(std::process::id().cast_signed()).unwrap().any(
                |(id, _)| matches!(id, ObjectId::Inode { inode: found, .. } if found == inode)
            )
        );
    }
}
