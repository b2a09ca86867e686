//! Sends the changed parts of a file: reads all of it, and emits the blocks whose checksums differ
//! from those of the target node's copy.

use std::ops::Range;
use std::os::fd::OwnedFd;

use rustix::fs::{SeekFrom, seek};
use rustix::io::{Errno, pread};

use crate::blocks::BlockChecksums;
use crate::frame::FrameError;
use crate::record::{BLOCK_BYTES, Block, Hole, TreeRecord};

/// Bytes of a file that are read at once. A multiple of every checksum block size, so that no block
/// spans two reads.
const WINDOW_BYTES: u64 = BLOCK_BYTES as u64;

/// Whether all of a file was compared with the target node's copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CompareOutcome {
    Complete,
    /// The file shrank or the transfer round ran out of time. The target node's copy of the rest of
    /// the file is unchanged.
    Partial {
        /// Size of the part of the file that wasn't compared with the target node's copy.
        left_bytes: u64,
    },
}

/// An error while reading a file's content or sending its changes.
#[derive(Debug, thiserror::Error)]
pub(super) enum ContentError {
    #[error(transparent)]
    Read(#[from] Errno),
    #[error(transparent)]
    Send(#[from] FrameError),
}

/// Callback that sends the file transfer records (data blocks and holes) for one file.
pub(super) type Emit<'a> = dyn FnMut(&TreeRecord<'_>) -> Result<(), FrameError> + 'a;

/// Compares one file with the block checksums of the target node's copy, to find the blocks to
/// send.
pub(super) struct FileDiff<'a> {
    pub(super) file: &'a OwnedFd,
    pub(super) size: u64,
    /// Block checksums of the target node's copy of the file, updated as blocks are sent.
    pub(super) blocks: &'a mut BlockChecksums,
    /// Buffer for the window (fixed-size chunk) of the file that is being compared.
    pub(super) buffer: &'a mut Vec<u8>,
    /// Called before each chunk of the file is read. Returning false stops the comparison with the
    /// target node's copy.
    pub(super) should_continue: &'a dyn Fn() -> bool,
}

impl FileDiff<'_> {
    /// Emits the file's changed blocks and holes.
    pub(super) fn send(&mut self, emit: &mut Emit<'_>) -> Result<CompareOutcome, ContentError> {
        self.blocks.truncate(self.size);
        let outcome = self.compare(emit);
        if matches!(outcome, Ok(CompareOutcome::Partial { .. }) | Err(ContentError::Read(_))) {
            // After a truncation, the target's last block may no longer match its checksum, so turn
            // it into a hole.
            let last = self.size - self.size % u64::from(self.blocks.block_size());
            self.emit_hole(last..self.size, emit)?;
        }
        outcome
    }

    /// Walks the file one window (`WINDOW_BYTES`) at a time, and emits what differs from the target
    /// node's copy.
    fn compare(&mut self, emit: &mut Emit<'_>) -> Result<CompareOutcome, ContentError> {
        let mut at = 0;
        while at < self.size {
            if !(self.should_continue)() {
                return Ok(CompareOutcome::Partial { left_bytes: self.size - at });
            }

            // Skip ahead to the next window that has data. Everything before it is a hole.
            let data_start = self.next_data(at)?;
            if data_start == self.size {
                self.emit_hole(at..self.size, emit)?;
                break;
            }
            let window_start = data_start - data_start % WINDOW_BYTES;
            self.emit_hole(at..window_start, emit)?;

            let window_end = self.size.min(window_start + WINDOW_BYTES);
            let Some(pieces) = self.read_window(window_start..window_end, data_start)? else {
                // The file has shrunk.
                return Ok(CompareOutcome::Partial { left_bytes: self.size - window_start });
            };
            self.send_window(window_start..window_end, &pieces, emit)?;

            at = window_end;
        }

        Ok(CompareOutcome::Complete)
    }

    /// Returns the offset of the first data at or after `at`, or the file size if there is none.
    fn next_data(&self, at: u64) -> Result<u64, Errno> {
        match seek(self.file, SeekFrom::Data(at)) {
            Ok(begin) => Ok(begin.min(self.size)),
            Err(Errno::NXIO) => Ok(self.size),
            Err(cause) => Err(cause),
        }
    }

    /// Emits a hole record for the file blocks in `range` that hold data in the target node's copy,
    /// and removes their checksums.
    fn emit_hole(&mut self, range: Range<u64>, emit: &mut Emit<'_>) -> Result<(), FrameError> {
        let length = u64::from(self.blocks.block_size());
        let numbers = range.start.div_ceil(length)..range.end.div_ceil(length);
        let Some(held) = self.blocks.clear(numbers) else { return Ok(()) };
        let hole = Hole { offset: held.start, length: held.end.min(self.size) - held.start };
        emit(&TreeRecord::Hole(hole))
    }

    /// Reads the data extents in the file range `window` into the buffer, each at its offset within
    /// the window, and returns their file ranges. `data_start` is where the first one begins.
    /// Returns `None` if the file has shrunk.
    fn read_window(
        &mut self,
        window: Range<u64>,
        data_start: u64,
    ) -> Result<Option<Vec<Range<u64>>>, Errno> {
        let mut pieces = Vec::new();
        let mut begin = data_start;
        // A window is at most as long as a `Block` record.
        self.buffer.resize(BLOCK_BYTES, 0);

        while begin < window.end {
            let end = match seek(self.file, SeekFrom::Hole(begin)) {
                Ok(end) => end.min(window.end),
                // `begin` is now past the end of the file.
                Err(Errno::NXIO) => return Ok(None),
                Err(cause) => return Err(cause),
            };

            let mut at = begin;
            while at < end {
                let unfilled = buffer_range(&(at..end), &window);
                match pread(self.file, &mut self.buffer[unfilled], at)? {
                    0 => return Ok(None),
                    got => at += got as u64,
                }
            }

            add_piece(&mut pieces, begin..end);
            begin = if end < window.end { self.next_data(end)? } else { end };
        }

        Ok(Some(pieces))
    }

    /// Compares the blocks in the file range `window` with the target node's checksums, and sends
    /// the changed ones.
    /// `pieces` are the window's data extents, which `read_window` has put into the buffer.
    fn send_window(
        &mut self,
        window: Range<u64>,
        pieces: &[Range<u64>],
        emit: &mut Emit<'_>,
    ) -> Result<(), FrameError> {
        let changed = self.update_checksums(&window, pieces);
        for (run, range) in &changed.0 {
            let offset = range.start;
            let record = match run {
                Run::Data => {
                    let data = &self.buffer[buffer_range(range, &window)];
                    TreeRecord::Block(Block { offset, data })
                }
                Run::Hole => TreeRecord::Hole(Hole { offset, length: range.end - range.start }),
            };
            emit(&record)?;
        }
        Ok(())
    }

    /// Stores the new checksum of each block in `window`, and returns the ranges to send for those
    /// that have changed. `pieces` are the window's data extents.
    fn update_checksums(&mut self, window: &Range<u64>, pieces: &[Range<u64>]) -> Runs {
        let mut changed = Runs::default();
        let first_block = self.blocks.index_of(window.start);
        let last_block = self.blocks.index_of(window.end - 1);

        for block_index in first_block..=last_block {
            let block = clipped(&self.blocks.range(block_index), window);
            let block_pieces: Vec<_> = pieces
                .iter()
                .map(|piece| clipped(piece, &block))
                .filter(|piece| !piece.is_empty())
                .collect();
            let contents: Vec<_> = block_pieces
                .iter()
                .map(|piece| (piece.start, &self.buffer[buffer_range(piece, window)]))
                .collect();

            // Holes need sending only if the target's copy has data that they must erase.
            let had_data = self.blocks.has_data(block_index);
            let has_changed = self.blocks.replace(block_index, &contents);
            if has_changed {
                changed.add_block(&block, &block_pieces, had_data);
            }
        }

        changed
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Run {
    Data,
    Hole,
}

/// The data and hole ranges to send for one chunk of a file, with adjacent ranges merged.
#[derive(Debug, Default)]
struct Runs(Vec<(Run, Range<u64>)>);

impl Runs {
    /// Adds the data extents of a changed file block to the ranges to send. If the target node's
    /// copy has data in the block (`had_data`), also adds the holes between them.
    fn add_block(&mut self, block: &Range<u64>, pieces: &[Range<u64>], had_data: bool) {
        let mut at = block.start;
        for piece in pieces {
            if had_data {
                self.add(Run::Hole, at..piece.start);
            }
            self.add(Run::Data, piece.clone());
            at = piece.end;
        }

        if had_data {
            self.add(Run::Hole, at..block.end);
        }
    }

    fn add(&mut self, run: Run, range: Range<u64>) {
        match self.0.last_mut() {
            _ if range.is_empty() => {}
            Some((last, before)) if *last == run && before.end == range.start => {
                before.end = range.end
            }
            Some(_) | None => self.0.push((run, range)),
        }
    }
}

/// Appends a file's data extent, merging it with the previous one if they are adjacent, because the
/// target node receives and checksums them as one. Extents can be adjacent if the hole between them
/// was filled concurrently, or was preallocated space that our own read brought into the page
/// cache.
fn add_piece(pieces: &mut Vec<Range<u64>>, piece: Range<u64>) {
    match pieces.last_mut() {
        Some(last) if last.end == piece.start => last.end = piece.end,
        Some(_) | None => pieces.push(piece),
    }
}

fn clipped(range: &Range<u64>, to: &Range<u64>) -> Range<u64> {
    range.start.max(to.start)..range.end.min(to.end)
}

/// Returns where the file range `range` is in the buffer that holds `window`.
fn buffer_range(range: &Range<u64>, window: &Range<u64>) -> Range<usize> {
    let index = |offset: u64| usize::try_from(offset - window.start).unwrap_or(usize::MAX);
    index(range.start)..index(range.end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_extents_are_merged() {
        let mut pieces = Vec::new();
        for piece in [0..4096, 4096..4096, 4096..8192, 12_288..16_384] {
            add_piece(&mut pieces, piece);
        }
        assert_eq!(pieces, [0..8192, 12_288..16_384]);
    }
}
