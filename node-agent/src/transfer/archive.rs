//! Archives: named streams of bytes, cut into chunks. A container takes everything along in them but its memory: a
//! note, CRIU's images, its own files, its logs, its volumes and its tmpfs mounts.
//!
//! The contents of an archive have checksums of their own (see [`container_checkpoint::files`]). This module only
//! makes sure that a stream that breaks is an error, and never looks like a short archive.

use super::coding::unpack;
use super::{CHUNK_BYTES, Item, Outbox};
use agent_core::health::Record;
use agent_core::several::Finished;
use anyhow::{Result, bail};
use bytes::Bytes;
use container_network::Flow;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::io::{Error, Read, Write};
use std::path::PathBuf;
use tokio::sync::mpsc;

/// What the target must know beside the files.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Note {
    /// When the source froze the container, in Unix µs.
    pub(crate) frozen_us: u64,
    /// What the container's probes have said.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) health: Option<Record>,
    /// Its connections to and from the outside, and on which nodes they hang.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) flows: Vec<Flow>,
    /// The containers beside the main one, by their names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) companions: BTreeMap<String, CompanionNote>,
}

/// What the target must know of a container beside the main one.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CompanionNote {
    /// What the container's probes have said.
    pub(crate) health: Option<Record>,
    /// How the container has ended, if the task runs on without it. Then only its logs are sent.
    pub(crate) finished: Option<Finished>,
}

/// The checksums of the trees and volumes, by the names of their archives.
pub(crate) type TreeChecksums = BTreeMap<String, container_checkpoint::Checksums>;

/// The name of the archive with the [`Note`]. Once the task is frozen it comes first, before all other archives.
pub(crate) const NOTE: &str = "note";

/// The name of the archive with CRIU's images.
pub(super) const CHECKPOINT: &str = "checkpoint";

/// Which part of a container an archive has.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Archive {
    /// The [`Note`], as JSON.
    Note,
    /// The [`TreeChecksums`], as JSON. They are sent only with `verify: contents`.
    Checksums,
    /// CRIU's images.
    Checkpoint,
    /// What the container has written to its root file system.
    Files,
    /// What the container has printed.
    Log,
    /// What the container before the last restart has printed.
    PreviousLog,
    /// The content of the tmpfs that the container has at this path.
    Tmpfs(PathBuf),
    /// The blocks of the task's volume with this name.
    Blocks(String),
    /// A part of the companion with this name. All other archives belong to the main container, or to the whole task.
    Of(String, Box<Archive>),
}

impl Archive {
    /// This part of a companion, or of the main container if none is named.
    pub(crate) fn of(self, companion: Option<&str>) -> Archive {
        match companion {
            Some(name) => Archive::Of(name.into(), Box::new(self)),
            None => self,
        }
    }

    /// The reverse of [`Archive::of`].
    pub(crate) fn split(&self) -> (Option<&str>, &Archive) {
        if let Archive::Of(name, part) = self { (Some(name), part) } else { (None, self) }
    }

    /// How a message about a difference names a volume, or begins the path of a file.
    pub(crate) fn label(&self) -> String {
        match self {
            Archive::Files => "file ".to_owned(),
            Archive::Tmpfs(path) => format!("file {}", path.display()),
            Archive::Blocks(name) => format!("volume {name}"),
            Archive::Of(name, part) => format!("container {name}: {}", part.label()),
            other => other.to_string(),
        }
    }

    /// Whether the archive has a log. Logs are written by the shim, not by the container.
    pub(crate) fn is_log(&self) -> bool {
        matches!(self.split().1, Archive::Log | Archive::PreviousLog)
    }

    /// Which of a container's processes may write to these files while they are read.
    pub(crate) fn writers<'t>(&self, tasks: &'t [i32]) -> &'t [i32] {
        if self.is_log() { &[] } else { tasks }
    }
}

impl fmt::Display for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Archive::Note => f.write_str(NOTE),
            Archive::Checksums => f.write_str("checksums"),
            Archive::Checkpoint => f.write_str(CHECKPOINT),
            Archive::Files => f.write_str("files"),
            Archive::Log => f.write_str("log"),
            Archive::PreviousLog => f.write_str("previous log"),
            Archive::Tmpfs(path) => write!(f, "tmpfs:{}", path.display()),
            Archive::Of(name, part) => write!(f, "container:{name}:{part}"),
            Archive::Blocks(name) => write!(f, "blocks:{name}"),
        }
    }
}

impl std::str::FromStr for Archive {
    type Err = anyhow::Error;
    fn from_str(name: &str) -> Result<Self> {
        match name.split_once(':') {
            Some(("tmpfs", path)) => Ok(Archive::Tmpfs(path.into())),
            Some(("blocks", name)) => Ok(Archive::Blocks(name.into())),
            Some(("container", rest)) => match rest.split_once(':') {
                Some((companion, part)) if !part.starts_with("container:") => {
                    Ok(part.parse::<Archive>()?.of(Some(companion)))
                }
                Some(_) | None => bail!("the source sends {name:?}, which is no part of a container"),
            },
            None if name == NOTE => Ok(Archive::Note),
            None if name == CHECKPOINT => Ok(Archive::Checkpoint),
            None if name == "checksums" => Ok(Archive::Checksums),
            None if name == "files" => Ok(Archive::Files),
            None if name == "log" => Ok(Archive::Log),
            None if name == "previous log" => Ok(Archive::PreviousLog),
            Some(_) | None => bail!("the source sends {name:?}, which this version doesn't know"),
        }
    }
}

/// Writes one archive. The archive is complete only after [`ArchiveWriter::finish`].
pub(crate) struct ArchiveWriter {
    outbox: Outbox,
    name: String,
    buffer: Vec<u8>,
}

impl ArchiveWriter {
    pub(super) fn new(outbox: Outbox, name: String) -> ArchiveWriter {
        ArchiveWriter { outbox, name, buffer: Vec::new() }
    }

    /// Completes the archive.
    pub(crate) fn finish(mut self) -> Result<()> {
        self.send(true)
    }

    fn send(&mut self, last: bool) -> Result<()> {
        let data = std::mem::take(&mut self.buffer).into();
        self.outbox.put(Item::Chunk { archive: self.name.clone(), data, last })
    }
}

impl Write for ArchiveWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let room = CHUNK_BYTES - self.buffer.len();
        let part = &bytes[..bytes.len().min(room)];
        self.buffer.extend_from_slice(part);
        if self.buffer.len() == CHUNK_BYTES {
            self.send(false).map_err(Error::other)?;
        }
        Ok(part.len())
    }

    /// Does nothing: small writes are collected until they fill a chunk.
    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Reads one archive while its chunks arrive. The archive ends only with [`Part::Done`]; if the stream breaks before
/// that, reading is an error.
pub(crate) struct Reader {
    chunks: mpsc::Receiver<Part>,
    current: Bytes,
    done: bool,
}

/// What the reader of an archive is given.
pub(crate) enum Part {
    /// More bytes, as they have arrived.
    Data {
        /// How the bytes are coded: a number of `Coding`.
        coding: i32,
        /// The coded bytes.
        data: Bytes,
    },
    /// The archive is complete.
    Done,
}

impl Reader {
    pub(crate) fn new(chunks: mpsc::Receiver<Part>) -> Reader {
        Reader { chunks, current: Bytes::new(), done: false }
    }
}

impl Read for Reader {
    fn read(&mut self, to: &mut [u8]) -> std::io::Result<usize> {
        while self.current.is_empty() && !self.done {
            match self.chunks.blocking_recv() {
                Some(Part::Data { coding, data }) => {
                    self.current = unpack(coding, data, CHUNK_BYTES).map_err(Error::other)?;
                }
                Some(Part::Done) => self.done = true,
                None => return Err(Error::other("the stream ended too early")),
            }
        }
        let count = to.len().min(self.current.len());
        to[..count].copy_from_slice(&self.current.split_to(count));
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_archives_survive_the_wire() {
        let tmpfs = Archive::Tmpfs("/dev/shm".into());
        let trees = [Archive::Files, Archive::Log, Archive::PreviousLog, Archive::Blocks("data".into())];
        for archive in trees.into_iter().chain([Archive::Note, Archive::Checkpoint, tmpfs]) {
            assert_eq!(archive.to_string().parse::<Archive>().unwrap(), archive);
        }
        assert!("pages".parse::<Archive>().is_err());
    }

    #[test]
    fn a_broken_stream_is_not_a_short_archive() {
        let (to, from) = mpsc::channel(4);
        to.blocking_send(Part::Data { coding: 0, data: Bytes::from_static(b"abc") }).ok().unwrap();
        drop(to);
        assert!(Reader::new(from).read_to_end(&mut Vec::new()).is_err());
        let (to, from) = mpsc::channel(4);
        to.blocking_send(Part::Done).ok().unwrap();
        assert_eq!(Reader::new(from).read_to_end(&mut Vec::new()).unwrap(), 0);
    }
}
