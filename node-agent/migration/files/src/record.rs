//! The records of the file transfer stream, one per frame.
//!
//! ```text
//! Start, Reserve*, { Remove | Entry, (Block | Hole)* }*, End
//! ```
//!
//! One stream is one round, and describes how to turn the target's tree into the source's. An
//! `Entry` creates a missing path (regular files start empty) or updates the metadata of an
//! existing one. A directory's entry precedes those of its children. `Block` and `Hole` records
//! apply to the preceding file entry, in ascending order; ranges that they don't cover are
//! unchanged. `Reserve` records create the new inodes of a tmpfs, in ascending order
//! ([`crate::inodes`]).

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use prost::{Enumeration, Message};
use thiserror::Error;

/// Version of the file transfer stream format.
pub(super) const FORMAT: u32 = 3;

/// Maximum size of a block of file data in the file transfer stream. Large enough that the frames
/// cost little, and well within `PAYLOAD_BYTES_MAX`.
pub(super) const BLOCK_BYTES: usize = 256 << 10;

/// Maximum path length (`PATH_MAX` without the trailing NUL).
const PATH_BYTES_MAX: usize = 4095;
const NAME_BYTES_MAX: usize = 255;

/// One record of the file transfer stream, encoded as a tag byte and a protobuf message. A `Block`
/// instead has an offset and raw data, so that file content needn't be copied for encoding.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum TreeRecord<'a> {
    Start(Start),
    Reserve(Entry),
    Remove(Remove),
    Entry(Entry),
    Block(Block<'a>),
    Hole(Hole),
    End(End),
}

/// A range of file data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Block<'a> {
    pub(super) offset: u64,
    pub(super) data: &'a [u8],
}

const START: u8 = 1;
const ENTRY: u8 = 2;
const BLOCK: u8 = 3;
const REMOVE: u8 = 4;
const HOLE: u8 = 5;
const END: u8 = 6;
const RESERVE: u8 = 7;

impl<'a> TreeRecord<'a> {
    /// Encodes the file transfer record as a header and a borrowed data slice. Only a `Block` has
    /// data.
    pub(super) fn encode(&self) -> (Vec<u8>, &'a [u8]) {
        match self {
            Self::Start(start) => (tagged(START, start), &[]),
            Self::Reserve(entry) => (tagged(RESERVE, entry), &[]),
            Self::Remove(remove) => (tagged(REMOVE, remove), &[]),
            Self::Entry(entry) => (tagged(ENTRY, entry), &[]),
            Self::Hole(hole) => (tagged(HOLE, hole), &[]),
            Self::End(end) => (tagged(END, end), &[]),
            Self::Block(block) => {
                let offset = block.offset.to_le_bytes();
                (std::iter::once(BLOCK).chain(offset).collect(), block.data)
            }
        }
    }

    pub(super) fn decode(payload: &'a [u8]) -> Result<Self, DecodeError> {
        let (tag, rest) = payload.split_first().ok_or(DecodeError::Kind)?;
        match *tag {
            START => Ok(Self::Start(Start::decode(rest)?)),
            RESERVE => Ok(Self::Reserve(Entry::decode(rest)?)),
            REMOVE => Ok(Self::Remove(Remove::decode(rest)?)),
            ENTRY => Ok(Self::Entry(Entry::decode(rest)?)),
            HOLE => Ok(Self::Hole(Hole::decode(rest)?)),
            END => Ok(Self::End(End::decode(rest)?)),
            BLOCK => {
                let (offset, data) = rest.split_first_chunk().ok_or(DecodeError::Kind)?;
                Ok(Self::Block(Block { offset: u64::from_le_bytes(*offset), data }))
            }
            _ => Err(DecodeError::Kind),
        }
    }
}

fn tagged(tag: u8, message: &impl Message) -> Vec<u8> {
    let mut bytes = vec![tag];
    bytes.extend(message.encode_to_vec());
    bytes
}

/// An error from decoding a file transfer record.
#[derive(Debug, Error)]
pub enum DecodeError {
    #[error("unknown record type or truncated record in the file transfer stream")]
    Kind,
    #[error("invalid protobuf message in a file transfer record")]
    Message(#[from] prost::DecodeError),
}

/// The first record of a file transfer round (one incremental pass over a directory tree).
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Start {
    #[prost(uint32, tag = "1")]
    pub(super) format: u32,
    /// The number of the file transfer round, starting at 0. The target node rejects repeated or
    /// skipped rounds.
    #[prost(uint32, tag = "2")]
    pub(super) round: u32,
}

/// A file transfer record that removes a path that was deleted or replaced on the source node. A
/// directory must already be empty.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Remove {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) path: Vec<u8>,
}

/// A range of a sparse file that has become a hole.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Hole {
    #[prost(uint64, tag = "1")]
    pub(super) offset: u64,
    #[prost(uint64, tag = "2")]
    pub(super) length: u64,
}

/// The last record of a file transfer round, with the expected digest of the resulting directory
/// tree.
#[derive(Clone, PartialEq, Message)]
pub(super) struct End {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) digest: Vec<u8>,
}

/// The file type of an [`Entry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub(super) enum EntryKind {
    Unknown = 0,
    Directory = 1,
    File = 2,
    Symlink = 3,
    /// A hard link to a file that was sent earlier.
    HardLink = 4,
    CharacterDevice = 5,
    BlockDevice = 6,
    Fifo = 7,
    Socket = 8,
}

/// The metadata of one path in a transferred directory tree.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Entry {
    /// Path relative to the root of the transferred directory tree; empty for the root itself.
    #[prost(bytes = "vec", tag = "1")]
    pub(super) path: Vec<u8>,
    #[prost(enumeration = "EntryKind", tag = "2")]
    pub(super) kind: i32,
    /// Permission bits, including setuid, setgid and sticky.
    #[prost(uint32, tag = "3")]
    pub(super) mode: u32,
    #[prost(uint32, tag = "4")]
    pub(super) uid: u32,
    #[prost(uint32, tag = "5")]
    pub(super) gid: u32,
    #[prost(int64, tag = "6")]
    pub(super) mtime_seconds: i64,
    #[prost(uint32, tag = "7")]
    pub(super) mtime_nanoseconds: u32,
    /// Size of a regular file, including holes.
    #[prost(uint64, tag = "8")]
    pub(super) size: u64,
    /// The target of a symlink, or the existing path that a hard link refers to.
    #[prost(bytes = "vec", tag = "9")]
    pub(super) target: Vec<u8>,
    #[prost(uint32, tag = "10")]
    pub(super) major: u32,
    #[prost(uint32, tag = "11")]
    pub(super) minor: u32,
    #[prost(message, repeated, tag = "12")]
    pub(super) attributes: Vec<Attribute>,
    /// Block size for the checksums of a regular file.
    #[prost(uint32, tag = "13")]
    pub(super) block_bytes: u32,
    /// The inode number that the file must get, or zero for any.
    #[prost(uint64, tag = "14")]
    pub(super) inode: u64,
}

/// One extended attribute.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Attribute {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) name: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) value: Vec<u8>,
}

/// A path that isn't allowed in a file transfer, for example because it could escape the
/// transferred directory.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("path {path:?} {reason}")]
pub struct InvalidPath {
    pub path: PathBuf,
    pub reason: &'static str,
}

/// Validates that a relative path stays inside the transferred directory tree, and splits it into
/// parent directory and base name.
pub(super) fn split_checked(path: &[u8]) -> Result<(&Path, &OsStr), InvalidPath> {
    let refuse = |reason| Err(InvalidPath { path: PathBuf::from(OsStr::from_bytes(path)), reason });
    if path.len() > PATH_BYTES_MAX {
        return refuse("is too long");
    }

    for name in path.split(|byte| *byte == b'/') {
        match name {
            b"" => return refuse("is absolute or has an empty component"),
            b"." | b".." => return refuse("has a \".\" or \"..\" component"),
            name if name.len() > NAME_BYTES_MAX => {
                return refuse("has a component that is too long");
            }
            name if name.contains(&0) => return refuse("contains a NUL byte"),
            _ => {}
        }
    }

    let (directory, name) = match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (&path[..0], path),
    };
    Ok((Path::new(OsStr::from_bytes(directory)), OsStr::from_bytes(name)))
}

/// Returns the name of a validated path within its parent directory, or `.` for the tree's root.
pub(super) fn entry_name(path: &[u8]) -> Result<&OsStr, InvalidPath> {
    if path.is_empty() {
        return Ok(OsStr::new("."));
    }
    let (_, name) = split_checked(path)?;
    Ok(name)
}

pub(crate) fn path_of(path: &[u8]) -> PathBuf {
    PathBuf::from(OsStr::from_bytes(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(path: &str, parts: Option<(&str, &str)>) {
        let found = split_checked(path.as_bytes()).ok();
        assert_eq!(
            found,
            parts.map(|(directory, name)| (Path::new(directory), OsStr::new(name))),
            "{path:?}"
        );
    }

    #[test]
    fn accepts_only_paths_inside_the_tree() {
        check("a", Some(("", "a")));
        check("a/b/c", Some(("a/b", "c")));
        check("...", Some(("", "...")));
        for bad in ["", "/", "/a", "a/", "a//b", ".", "..", "a/..", "../a", "a/./b", "a\0b"] {
            check(bad, None);
        }

        check(&"a".repeat(255), Some(("", &"a".repeat(255))));
        check(&"a".repeat(256), None);
        check(&vec!["abc"; 1100].join("/"), None);
    }
}
