//! Lists and removes a cgroup's subtree, which its processes may be changing. Cgroup names have no
//! length limit, so the walk uses descriptors instead of paths.

use std::ffi::{CStr, CString, OsStr};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, RawDir, fstat, openat, unlinkat};

/// Maximum number of cgroups that a container may create. systemd has one per unit and login
/// session. Each takes kernel memory and lengthens a freeze.
pub const DESCENDANTS_MAX: usize = 512;
/// Maximum nesting of those cgroups.
pub const DEPTH_MAX: usize = 16;

/// Returns a cgroup and all cgroups below it, parents first, each with its processes.
///
/// # Errors
/// Fails if a cgroup can't be read; [`is_gone`] tells whether `top` no longer exists. A cgroup
/// below it that is removed during the walk is no error.
pub fn processes(top: &Path) -> io::Result<Vec<(PathBuf, Vec<i32>)>> {
    let mut found = Vec::new();
    collect(&open_dir(CWD, top)?, top, &mut found)?;
    Ok(found)
}

/// Removes a cgroup and those below it, which must have no processes. Succeeds if it doesn't exist.
///
/// # Errors
/// `EBUSY` if a cgroup still has processes. Others may already be removed.
pub fn remove(top: &Path) -> io::Result<()> {
    remove_at(CWD, &CString::new(top.as_os_str().as_bytes())?)
}

/// Opens a control file for reading. A container owns the files of the cgroups that are delegated
/// to it, and older kernels let it take leases on them, for which a plain open(2) would wait.
///
/// # Errors
/// Fails like open(2), with [`io::ErrorKind::WouldBlock`] if the file has a write lease.
pub fn open_control_file(path: &Path) -> io::Result<File> {
    open_control_file_at(CWD, path)
}

/// Whether the error means that the cgroup no longer exists. The kernel returns `ENODEV` if it was
/// removed while the file was open or being opened.
pub fn is_gone(cause: &io::Error) -> bool {
    cause.kind() == io::ErrorKind::NotFound || cause.raw_os_error() == Some(libc::ENODEV)
}

fn collect(dir: &OwnedFd, path: &Path, found: &mut Vec<(PathBuf, Vec<i32>)>) -> io::Result<()> {
    found.push((path.to_owned(), members(dir)?));
    for name in children(dir)? {
        let path = path.join(OsStr::from_bytes(name.to_bytes()));
        unless_gone(open_dir(dir, &name).and_then(|child| collect(&child, &path, found)))?;
    }
    Ok(())
}

/// Whatever somebody else removes meanwhile counts as removed.
fn remove_at(parent: BorrowedFd<'_>, name: &CStr) -> io::Result<()> {
    // Most cgroups have no children.
    if remove_leaf(parent, name).is_ok() {
        return Ok(());
    }

    unless_gone(remove_children(parent, name))?;
    remove_leaf(parent, name)
}

fn remove_children(parent: BorrowedFd<'_>, name: &CStr) -> io::Result<()> {
    let dir = open_dir(parent, name)?;
    for child in children(&dir)? {
        remove_at(dir.as_fd(), &child)?;
    }
    Ok(())
}

fn remove_leaf(parent: BorrowedFd<'_>, name: &CStr) -> io::Result<()> {
    unless_gone(unlinkat(parent, name, AtFlags::REMOVEDIR).map_err(Into::into))
}

fn unless_gone(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|cause| if is_gone(&cause) { Ok(()) } else { Err(cause) })
}

fn open_dir(parent: impl AsFd, name: impl rustix::path::Arg) -> io::Result<OwnedFd> {
    Ok(openat(parent, name, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
}

fn open_control_file_at(dir: impl AsFd, name: impl rustix::path::Arg) -> io::Result<File> {
    Ok(File::from(openat(dir, name, OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?))
}

fn members(dir: &OwnedFd) -> io::Result<Vec<i32>> {
    match io::read_to_string(open_control_file_at(dir, "cgroup.procs")?) {
        // The processes of a threaded cgroup are listed in its parent.
        Err(cause) if cause.raw_os_error() == Some(libc::EOPNOTSUPP) => Ok(Vec::new()),
        text => Ok(text?.lines().filter_map(|line| line.parse().ok()).collect()),
    }
}

fn children(dir: &OwnedFd) -> io::Result<Vec<CString>> {
    let mut found = Vec::new();
    // Each subdirectory adds a link, and most cgroups have none.
    if fstat(dir)?.st_nlink > 2 {
        // `Dir` starts with a buffer that is too small for a long name, and wouldn't grow it.
        let listed = open_dir(dir, ".")?;
        let mut buffer = Vec::with_capacity(2 * libc::PATH_MAX as usize);
        let mut entries = RawDir::new(listed, buffer.spare_capacity_mut());
        while let Some(entry) = entries.next() {
            let entry = entry?;
            let is_child = entry.file_type() == FileType::Directory
                && ![c".", c".."].contains(&entry.file_name());
            if is_child {
                found.push(entry.file_name().to_owned());
            }
        }
    }

    Ok(found)
}

/// Parses `memory.max` or `memory.limit_in_bytes`. Without a limit, cgroup v2 shows `max`, and v1
/// a number just below 2^63.
#[must_use]
pub fn parse_memory_limit(text: &str) -> Option<u64> {
    text.trim().parse().ok().filter(|bytes| *bytes < 1 << 62)
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};
    use std::sync::Barrier;
    use std::{fs, thread};

    use super::*;

    /// Runs `work` while another process holds a write lease on a file, and ignores the kernel's
    /// request to release it.
    fn while_leased<T>(path: &Path, work: impl FnOnce() -> T) -> T {
        // 1024 is `F_SETLEASE`, and 1 `F_WRLCK`. It fails while a child that another test has just
        // forked still has the file open. The holder closes its output once it is ready.
        let script = "$SIG{IO} = 'IGNORE'; open F, '<', shift or die $!; \
                      fcntl(F, 1024, 1) and last or sleep 1 for 1..5; close STDOUT; sleep 600";
        let mut perl = Command::new("perl");
        let mut holder =
            perl.args(["-e", script]).arg(path).stdout(Stdio::piped()).spawn().unwrap();
        io::read_to_string(holder.stdout.take().unwrap()).unwrap();

        let result = work();
        holder.kill().unwrap();
        holder.wait().unwrap();
        result
    }

    #[test]
    fn lease_on_a_control_file_is_not_waited_for() {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let procs = dir.path().join("cgroup.procs");
        fs::write(&procs, "1\n").unwrap();

        let (listed, opened) =
            while_leased(&procs, || (processes(dir.path()), open_control_file(&procs)));
        assert_eq!(listed.unwrap_err().kind(), io::ErrorKind::WouldBlock);
        assert_eq!(opened.unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }

    #[test]
    fn concurrent_removals_all_succeed() {
        const REMOVERS: usize = 4;
        // Like a cgroup, a directory of a tmpfs has a link for each subdirectory.
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let top = dir.path().join("top");

        for _ in 0..500 {
            for child in 0..8 {
                fs::create_dir_all(top.join(format!("{child}/a/b"))).unwrap();
            }

            let start = Barrier::new(REMOVERS);
            thread::scope(|scope| {
                for _ in 0..REMOVERS {
                    scope.spawn(|| {
                        start.wait();
                        remove(&top).unwrap();
                    });
                }
            });
            assert!(!top.exists());
        }
    }
}
