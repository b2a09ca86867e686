//! Extracts a tar archive without writing outside the requested destination.
//!
//! The archive may be malicious (see `kubectl cp`'s CVE-2019-1002101, CVE-2019-11249 and
//! CVE-2019-11251), so:
//!
//! - Every entry must be under the requested top-level name and must not contain `..`.
//! - Symlinks are created but never followed.
//! - Existing files are never opened. A new file is renamed over the old one once it is complete.
//! - Existing directories keep their owner and mode.
//! - Memory use doesn't depend on the size of the archive or of its headers.

use std::convert::identity;
use std::ffi::{OsStr, OsString};
use std::fs::{File, Permissions};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, RawMode, Uid, chownat, fchown, linkat, mkdirat, openat,
    renameat, statat, symlinkat, unlinkat,
};
use rustix::io::Errno;
use tar::{Entry, EntryType, Header};

use crate::entries::each_entry;
use crate::platform::{SEARCH_ONLY, open_without_magic_links};
use crate::walk::check_depth;
use crate::with_path;

/// Maximum length of a path in an archive: 256 levels of names with 255 bytes.
const PATH_BYTES_MAX: usize = 64 << 10;

/// Memory for the directories whose metadata is yet to be applied. Enough for several thousand.
const PENDING_BYTES_MAX: usize = 4 << 20;

/// Maximum number of skipped files (devices and named pipes) that are reported by name. About a
/// screenful.
const SKIPPED_NAMES_MAX: u64 = 20;

/// Number of bytes of a file that are written between two checks of the space. Each check takes a
/// few system calls, and a copy can overrun its limit by this much before it fails.
const CHECK_INTERVAL_BYTES: u64 = 256 << 10;

/// Where and how an archive is unpacked.
#[derive(Debug, Clone, Copy)]
pub struct Destination<'a> {
    /// As in cp(1): an existing directory to copy into, or else the path of the copy.
    pub path: &'a Path,
    /// The name of the copied file or directory at the top of the tar archive (see
    /// [`crate::top_name`]).
    pub name: &'a str,
    /// Whether to apply the owners recorded in the archive.
    pub owners: bool,
    /// Whether files keep their set-user-ID and set-group-ID bits.
    pub set_id: bool,
}

/// Unpacks an archive. Devices and named pipes are skipped, and warnings about them are returned.
///
/// # Errors
/// Fails if the archive is corrupt or escapes the destination, or if a file cannot be created.
/// Files already extracted are kept.
pub fn unpack(archive: impl Read, to: Destination<'_>) -> io::Result<Vec<String>> {
    unpack_checking_space(archive, to, &|_| Ok(()))
}

/// Unpacks an archive as [`unpack`] does, for as long as `check_space` succeeds. That function is
/// called with a directory before a file is created in it, and while the file is written.
///
/// # Errors
/// Fails as [`unpack`] does, or with the error of `check_space`.
pub fn unpack_checking_space(
    archive: impl Read,
    to: Destination<'_>,
    check_space: &dyn Fn(&File) -> io::Result<()>,
) -> io::Result<Vec<String>> {
    let mut tree = Unpacker::open(to, check_space).map_err(with_path(to.path))?;
    // This drains the stream, so an error that the sender reports after the last entry is seen.
    each_entry(archive, u64::MAX, identity, |entry, _headers| {
        let path = entry.path()?.into_owned();
        if path.as_os_str().len() > PATH_BYTES_MAX {
            return Err(io::Error::other(format!(
                "a path in the archive is longer than {PATH_BYTES_MAX} bytes"
            )));
        }
        tree.add(&path, entry).map_err(with_path(&path))
    })?;

    tree.finish()
}

/// State of a tar extraction in progress.
struct Unpacker<'a> {
    to: Destination<'a>,
    check_space: &'a dyn Fn(&File) -> io::Result<()>,
    /// The directory to extract into.
    root: File,
    /// The name that the extracted file or directory gets inside `root`. Empty if a directory's
    /// contents go directly into `root`.
    top: PathBuf,
    /// Whether the destination ends with a slash and does not exist, which requires the source to
    /// be a directory.
    wants_directory: bool,
    /// Temporary name under which each file is written before it is renamed into place.
    temporary: String,
    /// Directories that the extraction created. Their modes are applied as late as possible,
    /// because a mode may forbid writing.
    directories: Vec<(PathBuf, Header)>,
    /// The memory that `directories` takes.
    pending_bytes: usize,
    skipped_count: u64,
    warnings: Vec<String>,
}

impl<'a> Unpacker<'a> {
    /// Resolves the destination as cp(1) does, and opens the directory to extract into.
    fn open(
        to: Destination<'a>,
        check_space: &'a dyn Fn(&File) -> io::Result<()>,
    ) -> io::Result<Unpacker<'a>> {
        // An earlier copy from the container may have planted this symlink.
        if to.path.is_symlink() {
            return Err(io::Error::other(
                "destination is a symbolic link; specify its target instead",
            ));
        }

        let flags = SEARCH_ONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        // The parent of a bare file name is the empty path, which `.` makes valid.
        let open = |dir: &Path| {
            open_without_magic_links(rustix::fs::CWD, &Path::new(".").join(dir), flags)
        };
        // An archive without a top-level name has only a directory's contents, so no entry would
        // create the destination.
        if to.name.is_empty() && !to.path.is_dir() {
            let (parent, name) = to.path.parent().zip(to.path.file_name()).ok_or(Errno::NOENT)?;
            let parent = File::from(open(parent)?);
            check_space(&parent)?;
            mkdirat(&parent, name, Mode::from_raw_mode(0o777))?;
        }

        // Choose the directory to extract into, `root`, and the name of the copy in it, `top`. An
        // existing directory receives the copy under its original name. Any other path is the name
        // of the copy.
        let (root, top) = match (to.path.parent(), to.path.file_name()) {
            (Some(parent), Some(name)) if !to.path.is_dir() => (parent, name),
            _ => (to.path, OsStr::new(to.name)),
        };
        let ends_with_slash = to.path.as_os_str().as_encoded_bytes().ends_with(b"/");
        // A destination `name/` that isn't a directory yet can only become the copy of a directory.
        let wants_directory = root != to.path && ends_with_slash;

        Ok(Unpacker {
            to,
            check_space,
            root: open(root)?.into(),
            top: top.into(),
            wants_directory,
            temporary: format!(".dray-cp-{:016x}", RandomState::new().hash_one(())),
            directories: Vec::new(),
            pending_bytes: 0,
            skipped_count: 0,
            warnings: Vec::new(),
        })
    }

    fn add(&mut self, named: &Path, entry: &mut Entry<'_, impl Read>) -> io::Result<()> {
        let path = self.destination_path(named)?;
        match entry.header().entry_type() {
            EntryType::Directory => self.add_directory(path, entry.header())?,
            EntryType::Regular | EntryType::GNUSparse | EntryType::Symlink | EntryType::Link => {
                self.replace(&path, entry)?;
            }
            EntryType::XGlobalHeader => {}
            _special => self.skip(named),
        }
        Ok(())
    }

    fn skip(&mut self, named: &Path) {
        self.skipped_count += 1;
        if self.skipped_count <= SKIPPED_NAMES_MAX {
            let path = named.display();
            self.warnings.push(format!("skipped {path}: devices and named pipes are not copied"));
        }
    }

    /// Validates an archive path and maps it to a path relative to `root`.
    fn destination_path(&self, named: &Path) -> io::Result<PathBuf> {
        let plain: PathBuf = named.components().filter(|part| *part != Component::CurDir).collect();
        let is_plain = plain.components().all(|part| matches!(part, Component::Normal(_)));
        let rest = if is_plain { plain.strip_prefix(self.to.name).ok() } else { None };
        let rest =
            rest.ok_or_else(|| io::Error::other("archive entry is outside the path being copied"))?;
        Ok(self.top.iter().chain(rest).collect())
    }

    /// Opens the parent directory of `path`, creating missing directories, and returns it with the
    /// file name.
    fn open_parent(&self, path: &Path) -> io::Result<(File, OsString)> {
        let mut names = path.iter();
        let last = names.next_back().ok_or(Errno::ISDIR)?;
        check_depth(names.as_path())?;

        let mut directory = self.root.try_clone()?;
        for name in names {
            directory = self.ensure_directory(&directory, name, 0o755)?.0;
        }
        Ok((directory, last.to_owned()))
    }

    /// Opens a directory, creating it if missing. Also returns whether it was created.
    fn ensure_directory(
        &self,
        parent: &File,
        name: &OsStr,
        mode: RawMode,
    ) -> io::Result<(File, bool)> {
        if statat(parent, name, AtFlags::SYMLINK_NOFOLLOW).is_err() {
            (self.check_space)(parent)?;
        }

        match mkdirat(parent, name, Mode::from_raw_mode(mode)) {
            made @ (Ok(()) | Err(Errno::EXIST)) => {
                Ok((open_directory(parent, name)?, made.is_ok()))
            }
            Err(errno) => Err(errno.into()),
        }
    }

    fn add_directory(&mut self, path: PathBuf, header: &Header) -> io::Result<()> {
        if path.as_os_str().is_empty() {
            return Ok(());
        }

        let (parent, name) = self.open_parent(&path)?;
        let (_, is_new) = self.ensure_directory(&parent, &name, 0o700)?;
        if !is_new {
            return Ok(());
        }

        // Archives list a directory's contents together, so only the ancestors of `path` are still
        // being filled.
        if self.pending_bytes > PENDING_BYTES_MAX {
            self.finish_directories(|pending| {
                path.parent().is_some_and(|above| above.starts_with(pending))
            })?;
        }
        self.defer_metadata(path, header.clone());

        Ok(())
    }

    fn defer_metadata(&mut self, path: PathBuf, header: Header) {
        self.pending_bytes += path.capacity() + size_of::<(PathBuf, Header)>();
        self.directories.push((path, header));
    }

    /// Creates a file or link under the temporary name, then renames it to `path`.
    fn replace(&self, path: &Path, entry: &mut Entry<'_, impl Read>) -> io::Result<()> {
        // As in cp(1), a single file can't be copied to a missing `name/`.
        if self.wants_directory && path == self.top {
            return Err(io::Error::other(format!(
                "directory {} not found",
                self.to.path.display()
            )));
        }

        let (parent, name) = self.open_parent(path)?;
        let old = statat(&parent, &name, AtFlags::SYMLINK_NOFOLLOW)
            .map(|old| FileType::from_raw_mode(old.st_mode));
        if old.is_ok_and(|old| !matches!(old, FileType::RegularFile | FileType::Symlink)) {
            return Err(io::Error::other(
                "cannot overwrite a directory or special file with a file",
            ));
        }

        let result = self
            .create_temporary(&parent, entry)
            .and_then(|()| Ok(renameat(&parent, &self.temporary, &parent, &name)?));

        // Remove whatever a failure has left under the temporary name. After a successful rename,
        // the name is normally gone, so an error is ignored.
        let _ = unlinkat(&parent, &self.temporary, AtFlags::empty());
        result
    }

    /// Creates an archive entry's symlink, hard link or regular file in `parent`, under the
    /// temporary name.
    fn create_temporary(&self, parent: &File, entry: &mut Entry<'_, impl Read>) -> io::Result<()> {
        (self.check_space)(parent)?;

        let target = entry.link_name()?.unwrap_or_default().into_owned();
        match entry.header().entry_type() {
            EntryType::Symlink => {
                symlinkat(&target, parent, &self.temporary)?;
                let (user, group) = self.owner(entry.header())?;
                Ok(chownat(parent, &self.temporary, user, group, AtFlags::SYMLINK_NOFOLLOW)?)
            }
            EntryType::Link => {
                let (directory, name) = self.open_parent(&self.destination_path(&target)?)?;
                Ok(linkat(directory, name, parent, &self.temporary, AtFlags::empty())?)
            }
            _regular => {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                let mut file =
                    File::from(openat(parent, &self.temporary, flags, Mode::RUSR | Mode::WUSR)?);
                let mut left_bytes = entry.size();
                while left_bytes > 0 {
                    let part_bytes = left_bytes.min(CHECK_INTERVAL_BYTES);
                    if io::copy(&mut entry.by_ref().take(part_bytes), &mut file)? != part_bytes {
                        return Err(io::Error::other("unexpected end of archive"));
                    }
                    (self.check_space)(parent)?;
                    left_bytes -= part_bytes;
                }

                self.set_metadata(&file, entry.header())
            }
        }
    }

    fn owner(&self, header: &Header) -> io::Result<(Option<Uid>, Option<Gid>)> {
        if !self.to.owners {
            return Ok((None, None));
        }
        let id = |id: u64| u32::try_from(id).ok().filter(|id| *id != u32::MAX).ok_or(Errno::INVAL);
        Ok((Some(Uid::from_raw(id(header.uid()?)?)), Some(Gid::from_raw(id(header.gid()?)?))))
    }

    /// Applies owner, mode and mtime. The owner goes first, because chown clears set-user-ID bits.
    fn set_metadata(&self, file: &File, header: &Header) -> io::Result<()> {
        let (user, group) = self.owner(header)?;
        fchown(file, user, group)
            .map_err(|errno| io::Error::other(format!("failed to set owner: {errno}")))?;
        let allowed = if self.to.set_id { 0o7777 } else { 0o1777 };
        file.set_permissions(Permissions::from_mode(header.mode()? & allowed))?;
        let modified = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(header.mtime()?));
        if let Some(modified) = modified {
            file.set_modified(modified)?;
        }
        Ok(())
    }

    /// Applies the metadata of the created directories, children first, except of those that are
    /// still being filled.
    fn finish_directories(&mut self, is_being_filled: impl Fn(&Path) -> bool) -> io::Result<()> {
        let (unfinished, finished): (Vec<_>, Vec<_>) =
            self.directories.drain(..).partition(|(path, _)| is_being_filled(path.as_path()));
        self.pending_bytes = 0;
        for (path, header) in unfinished {
            self.defer_metadata(path, header);
        }

        for (path, header) in finished.iter().rev() {
            let directory =
                self.open_parent(path).and_then(|(parent, name)| open_directory(&parent, &name));
            directory
                .and_then(|directory| self.set_metadata(&directory, header))
                .map_err(with_path(path))?;
        }

        Ok(())
    }

    fn finish(mut self) -> io::Result<Vec<String>> {
        self.finish_directories(|_| false)?;
        if self.skipped_count > SKIPPED_NAMES_MAX {
            let count = self.skipped_count;
            self.warnings.push(format!("skipped {count} devices and named pipes in total"));
        }
        Ok(self.warnings)
    }
}

fn open_directory(parent: &File, name: &OsStr) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match openat(parent, name, flags, Mode::empty()) {
        Err(Errno::NOTDIR | Errno::LOOP) => Err(io::Error::other(format!(
            "cannot overwrite file or symbolic link {} with a directory",
            name.display()
        ))),
        opened => Ok(opened?.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_directories_take_bounded_memory_and_get_their_modes() {
        let dir = tempfile::tempdir().unwrap();
        let to = Destination { path: dir.path(), name: "", owners: false, set_id: false };
        let mut tree = Unpacker::open(to, &|_| Ok(())).unwrap();
        let mut header = Header::new_gnu();
        header.set_mode(0o750);
        header.set_mtime(7);

        let count = PENDING_BYTES_MAX / size_of::<Header>() + 10;
        tree.add_directory("top".into(), &header).unwrap();
        for number in 0..count {
            tree.add_directory(format!("top/{number}").into(), &header).unwrap();
        }
        assert!(tree.directories.len() < count / 2);
        tree.finish().unwrap();

        for name in ["top", "top/0", format!("top/{}", count - 1).as_str()] {
            let metadata = dir.path().join(name).metadata().unwrap();
            assert_eq!(metadata.permissions().mode() & 0o777, 0o750, "{name}");
            let modified = SystemTime::UNIX_EPOCH + Duration::from_secs(7);
            assert_eq!(metadata.modified().unwrap(), modified, "{name}");
        }
    }
}
