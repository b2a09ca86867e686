//! Finds the lock files that no process has open, by their names.
//!
//! The search covers what a container can write, except host paths. It is bounded, because a volume
//! may have millions of files. It follows no symlink, and changes no access time.

use std::collections::{BTreeSet, VecDeque};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use dray_fixups::watches::devices_watched_for_reads;
use dray_linux::mount_view::MountView;
use dray_linux::mountinfo::{self, MountEntry};
use dray_process::locks::LockEntry;
use rustix::fs::{Dir, FileType, Mode, OFlags, ResolveFlags, fstat, open, openat2};
use rustix::io::Errno;

use super::{SmallText, read_pinned};

/// How many directories of one file system are listed, the shallowest first. Locks are near the top
/// of what they protect, and each directory may take a read from the disk.
const DIRECTORIES_MAX: usize = 256;
/// How many entries of one directory are listed. A larger one is a data store or a spool.
const ENTRIES_MAX: usize = 1000;
/// How many files of one file system are read. Bounds their texts to 1 MiB.
const CANDIDATES_MAX: usize = 1000;

/// Parts of the names that applications give to their locks, or to the directories that hold them.
const LOCK_WORDS: [&str; 3] = ["lock", "lck", "pid"];

/// A file system of a container, and the files in it that are named like locks.
struct Candidates {
    top: OwnedFd,
    device: u64,
    /// Relative to `top`.
    paths: Vec<PathBuf>,
}

/// Reads a container's small files that are named like locks, unless they have a kernel lock or a
/// lease. `upper_dir` is its writable layer.
pub(super) fn read_named_like_locks(
    init: i32,
    pids: &[i32],
    upper_dir: &Path,
) -> io::Result<Vec<SmallText>> {
    let filesystems = find_candidates(init, pids, upper_dir)?;
    // Reading the node's locks waits for an RCU grace period.
    if filesystems.iter().all(|filesystem| filesystem.paths.is_empty()) {
        return Ok(Vec::new());
    }
    let locked: BTreeSet<_> = LockEntry::read_all()?.into_iter().map(|entry| entry.file).collect();

    let mut files = Vec::new();
    for Candidates { top, device, paths } in filesystems {
        for path in paths {
            let Some(pinned) = open_beneath(&top, &path, OFlags::PATH)? else { continue };
            let pinned = File::from(pinned);
            if !locked.contains(&(device, pinned.metadata()?.ino())) {
                files.extend(read_pinned(&pinned)?);
            }
        }
    }

    Ok(files)
}

fn find_candidates(init: i32, pids: &[i32], upper_dir: &Path) -> io::Result<Vec<Candidates>> {
    let view = MountView::of(init)?;
    let root = open(view.root(), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let watched = devices_watched_for_reads(pids)?;

    let mut seen = BTreeSet::new();
    let mut filesystems = Vec::new();
    for mount in mountinfo::mounts(&crate::proc::mountinfo(init)?) {
        if !is_searched(&mount) {
            continue;
        }
        let Some(top) = open_mount(&root, &mount.point)? else { continue };

        // The task would get an event for each directory and file.
        let stat = fstat(&top)?;
        if watched.contains(&stat.st_dev) || !seen.insert((stat.st_dev, stat.st_ino)) {
            continue;
        }

        // The image's directories would use up the limits, and have no locks of this container.
        let is_root = mount.point == Path::new("/");
        let paths =
            if is_root { list_lock_names(File::open(upper_dir)?)? } else { list_lock_names(&top)? };
        filesystems.push(Candidates { top, device: stat.st_dev, paths });
    }

    Ok(filesystems)
}

/// Whether a mount is a container's root, a tmpfs or a volume, and can be written.
fn is_searched(mount: &MountEntry<'_>) -> bool {
    let is_own = mount.point == Path::new("/")
        || mount.fs_type == "tmpfs"
        || mount.source.starts_with("/dev/loop");
    is_own && mount.options.starts_with("rw")
}

/// Returns the paths below `top` of the regular files that are named like locks, or that are in
/// such a directory.
fn list_lock_names(top: impl AsFd) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    let mut pending = VecDeque::from([PathBuf::from(".")]);
    let mut queued = 1;

    while let Some(dir) = pending.pop_front() {
        let flags = OFlags::DIRECTORY | OFlags::NOATIME;
        let Some(opened) = open_beneath(&top, &dir, flags)? else { continue };

        for entry in Dir::new(opened)?.take(ENTRIES_MAX) {
            let entry = entry?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name == "." || name == ".." {
                continue;
            }

            let path = dir.join(name);
            match entry.file_type() {
                FileType::Directory if queued < DIRECTORIES_MAX => {
                    queued += 1;
                    pending.push_back(path);
                }
                FileType::RegularFile if found.len() < CANDIDATES_MAX && has_lock_word(&path) => {
                    found.push(path);
                }
                _ => {}
            }
        }
    }

    Ok(found)
}

fn has_lock_word(path: &Path) -> bool {
    // Many data stores keep their files in `blocks`.
    let text = path.to_string_lossy().to_ascii_lowercase().replace("block", "");
    LOCK_WORDS.iter().any(|word| text.contains(word))
}

/// Pins the directory at a mount point. Returns `None` if a file is mounted there.
fn open_mount(root: &OwnedFd, point: &Path) -> io::Result<Option<OwnedFd>> {
    let path = point.strip_prefix("/").unwrap_or(point);
    open_inside(
        root,
        &Path::new(".").join(path),
        OFlags::PATH | OFlags::DIRECTORY,
        ResolveFlags::empty(),
    )
}

fn open_beneath(top: impl AsFd, path: &Path, flags: OFlags) -> io::Result<Option<OwnedFd>> {
    open_inside(top, path, flags, ResolveFlags::NO_XDEV)
}

/// Returns `None` for what has been removed or replaced since it was listed, or is out of reach.
fn open_inside(
    at: impl AsFd,
    path: &Path,
    flags: OFlags,
    resolve: ResolveFlags,
) -> io::Result<Option<OwnedFd>> {
    let resolve = resolve | ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    match openat2(at, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve) {
        Ok(fd) => Ok(Some(fd)),
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV | Errno::NAMETOOLONG) => {
            Ok(None)
        }
        Err(errno) => {
            let cause = io::Error::from(errno);
            Err(io::Error::new(cause.kind(), format!("failed to open {}: {cause}", path.display())))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::time::UNIX_EPOCH;

    use super::*;

    fn create(top: &Path, path: &str) {
        let path = top.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "").unwrap();
    }

    fn list(top: &Path) -> BTreeSet<PathBuf> {
        list_lock_names(File::open(top).unwrap()).unwrap().into_iter().collect()
    }

    #[test]
    fn files_are_selected_by_their_own_name_or_their_directory() {
        let top = tempfile::tempdir().unwrap();
        let locks = ["./LOCK", "./run/app.pid", "./db.lck", "./x.filelock/claims/held-1"];
        for path in locks.iter().chain(&["data.json", "blocks/1"]) {
            create(top.path(), path);
        }
        symlink("run", top.path().join("locks")).unwrap();
        symlink("LOCK", top.path().join("link.lock")).unwrap();

        assert_eq!(list(top.path()), locks.map(PathBuf::from).into());
    }

    #[test]
    fn listing_changes_no_access_time() {
        let top = tempfile::tempdir().unwrap();
        create(top.path(), "run/app.pid");
        let run = File::open(top.path().join("run")).unwrap();
        run.set_times(fs::FileTimes::new().set_accessed(UNIX_EPOCH)).unwrap();

        assert_eq!(list(top.path()).len(), 1);
        assert_eq!(run.metadata().unwrap().accessed().unwrap(), UNIX_EPOCH);
    }

    #[test]
    fn large_tree_is_cut_off_but_hides_no_lock_above_it() {
        let top = tempfile::tempdir().unwrap();
        for number in 0..2 * DIRECTORIES_MAX {
            create(top.path(), &format!("store/{number}/lock"));
        }
        create(top.path(), "run/app.pid");

        let found = list(top.path());
        assert!(found.contains(Path::new("./run/app.pid")));
        assert!(found.len() < DIRECTORIES_MAX, "{}", found.len());
    }
}
