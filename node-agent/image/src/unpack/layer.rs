//! Unpacks one layer's tar into a directory tree, converting OCI whiteouts to their overlayfs form.

use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use dray_archive::{Entry, MissingPadding, each_entry};

use super::entry::{EntryError, EntryKind, read_kind, read_metadata, relative_path};
use super::tree::{LayerTree, TreeLocation};
use super::{LayerError, UnpackLimits, sparse};
use crate::pax::PaxRecords;
use crate::stream::LimitedReader;

const OPAQUE_MARK: &[u8] = b".wh..wh..opq";
/// Prefix of aufs metadata entries, which appear in archives from old Docker versions.
const AUFS_PREFIX: &[u8] = b".wh..wh.";
const WHITEOUT_PREFIX: &[u8] = b".wh.";

/// Unpacks an uncompressed image layer into the empty directory `root`, and reads the tar archive
/// to its end.
pub(super) fn unpack(
    reader: impl Read,
    root: &Path,
    limits: &UnpackLimits,
) -> Result<(), LayerError> {
    let tree = LayerTree::new(root).map_err(LayerError::Prepare)?;
    let mut unpacker = Unpacker { tree, bytes_left: limits.max_bytes };
    each_entry(reader, limits.max_entries, LayerError::Archive, |entry, headers| {
        unpacker.apply(entry, headers).map_err(|cause| LayerError::Entry {
            entry: String::from_utf8_lossy(&entry.path_bytes()).into_owned(),
            cause,
        })
    })
    .or_else(|error| if lacks_padding(&error) { Ok(()) } else { Err(error) })?;
    unpacker.tree.finish().map_err(LayerError::Publish)
}

/// Whether the error only means that an image layer's tar lacks its final padding. Some image
/// builders end a layer right after its last file, and other container engines accept that. A
/// truncated file fails earlier with a different error.
fn lacks_padding(error: &LayerError) -> bool {
    let LayerError::Archive(cause) = error else { return false };
    cause.get_ref().is_some_and(|inner| inner.is::<MissingPadding>())
}

struct Unpacker {
    tree: LayerTree,
    /// Bytes of file content that may still be unpacked from this image layer. Tracked separately
    /// from the archive size, because sparse files can be larger than their tar entries.
    bytes_left: u64,
}

impl Unpacker {
    /// Unpacks one tar entry, which is an opaque marker, a whiteout or a file. `headers` holds the
    /// entry's raw tar headers.
    fn apply<R: Read>(
        &mut self,
        entry: &mut Entry<'_, R>,
        headers: &[u8],
    ) -> Result<(), EntryError> {
        let records = PaxRecords::from_headers(headers).map_err(EntryError::Header)?;
        // A sparse file's header may have a placeholder path, with the real one in a pax record.
        let pax_path = records.get("GNU.sparse.name").or_else(|| records.get("path"));
        let path = relative_path(pax_path.unwrap_or(&entry.path_bytes()))?;
        let name = path.file_name().unwrap_or_default().as_bytes();
        if name == OPAQUE_MARK {
            let location =
                self.tree.locate(&path).map_err(io_error("resolve the parent directory"))?;
            return self
                .tree
                .make_parent_opaque(&location)
                .map_err(io_error("make the directory opaque"));
        }

        // Skip the aufs metadata that old Docker versions left in layers. Its names also start with
        // the whiteout prefix, so this check comes first.
        if name.starts_with(AUFS_PREFIX) {
            return Ok(());
        }

        match name.strip_prefix(WHITEOUT_PREFIX) {
            Some(hidden_name) => self.apply_whiteout(&path, hidden_name),
            None => self.create(&path, entry, &records),
        }
    }

    fn apply_whiteout(&mut self, mark: &Path, hidden: &[u8]) -> Result<(), EntryError> {
        if matches!(hidden, b"" | b"." | b"..") {
            return Err(EntryError::Outside);
        }
        let path = mark.with_file_name(std::ffi::OsStr::from_bytes(hidden));
        let location = self.tree.locate(&path).map_err(io_error("resolve the parent directory"))?;
        self.tree.create_whiteout(&location).map_err(io_error("create the whiteout"))
    }

    /// Creates the file that a tar entry describes at `path`, with its owner, mode, xattrs and
    /// time.
    fn create<R: Read>(
        &mut self,
        path: &Path,
        entry: &mut Entry<'_, R>,
        records: &PaxRecords<'_>,
    ) -> Result<(), EntryError> {
        // A global PAX header describes the archive and creates no file.
        if entry.header().entry_type().is_pax_global_extensions() {
            return Ok(());
        }

        let node = read_kind(entry)?;
        let metadata = read_metadata(entry.header(), records)?;
        let location = self.tree.locate(path).map_err(io_error("resolve the parent directory"))?;
        match &node {
            EntryKind::Directory => {
                self.tree.create_directory(&location).map_err(io_error("create the directory"))?;
                self.tree.defer_directory_time(path, metadata.modified);
            }
            EntryKind::File { size } => self.write_file(&location, *size, entry, records)?,
            EntryKind::Symlink { target } => {
                self.tree
                    .create_symlink(&location, target)
                    .map_err(io_error("create the symbolic link"))?;
            }
            EntryKind::Special { kind, device } => {
                self.tree
                    .create_special(&location, *kind, *device)
                    .map_err(io_error("create the device or FIFO"))?;
            }
            // A hard link shares the metadata that its target already has.
            EntryKind::HardLink { target } => return self.link(&location, target),
        }

        let is_symlink = matches!(node, EntryKind::Symlink { .. });
        location
            .set_metadata(&metadata, is_symlink)
            .map_err(io_error("set owner, mode and attributes"))?;

        location.set_time(metadata.modified).map_err(io_error("set the modification time"))
    }

    /// Writes a regular file, preserving holes, and counts it against the layer's size limit.
    fn write_file<R: Read>(
        &mut self,
        location: &TreeLocation,
        expected_bytes: u64,
        entry: &mut Entry<'_, R>,
        records: &PaxRecords<'_>,
    ) -> Result<(), EntryError> {
        let mut file = self.tree.create_file(location).map_err(io_error("create the file"))?;
        let is_old_gnu_sparse = entry.header().entry_type().is_gnu_sparse();
        let mut content = LimitedReader::new(entry, self.bytes_left);
        let actual = match sparse::pax_size(records) {
            Some(size_with_holes) => {
                sparse::write_segments(&mut content, records, size_with_holes, &mut file)
                    .map_err(io_error("write the file"))?;
                // `write_segments` has failed if the content was truncated.
                expected_bytes
            }
            None if is_old_gnu_sparse => sparse::write_without_zeros(&mut content, &file)
                .map_err(io_error("write the file"))?,
            None => io::copy(&mut content, &mut file).map_err(io_error("write the file"))?,
        };
        self.bytes_left = self.bytes_left.saturating_sub(actual);

        if actual == expected_bytes {
            Ok(())
        } else {
            Err(EntryError::Truncated { expected: expected_bytes, actual })
        }
    }

    fn link(&mut self, location: &TreeLocation, target: &Path) -> Result<(), EntryError> {
        if self.tree.leaves_to_lower_layers(target) {
            return self
                .tree
                .create_lower_link(location, target)
                .map_err(io_error("record the hard link"));
        }

        let target =
            self.tree.locate_existing(target).map_err(io_error("resolve the hard link target"))?;
        self.tree.create_hard_link(location, &target).map_err(io_error("create the hard link"))
    }
}

fn io_error(action: &'static str) -> impl FnOnce(io::Error) -> EntryError {
    move |cause| EntryError::Io { action, cause }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_missing_padding_but_not_truncated_content() {
        let mut header = tar::Header::new_ustar();
        header.set_path("file").unwrap();
        header.set_size(5);
        header.set_mode(0o644);
        header.set_cksum();

        for (content, is_whole) in [("hello", true), ("hell", false)] {
            let layer = header.as_bytes().chain(content.as_bytes());
            let dir = tempfile::tempdir().unwrap();
            assert_eq!(
                unpack(layer, dir.path(), &UnpackLimits::default()).is_ok(),
                is_whole,
                "{content}"
            );
        }
    }

    #[test]
    fn refuses_layer_that_ends_in_headers_or_unread_content() {
        let entry = |kind: tar::EntryType, path: &str, size: u64, rest: &[u8]| {
            let mut header = tar::Header::new_ustar();
            header.set_entry_type(kind);
            header.set_path(path).unwrap();
            header.set_size(size);
            header.set_cksum();
            [&header.as_bytes()[..], rest].concat()
        };
        // Nothing reads the content of aufs metadata.
        let skipped = |rest: &[u8]| entry(tar::EntryType::Regular, ".wh..wh.aufs", 5, rest);

        for (case, layer, is_whole) in [
            ("in the padding", skipped(&[1; 511]), true),
            ("in the content", skipped(&[1; 4]), false),
            ("in the next header", skipped(&[1; 513]), false),
            ("after pax records", entry(tar::EntryType::XHeader, "x", 9, b"9 path=a\n"), false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let unpacked = unpack(layer.as_slice(), dir.path(), &UnpackLimits::default());
            assert_eq!(unpacked.is_ok(), is_whole, "{case}");
        }
    }
}
