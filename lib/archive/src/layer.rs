//! Exports the changes to a container's root filesystem, as a list of paths (`diff`) or as an image
//! layer (`commit`).
//!
//! Both are read from the overlayfs upper directory. That directory excludes everything mounted in
//! the container, so volumes, tmpfs contents and secrets are never exported.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{fgetxattr, flistxattr};
use tar::EntryType;

use crate::overlay::{Difference, differences, is_whiteout};
use crate::pack::Packer;
use crate::walk::{FileContent, FileEntry};

/// File name prefix that marks a path as deleted in a layer archive (OCI image specification,
/// "Whiteouts").
const WHITEOUT_PREFIX: &str = ".wh.";
/// In an OCI layer archive, a file of this name marks its directory as opaque: it hides the
/// directory's contents in lower layers.
const OPAQUE_FILE: &str = ".wh..wh..opq";
/// Kernel limit on the size of an xattr value, and of a file's list of xattr names (xattr(7)).
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// The writable layer of a container.
#[derive(Debug)]
pub struct WritableLayer {
    /// The overlay's upper directory.
    pub upper: OwnedFd,
    /// The unpacked layers of the container image, lowest first.
    pub layers: Vec<PathBuf>,
    /// Absolute paths that Dray created for the container, such as mount points and `/etc/hosts`.
    /// They are excluded from exports.
    pub injected_paths: Vec<PathBuf>,
}

/// How a path in a container's filesystem differs from its container image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// The container created a path that does not exist in its container image.
    Added,
    /// The container modified the file, or something in the directory.
    Changed,
    /// The container deleted a path that exists in its container image.
    Deleted,
}

impl WritableLayer {
    /// Lists the container's filesystem changes relative to its container image, keyed by absolute
    /// path.
    ///
    /// # Errors
    /// Fails if an entry of the writable layer or of the container image can't be read.
    pub fn changes(&self) -> io::Result<BTreeMap<PathBuf, ChangeKind>> {
        let mut changes = BTreeMap::new();
        self.visit(|Difference { path, entry, image, replaces }| {
            let path = Path::new("/").join(path);
            if replaces && let Some(image) = image {
                // Entries that are still visible in the container are visited next, which
                // overwrites this status.
                changes.extend(
                    image.names()?.iter().map(|name| (path.join(name), ChangeKind::Deleted)),
                );
            }

            let change = if image.is_some() { ChangeKind::Changed } else { ChangeKind::Added };
            changes.insert(path, if is_whiteout(entry) { ChangeKind::Deleted } else { change });
            Ok(())
        })?;
        self.drop_injected_parents(&mut changes);

        Ok(changes)
    }

    /// Calls `check` for each regular file that [`Self::pack`] would write, with the combined size
    /// of the files so far. The holes of a sparse file count, because a layer has them as zeros.
    ///
    /// # Errors
    /// Fails on I/O errors, or with the first error of `check`, prefixed with the file's path.
    pub fn check_size(&self, check: impl Fn(u64) -> io::Result<()>) -> io::Result<()> {
        let mut linked = BTreeSet::new();
        let mut total_bytes = 0_u64;
        self.visit(|difference| {
            let FileEntry { stat, content } = difference.entry;
            let is_repeated = stat.st_nlink > 1 && !linked.insert((stat.st_dev, stat.st_ino));
            if is_repeated || !matches!(content, FileContent::Regular(_)) {
                return Ok(());
            }

            total_bytes = total_bytes.saturating_add(stat.st_size.unsigned_abs());
            check(total_bytes)
        })
    }

    /// Writes the container's writable layer as a tar archive in the OCI layer format.
    ///
    /// # Errors
    /// Fails on I/O errors, or if a file name starts with the reserved prefix `.wh.`.
    pub fn pack(&self, archive: impl Write) -> io::Result<()> {
        let mut packer = Packer::new(archive);
        self.visit(|difference| add_to_layer(&mut packer, difference))?;
        packer.finish()
    }

    fn visit(&self, mut visit: impl FnMut(Difference<'_>) -> io::Result<()>) -> io::Result<()> {
        let top = FileEntry::open(self.upper.as_fd(), Path::new("."))?;
        differences(&top, &self.layers, &mut |difference| {
            let absolute = Path::new("/").join(difference.path);
            let is_provided =
                self.injected_paths.iter().any(|provided| absolute.starts_with(provided));
            if is_provided { Ok(()) } else { visit(difference) }
        })
    }

    /// Removes directories from `changes` that changed only because Dray created a path below them,
    /// such as a mount point or `/etc/hosts`.
    fn drop_injected_parents(&self, changes: &mut BTreeMap<PathBuf, ChangeKind>) {
        for parent in self.injected_paths.iter().flat_map(|provided| provided.ancestors()) {
            let next = changes.range(parent.to_owned()..).nth(1);
            let has_changes = next.is_some_and(|(next, _)| next.starts_with(parent));
            if !has_changes && changes.get(parent) != Some(&ChangeKind::Deleted) {
                changes.remove(parent);
            }
        }
    }
}

/// Adds one difference to an image layer. The OCI layer format marks a deleted file with an empty
/// file `.wh.NAME`, and a directory that hides the image's with an opaque marker inside it.
fn add_to_layer(packer: &mut Packer<impl Write>, difference: Difference<'_>) -> io::Result<()> {
    let Difference { path, entry, image, replaces } = difference;
    let name = path.file_name().unwrap_or_default();
    if name.as_encoded_bytes().starts_with(WHITEOUT_PREFIX.as_bytes()) {
        return Err(io::Error::other(
            "file names starting with .wh. are reserved in image layers; rename the file",
        ));
    }

    if is_whiteout(entry) {
        let marker: OsString = [OsStr::new(WHITEOUT_PREFIX), name].into_iter().collect();
        return packer.add_empty(&path.with_file_name(marker), &entry.stat, EntryType::Regular);
    }

    // Extended attributes go into pax records, which must precede the entry that they describe.
    let records = entry.file().map(attribute_records).transpose()?.unwrap_or_default();
    packer.archive.append_pax_extensions(
        records.iter().map(|(key, value)| (key.as_str(), value.as_slice())),
    )?;
    packer.add(path, entry)?;

    let hides_image_directory = replaces && image.is_some();
    if hides_image_directory {
        packer.add_empty(&path.join(OPAQUE_FILE), &entry.stat, EntryType::Regular)?;
    }

    Ok(())
}

/// Returns a file's xattrs as PAX records, excluding those of overlayfs and of the node's security
/// modules.
fn attribute_records(file: &File) -> io::Result<Vec<(String, Vec<u8>)>> {
    let mut buffer = vec![0; ATTRIBUTE_BYTES_MAX];
    let length = flistxattr(file, &mut buffer[..])?;
    let names = String::from_utf8_lossy(&buffer[..length]).into_owned();
    let kept = ["user.", "security.capability", "system.posix_acl_"];
    let mut records = Vec::new();

    for name in names.split('\0').filter(|name| kept.iter().any(|prefix| name.starts_with(prefix)))
    {
        let length = fgetxattr(file, name, &mut buffer[..])?;
        records.push((format!("SCHILY.xattr.{name}"), buffer[..length].to_vec()));
    }

    Ok(records)
}
