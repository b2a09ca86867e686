//! Packs files into a tar archive.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Dev, FileType, Stat, major, minor};
use tar::{Builder, EntryType, Header};

use crate::walk::{FileContent, FileEntry, walk_tree};
use crate::with_path;

/// Returns the name under which the path `source` is stored at the top of its tar archive. Empty if
/// only a directory's contents are copied, as in `/etc/.`.
#[must_use]
pub fn top_name(source: &str) -> &str {
    match source.trim_end_matches('/').rsplit('/').next() {
        None | Some("." | "..") => "",
        Some(name) => name,
    }
}

/// Packs a file or directory into a tar archive, under its [`top_name`]. If `source` is a symlink
/// and `follow_link` is set, packs the link's target instead.
///
/// # Errors
/// Refuses a `source` that is a device, pipe or socket, or is in `/proc` or `/sys`. If reading a
/// file or writing to `archive` fails, the archive is incomplete.
pub fn pack(source: &str, follow_link: bool, archive: impl Write) -> io::Result<()> {
    let name = Path::new(top_name(source));
    let source = Path::new(source);
    let path = if follow_link {
        source.canonicalize().map_err(with_path(source))?
    } else {
        source.to_owned()
    };
    let root = FileEntry::open(CWD, &path).map_err(with_path(source))?;

    if root.is_procfs_or_sysfs() || matches!(root.content, FileContent::Special(_)) {
        let refusal = "cannot copy devices, pipes, sockets or files in /proc and /sys; use `cat` \
                       to read them";
        return Err(with_path(source)(io::Error::other(refusal)));
    }

    let mut packer = Packer::new(archive);
    // An empty name asks for only a directory's contents, as in `/etc/.`.
    if !name.as_os_str().is_empty() {
        packer.add(name, &root).map_err(with_path(source))?;
    }

    walk_tree(&root, name, &mut |path, found| packer.add(path, found))?;
    packer.finish()
}

/// A tar writer that preserves hard links.
pub(crate) struct Packer<W: Write> {
    pub(crate) archive: Builder<W>,
    /// The first archived path of each hard-linked file, keyed by device and inode.
    linked: BTreeMap<(Dev, u64), PathBuf>,
}

impl<W: Write> Packer<W> {
    pub(crate) fn new(archive: W) -> Self {
        Packer { archive: Builder::new(archive), linked: BTreeMap::new() }
    }

    /// Adds one file to the tar archive. Sockets are skipped because tar cannot represent them.
    pub(crate) fn add(
        &mut self,
        path: &Path,
        FileEntry { stat, content }: &FileEntry,
    ) -> io::Result<()> {
        match content {
            FileContent::Regular(file) => self.add_regular(path, stat, file),
            FileContent::Link(target) => {
                self.archive.append_link(&mut header(stat, EntryType::Symlink), path, target)
            }
            FileContent::Directory(_) => self.add_empty(path, stat, EntryType::Directory),
            FileContent::Special(FileType::Fifo) => self.add_empty(path, stat, EntryType::Fifo),
            FileContent::Special(FileType::CharacterDevice) => {
                self.add_empty(path, stat, EntryType::Char)
            }
            FileContent::Special(FileType::BlockDevice) => {
                self.add_empty(path, stat, EntryType::Block)
            }
            FileContent::Special(_socket) => Ok(()),
        }
    }

    /// Adds a tar entry without content, such as a directory or device.
    pub(crate) fn add_empty(
        &mut self,
        path: &Path,
        stat: &Stat,
        kind: EntryType,
    ) -> io::Result<()> {
        let mut header = header(stat, kind);
        header.set_device_major(major(stat.st_rdev))?;
        header.set_device_minor(minor(stat.st_rdev))?;
        self.archive.append_data(&mut header, path, io::empty())
    }

    /// Adds a regular file, or a hard link if the same file is already in the archive.
    fn add_regular(&mut self, path: &Path, stat: &Stat, file: &File) -> io::Result<()> {
        if stat.st_nlink > 1 {
            let first_path =
                self.linked.entry((stat.st_dev, stat.st_ino)).or_insert_with(|| path.to_owned());
            if first_path != path {
                return self.archive.append_link(
                    &mut header(stat, EntryType::Link),
                    path,
                    first_path,
                );
            }
        }

        let mut header = header(stat, EntryType::Regular);
        header.set_size(stat.st_size.unsigned_abs());

        // Write exactly the size in the header. Any other length would corrupt the following
        // entries.
        let mut content = file.take(stat.st_size.unsigned_abs());
        self.archive.append_data(&mut header, path, &mut content)?;
        let missing_bytes = content.limit();
        if missing_bytes > 0 {
            return Err(io::Error::other("file was truncated while being read; try again"));
        }
        Ok(())
    }

    pub(crate) fn finish(self) -> io::Result<()> {
        self.archive.into_inner()?.flush()
    }
}

/// Builds a tar header with numeric owners only. Resolving user names would load libraries from the
/// container (CVE-2019-14271).
fn header(stat: &Stat, kind: EntryType) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    #[allow(clippy::useless_conversion, reason = "a mode has 16 bits on macOS")]
    header.set_mode(u32::from(stat.st_mode) & 0o7777);
    header.set_uid(stat.st_uid.into());
    header.set_gid(stat.st_gid.into());
    header.set_mtime(stat.st_mtime.try_into().unwrap_or(0));
    header.set_size(0);
    header
}
