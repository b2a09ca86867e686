//! Walks a directory tree safely while an untrusted process may be modifying it.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, FileType, OFlags, Stat, fstat, readlinkat, statat};
use rustix::io::Errno;

use crate::platform::{is_procfs_or_sysfs, open_without_magic_links};
use crate::with_path;

/// Maximum directory nesting depth. Each level uses a file descriptor and stack space. A quarter of
/// the usual limit of 1,024 descriptors, and far deeper than real trees.
const DEPTH_MAX: usize = 256;

/// A file of any type, with its metadata and contents.
pub(crate) struct FileEntry {
    pub(crate) stat: Stat,
    pub(crate) content: FileContent,
}

/// The contents of a file, by file type.
pub(crate) enum FileContent {
    Directory(File),
    Regular(File),
    Link(PathBuf),
    /// A device, a named pipe or a socket. These are never opened.
    Special(FileType),
}

impl FileEntry {
    /// Opens `name` in the directory `parent`, without following a symlink.
    pub(crate) fn open(parent: BorrowedFd<'_>, name: &Path) -> Result<FileEntry, Errno> {
        let stat = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let content = match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory | FileType::RegularFile => {
                return FileEntry::open_content(parent, name);
            }
            FileType::Symlink => FileContent::Link(
                OsString::from_vec(readlinkat(parent, name, [])?.into_bytes()).into(),
            ),
            other => FileContent::Special(other),
        };

        Ok(FileEntry { stat, content })
    }

    /// Opens a file or directory and stats the descriptor, because `name` may have been replaced
    /// since the first stat.
    fn open_content(parent: BorrowedFd<'_>, name: &Path) -> Result<FileEntry, Errno> {
        let flags =
            OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let file = File::from(open_without_magic_links(parent, name, flags)?);
        let stat = fstat(&file)?;

        let content = match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory => FileContent::Directory(file),
            FileType::RegularFile => FileContent::Regular(file),
            other => FileContent::Special(other),
        };
        Ok(FileEntry { stat, content })
    }

    /// Returns the open handle of a regular file or directory, or `None` for other file types.
    pub(crate) fn file(&self) -> Option<&File> {
        match &self.content {
            FileContent::Directory(file) | FileContent::Regular(file) => Some(file),
            FileContent::Link(_) | FileContent::Special(_) => None,
        }
    }

    /// Whether the file is on procfs or sysfs. Such files don't report their true size, which tar
    /// needs in advance.
    pub(crate) fn is_procfs_or_sysfs(&self) -> bool {
        self.file().is_some_and(is_procfs_or_sysfs)
    }
}

/// Rejects a path nested so deeply that the walk could overflow the stack.
pub(crate) fn check_depth(path: &Path) -> io::Result<()> {
    if path.components().count() > DEPTH_MAX {
        return Err(with_path(path)(io::Error::other(format!(
            "directory depth exceeds {DEPTH_MAX}"
        ))));
    }
    Ok(())
}

/// Visits everything under the directory `top`, located at `path`, in pre-order and sorted by name.
/// Doesn't descend into procfs or sysfs, whose files don't report their true size.
pub(crate) fn walk_tree(
    top: &FileEntry,
    path: &Path,
    visit: &mut dyn FnMut(&Path, &FileEntry) -> io::Result<()>,
) -> io::Result<()> {
    let FileContent::Directory(directory) = &top.content else { return Ok(()) };
    if top.is_procfs_or_sysfs() {
        return Ok(());
    }

    check_depth(path)?;
    for name in names(directory).map_err(with_path(path))? {
        let path = path.join(&name);
        let found = match FileEntry::open(directory.as_fd(), name.as_ref()) {
            // The file was removed after the directory was read.
            Err(Errno::NOENT) => continue,
            found => found.map_err(with_path(&path))?,
        };
        visit(&path, &found).map_err(with_path(&path))?;
        walk_tree(&found, &path, visit)?;
    }

    Ok(())
}

/// Lists the entries of a directory, sorted by name.
pub(crate) fn names(directory: &File) -> io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for entry in Dir::read_from(directory)? {
        names.push(OsString::from_vec(entry?.file_name().to_bytes().to_vec()));
    }
    names.retain(|name| name != "." && name != "..");
    names.sort();
    Ok(names)
}
