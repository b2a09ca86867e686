//! Gathers pages into messages for a migration's target.

use anyhow::Result;
use bytes::BytesMut;
use dray_migration::dirty::PageBatch;
use dray_migration::{Ranges, Span};

use crate::transfer::{CHUNK_BYTES, Outbox, OutboxItem, Pages};

/// The way that pages take to the target.
pub(super) trait PageRoute {
    const BATCH_BYTES: usize;

    fn send(&mut self, pages: Pages) -> Result<()>;
}

pub(super) struct PageBatcher<R> {
    pub(super) route: R,
    process: u32,
    ranges: Ranges,
    data: BytesMut,
}

impl PageRoute for &Outbox {
    const BATCH_BYTES: usize = CHUNK_BYTES;

    fn send(&mut self, pages: Pages) -> Result<()> {
        self.put(OutboxItem::Pages(pages))
    }
}

impl<R: PageRoute> PageBatcher<R> {
    pub(super) fn new(route: R, process: u32) -> Self {
        Self { route, process, ranges: Ranges::new(), data: BytesMut::new() }
    }

    pub(super) fn switch_to(&mut self, process: u32) -> Result<()> {
        if process != self.process {
            self.send()?;
            self.process = process;
        }
        Ok(())
    }

    /// Appends pages, and sends each message as it fills up. The addresses of a process must
    /// ascend.
    pub(super) fn add(
        &mut self,
        PageBatch { mut address, mut bytes }: PageBatch<'_>,
    ) -> Result<()> {
        while !bytes.is_empty() {
            let free_bytes = R::BATCH_BYTES - self.data.len();
            let (fitting, rest) = bytes.split_at(free_bytes.min(bytes.len()));
            if self.data.capacity() - self.data.len() < fitting.len() {
                // Make room for the whole rest of the message at once. `BytesMut` reclaims its old
                // allocation for that if the messages that were split off it have been dropped.
                self.data.reserve(free_bytes);
            }

            let end = address + fitting.len() as u64;
            self.ranges.insert(Span { start: address, end });
            self.data.extend_from_slice(fitting);
            if fitting.len() == free_bytes {
                self.send()?;
            }
            address = end;
            bytes = rest;
        }

        Ok(())
    }

    pub(super) fn send(&mut self) -> Result<()> {
        if self.data.is_empty() {
            return Ok(());
        }
        let ranges = std::mem::take(&mut self.ranges);
        self.route.send(Pages { process: self.process, ranges, data: self.data.split().freeze() })
    }
}
