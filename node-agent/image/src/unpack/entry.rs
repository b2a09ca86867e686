//! Parses and validates the header of one entry in an image layer's tar archive.

use std::ffi::OsString;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{Dev, FileType, Timespec, makedev};
use tar::{EntryType, Header};

use crate::pax::{PaxRecords, number};

const XATTR_PREFIX: &[u8] = b"SCHILY.xattr.";
const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// An error unpacking one entry of an image layer's tar archive.
#[derive(Debug, thiserror::Error)]
pub enum EntryError {
    /// A tar entry points outside the image layer: it has `..` in its path or hard link target, or
    /// is a whiteout of `.` or `..`.
    #[error("the tar entry's path escapes the layer root")]
    Outside,
    /// The tar entry type is not allowed in a container image layer.
    #[error("unsupported tar entry type `{}`", char::from(*.0))]
    UnsupportedType(u8),
    /// A tar header field, such as a UID, timestamp or link name, has an invalid value.
    #[error("invalid {field} field in the tar header")]
    Field { field: &'static str },
    #[error("failed to read the tar header")]
    Header(#[source] io::Error),
    /// The tar entry's content is shorter than its header declares.
    #[error("the tar entry's content is truncated after {actual} of {expected} bytes")]
    Truncated { expected: u64, actual: u64 },
    /// A file system operation failed.
    #[error("failed to {action}")]
    Io {
        /// The failed operation, as a verb phrase.
        action: &'static str,
        #[source]
        cause: io::Error,
    },
}

/// The kind of file that a tar entry creates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum EntryKind {
    Directory,
    File { size: u64 },
    Symlink { target: OsString },
    HardLink { target: PathBuf },
    Special { kind: FileType, device: Dev },
}

/// A tar entry's owner, mode, modification time and extended attributes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EntryMetadata {
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) mode: u32,
    pub(super) modified: Timespec,
    pub(super) xattrs: Vec<(OsString, Vec<u8>)>,
}

/// The xattrs that hold a file's POSIX ACLs.
pub(super) const ACLS: [&str; 2] = ["system.posix_acl_access", "system.posix_acl_default"];
/// Maximum size of an xattr value (xattr(7)).
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// Returns the metadata of an unpacked file, with those of the named xattrs that it has.
pub(super) fn read_file_metadata(file: &Path, attributes: &[&str]) -> io::Result<EntryMetadata> {
    let found = file.symlink_metadata()?;
    let mut value = vec![0_u8; ATTRIBUTE_BYTES_MAX];
    let attribute = |name: &&str| {
        let length = rustix::fs::lgetxattr(file, *name, &mut value[..]).ok()?;
        Some((OsString::from(name), value[..length].to_vec()))
    };

    Ok(EntryMetadata {
        uid: found.uid(),
        gid: found.gid(),
        mode: found.mode() & 0o7777,
        modified: Timespec { tv_sec: found.mtime(), tv_nsec: found.mtime_nsec() },
        xattrs: attributes.iter().filter_map(attribute).collect(),
    })
}

/// Converts a tar entry's path to a path relative to the image layer's root. A leading `/` is
/// ignored, and `..` is rejected.
pub(super) fn relative_path(bytes: &[u8]) -> Result<PathBuf, EntryError> {
    let mut path = PathBuf::new();
    for component in Path::new(std::ffi::OsStr::from_bytes(bytes)).components() {
        match component {
            Component::Normal(name) => path.push(name),
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir | Component::Prefix(_) => return Err(EntryError::Outside),
        }
    }
    Ok(path)
}

/// Determines the kind of file that a tar entry creates.
pub(super) fn read_kind(entry: &tar::Entry<'_, impl Read>) -> Result<EntryKind, EntryError> {
    let header = entry.header();

    Ok(match header.entry_type() {
        EntryType::Directory => EntryKind::Directory,
        // Old archives mark a directory only by a trailing slash.
        EntryType::Regular if entry.size() == 0 && entry.path_bytes().ends_with(b"/") => {
            EntryKind::Directory
        }
        EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
            EntryKind::File { size: entry.size() }
        }
        EntryType::Symlink => EntryKind::Symlink {
            target: std::ffi::OsStr::from_bytes(&link_target(entry)?).to_owned(),
        },
        EntryType::Link => EntryKind::HardLink { target: relative_path(&link_target(entry)?)? },
        EntryType::Char => special(FileType::CharacterDevice, header)?,
        EntryType::Block => special(FileType::BlockDevice, header)?,
        EntryType::Fifo => EntryKind::Special { kind: FileType::Fifo, device: 0 },

        other => return Err(EntryError::UnsupportedType(other.as_byte())),
    })
}

fn link_target(entry: &tar::Entry<'_, impl Read>) -> Result<Vec<u8>, EntryError> {
    match entry.link_name_bytes() {
        Some(name) if !name.is_empty() => Ok(name.into_owned()),
        _ => Err(EntryError::Field { field: "link" }),
    }
}

fn special(kind: FileType, header: &Header) -> Result<EntryKind, EntryError> {
    let major = header.device_major().map_err(EntryError::Header)?.unwrap_or(0);
    let minor = header.device_minor().map_err(EntryError::Header)?.unwrap_or(0);
    Ok(EntryKind::Special { kind, device: makedev(major, minor) })
}

/// Reads a tar entry's metadata from its header and PAX records. PAX records take precedence.
pub(super) fn read_metadata(
    header: &Header,
    records: &PaxRecords<'_>,
) -> Result<EntryMetadata, EntryError> {
    let xattr = |(key, value): (&[u8], &[u8])| {
        let name = key.strip_prefix(XATTR_PREFIX).filter(|name| accepted_xattr(name))?;
        Some((std::ffi::OsStr::from_bytes(name).to_owned(), value.to_owned()))
    };
    let raw = header.as_old();

    Ok(EntryMetadata {
        uid: id(or_zero(&raw.uid, header.uid()), records, "uid")?,
        gid: id(or_zero(&raw.gid, header.gid()), records, "gid")?,
        mode: header.mode().map_err(EntryError::Header)? & 0o7777,
        modified: modified(header, records).ok_or(EntryError::Field { field: "mtime" })?,
        xattrs: records.iter().filter_map(xattr).collect(),
    })
}

/// Returns a numeric tar header field, treating a blank one as zero because some tools write zero
/// that way.
fn or_zero(field: &[u8], value: io::Result<u64>) -> Option<u64> {
    value.ok().or_else(|| field.iter().all(|byte| matches!(byte, 0 | b' ')).then_some(0))
}

fn modified(header: &Header, records: &PaxRecords<'_>) -> Option<Timespec> {
    match records.get("mtime") {
        Some(text) => parse_time(str::from_utf8(text).ok()?),
        // GNU tar writes a time before 1970 in two's complement.
        None => Some(Timespec {
            tv_sec: or_zero(&header.as_old().mtime, header.mtime())?.cast_signed(),
            tv_nsec: 0,
        }),
    }
}

/// Reads a UID or GID. Rejects `u32::MAX`, which chown(2) interprets as "leave unchanged".
fn id(
    in_header: Option<u64>,
    records: &PaxRecords<'_>,
    field: &'static str,
) -> Result<u32, EntryError> {
    let id = records.get(field).map_or(in_header, number).and_then(|id| u32::try_from(id).ok());
    id.filter(|id| *id != u32::MAX).ok_or(EntryError::Field { field })
}

/// Whether an xattr from a container image is applied when unpacking. `trusted.overlay.*` would let
/// an image redirect overlayfs to other paths, and `security.selinux` and similar attributes belong
/// to the host.
fn accepted_xattr(name: &[u8]) -> bool {
    name == b"security.capability"
        || name.starts_with(b"user.")
        || name.starts_with(b"system.posix_acl_")
}

/// Parses a PAX timestamp: decimal seconds, possibly negative or fractional.
fn parse_time(text: &str) -> Option<Timespec> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits: String = fraction.chars().chain(std::iter::repeat('0')).take(9).collect();
    let seconds: i64 = seconds.parse().ok()?;
    let nanos: i64 = digits.parse().ok().filter(|nanos| *nanos >= 0)?;

    let (tv_sec, tv_nsec) = if text.starts_with('-') && nanos > 0 {
        (seconds.checked_sub(1)?, NANOS_PER_SECOND - nanos)
    } else {
        (seconds, nanos)
    };
    Some(Timespec { tv_sec, tv_nsec })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn paths_stay_inside() {
        for (path, expected) in [
            ("./a/b", "a/b"),
            ("/etc/x", "etc/x"),
            ("a//b/", "a/b"),
            ("./", ""),
            ("a/...", "a/..."),
        ] {
            assert_eq!(relative_path(path.as_bytes()).expect(path), Path::new(expected));
        }

        for path in ["..", "../a", "a/../../b", "a/..", "/.."] {
            assert_matches!(relative_path(path.as_bytes()), Err(EntryError::Outside), "{path}");
        }
    }

    #[test]
    fn parses_pax_timestamps() {
        let table = [
            ("12", 12, 0),
            ("12.5", 12, 500_000_000),
            ("-1.25", -2, 750_000_000),
            ("1.1234567899", 1, 123_456_789),
        ];
        for (text, tv_sec, tv_nsec) in table {
            assert_eq!(parse_time(text), Some(Timespec { tv_sec, tv_nsec }), "{text}");
        }

        for text in ["", "x", "1.x", "1.-5"] {
            assert_eq!(parse_time(text), None, "{text}");
        }
    }

    #[test]
    fn rejects_host_controlled_xattrs() {
        assert!(accepted_xattr(b"user.note") && accepted_xattr(b"security.capability"));
        assert!(
            !accepted_xattr(b"trusted.overlay.redirect") && !accepted_xattr(b"security.selinux")
        );
    }
}
