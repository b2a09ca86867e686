//! The checkpoint file format, specified in `docs/internals/formats.md`.
//!
//! ```text
//! plain:     "DRAYCKPT" | 4 u32 | section ...
//! encrypted: "DRAYCKPT" | 5 u32 | salt | section ...
//! section:   kind u8 | length u32 | CRC-32 of kind, length and content u32 | content
//! ```
//!
//! Integers are little-endian. Section contents are untrusted. The checksum detects accidental
//! corruption. To resist malicious files, every length is checked against a limit before memory is
//! allocated for it.
//!
//! The two formats differ only in that each section's content is encrypted ([`super::cipher`]).
//! Nodes store encrypted files, and exports are plain.

use std::io::{Read, Seek, SeekFrom, Write};

use anyhow::{Context as _, Result, bail, ensure};
use dray_model::checkpoint::{CheckpointStats, CheckpointSubject};
use dray_model::ids::CheckpointName;
use dray_model::node::Capabilities;
use serde::{Deserialize, Serialize};

use super::cipher::{CheckpointKey, FileCipher, Salt, random_salt};

const MAGIC: &[u8; 8] = b"DRAYCKPT";
/// The format of exports, and of all files that a cluster at version 1 writes.
const PLAIN_VERSION: u32 = 4;
const ENCRYPTED_VERSION: u32 = 5;
/// The size of a section's kind, length and checksum.
const SECTION_HEAD_BYTES: usize = 9;
/// Maximum content size of a section of a checkpoint file, in bytes. Bounds what a corrupt length
/// makes a reader allocate, far above [`BLOCK_SECTION_BYTES_MAX`].
pub(super) const SECTION_MAX: usize = 64 << 20;
/// Maximum uncompressed size of the data blocks in one section of a checkpoint file, in bytes. Four
/// times the writer's `BLOCK_SECTION_BYTES_TARGET`, which a section may exceed by a block.
pub(super) const BLOCK_SECTION_BYTES_MAX: usize = 4 << 20;
/// The fastest positive zstd compression level. Higher ones would make smaller files, but take more
/// CPU time from tasks.
pub(super) const ZSTD_LEVEL: i32 = 1;

/// The type of a section in a checkpoint file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SectionKind {
    /// The [`CheckpointHeader`], as JSON. Always the first section of a checkpoint file.
    Header = 1,
    /// Data blocks: `count u32 | length u32 of each block | concatenated blocks, zstd-compressed`.
    Blocks = 2,
    /// The migration stream that a restore replays, in order, with block references in place of the
    /// data: length-delimited `CheckpointEntry` messages, zstd-compressed.
    Recipe = 3,
    /// Part of the index of all data blocks that the checkpoint references: a `CheckpointIndex`
    /// message, zstd-compressed.
    Index = 4,
    /// The [`CheckpointTrailer`], as JSON. Always the last section of a checkpoint file.
    Trailer = 5,
}

impl SectionKind {
    fn from_number(number: u8) -> Result<SectionKind> {
        let all = [Self::Header, Self::Blocks, Self::Recipe, Self::Index, Self::Trailer];
        let found = all.into_iter().find(|kind| *kind as u8 == number);
        found.with_context(|| format!("unsupported checkpoint section kind {number}"))
    }
}

/// First section of a checkpoint file: the checkpointed task and the requirements for restoring it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CheckpointHeader {
    /// Name of the checkpoint at the time the file was written.
    pub(crate) name: CheckpointName,
    /// The checkpointed task.
    pub(crate) subject: CheckpointSubject,
    /// Host UID of the container's root user on the node that wrote the checkpoint, and the start
    /// of the container's ID range.
    pub(crate) first_id: u32,
    /// Digest of the base checkpoint's file, if this checkpoint is incremental.
    pub(crate) base_digest: Option<String>,
    /// Requirements for the restoring node: a serialized `TaskDemand`.
    pub(crate) needs: serde_json::Value,
    /// Capabilities of the node that wrote the checkpoint. The restoring node must have them too.
    pub(crate) capabilities: Capabilities,
    /// Version of the agent that wrote the checkpoint file.
    pub(crate) written_by: String,
}

/// Last section of a checkpoint file: metadata that is known only once the checkpoint is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CheckpointTrailer {
    /// When the task was frozen, in Unix milliseconds.
    pub(crate) at_ms: u64,
    /// Statistics measured while taking the checkpoint.
    pub(crate) stats: CheckpointStats,
}

/// Appends sections to a checkpoint file.
#[derive(Debug)]
pub(super) struct SectionWriter<W> {
    pub(super) out: W,
    cipher: Option<FileCipher>,
    offset: u64,
}

/// Reads the sections of a checkpoint file.
#[derive(Debug)]
pub(super) struct SectionReader<R> {
    from: R,
    cipher: Option<FileCipher>,
    offset: u64,
}

impl<W: Write> SectionWriter<W> {
    /// Starts a checkpoint file, which is encrypted if there is a `key`.
    pub(super) fn start(mut out: W, key: Option<&CheckpointKey>) -> Result<Self> {
        let mut preamble = MAGIC.to_vec();
        let mut cipher = None;
        if let Some(key) = key {
            let salt = random_salt()?;
            preamble.extend(ENCRYPTED_VERSION.to_le_bytes());
            preamble.extend(salt);
            cipher = Some(FileCipher::new(key, &salt)?);
        } else {
            preamble.extend(PLAIN_VERSION.to_le_bytes());
        }

        out.write_all(&preamble).context("failed to write the checkpoint file")?;
        Ok(SectionWriter { out, cipher, offset: preamble.len() as u64 })
    }

    pub(super) fn write(&mut self, kind: SectionKind, mut content: Vec<u8>) -> Result<()> {
        if let Some(cipher) = &self.cipher {
            cipher.seal(self.offset, kind as u8, &mut content)?;
        }

        // The offset is a nonce, so it advances even if the write fails.
        self.offset += (SECTION_HEAD_BYTES + content.len()) as u64;
        write_section(&mut self.out, kind, &content)
    }
}

impl<R: Read> SectionReader<R> {
    /// Reads the start of a checkpoint file. It must be encrypted if and only if there is a `key`.
    pub(super) fn start(mut from: R, key: Option<&CheckpointKey>) -> Result<Self> {
        let mut offset = MAGIC.len() + size_of::<u32>();
        let cipher = match (read_version(&mut from)?, key) {
            (PLAIN_VERSION, None) => None,
            (ENCRYPTED_VERSION, Some(key)) => {
                let mut salt = Salt::default();
                from.read_exact(&mut salt).context("checkpoint file is truncated")?;
                offset += salt.len();
                Some(FileCipher::new(key, &salt)?)
            }
            (PLAIN_VERSION, Some(_)) => bail!("the checkpoint file should be encrypted, but isn't"),
            (ENCRYPTED_VERSION, None) => bail!(
                "the checkpoint file is a node's encrypted copy; use the file that `clusterctl \
                 checkpoint export` writes"
            ),
            (version, _) => bail!(
                "the checkpoint file has format {version}, and this agent supports only formats \
                 {PLAIN_VERSION} and {ENCRYPTED_VERSION}"
            ),
        };
        Ok(SectionReader { from, cipher, offset: offset as u64 })
    }

    /// Returns where the next section starts.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// Reads and verifies the next section. Returns `None` at the end of the file.
    pub(super) fn read(&mut self) -> Result<Option<(SectionKind, Vec<u8>)>> {
        let Some((kind, mut content)) = read_section(&mut self.from)? else { return Ok(None) };
        let offset = self.offset;
        self.offset += (SECTION_HEAD_BYTES + content.len()) as u64;

        if let Some(cipher) = &self.cipher {
            cipher.open(offset, kind as u8, &mut content)?;
        }
        Ok(Some((kind, content)))
    }
}

impl<R: Seek> SectionReader<R> {
    pub(super) fn seek(&mut self, offset: u64) -> Result<()> {
        self.offset = self.from.seek(SeekFrom::Start(offset))?;
        Ok(())
    }
}

/// Copies a plain checkpoint file, and encrypts it if there is a `key`.
pub(crate) fn copy_with_key(
    plain: impl Read,
    to: impl Write,
    key: Option<&CheckpointKey>,
) -> Result<()> {
    let mut reader = SectionReader::start(plain, None)?;
    let mut writer = SectionWriter::start(to, key)?;
    while let Some((kind, content)) = reader.read()? {
        writer.write(kind, content)?;
    }
    Ok(())
}

/// Reads the magic bytes and the format version.
fn read_version(from: &mut impl Read) -> Result<u32> {
    let mut magic = [0; 8];
    let mut version = [0; 4];
    from.read_exact(&mut magic).context("failed to read the magic bytes of the checkpoint file")?;
    ensure!(&magic == MAGIC, "not a Dray checkpoint file");
    from.read_exact(&mut version).context("checkpoint file is truncated")?;
    Ok(u32::from_le_bytes(version))
}

fn write_section(out: &mut impl Write, kind: SectionKind, content: &[u8]) -> Result<()> {
    let length = content.len();
    ensure!(length <= SECTION_MAX, "checkpoint section of {length} bytes exceeds the size limit");
    let length = u32::try_from(length)?;
    let checksum = checksum(kind, length, content);
    let head = [&[kind as u8][..], &length.to_le_bytes(), &checksum.to_le_bytes()].concat();
    let written = out.write_all(&head).and_then(|()| out.write_all(content));
    written.context("failed to write the checkpoint file")
}

/// Reads the next section of a checkpoint file and verifies its checksum. Returns `None` at end of
/// file.
fn read_section(from: &mut impl Read) -> Result<Option<(SectionKind, Vec<u8>)>> {
    let mut head = [0; SECTION_HEAD_BYTES];
    // The first byte is read alone, to tell the end of the file from a truncated section.
    if from.read(&mut head[..1])? == 0 {
        return Ok(None);
    }
    from.read_exact(&mut head[1..]).context("checkpoint file is truncated")?;

    let [kind, l0, l1, l2, l3, c0, c1, c2, c3] = head;
    let kind = SectionKind::from_number(kind)?;
    let length = u32::from_le_bytes([l0, l1, l2, l3]);
    let expected = u32::from_le_bytes([c0, c1, c2, c3]);
    ensure!(
        length as usize <= SECTION_MAX,
        "checkpoint section of {length} bytes exceeds the size limit"
    );

    let mut content = vec![0; length as usize];
    from.read_exact(&mut content).context("checkpoint file is truncated")?;
    let is_intact = checksum(kind, length, &content) == expected;
    ensure!(is_intact, "checkpoint file is corrupt: section checksum mismatch");

    Ok(Some((kind, content)))
}

fn checksum(kind: SectionKind, length: u32, content: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&[kind as u8]);
    hasher.update(&length.to_le_bytes());
    hasher.update(content);
    hasher.finalize()
}

/// Parses a checkpoint file's section of data blocks. Returns the block lengths and the offset of
/// the compressed data.
pub(super) fn block_lengths(content: &[u8]) -> Result<(Vec<u32>, usize)> {
    let number = |at: usize| -> Result<u32> {
        let bytes =
            content.get(at..at + 4).context("checkpoint file's block section is truncated")?;
        Ok(u32::from_le_bytes(bytes.try_into()?))
    };
    let count = number(0)? as usize;
    ensure!(
        count <= BLOCK_SECTION_BYTES_MAX,
        "checkpoint file's block section has too many blocks ({count})"
    );

    let lengths = (0..count).map(|nth| number(4 + 4 * nth)).collect::<Result<Vec<u32>>>()?;
    ensure!(!lengths.contains(&0), "checkpoint file's block section contains an empty block");
    let total: u64 = lengths.iter().map(|length| u64::from(*length)).sum();
    ensure!(
        total <= BLOCK_SECTION_BYTES_MAX as u64,
        "checkpoint block section of {total} bytes exceeds the size limit"
    );

    Ok((lengths, 4 + 4 * count))
}
