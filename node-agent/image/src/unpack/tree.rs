//! Confined writes to an image layer's directory tree: no path can escape its root.
//!
//! Every path is resolved by `openat2` with `RESOLVE_IN_ROOT`, so the layer's symlinks, including
//! absolute ones, only resolve within the layer. The last path component is never followed.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use rustix::fs::{
    AtFlags, Dev, FileType, Gid, Mode, OFlags, RawMode, ResolveFlags, Timespec, Timestamps, Uid,
    XattrFlags, chmodat, chownat, linkat, lremovexattr, lsetxattr, makedev, mkdirat, mknodat,
    openat, openat2, statat, symlinkat, unlinkat, utimensat,
};
use rustix::io::Errno;

use super::entry::EntryMetadata;
use crate::files::OPAQUE;

/// The xattr that marks a directory as implied: created as a parent, with no tar entry of its own
/// in the image layer.
pub(super) const IMPLIED: &str = "trusted.dray.implied";
/// The xattr on an image layer's root that indicates that the layer may contain implied directories
/// (parents with no tar entry of their own).
pub(super) const HAS_IMPLIED: &str = "trusted.dray.implies";
/// The xattr with the target of a hard link whose target isn't in the link's layer.
pub(super) const LOWER_LINK: &str = "trusted.dray.link";
/// The xattr on an image layer's root that indicates that the layer may have such links.
pub(super) const HAS_LOWER_LINKS: &str = "trusted.dray.links";
const IMPLIED_MODE: u32 = 0o755;
/// Maximum attempts at `openat2`, which fails with `EAGAIN` when a concurrent rename anywhere may
/// have affected its `..` checks. The window is microseconds, so this many is generous.
const MAX_RESOLVE_TRIES: usize = 64;

/// The root directory of a container image layer that is being unpacked.
pub(super) struct LayerTree {
    root: Rc<OwnedFd>,
    /// The most recently resolved parent directory. Tar entries are grouped by directory, so this
    /// avoids most lookups.
    last_parent: Option<(PathBuf, Rc<OwnedFd>)>,
    /// The mtimes of unpacked directories. Applied last, because creating files in a directory
    /// changes its mtime.
    directory_times: BTreeMap<PathBuf, Timespec>,
}

/// A file's location in an image layer that is being unpacked: an open parent directory and a file
/// name in it.
pub(super) struct TreeLocation {
    parent: Rc<OwnedFd>,
    name: OsString,
}

/// The kind of file that already exists at the path where a tar entry is to be unpacked.
enum ExistingFile {
    Absent,
    Directory,
    Whiteout,
    Other,
}

impl LayerTree {
    /// Opens the empty directory `root` to unpack an image layer into it.
    pub(super) fn new(root: &Path) -> io::Result<Self> {
        let fd = rustix::fs::open(
            root,
            OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
        )?;
        chmodat(&fd, ".", Mode::from_raw_mode(IMPLIED_MODE), AtFlags::empty())?;
        Ok(Self { root: Rc::new(fd), last_parent: None, directory_times: BTreeMap::new() })
    }

    /// Resolves `path` in the image layer to its parent directory and file name. Creates any
    /// missing parents, and marks them as implied (having no tar entry of their own).
    pub(super) fn locate(&mut self, path: &Path) -> io::Result<TreeLocation> {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Ok(TreeLocation { parent: Rc::clone(&self.root), name: ".".into() });
        };

        if let Some((last, fd)) = &self.last_parent
            && last == parent
        {
            return Ok(TreeLocation { parent: Rc::clone(fd), name: name.to_owned() });
        }

        let fd = Rc::new(self.ensure_directories(parent)?);
        self.last_parent = Some((parent.to_owned(), Rc::clone(&fd)));
        Ok(TreeLocation { parent: fd, name: name.to_owned() })
    }

    /// Resolves `path` in the image layer to its parent directory and file name. Its parent
    /// directories must already exist.
    pub(super) fn locate_existing(&self, path: &Path) -> io::Result<TreeLocation> {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(io::ErrorKind::IsADirectory.into());
        };
        Ok(TreeLocation { parent: Rc::new(self.resolve(parent)?), name: name.to_owned() })
    }

    fn resolve(&self, path: &Path) -> io::Result<OwnedFd> {
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        for _ in 0..MAX_RESOLVE_TRIES {
            match openat2(&*self.root, path, flags, Mode::empty(), resolve) {
                Err(Errno::AGAIN) => {}
                result => return check_path_length(result?),
            }
        }
        Err(Errno::AGAIN.into())
    }

    /// Opens the directory `path`, first creating any missing components like `mkdir -p`. Marks
    /// those as implied (having no tar entry of their own), so that they can later get their owner
    /// and mode from a lower layer. Also marks the layer's root as having such directories.
    fn ensure_directories(&mut self, path: &Path) -> io::Result<OwnedFd> {
        match self.resolve(path) {
            // The path is created below. `NotADirectory` counts as missing too, because a whiteout
            // may be in the way, which the new directory then replaces.
            Err(cause) if is_missing(&cause) => {}
            result => return result,
        }

        let mut prefix = PathBuf::new();
        for component in path.components() {
            let parent = Rc::new(self.resolve(&prefix)?);
            prefix.push(component);
            if self.resolve(&prefix).is_err() {
                let location = TreeLocation { parent, name: component.as_os_str().to_owned() };
                location.create_directory_over_whiteout()?;
                location.mark(IMPLIED)?;
                let layer_root = self.locate(Path::new(""))?;
                layer_root.mark(HAS_IMPLIED)?;
            }
        }

        self.resolve(path)
    }

    /// Creates a directory or reuses an existing one. The caller must then set its mode and owner.
    pub(super) fn create_directory(&mut self, location: &TreeLocation) -> io::Result<()> {
        match location.existing_file()? {
            ExistingFile::Absent | ExistingFile::Whiteout => {
                location.create_directory_over_whiteout()
            }
            ExistingFile::Directory => match lremovexattr(location.path(), IMPLIED) {
                Err(Errno::NODATA) => Ok(()),
                removed => Ok(removed?),
            },
            ExistingFile::Other => {
                self.clear(location)?;
                location.create_directory_over_whiteout()
            }
        }
    }

    /// Creates a file and opens it for writing.
    pub(super) fn create_file(&mut self, location: &TreeLocation) -> io::Result<File> {
        let flags =
            OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let create = || openat(&*location.parent, &location.name, flags, Mode::RUSR | Mode::WUSR);
        self.replacing(location, create).map(File::from)
    }

    /// Creates a symlink without inspecting its target.
    pub(super) fn create_symlink(
        &mut self,
        location: &TreeLocation,
        target: &OsStr,
    ) -> io::Result<()> {
        self.replacing(location, || symlinkat(target, &*location.parent, &location.name))
    }

    /// Creates a hard link to the existing file `target`.
    pub(super) fn create_hard_link(
        &mut self,
        location: &TreeLocation,
        target: &TreeLocation,
    ) -> io::Result<()> {
        self.replacing(location, || {
            linkat(
                &*target.parent,
                &target.name,
                &*location.parent,
                &location.name,
                AtFlags::empty(),
            )
        })
    }

    /// Whether only a lower layer can have `path`: this layer has nothing there, and nothing but
    /// directories on the way.
    pub(super) fn leaves_to_lower_layers(&self, path: &Path) -> bool {
        let existing = |path| match self.locate_existing(path) {
            Ok(location) => location.existing_file().ok(),
            Err(cause) => is_missing(&cause).then_some(ExistingFile::Absent),
        };
        let mut parents = path.ancestors().skip(1).filter(|dir| !dir.as_os_str().is_empty());

        matches!(existing(path), Some(ExistingFile::Absent))
            && parents.all(|dir| {
                matches!(existing(dir), Some(ExistingFile::Absent | ExistingFile::Directory))
            })
    }

    /// Creates the placeholder for a hard link to `target` in a lower layer.
    pub(super) fn create_lower_link(
        &mut self,
        location: &TreeLocation,
        target: &Path,
    ) -> io::Result<()> {
        self.create_file(location)?;
        let target = target.as_os_str().as_encoded_bytes();
        lsetxattr(location.path(), LOWER_LINK, target, XattrFlags::empty())?;
        self.locate(Path::new(""))?.mark(HAS_LOWER_LINKS)
    }

    /// Creates a device or a FIFO.
    pub(super) fn create_special(
        &mut self,
        location: &TreeLocation,
        kind: FileType,
        device: Dev,
    ) -> io::Result<()> {
        self.replacing(location, || {
            mknodat(&*location.parent, &location.name, kind, Mode::empty(), device)
        })
    }

    /// Creates an overlayfs whiteout, which hides the lower layers' file at this location.
    pub(super) fn create_whiteout(&mut self, location: &TreeLocation) -> io::Result<()> {
        match location.existing_file()? {
            ExistingFile::Absent => {
                let kind = FileType::CharacterDevice;
                Ok(mknodat(&*location.parent, &location.name, kind, Mode::empty(), makedev(0, 0))?)
            }
            // This layer has its own directory with that name. Keep it, and hide the lower layers'
            // contents.
            ExistingFile::Directory => location.make_opaque(),
            ExistingFile::Whiteout | ExistingFile::Other => Ok(()),
        }
    }

    /// Marks the parent directory of the given location as opaque for overlayfs, hiding its
    /// contents in lower layers.
    pub(super) fn make_parent_opaque(&self, location: &TreeLocation) -> io::Result<()> {
        TreeLocation { parent: Rc::clone(&location.parent), name: ".".into() }.make_opaque()
    }

    /// Records a directory's mtime, which [`finish`](Self::finish) applies.
    pub(super) fn defer_directory_time(&mut self, path: &Path, modified: Timespec) {
        self.directory_times.insert(path.to_owned(), modified);
    }

    /// Applies the deferred directory mtimes.
    pub(super) fn finish(mut self) -> io::Result<()> {
        for (path, modified) in std::mem::take(&mut self.directory_times) {
            let location = if path.as_os_str().is_empty() {
                self.locate(&path)
            } else {
                self.locate_existing(&path)
            };

            // A later entry may have replaced the directory or one of its ancestors.
            match location.and_then(|location| location.set_time(modified)) {
                Err(cause) if is_missing(&cause) => {}
                set => set?,
            }
        }

        Ok(())
    }

    /// Runs `create`, replacing any existing file. A tar archive may list a path twice, and the
    /// last entry wins.
    fn replacing<T>(
        &mut self,
        location: &TreeLocation,
        create: impl Fn() -> Result<T, Errno>,
    ) -> io::Result<T> {
        match create() {
            Err(Errno::EXIST) => {
                self.clear(location)?;
                Ok(create()?)
            }
            result => Ok(result?),
        }
    }

    fn clear(&mut self, location: &TreeLocation) -> io::Result<()> {
        // The cached parent may be inside the directory being removed.
        self.last_parent = None;
        match location.existing_file()? {
            ExistingFile::Absent => Ok(()),
            ExistingFile::Directory => fs::remove_dir_all(location.path()),
            ExistingFile::Whiteout | ExistingFile::Other => {
                Ok(unlinkat(&*location.parent, &location.name, AtFlags::empty())?)
            }
        }
    }
}

/// Whether a path lookup failed because a component doesn't exist or is not a directory.
fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Rejects a directory whose real path exceeds `PATH_MAX`. Such a directory is only reachable
/// through symlinks, and removing its tree would exhaust the stack and file descriptors.
fn check_path_length(directory: OwnedFd) -> io::Result<OwnedFd> {
    fs::read_link(Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()))?;
    Ok(directory)
}

impl TreeLocation {
    /// Returns a `/proc/self/fd` path to this file, for system calls that take no directory
    /// descriptor.
    fn path(&self) -> PathBuf {
        Path::new("/proc/self/fd").join(self.parent.as_raw_fd().to_string()).join(&self.name)
    }

    fn existing_file(&self) -> io::Result<ExistingFile> {
        let stat = match statat(&*self.parent, &self.name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) => stat,
            Err(Errno::NOENT) => return Ok(ExistingFile::Absent),
            Err(cause) => return Err(cause.into()),
        };

        Ok(match FileType::from_raw_mode(stat.st_mode) {
            FileType::Directory => ExistingFile::Directory,
            FileType::CharacterDevice if stat.st_rdev == makedev(0, 0) => ExistingFile::Whiteout,
            _ => ExistingFile::Other,
        })
    }

    /// Creates the directory. If it replaces an overlayfs whiteout, it is marked opaque so that the
    /// lower layers stay hidden.
    fn create_directory_over_whiteout(&self) -> io::Result<()> {
        let whiteout = matches!(self.existing_file()?, ExistingFile::Whiteout);
        if whiteout {
            unlinkat(&*self.parent, &self.name, AtFlags::empty())?;
        }

        mkdirat(&*self.parent, &self.name, Mode::from_raw_mode(IMPLIED_MODE))?;
        // mkdir(2) applies the umask, so set the mode explicitly.
        chmodat(&*self.parent, &self.name, Mode::from_raw_mode(IMPLIED_MODE), AtFlags::empty())?;
        if whiteout { self.make_opaque() } else { Ok(()) }
    }

    fn make_opaque(&self) -> io::Result<()> {
        self.mark(OPAQUE)
    }

    fn mark(&self, attribute: &str) -> io::Result<()> {
        Ok(lsetxattr(self.path(), attribute, b"y", XattrFlags::empty())?)
    }

    /// Sets owner, mode and xattrs in that order, because chown(2) clears setuid bits and file
    /// capabilities.
    pub(super) fn set_metadata(
        &self,
        metadata: &EntryMetadata,
        is_symlink: bool,
    ) -> io::Result<()> {
        let uid = Uid::from_raw(metadata.uid);
        let gid = Gid::from_raw(metadata.gid);
        chownat(&*self.parent, &self.name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;

        // A symlink has no mode of its own, and `chmodat` would follow it.
        if !is_symlink {
            let mode = Mode::from_raw_mode(RawMode::from(metadata.mode));
            chmodat(&*self.parent, &self.name, mode, AtFlags::empty())?;
        }

        for (name, value) in &metadata.xattrs {
            match lsetxattr(self.path(), name, value, XattrFlags::empty()) {
                // Linux doesn't allow `user.` xattrs on symlinks and devices, but archives from
                // other systems contain them.
                Err(Errno::PERM) if name.as_encoded_bytes().starts_with(b"user.") => {}
                set => set?,
            }
        }

        Ok(())
    }

    /// Sets both the modification time and the access time to `modified`.
    pub(super) fn set_time(&self, modified: Timespec) -> io::Result<()> {
        let times = Timestamps { last_access: modified, last_modification: modified };
        Ok(utimensat(&*self.parent, &self.name, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}
