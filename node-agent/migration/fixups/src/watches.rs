//! Resolves the paths of the files that a container watches with inotify(7).
//!
//! The kernel identifies a watched file by device and inode, which are meaningless on another
//! machine. CRIU needs the path and cannot resolve it on overlayfs, which has no file handles
//! (open_by_handle_at(2)). So this module searches for the file while the container is still
//! running and passes the path to CRIU, which rechecks the device and inode. If a file is not found
//! here, CRIU reports the error.

use std::collections::{BTreeSet, VecDeque};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::{fs, io};

use dray_linux::process::{descriptors, is_gone};
use dray_process::freezer::Freezer;
use dray_process::kernel::stat_device;
use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, OFlags, ResolveFlags, fstat, major, minor, open, openat2,
    readlinkat, stat, statat,
};
use rustix::io::Errno;

/// Maximum total size of the directory paths queued in the search for inotify-watched files. Bounds
/// memory use, because a container can have any number of directories. Fits hundreds of thousands
/// of paths.
const PENDING_BYTES_MAX: usize = 64 << 20;

/// How often a symlink is followed. openat2(2) fails with `EAGAIN` if anything on the machine is
/// renamed or mounted while it resolves `..`. That takes microseconds, so a few tries suffice.
const FOLLOW_ATTEMPTS_MAX: usize = 16;

/// A file's device and inode numbers, in the kernel's `fdinfo` encoding.
type Inode = (u64, u64);

/// The outcome of a search for inodes.
#[derive(Default)]
struct Search {
    paths: Vec<String>,
    /// Why a part of the tree couldn't be searched.
    error: Option<Errno>,
}

/// Returns the in-container paths of all files that the container's processes watch with inotify.
/// `root` leads to the container's root directory.
pub fn paths(root: &Path, freezer: &Freezer) -> Vec<String> {
    let pids = freezer.pids().unwrap_or_default();
    let watched = distinct(pids.into_iter().flat_map(|pid| watched_by(pid).unwrap_or_default()));
    if watched.is_empty() {
        return Vec::new();
    }

    let Ok(root) = open_directory(CWD, root, ResolveFlags::empty()) else { return Vec::new() };
    find_paths(&root, watched).paths
}

/// Returns the watched symlinks that lead nowhere. CRIU follows a symlink to restore its watch, so
/// it can't restore a watch on one of these.
///
/// This searches the overlay's `layers`, because listing its `root` would trigger the watches.
///
/// # Errors
/// Fails if the watches, `root` or a part of a layer can't be read. Processes, descriptors and
/// files that vanish meanwhile are skipped.
pub fn dangling_symlinks(
    root: &Path,
    layers: &[PathBuf],
    pids: &[i32],
) -> io::Result<Vec<PathBuf>> {
    let overlay_device = fdinfo_device(stat(root)?.st_dev);
    let mut watched = BTreeSet::new();
    for &pid in pids {
        for (device, inode) in watched_by(pid)? {
            if device == overlay_device {
                watched.insert((device, inode));
            }
        }
    }

    let mut dangling_links = Vec::new();
    if watched.is_empty() {
        return Ok(dangling_links);
    }

    for layer in layers {
        let layer = open_directory(CWD, layer, ResolveFlags::empty())?;
        let device = fdinfo_device(fstat(&layer)?.st_dev);
        // A watch names its file by the overlay's device and inode number, so translate both to
        // what this layer reports. overlayfs puts the layer's number into the upper half of an
        // inode number. The lower half is the file's number within that layer.
        let inodes = watched.iter().map(|(_, inode)| (device, inode & 0xffff_ffff)).collect();

        let search = find_paths(&layer, inodes);
        if let Some(errno) = search.error {
            return Err(errno.into());
        }

        for path in search.paths {
            if is_symlink(&layer, &path)? && leads_nowhere(root, &path)? {
                dangling_links.push(path.into());
            }
        }
    }
    Ok(dangling_links)
}

fn is_symlink(layer: &OwnedFd, path: &str) -> io::Result<bool> {
    match readlinkat(layer, format!(".{path}"), Vec::new()) {
        Ok(_target) => Ok(true),
        Err(errno) if errno == Errno::INVAL || is_out_of_reach(errno) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

fn leads_nowhere(root: &Path, path: &str) -> io::Result<bool> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let root = open(root, flags, Mode::empty())?;

    for _ in 0..FOLLOW_ATTEMPTS_MAX {
        match openat2(&root, path, flags, Mode::empty(), ResolveFlags::IN_ROOT) {
            // `EXDEV` means a link in `/proc`, which openat2(2) doesn't follow but CRIU does.
            Ok(_) | Err(Errno::XDEV) => return Ok(false),
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::NAMETOOLONG) => {
                return Ok(true);
            }
            Err(Errno::AGAIN) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    Err(Errno::AGAIN.into())
}

/// Searches a container's root file system for the file with an inode number.
pub fn path_of(root: &OwnedFd, inode: u64) -> Option<String> {
    let device = statat(root, ".", AtFlags::empty()).ok()?.st_dev;
    find_paths(root, [(fdinfo_device(device), inode)].into()).paths.pop()
}

fn fdinfo_device(device: u64) -> u64 {
    u64::from(major(device)) << 20 | u64::from(minor(device))
}

/// Returns the devices, in stat(2) encoding, on which the given processes watch files with inotify.
///
/// Do not freeze or thaw these filesystems during a dump: the kernel then omits the file handles
/// from the watches in `fdinfo` (`show_mark_fhandle` cannot take the superblock lock), and CRIU
/// fails to parse them.
#[must_use]
pub fn watched_devices(pids: &[i32]) -> BTreeSet<u64> {
    let watched = pids.iter().flat_map(|pid| watched_by(*pid).unwrap_or_default());
    watched.map(|(device, _)| stat_device(device)).collect()
}

/// Returns the devices on which the given processes get inotify events if a file or a directory is
/// merely opened or read.
///
/// # Errors
/// Fails if a process that is still running can't be inspected.
pub fn devices_watched_for_reads(pids: &[i32]) -> io::Result<BTreeSet<u64>> {
    let mut devices = BTreeSet::new();
    for &pid in pids {
        let watched = watched_matching(pid, reports_reads)?;
        devices.extend(watched.into_iter().map(|(device, _)| stat_device(device)));
    }
    Ok(devices)
}

fn reports_reads(line: &str) -> bool {
    let reads = libc::IN_OPEN | libc::IN_ACCESS | libc::IN_CLOSE_NOWRITE;
    hex_field(line, "mask").is_some_and(|mask| mask & u64::from(reads) != 0)
}

/// Returns the files that one process watches with inotify: none if it has exited.
fn watched_by(pid: i32) -> io::Result<BTreeSet<Inode>> {
    watched_matching(pid, |_| true)
}

/// Like [`watched_by`], for the watches whose line in `fdinfo` is wanted.
fn watched_matching(pid: i32, is_wanted: fn(&str) -> bool) -> io::Result<BTreeSet<Inode>> {
    let mut watched = BTreeSet::new();
    for fd in descriptors(pid, |link| link == "anon_inode:inotify")? {
        match fs::read_to_string(format!("/proc/{pid}/fdinfo/{fd}")) {
            Ok(list) => {
                watched.extend(list.lines().filter(|line| is_wanted(line)).filter_map(inode))
            }
            Err(cause) if is_gone(&cause) => {}
            Err(cause) => return Err(cause),
        }
    }
    Ok(watched)
}

/// Deduplicates inodes incrementally. Every duplicate of an inotify descriptor lists all watches
/// again, and `collect` would buffer them all first.
fn distinct(all: impl Iterator<Item = Inode>) -> BTreeSet<Inode> {
    let mut set = BTreeSet::new();
    set.extend(all);
    set
}

/// Parses `inotify wd:1 ino:11c588 sdev:55 mask:100 ...`. The numbers are hexadecimal
/// (proc_pid_fdinfo(5)).
pub fn inode(line: &str) -> Option<Inode> {
    let rest = line.strip_prefix("inotify ")?;
    Some((hex_field(rest, "sdev")?, hex_field(rest, "ino")?))
}

fn hex_field(line: &str, name: &str) -> Option<u64> {
    let value = line.split(' ').find_map(|field| field.strip_prefix(name)?.strip_prefix(':'))?;
    u64::from_str_radix(value, 16).ok()
}

/// Opens a directory inside the container. `resolve` controls whether symlinks and mount points are
/// followed.
fn open_directory(
    at: impl AsFd,
    path: &Path,
    resolve: ResolveFlags,
) -> rustix::io::Result<OwnedFd> {
    openat2(at, path, OFlags::NOATIME | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty(), resolve)
}

/// Searches the container's root filesystem breadth-first for the paths of the `wanted` inodes,
/// until all are found.
fn find_paths(root: &OwnedFd, mut wanted: BTreeSet<Inode>) -> Search {
    let stay_inside = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let mut search = Search::default();
    let mut pending = VecDeque::from([PathBuf::from(".")]);
    // The total length of the queued paths. A directory that exceeds the limit isn't searched.
    let mut pending_bytes = ".".len();

    while let Some(dir) = pending.pop_front() {
        pending_bytes -= dir.as_os_str().len();
        let Some(open_dir) = search.ok_or_record_error(open_directory(root, &dir, stay_inside))
        else {
            continue;
        };
        let Some(entries) = search.ok_or_record_error(Dir::read_from(&open_dir)) else { continue };

        for entry in entries {
            let Some(entry) = search.ok_or_record_error(entry) else { break };
            let Ok(name) = entry.file_name().to_str() else { continue };
            if name == "." || name == ".." {
                continue;
            }

            let stat = statat(&open_dir, name, AtFlags::SYMLINK_NOFOLLOW);
            let Some(stat) = search.ok_or_record_error(stat) else { continue };
            let path = dir.join(name);
            let was_wanted = wanted.remove(&(fdinfo_device(stat.st_dev), stat.st_ino));
            if was_wanted {
                // Turn `./a/b` into `/a/b`.
                search.paths.push(path.to_string_lossy().trim_start_matches('.').to_owned());
            }

            let is_directory = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
            if is_directory && pending_bytes + path.as_os_str().len() <= PENDING_BYTES_MAX {
                pending_bytes += path.as_os_str().len();
                pending.push_back(path);
            }
        }

        if wanted.is_empty() {
            break;
        }
    }

    search
}

impl Search {
    /// Returns the value of a step, or remembers why it failed.
    fn ok_or_record_error<T>(&mut self, result: rustix::io::Result<T>) -> Option<T> {
        if let Err(errno) = &result
            && !is_out_of_reach(*errno)
        {
            self.error.get_or_insert(*errno);
        }
        result.ok()
    }
}

/// Whether a file has been removed or replaced, is on another mount, or has a path that is too long
/// for CRIU. In the last case, the dump of a watch on it fails.
fn is_out_of_reach(errno: Errno) -> bool {
    matches!(errno, Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV | Errno::NAMETOOLONG)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use rustix::fs::inotify;

    use super::*;

    #[test]
    fn parses_watch_device_and_inode() {
        for (line, found) in [
            (
                "inotify wd:1 ino:11c588 sdev:55 mask:100 ignored_mask:0 fhandle-bytes:8",
                Some((0x55, 0x11c588)),
            ),
            ("inotify wd:2 ino:x sdev:55", None),
            ("flags:\t00", None),
        ] {
            assert_eq!(inode(line), found, "{line}");
        }
    }

    #[test]
    fn finds_watched_path_by_inode() {
        let dir = tempfile::tempdir().unwrap();
        let below = dir.path().join("a/b");
        fs::create_dir_all(&below).unwrap();
        std::os::unix::fs::symlink(&below, dir.path().join("0")).unwrap();

        let watching = inotify::init(inotify::CreateFlags::CLOEXEC).unwrap();
        inotify::add_watch(&watching, &below, inotify::WatchFlags::CREATE).unwrap();
        let inode = fs::metadata(&below).unwrap().ino();
        let device = fs::metadata(&below).unwrap().dev();
        assert!(watched_devices(&[std::process::id().cast_signed()]).contains(&device));

        let own: BTreeSet<Inode> = watched_by(std::process::id().cast_signed()).unwrap();
        let watched: BTreeSet<Inode> =
            own.into_iter().filter(|(_, number)| *number == inode).collect();
        assert_eq!(watched.len(), 1);
        let root = open_directory(CWD, dir.path(), ResolveFlags::empty()).unwrap();
        assert_eq!(find_paths(&root, watched).paths, ["/a/b"]);
    }

    #[test]
    fn finds_watched_symlinks_that_lead_nowhere() {
        // The inode numbers of a tmpfs have 32 bits, like those of a layer.
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let watching = inotify::init(inotify::CreateFlags::CLOEXEC).unwrap();
        for (link, target) in [("broken", "missing"), ("loop", "loop"), ("sound", ".")] {
            let link = dir.path().join(link);
            std::os::unix::fs::symlink(target, &link).unwrap();
            let flags = inotify::WatchFlags::ATTRIB | inotify::WatchFlags::DONT_FOLLOW;
            inotify::add_watch(&watching, &link, flags).unwrap();
        }

        let exited = i32::MAX;
        let pids = [exited, std::process::id().cast_signed()];
        let mut found = dangling_symlinks(dir.path(), &[dir.path().to_owned()], &pids).unwrap();
        found.sort();
        assert_eq!(found, [Path::new("/broken"), Path::new("/loop")]);
    }

    #[test]
    fn search_remembers_only_errors_that_hide_files() {
        let mut search = Search::default();
        search.ok_or_record_error::<()>(Err(Errno::NOENT));
        assert_eq!(search.error, None);
        search.ok_or_record_error::<()>(Err(Errno::IO));
        assert_eq!(search.error, Some(Errno::IO));
    }
}
