//! Archives: the named byte streams of a migration, split into chunks. They carry all of a
//! container's state except its memory pages: metadata, CRIU images, writable layer, logs, volumes
//! and tmpfs mounts.
//!
//! Archive contents have their own checksums (see [`dray_migration::files`]). This module only
//! ensures that a broken stream is an error and is never mistaken for a short archive.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{Error, Read, Write};
use std::path::PathBuf;

use anyhow::{Result, bail};
use bytes::Bytes;
use dray_agent_core::counters::Totals;
use dray_agent_core::health::HealthRecord;
use dray_agent_core::multi_container::ExitedContainer;
use dray_network::Flow;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::coding::decompress;
use super::{CHUNK_BYTES, Outbox, OutboxItem};

/// Task state that a migration's target needs in addition to memory and files.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TaskMetadata {
    /// When the source froze the container, in Unix µs on the target's clock.
    pub(crate) frozen_us: u64,
    /// The main container's health probe state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) health: Option<HealthRecord>,
    /// The task's connections to hosts outside the cluster, and the node that does NAT for each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) flows: Vec<Flow>,
    /// The state of the task's sidecars and init containers, by container name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) secondary_containers: BTreeMap<String, SidecarMetadata>,
    /// The counters of each running container, by its number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) totals: BTreeMap<u32, Totals>,
    /// The `oom_score_adj` that the source has given each running container, by its number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) oom_scores: BTreeMap<u32, i32>,
}

/// The health and exit state of a sidecar or init container, which a migration's target needs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SidecarMetadata {
    /// The container's health probe state.
    pub(crate) health: Option<HealthRecord>,
    /// Set if the container has exited and the task runs on without it. Only its logs are sent in
    /// that case.
    pub(crate) finished: Option<ExitedContainer>,
}

/// Checksums of a migrating task's file trees and volumes, keyed by the name of the archive that
/// carries each.
pub(crate) type TreeChecksums = BTreeMap<String, dray_migration::Checksums>;

/// What the source has cached of each of a task's volumes.
pub(crate) type PageCache = BTreeMap<String, dray_volume::CachedFiles>;

/// The source leaves out a larger [`PageCache`]. Four times what one volume's listing may take
/// (`LISTING_BYTES_MAX`).
pub(crate) const PAGE_CACHE_BYTES_MAX: u64 = 16 << 20;

/// Name of the migration archive that holds the [`TaskMetadata`]. It is the first archive sent
/// after the task is frozen.
pub(crate) const METADATA_ARCHIVE: &str = "note";

/// Name of the archives that each hold one update of a pre-restore.
pub(crate) const PRE_RESTORE_ARCHIVE: &str = "pre-restore";
/// Name of the archive that holds the CRIU images.
pub(super) const CHECKPOINT_ARCHIVE: &str = "checkpoint";

/// Identifies one of a migration's archives (named byte streams) by the part of a container's state
/// that it holds.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Archive {
    /// The [`TaskMetadata`] (such as health state and external connections), as JSON.
    Metadata,
    /// The checksums of the task's files and volumes ([`TreeChecksums`]), as JSON. Sent only with
    /// `verify: contents`.
    Checksums,
    /// A [`PageCache`], as JSON.
    PageCache,
    /// The CRIU images.
    Checkpoint,
    /// The writable layer of the container's root filesystem.
    Files,
    /// The container's output log.
    Log,
    /// The container's output log from before its last restart.
    PreviousLog,
    /// The contents of the tmpfs mounted at this path in the container.
    Tmpfs(PathBuf),
    /// The blocks of the task's volume with this name.
    Blocks(String),
    /// A part of the named sidecar's state. All other variants refer to the main container or to
    /// the whole task.
    Sidecar(String, Box<Archive>),
}

impl Archive {
    /// Returns the identifier of this same part of the state for the named sidecar, or for the main
    /// container if `None`.
    pub(crate) fn for_container(self, sidecar: Option<&str>) -> Archive {
        match sidecar {
            Some(name) => Archive::Sidecar(name.into(), Box::new(self)),
            None => self,
        }
    }

    /// Splits this archive identifier into the sidecar that it belongs to, if any, and the part of
    /// the container's state that it names. Inverse of [`Archive::for_container`].
    pub(crate) fn split(&self) -> (Option<&str>, &Archive) {
        if let Archive::Sidecar(name, part) = self { (Some(name), part) } else { (None, self) }
    }

    /// Returns the volume name or file path prefix to use in checksum mismatch errors.
    pub(crate) fn label(&self) -> String {
        match self {
            Archive::Files => "file ".to_owned(),
            Archive::Tmpfs(path) => format!("file {}", path.display()),
            Archive::Blocks(name) => format!("volume {name}"),
            Archive::Sidecar(name, part) => format!("container {name}: {}", part.label()),
            other => other.to_string(),
        }
    }

    /// Returns whether this archive holds a container's output log. Logs are written by the
    /// container's shim, not by the container.
    pub(crate) fn is_log(&self) -> bool {
        matches!(self.split().1, Archive::Log | Archive::PreviousLog)
    }

    /// Returns the PIDs among `tasks` that may write to the archive's files while they are read.
    pub(crate) fn writers<'t>(&self, tasks: &'t [i32]) -> &'t [i32] {
        if self.is_log() { &[] } else { tasks }
    }
}

impl fmt::Display for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Archive::Metadata => f.write_str(METADATA_ARCHIVE),
            Archive::Checksums => f.write_str("checksums"),
            Archive::PageCache => f.write_str("page cache"),
            Archive::Checkpoint => f.write_str(CHECKPOINT_ARCHIVE),
            Archive::Files => f.write_str("files"),
            Archive::Log => f.write_str("log"),
            Archive::PreviousLog => f.write_str("previous log"),
            Archive::Tmpfs(path) => write!(f, "tmpfs:{}", path.display()),
            Archive::Sidecar(name, part) => write!(f, "container:{name}:{part}"),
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
                // Sidecars don't nest. Refusing that also bounds the recursion.
                Some((sidecar, part)) if !part.starts_with("container:") => {
                    Ok(part.parse::<Archive>()?.for_container(Some(sidecar)))
                }
                Some(_) | None => bail!("invalid container archive name {name:?}"),
            },
            None if name == METADATA_ARCHIVE => Ok(Archive::Metadata),
            None if name == CHECKPOINT_ARCHIVE => Ok(Archive::Checkpoint),
            None if name == "checksums" => Ok(Archive::Checksums),
            None if name == "page cache" => Ok(Archive::PageCache),
            None if name == "files" => Ok(Archive::Files),
            None if name == "log" => Ok(Archive::Log),
            None if name == "previous log" => Ok(Archive::PreviousLog),
            Some(_) | None => {
                bail!("the source sent archive {name:?}, which this agent version does not support")
            }
        }
    }
}

/// Sends one archive (a named byte stream, such as a file tree) to a migration's target in chunks.
/// The archive is complete only after [`ArchiveWriter::finish`].
pub(crate) struct ArchiveWriter {
    outbox: Outbox,
    name: String,
    buffer: Vec<u8>,
}

impl ArchiveWriter {
    pub(super) fn new(outbox: Outbox, name: String) -> ArchiveWriter {
        ArchiveWriter { outbox, name, buffer: Vec::new() }
    }

    /// Sends the buffered data as the archive's last chunk.
    pub(crate) fn finish(mut self) -> Result<()> {
        self.send(true)
    }

    fn send(&mut self, last: bool) -> Result<()> {
        let data = std::mem::take(&mut self.buffer).into();
        self.outbox.put(OutboxItem::Chunk { archive: self.name.clone(), data, last })
    }
}

impl Write for ArchiveWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let free = CHUNK_BYTES - self.buffer.len();
        let part = &bytes[..bytes.len().min(free)];
        self.buffer.extend_from_slice(part);
        if self.buffer.len() == CHUNK_BYTES {
            self.send(false).map_err(Error::other)?;
        }
        Ok(part.len())
    }

    /// No-op: writes are buffered until they fill a chunk.
    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Reads one archive (a named byte stream from a migration's source) as its chunks arrive. Only
/// [`ArchivePart::Done`] ends the archive; a connection that breaks earlier causes a read error.
pub(crate) struct ArchiveReader {
    chunks: mpsc::Receiver<ArchivePart>,
    current: Bytes,
    done: bool,
}

/// A chunk of an archive received from a migration's source, or its end, as passed to an
/// [`ArchiveReader`].
pub(crate) enum ArchivePart {
    /// A chunk of the archive's data as received, so possibly still compressed.
    Data {
        /// How the data is compressed: the protobuf value of a `Coding` (raw or zstd).
        coding: i32,
        data: Bytes,
    },
    /// The archive is complete.
    Done,
}

impl ArchiveReader {
    pub(crate) fn new(chunks: mpsc::Receiver<ArchivePart>) -> ArchiveReader {
        ArchiveReader { chunks, current: Bytes::new(), done: false }
    }
}

impl Read for ArchiveReader {
    fn read(&mut self, to: &mut [u8]) -> std::io::Result<usize> {
        while self.current.is_empty() && !self.done {
            match self.chunks.blocking_recv() {
                Some(ArchivePart::Data { coding, data }) => {
                    self.current = decompress(coding, data, CHUNK_BYTES).map_err(Error::other)?;
                }
                Some(ArchivePart::Done) => self.done = true,
                None => return Err(Error::other("the archive stream ended unexpectedly")),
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
    fn archive_names_round_trip() {
        let tmpfs = Archive::Tmpfs("/dev/shm".into());
        let trees =
            [Archive::Files, Archive::Log, Archive::PreviousLog, Archive::Blocks("data".into())];
        for archive in trees.into_iter().chain([Archive::Metadata, Archive::Checkpoint, tmpfs]) {
            assert_eq!(archive.to_string().parse::<Archive>().unwrap(), archive);
        }
        assert!("pages".parse::<Archive>().is_err());
    }

    #[test]
    fn truncated_stream_is_an_error() {
        let (to, from) = mpsc::channel(4);
        to.blocking_send(ArchivePart::Data { coding: 0, data: Bytes::from_static(b"abc") })
            .ok()
            .unwrap();
        drop(to);
        assert!(ArchiveReader::new(from).read_to_end(&mut Vec::new()).is_err());

        let (to, from) = mpsc::channel(4);
        to.blocking_send(ArchivePart::Done).ok().unwrap();
        assert_eq!(ArchiveReader::new(from).read_to_end(&mut Vec::new()).unwrap(), 0);
    }
}
