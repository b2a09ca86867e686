//! Reads a checkpoint file and, if it is incremental, the chain of base checkpoint files that it
//! builds on.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{BufReader, Read as _};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use dray_model::checkpoint::CHAIN_MAX;
use dray_proto::internal::migrate_request::Message;
use dray_proto::internal::{CheckpointEntry, CheckpointIndex, MigrateRequest};
use prost::Message as _;
use serde::de::DeserializeOwned;

use super::blocks::{BlockHash, BlockLocation, decode_runs};
use super::cipher::CheckpointKey;
use super::format::{
    BLOCK_SECTION_BYTES_MAX, CheckpointHeader, CheckpointTrailer, SECTION_MAX, SectionKind,
    SectionReader, block_lengths,
};
use crate::transfer::CHUNK_BYTES;

/// Number of a checkpoint's decompressed data sections to cache: 16 MiB at the usual section size.
/// Balances that memory against decompressing a section again for a repeated block.
const CACHED_SECTIONS: usize = 16;

/// Where one file of a checkpoint chain is, and how to open it.
#[derive(Debug, Clone)]
pub struct ChainLink {
    pub path: PathBuf,
    /// `None` if the file isn't encrypted.
    pub key: Option<CheckpointKey>,
}

/// One validated file of a checkpoint chain (a checkpoint and the earlier ones that it builds on).
#[derive(Debug)]
struct ChainFile {
    path: PathBuf,
    file: SectionReader<BufReader<File>>,
    header: CheckpointHeader,
    trailer: CheckpointTrailer,
    /// File offset of each section that holds data blocks, and the number of its first block.
    block_sections: Vec<(u64, u32)>,
    block_count: u32,
    recipe_offsets: Vec<u64>,
    index_offsets: Vec<u64>,
}

/// A checkpoint file together with the files of all base checkpoints that it builds on.
#[derive(Debug)]
pub struct CheckpointChain {
    /// The checkpoint's own file first, then that of the checkpoint that it builds on, and so on.
    files: Vec<ChainFile>,
    cache: VecDeque<((usize, u64), Arc<DecodedSection>)>,
}

/// The decompressed data blocks of one section of a checkpoint file.
#[derive(Debug)]
struct DecodedSection {
    /// Start offset of each data block in `bytes`, followed by the end offset of the last block.
    starts: Vec<usize>,
    bytes: Bytes,
}

impl ChainFile {
    /// Reads and validates the whole file, so that nothing is restored from a corrupt checkpoint.
    ///
    /// Keeps the header and the trailer, but only the offsets of the other sections: the data
    /// blocks, the recipes (the messages that a restore replays), and the indexes of the blocks'
    /// hashes.
    fn scan(ChainLink { path, key }: &ChainLink) -> Result<ChainFile> {
        let file = BufReader::with_capacity(1 << 20, File::open(path)?);
        let mut file = SectionReader::start(file, key.as_ref())?;

        let mut header = None;
        let mut trailer = None;
        let mut block_sections = Vec::new();
        let mut block_count = 0_u32;
        let mut recipe_offsets = Vec::new();
        let mut index_offsets = Vec::new();

        loop {
            let offset = file.offset();
            let Some((kind, content)) = file.read()? else { break };
            ensure!(trailer.is_none(), "unexpected data after the checkpoint file's trailer");
            let is_first = header.is_none();
            ensure!(
                is_first == (kind == SectionKind::Header),
                "checkpoint header must be the first section and appear only once"
            );

            match kind {
                SectionKind::Header => header = Some(parse(&content, "header")?),
                SectionKind::Blocks => {
                    // Blocks are numbered across sections, so the count so far is the number of
                    // this section's first block.
                    block_sections.push((offset, block_count));
                    let (lengths, _) = block_lengths(&content)?;
                    let count = u32::try_from(lengths.len())?;
                    block_count = block_count
                        .checked_add(count)
                        .context("checkpoint file has too many blocks")?;
                }
                SectionKind::Recipe => recipe_offsets.push(offset),
                SectionKind::Index => index_offsets.push(offset),
                SectionKind::Trailer => trailer = Some(parse(&content, "trailer")?),
            }
        }

        let trailer = trailer.context("checkpoint file is incomplete: missing trailer")?;
        let header = header.context("checkpoint file has no header")?;
        Ok(ChainFile {
            path: path.clone(),
            file,
            header,
            trailer,
            block_sections,
            block_count,
            recipe_offsets,
            index_offsets,
        })
    }

    fn section(&mut self, at: u64, kind: SectionKind) -> Result<Vec<u8>> {
        self.file.seek(at)?;
        let section = self.file.read()?.filter(|(found, _)| *found == kind);
        section
            .map(|(_, content)| content)
            .with_context(|| format!("{} changed while it was being read", self.path.display()))
    }

    /// Returns the offset of the checkpoint file's section that contains data block `number`, and
    /// the block's index within that section.
    fn find(&self, number: u32) -> Result<(u64, usize)> {
        ensure!(number < self.block_count, "{} has no block {number}", self.path.display());
        let after = self.block_sections.partition_point(|(_, first)| *first <= number);
        let (at, first) = self
            .block_sections
            .get(after.wrapping_sub(1))
            .context("checkpoint file is corrupt: it refers to data that it does not contain")?;
        Ok((*at, (number - first) as usize))
    }
}

impl CheckpointChain {
    /// Opens the files of a checkpoint chain, newest first.
    ///
    /// # Errors
    /// Fails if a file is corrupt, missing or has another key, if `links` is empty or longer than
    /// `CHAIN_MAX`, or if its last file isn't a full checkpoint.
    pub fn open(links: &[ChainLink]) -> Result<CheckpointChain> {
        ensure!(
            (1..=CHAIN_MAX).contains(&links.len()),
            "invalid checkpoint chain length {}",
            links.len()
        );

        let files = links.iter().map(|link| {
            ChainFile::scan(link)
                .with_context(|| format!("failed to read checkpoint file {}", link.path.display()))
        });
        let files = files.collect::<Result<Vec<_>>>()?;
        let last = files.last().map(|file| &file.header);
        ensure!(
            last.is_some_and(|header| header.base_digest.is_none()),
            "base checkpoint file is missing"
        );

        Ok(CheckpointChain { files, cache: VecDeque::new() })
    }

    /// Returns the header of the newest checkpoint in the chain.
    pub fn header(&self) -> &CheckpointHeader {
        &self.files[0].header
    }

    /// Returns the trailer of the newest checkpoint in the chain.
    pub(crate) fn trailer(&self) -> &CheckpointTrailer {
        &self.files[0].trailer
    }

    /// Returns all blocks that the checkpoint references, which an incremental checkpoint can
    /// reuse.
    pub(super) fn index(&mut self) -> Result<Vec<(BlockHash, BlockLocation)>> {
        let mut entries = Vec::new();
        // The checkpoint's own file is first. Its bases follow, in the order of their `depth`.
        let own_file = &mut self.files[0];
        for offset in own_file.index_offsets.clone() {
            let content = own_file.section(offset, SectionKind::Index)?;
            let index = CheckpointIndex::decode(&*decompress(&content, SECTION_MAX)?)?;
            let (hashes, leftover) = index.hashes.as_chunks::<{ size_of::<BlockHash>() }>();
            let count: u64 = index.blocks.iter().map(|run| u64::from(run.count)).sum();
            ensure!(
                leftover.is_empty() && hashes.len() as u64 == count,
                "checkpoint block index is malformed"
            );
            entries.extend(hashes.iter().copied().zip(decode_runs(&index.blocks)));
        }

        // A checkpoint that reused a missing block would be written without error, but couldn't be
        // restored.
        let exists = |location: &BlockLocation| {
            self.files
                .get(location.depth as usize)
                .is_some_and(|file| location.number < file.block_count)
        };
        ensure!(
            entries.iter().all(|(_, location)| exists(location)),
            "checkpoint block index refers to a missing block"
        );

        Ok(entries)
    }

    /// Replays the checkpoint as the message stream that a migration source would send, in the same
    /// order.
    ///
    /// # Errors
    /// Stops at the first unreadable or corrupt section, missing block, or error from `to`. The
    /// earlier messages have been delivered by then.
    pub fn replay(&mut self, to: &mut dyn FnMut(MigrateRequest) -> Result<()>) -> Result<()> {
        for at in self.files[0].recipe_offsets.clone() {
            let content = self.files[0].section(at, SectionKind::Recipe)?;
            let mut recipe = Bytes::from(decompress(&content, SECTION_MAX)?);
            while !recipe.is_empty() {
                let entry = CheckpointEntry::decode_length_delimited(&mut recipe)
                    .context("failed to decode a checkpoint entry")?;
                to(self.rebuild_request(entry)?)?;
            }
        }
        Ok(())
    }

    /// Rebuilds a migration message from its checkpoint entry, reading the payload from the data
    /// blocks that the entry references.
    fn rebuild_request(&mut self, entry: CheckpointEntry) -> Result<MigrateRequest> {
        let mut request = entry.request.context("checkpoint entry has no request")?;
        let mut data = Vec::new();
        for location in decode_runs(&entry.blocks) {
            data.extend_from_slice(&self.block(location)?);
            ensure!(data.len() <= CHUNK_BYTES, "checkpoint entry exceeds {CHUNK_BYTES} bytes");
        }

        match request.message.as_mut() {
            Some(Message::Pages(pages)) => pages.data = data.into(),
            Some(Message::Chunk(chunk)) => chunk.data = data.into(),
            Some(_) | None => {
                ensure!(data.is_empty(), "checkpoint entry has an unexpected payload")
            }
        }

        Ok(request)
    }

    fn block(&mut self, location: BlockLocation) -> Result<Bytes> {
        let depth = location.depth as usize;
        let file = self.files.get(depth);
        let file =
            file.context("checkpoint block refers to a base checkpoint that is not in the chain")?;
        let (at, nth) = file.find(location.number)?;
        let unpacked = self.decoded_section(depth, at)?;
        match unpacked.starts.get(nth..nth + 2) {
            Some([start, end]) => Ok(unpacked.bytes.slice(*start..*end)),
            Some(_) | None => bail!("checkpoint block not found in its section"),
        }
    }

    /// Returns the decompressed data blocks of the section at `offset` in the file at `depth` of
    /// the chain. The most recently decoded sections are cached.
    fn decoded_section(&mut self, depth: usize, offset: u64) -> Result<Arc<DecodedSection>> {
        let key = (depth, offset);
        if let Some((_, decoded)) = self.cache.iter().find(|(cached, _)| *cached == key) {
            return Ok(decoded.clone());
        }

        let content = self.files[depth].section(offset, SectionKind::Blocks)?;
        let (lengths, data_offset) = block_lengths(&content)?;
        // Each block starts where the one before it ends.
        let mut end = 0;
        let mut starts = vec![0];
        for length in lengths {
            end += length as usize;
            starts.push(end);
        }

        let bytes = Bytes::from(decompress(&content[data_offset..], BLOCK_SECTION_BYTES_MAX)?);
        ensure!(
            end == bytes.len(),
            "checkpoint block lengths do not match the size of the decompressed section"
        );

        let decoded = Arc::new(DecodedSection { starts, bytes });
        self.cache.push_front((key, decoded.clone()));
        self.cache.truncate(CACHED_SECTIONS);

        Ok(decoded)
    }
}

fn parse<T: DeserializeOwned>(json: &[u8], section: &str) -> Result<T> {
    dray_model::stored::from_slice(json)
        .with_context(|| format!("failed to parse the checkpoint {section}"))
}

fn decompress(bytes: &[u8], max_bytes: usize) -> Result<Vec<u8>> {
    let mut unpacked = Vec::new();
    let decoder =
        zstd::stream::read::Decoder::new(bytes).context("failed to create a zstd decoder")?;
    let read = decoder.take(max_bytes as u64 + 1).read_to_end(&mut unpacked);
    read.context("failed to decompress a checkpoint section")?;
    ensure!(unpacked.len() <= max_bytes, "decompressed checkpoint section exceeds the size limit");
    Ok(unpacked)
}
