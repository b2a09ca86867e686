//! Writes a migration stream to a checkpoint file.

use std::fs::File;
use std::io::{BufWriter, Write};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use dray_proto::internal::migrate_request::Message;
use dray_proto::internal::{CheckpointEntry, CheckpointIndex, Coding, MigrateRequest};
use prost::Message as _;

use super::blocks::{BlockIndex, BlockLocation, ContentType, encode_runs, hash, split_blocks};
use super::cipher::CheckpointKey;
use super::format::{
    BLOCK_SECTION_BYTES_MAX, CheckpointHeader, CheckpointTrailer, SectionKind, SectionWriter,
    ZSTD_LEVEL,
};
use super::reader::{ChainLink, CheckpointChain};
use super::store::create_private_file;

/// Target size of a checkpoint file's section of data blocks, in bytes. Blocks are never split, so
/// a section may be slightly larger. Larger sections compress better, but reading one block
/// decompresses all of them.
const BLOCK_SECTION_BYTES_TARGET: usize = 1 << 20;
/// Target size of a checkpoint file's recipe section (the migration messages to replay), in bytes.
/// Large enough to compress well, and small enough to hold in memory.
const RECIPE_SECTION_BYTES_TARGET: usize = 256 << 10;
/// Number of data blocks per index section of a checkpoint file. Their hashes take 1 MiB.
pub(super) const INDEX_BLOCKS: usize = 64 << 10;

/// Writer of a checkpoint file.
#[derive(Debug)]
pub struct CheckpointWriter<W = BufWriter<File>> {
    sections: SectionWriter<W>,
    index: BlockIndex,
    lengths: Vec<u32>,
    blocks: Vec<u8>,
    next_block: u32,
    recipe: Vec<u8>,
    content_bytes: u64,
}

impl CheckpointWriter {
    /// Creates a checkpoint file, which must not exist. With a `base` checkpoint, the
    /// file is incremental: only data blocks that the base lacks are stored.
    ///
    /// # Errors
    /// Fails if the file exists or can't be written, or if the block index of `base` is unreadable
    /// or corrupt. A partly written file isn't removed.
    pub fn create(
        ChainLink { path, key }: &ChainLink,
        header: &CheckpointHeader,
        base: Option<&mut CheckpointChain>,
    ) -> Result<CheckpointWriter> {
        let file = BufWriter::new(create_private_file(path)?);
        CheckpointWriter::start(file, key.as_ref(), header, base)
    }

    /// Syncs the data written so far to disk, to shorten the final sync.
    pub(crate) fn sync(&mut self) -> Result<()> {
        let file = &mut self.sections.out;
        let synced = file.flush().and_then(|()| file.get_ref().sync_data());
        synced.context("failed to sync the checkpoint file")
    }

    /// Writes the checkpoint file's remaining sections and syncs it to disk.
    pub(crate) fn finish(self, trailer: &CheckpointTrailer) -> Result<()> {
        let mut file = self.end(trailer)?;
        let synced = file.flush().and_then(|()| file.get_ref().sync_all());
        synced.context("failed to sync the checkpoint file")
    }
}

impl<W: Write> CheckpointWriter<W> {
    /// Starts to write a checkpoint to `out`, encrypted if there is a `key`.
    pub(crate) fn start(
        out: W,
        key: Option<&CheckpointKey>,
        header: &CheckpointHeader,
        base: Option<&mut CheckpointChain>,
    ) -> Result<Self> {
        let mut sections = SectionWriter::start(out, key)?;
        sections.write(SectionKind::Header, serde_json::to_vec(header)?)?;

        let index = match base {
            Some(base) => BlockIndex::from_base(base.index()?),
            None => BlockIndex::default(),
        };

        Ok(CheckpointWriter {
            sections,
            index,
            lengths: Vec::new(),
            blocks: Vec::new(),
            next_block: 0,
            recipe: Vec::new(),
            content_bytes: 0,
        })
    }

    /// Appends a message of the migration stream to the checkpoint. The payload must be
    /// uncompressed.
    ///
    /// # Errors
    /// Fails if the message is empty, compressed or a memfd, or if the file can't be written. After
    /// a write error, the checkpoint is incomplete and must be discarded.
    pub fn put(&mut self, mut request: MigrateRequest) -> Result<()> {
        // Bulk data is taken out of the message and stored as deduplicated blocks. The rest of the
        // message goes into the *recipe*, the list from which a reader rebuilds the stream.
        let blocks = match request.message.as_mut() {
            Some(Message::Pages(pages)) => {
                self.store_payload(ContentType::Memory, pages.coding, &mut pages.data)?
            }
            Some(Message::Chunk(chunk)) => {
                self.store_payload(ContentType::Archive, chunk.coding, &mut chunk.data)?
            }
            Some(
                Message::Start(_)
                | Message::End(_)
                | Message::Failure(_)
                | Message::Drop(_)
                | Message::Forget(_)
                | Message::Round(_)
                | Message::Carried(_)
                | Message::Freezing(_)
                | Message::Volume(_)
                | Message::Missing(_),
            ) => Vec::new(),
            Some(Message::Memfd(_)) => bail!("a checkpoint stores memfds in CRIU's images"),
            None => bail!("empty migration message"),
        };
        let entry = CheckpointEntry { request: Some(request), blocks: encode_runs(blocks) };
        entry.encode_length_delimited(&mut self.recipe)?;

        if self.recipe.len() >= RECIPE_SECTION_BYTES_TARGET {
            self.flush_recipe()?;
        }
        Ok(())
    }

    fn store_payload(
        &mut self,
        content: ContentType,
        coding: i32,
        data: &mut Bytes,
    ) -> Result<Vec<BlockLocation>> {
        ensure!(
            coding == i32::from(Coding::Unspecified),
            "checkpoint payload must be uncompressed"
        );
        let data = std::mem::take(data);
        self.content_bytes += data.len() as u64;
        split_blocks(content, &data)
            .into_iter()
            .map(|block| self.find_or_add_block(block))
            .collect()
    }

    /// Returns the location of a block with this content. Stores the block only if neither this
    /// file nor its bases have one.
    fn find_or_add_block(&mut self, block: &[u8]) -> Result<BlockLocation> {
        let hash = hash(block);
        if let Some(location) = self.index.find(&hash) {
            return Ok(location);
        }

        // Depth 0 is this file, as opposed to one of its bases.
        let location = BlockLocation { depth: 0, number: self.next_block };
        self.next_block =
            self.next_block.checked_add(1).context("checkpoint has too many blocks")?;
        self.index.add(hash, location);
        self.lengths.push(u32::try_from(block.len())?);
        self.blocks.extend_from_slice(block);
        debug_assert!(
            self.blocks.len() <= BLOCK_SECTION_BYTES_MAX,
            "block section must be flushed before it exceeds the limit"
        );

        if self.blocks.len() >= BLOCK_SECTION_BYTES_TARGET {
            self.flush_blocks()?;
        }

        Ok(location)
    }

    fn flush_blocks(&mut self) -> Result<()> {
        if self.lengths.is_empty() {
            return Ok(());
        }

        let mut content = u32::try_from(self.lengths.len())?.to_le_bytes().to_vec();
        content.extend(self.lengths.drain(..).flat_map(u32::to_le_bytes));
        content.extend(compress(&self.blocks)?);
        self.blocks.clear();

        self.sections.write(SectionKind::Blocks, content)
    }

    fn flush_recipe(&mut self) -> Result<()> {
        let content = compress(&self.recipe)?;
        self.recipe.clear();
        self.sections.write(SectionKind::Recipe, content)
    }

    /// Returns the number of payload bytes appended so far.
    pub(crate) fn content_bytes(&self) -> u64 {
        self.content_bytes
    }

    /// Writes the remaining sections, and returns the output, which has yet to be flushed.
    pub(crate) fn end(mut self, trailer: &CheckpointTrailer) -> Result<W> {
        self.flush_blocks()?;
        self.flush_recipe()?;
        self.write_index()?;
        self.sections.write(SectionKind::Trailer, serde_json::to_vec(trailer)?)?;
        Ok(self.sections.out)
    }

    fn write_index(&mut self) -> Result<()> {
        let used: Vec<_> = self.index.used().iter().collect();
        for some in used.chunks(INDEX_BLOCKS) {
            let index = CheckpointIndex {
                hashes: some.iter().flat_map(|(hash, _)| **hash).collect(),
                blocks: encode_runs(some.iter().map(|(_, location)| **location)),
            };
            self.sections.write(SectionKind::Index, compress(&index.encode_to_vec())?)?;
        }
        Ok(())
    }
}

fn compress(bytes: &[u8]) -> Result<Vec<u8>> {
    zstd::bulk::compress(bytes, ZSTD_LEVEL)
        .context("failed to compress a section of the checkpoint file")
}
