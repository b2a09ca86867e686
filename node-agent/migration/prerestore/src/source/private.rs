//! Sends a process's private memory to the *copy*, the container that the target builds. An
//! [`Original`] is a process on the source, and its [`Mirror`] records what the copy has of it.
//!
//! The source keeps a checksum of each page that the copy has. Dirty tracking only says which pages
//! are worth reading, and the checksums decide which are sent. So a fork, an exec or a reused PID
//! needs no case of its own: all pages are read, and those that the copy has, or has inherited,
//! stay as they are.

use std::collections::BTreeMap;

use dray_inspect::preflight::wait_for_aio;
use dray_memory::dirty::{
    DirtyTracking, Mapper, PageBatch, PageReadError, ScannedPages, WriteTracker, page_checksum,
    read_pages, zero_page_checksum,
};
use dray_process::ranges::{Ranges, Span};

use super::Sink;
use crate::container::Process;
use crate::error::{Result, Unsupported, require};
use crate::mappings::{AddressSpace, Backing, Listing, Mapping};
use crate::paths::Resolver;
use crate::tree::Node;
use crate::update::{ProcessLayout, Update};
use crate::{Id, Inode};

/// A process of the container, at its last scan.
pub(super) struct Original {
    pub(super) layout: ProcessLayout,
    pub(super) present: Ranges,
    /// The pages that have been read for the copy, and not written since.
    clean: Ranges,
    pub(super) tracker: WriteTracker,
}

/// What the source knows of a process of the copy.
pub(super) struct Mirror {
    pub(super) layout: ProcessLayout,
    space: AddressSpace,
    checksums: BTreeMap<u64, u64>,
    /// The pages in `checksums`.
    known: Ranges,
}

impl Original {
    pub(super) fn new(process: &Process, tracking: DirtyTracking) -> Self {
        Self {
            layout: ProcessLayout::empty(Node::of(process)),
            present: Ranges::new(),
            clean: Ranges::new(),
            tracker: WriteTracker::new(tracking, process.pid),
        }
    }

    pub(super) fn pid(&self) -> i32 {
        self.tracker.pid()
    }

    pub(super) fn scan(&mut self, process: &Process, resolver: &Resolver) -> Result<()> {
        let pages = self.tracker.scan(&spans(&Listing::read(process.pid, resolver)?.private()))?;
        // The kernel may have joined new mappings to their neighbors, now that they are tracked
        // too.
        self.record_scan(process, &Listing::read(process.pid, resolver)?, pages)
    }

    /// Scans the frozen process's mappings and pages, and returns the mappings. Fails if one of
    /// them isn't supported.
    pub(super) fn scan_frozen(
        &mut self,
        process: &Process,
        resolver: &Resolver,
    ) -> Result<Listing> {
        let mut listing = Listing::read(process.pid, resolver)?.require_none_left_out()?;
        // AIO requests write to memory even while the process is frozen, so they must end first.
        if !listing.aio_rings.is_empty() {
            let blocker = wait_for_aio(&resolver.spec.container.freezer)?;
            require(blocker.is_none(), Unsupported::Aio)?;
        }

        let private_mappings = listing.private();
        // The tracker must know which mappings have a file, because there a discarded page looks
        // like a clean page in swap, and has to count as dirty.
        let file_backed = private_mappings
            .iter()
            .filter(|mapping| mapping.backing != Backing::Anonymous)
            .map(|mapping| mapping.span)
            .collect();

        let pages = self.tracker.scan_frozen(&spans(&private_mappings), &file_backed)?;
        listing.guards = pages.guards.iter().collect();
        self.record_scan(process, &listing, pages)?;
        Ok(listing)
    }

    pub(super) fn as_mapper_of(&self, inode: Inode) -> Mapper<'_> {
        let writable = self.layout.mappings.iter().filter(|mapping| mapping.may_write_to(inode));
        Mapper { tracker: &self.tracker, spans: writable.map(|mapping| mapping.span).collect() }
    }

    pub(super) fn unsent_bytes(&self, mirror: Option<&Mirror>) -> u64 {
        let kept =
            mirror.map(|mirror| mirror.space.diff(&self.layout.vdso, &self.layout.mappings).kept);
        self.wanted().subtract(&self.clean.intersect(&kept.unwrap_or_default())).bytes()
    }

    pub(super) fn is_sent(&self) -> bool {
        self.wanted().subtract(&self.clean).is_empty()
    }

    pub(super) fn send(&mut self, id: Id, mirror: &mut Mirror, sink: &mut dyn Sink) -> Result<()> {
        if mirror.layout != self.layout {
            sink.update(&Update::Process(id, self.layout.clone()))?;
            let diff = mirror.space.diff(&self.layout.vdso, &self.layout.mappings);
            mirror.retain(&diff.kept);
            mirror.space = diff.result;
            mirror.layout = self.layout.clone();
        }

        let wanted = self.wanted();
        for update in Update::discards(id, &mirror.retain(&wanted)) {
            sink.update(&update)?;
        }

        self.clean = self.clean.intersect(&mirror.known);
        let read = self.send_pages(id, wanted.subtract(&self.clean), mirror, sink)?;
        self.clean = self.clean.union(&read);
        mirror.known = mirror.known.union(&read);
        Ok(())
    }

    /// Reads `pages` until the sink's allowance for this round is used up, and sends those that
    /// differ from the copy's. Returns the pages that were read, whether or not they had to be
    /// sent.
    fn send_pages(
        &self,
        id: Id,
        mut pages: Ranges,
        mirror: &mut Mirror,
        sink: &mut dyn Sink,
    ) -> Result<Ranges> {
        // A page of zeros needn't be sent where the copy has untouched anonymous memory.
        let anonymous =
            self.layout.mappings.iter().filter(|mapping| mapping.backing == Backing::Anonymous);
        let anonymous: Ranges = anonymous.map(|mapping| mapping.span).collect();

        let mut read = Ranges::new();
        while let Some(part) = pages.split_off_first(sink.allowance()) {
            // Have `read_pages` report pages of zeros too, which it would otherwise skip. The copy
            // may have other content there that must be overwritten.
            let keep_zeros_in = &part;
            let outcome = read_pages(self.pid(), &part, keep_zeros_in, &mut |batch| {
                for (address, bytes) in batch.pages() {
                    read.insert(Span::page(address));
                    let differs_from_copy = mirror.record_page(address, bytes, &anonymous);
                    if differs_from_copy {
                        sink.pages(id, PageBatch { address, bytes })?;
                    }
                }
                Ok(())
            });

            // Only a failure to send is an error. A read may fail because the running process has
            // exited or unmapped the pages, which are then just missing from the result.
            if let Err(PageReadError::Sink(error)) = outcome {
                return Err(error);
            }
        }

        Ok(read)
    }

    /// Returns the pages that belong to the layout.
    fn wanted(&self) -> Ranges {
        let private = self.layout.mappings.iter().filter(|mapping| mapping.is_private());
        self.present.intersect(&private.map(|mapping| mapping.span).collect())
    }

    fn record_scan(
        &mut self,
        process: &Process,
        listing: &Listing,
        pages: ScannedPages,
    ) -> Result<()> {
        self.clean = self.clean.intersect(&pages.present).subtract(&pages.written);
        self.present = pages.present;
        self.layout = ProcessLayout::read(process, listing)?;
        Ok(())
    }
}

impl Mirror {
    pub(super) fn blank_init() -> Self {
        Self {
            layout: ProcessLayout::empty(Node::blank_init()),
            space: AddressSpace::default(),
            checksums: BTreeMap::new(),
            known: Ranges::new(),
        }
    }

    /// Returns the mirror of a new child, whose `original` has to be compared with it.
    pub(super) fn fork(&self, original: &mut Original) -> Self {
        original.clean = Ranges::new();
        Self {
            space: self.space.forked(),
            checksums: self.checksums.clone(),
            known: self.known.clone(),
            ..Self::blank_init()
        }
    }

    /// Forgets all other pages, and returns them.
    fn retain(&mut self, pages: &Ranges) -> Ranges {
        let dropped = self.known.subtract(pages);
        for span in dropped.iter() {
            self.checksums.extract_if(span.start..span.end, |_, _| true).for_each(drop);
        }
        self.known = self.known.intersect(pages);
        dropped
    }

    /// Records a page, and returns whether the copy has something else there.
    fn record_page(&mut self, address: u64, page: &[u8], anonymous: &Ranges) -> bool {
        let checksum = page_checksum(page);
        match self.checksums.insert(address, checksum) {
            Some(old) => old != checksum,
            None => checksum != zero_page_checksum() || !anonymous.contains(address),
        }
    }
}

/// Joins adjacent file mappings, of which libraries have hundreds. Anonymous ones stay apart,
/// because a span with a new part has to be read again.
fn spans(mappings: &[&Mapping]) -> Vec<Span> {
    let is_library =
        |one: &Mapping| matches!(&one.backing, Backing::File(file) if file.is_in_image);
    mappings
        .chunk_by(|one, next| {
            one.span.end == next.span.start && is_library(one) && is_library(next)
        })
        .map(|run| Span { start: run[0].span.start, end: run[run.len() - 1].span.end })
        .collect()
}
