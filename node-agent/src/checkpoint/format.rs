//! The format of a checkpoint's file. `docs/checkpoint-format.md` documents it for everybody.
//!
//! ```text
//! file:    "DRAYCKPT" | version u32 | section ...
//! section: kind u8 | length u32 | CRC-32 of kind, length and content u32 | content
//! ```
//!
//! Numbers are little-endian. Nothing in a section is trusted. The checksum finds accidents. Against malice every
//! length is checked against a limit before memory of that length is taken.

use anyhow::{Context as _, Result, bail, ensure};
use dray_model::checkpoint::{CheckpointFigures, Subject};
use dray_model::ids::CheckpointName;
use dray_model::node::Capabilities;
use serde::{Deserialize, Serialize};
use std::io::{Read, Write};

/// The first bytes of each file.
pub(super) const MAGIC: &[u8; 8] = b"DRAYCKPT";
/// The version of the format that is written here, and the only one that is read.
pub(super) const VERSION: u32 = 3;
/// The most bytes of content that one section may have.
pub(super) const SECTION_MAX: usize = 64 << 20;
/// The most bytes of blocks in one section, before they are compressed.
pub(super) const BLOCKS_MAX: usize = 4 << 20;
/// The compression level of zstd: the fastest of the positive ones.
pub(super) const ZSTD_LEVEL: i32 = 1;

/// The kind of a section.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The [`Header`], as JSON. It is the first section.
    Header,
    /// Blocks: `count u32 | length u32 of each block | all blocks, one after the other, compressed by zstd`.
    Blocks,
    /// What to send to a target, in order: `CheckpointEntry` messages, each after its length, compressed by zstd.
    Recipe,
    /// Some of the blocks that the recipe uses: a `CheckpointIndex` message, compressed by zstd.
    Index,
    /// The [`Trailer`], as JSON. It is the last section.
    Trailer,
}

impl Kind {
    fn number(self) -> u8 {
        match self {
            Kind::Header => 1,
            Kind::Blocks => 2,
            Kind::Recipe => 3,
            Kind::Index => 4,
            Kind::Trailer => 5,
        }
    }

    fn of(number: u8) -> Result<Kind> {
        let all = [Kind::Header, Kind::Blocks, Kind::Recipe, Kind::Index, Kind::Trailer];
        let found = all.into_iter().find(|kind| kind.number() == number);
        found.with_context(|| format!("a section of kind {number}, which this version doesn't know"))
    }
}

/// What a checkpoint is of, and what a node needs to restore it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Header {
    /// The name that the checkpoint had when the file was written.
    pub(crate) name: CheckpointName,
    /// The task that was captured.
    pub(crate) subject: Subject,
    /// The user id that the container's root had on the node that wrote the file. The container's other ids follow
    /// it.
    pub(crate) first_id: u32,
    /// The digest of the file that this one builds on, if there is one.
    pub(crate) base_digest: Option<String>,
    /// What a node must have to restore it: a `Demand`.
    pub(crate) needs: serde_json::Value,
    /// What the node that wrote the file can do. A node that restores it must be able to do the same.
    pub(crate) capabilities: Capabilities,
    /// The version of the agent that wrote the file.
    pub(crate) written_by: String,
}

/// What is known only when the file is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Trailer {
    /// When the task was frozen, in Unix milliseconds.
    pub(crate) at_ms: u64,
    /// What was measured while the checkpoint was taken.
    pub(crate) figures: CheckpointFigures,
}

/// Writes the beginning of a file.
pub(super) fn write_start(out: &mut impl Write) -> std::io::Result<()> {
    out.write_all(MAGIC)?;
    out.write_all(&VERSION.to_le_bytes())
}

/// Reads the beginning of a file. An error if this version can't read the file.
pub(super) fn read_start(from: &mut impl Read) -> Result<()> {
    let (mut magic, mut version) = ([0; 8], [0; 4]);
    from.read_exact(&mut magic).context("read the first bytes of the file")?;
    ensure!(&magic == MAGIC, "this is no checkpoint of Dray");
    from.read_exact(&mut version)?;
    let version = u32::from_le_bytes(version);
    ensure!(
        version == VERSION,
        "the checkpoint file has format {version}, and this agent supports only format {VERSION}"
    );
    Ok(())
}

/// Writes one section.
pub(super) fn write_section(out: &mut impl Write, kind: Kind, content: &[u8]) -> Result<()> {
    ensure!(content.len() <= SECTION_MAX, "a section of {} bytes is too long", content.len());
    let length = u32::try_from(content.len())?;
    let written = out
        .write_all(&[kind.number()])
        .and_then(|()| out.write_all(&length.to_le_bytes()))
        .and_then(|()| out.write_all(&checksum(kind, length, content).to_le_bytes()))
        .and_then(|()| out.write_all(content));
    written.context("write the checkpoint's file")
}

/// Reads the next section. There is none at the end of the file.
pub(super) fn read_section(from: &mut impl Read) -> Result<Option<(Kind, Vec<u8>)>> {
    let mut head = [0; 9];
    match from.read(&mut head[..1])? {
        0 => return Ok(None),
        _ => from.read_exact(&mut head[1..]).context("the file ends within a section")?,
    }
    let [kind, l0, l1, l2, l3, c0, c1, c2, c3] = head;
    let kind = Kind::of(kind)?;
    let (length, expected) = (u32::from_le_bytes([l0, l1, l2, l3]), u32::from_le_bytes([c0, c1, c2, c3]));
    ensure!(length as usize <= SECTION_MAX, "a section of {length} bytes is too long");
    let mut content = vec![0; length as usize];
    from.read_exact(&mut content).context("the file ends within a section")?;
    if checksum(kind, length, &content) != expected {
        bail!("the file is damaged: the checksum of a section is wrong");
    }
    Ok(Some((kind, content)))
}

fn checksum(kind: Kind, length: u32, content: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&[kind.number()]);
    hasher.update(&length.to_le_bytes());
    hasher.update(content);
    hasher.finalize()
}

/// Reads the lengths of the blocks in a section, and at which byte of it their compressed content begins.
pub(super) fn block_lengths(content: &[u8]) -> Result<(Vec<u32>, usize)> {
    let number = |at: usize| -> Result<u32> {
        let bytes = content.get(at..at + 4).context("a section of blocks is too short")?;
        Ok(u32::from_le_bytes(bytes.try_into()?))
    };
    let count = number(0)? as usize;
    ensure!(count <= BLOCKS_MAX, "a section has {count} blocks");
    let lengths = (0..count).map(|nth| number(4 + 4 * nth)).collect::<Result<Vec<u32>>>()?;
    ensure!(!lengths.contains(&0), "a block is empty");
    let total: u64 = lengths.iter().map(|length| u64::from(*length)).sum();
    ensure!(total <= BLOCKS_MAX as u64, "a section has {total} bytes of blocks");
    Ok((lengths, 4 + 4 * count))
}
