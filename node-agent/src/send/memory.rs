//! Sends a task's memory. The tracker finds what has changed since the last look, the books say what the target needs
//! of it, and those pages are read and put into the outbox.

use super::books::{Books, Seen, Word};
use crate::transfer::{CHUNK_BYTES, Item, Outbox, Pages, container_and_pid, process_number};
use anyhow::{Context as _, Result, anyhow, ensure};
use container_checkpoint::dirty::{PageBatch, ReadError, Scan, Tracker, read_pages};
use container_checkpoint::{PAGE_BYTES, Ranges, Span};
use std::collections::BTreeMap;
use std::time::Duration;

/// The most and the fewest bytes that are sent between two looks at the clock.
const PART_BYTES_MAX: u64 = 16 << 20;
const PART_BYTES_MIN: u64 = 256 << 10;
/// How many runs of pages one message may name. They take less than 1 MiB of it, of the 8 MiB that a message may
/// have.
const RUNS_MAX: usize = 64 << 10;

/// A scan of each container, in the order of the containers' numbers.
pub(super) type Scans = Vec<Scan>;

/// The memory of one task.
#[derive(Debug)]
pub(super) struct Memory {
    /// By the numbers of the containers.
    trackers: BTreeMap<u32, Tracker>,
    books: Books,
    outbox: Outbox,
    compared_in: Duration,
    /// For fault injection: one changed page isn't sent in the last round.
    pub(super) loses_page: bool,
}

impl Memory {
    pub(super) fn new(trackers: BTreeMap<u32, Tracker>, outbox: Outbox) -> Memory {
        Memory { trackers, books: Books::default(), outbox, compared_in: Duration::ZERO, loses_page: false }
    }

    /// Finds what has changed. Returns how many bytes are to be sent.
    pub(super) fn scan(&mut self) -> Result<u64> {
        let scans: Result<Scans, _> = self.trackers.values_mut().map(Tracker::scan).collect();
        let scans = scans.context("find what changed in its memory")?;
        self.enter(&scans)
    }

    /// Enters a scan into the books. Returns how many bytes are to be sent.
    fn enter(&mut self, scans: &[Scan]) -> Result<u64> {
        self.compared_in = scans.iter().map(|scan| scan.compared_in).sum();
        let seen: Vec<_> = self
            .trackers
            .keys()
            .zip(scans)
            .flat_map(|(container, scan)| scan.processes.iter().map(move |process| (*container, process)))
            .map(|(container, process)| Seen {
                process: process_number(container, process.process),
                pid: process.pid,
                fresh: process.fresh,
                present: &process.present,
                written: &process.written,
                carried: &process.mappings,
            })
            .collect();
        for word in self.books.scanned(&seen) {
            self.tell(word)?;
        }
        Ok(self.books.pending_bytes())
    }

    /// Sends what the last scan has found while the task runs. After each `part_bytes` it asks whether it `goes_on`.
    /// A page that can't be read is gone by now, or the next scan finds it again.
    pub(super) fn send_while(&mut self, part_bytes: u64, goes_on: &dyn Fn() -> bool) -> Result<()> {
        let part_bytes = part_bytes.clamp(PART_BYTES_MIN, PART_BYTES_MAX) / PAGE_BYTES * PAGE_BYTES;
        for (process, pid, pending) in self.books.pending() {
            for part in parts(&pending, part_bytes) {
                if !goes_on() {
                    return Ok(());
                }
                self.send_part(process, pid, &part, false)?;
            }
        }
        Ok(())
    }

    /// Sends what the last scan has found while the task is frozen. A page that can't be read is an error.
    fn send_frozen(&mut self) -> Result<()> {
        for (process, pid, mut pending) in self.books.pending() {
            if std::mem::take(&mut self.loses_page)
                && let Some(longest) = pending.iter().max_by_key(|span| span.bytes())
            {
                let middle = longest.start + longest.bytes() / 2 / PAGE_BYTES * PAGE_BYTES;
                pending.remove(Span::new(middle, middle + PAGE_BYTES));
            }
            for part in parts(&pending, PART_BYTES_MAX) {
                self.send_part(process, pid, &part, true)?;
            }
        }
        Ok(())
    }

    fn send_part(&mut self, process: u32, pid: i32, part: &Ranges, frozen: bool) -> Result<()> {
        let mut packing = Packing { outbox: &self.outbox, process, ranges: Ranges::new(), data: Vec::new() };
        let tracker = tracker_of(&mut self.trackers, process)?;
        let files = tracker.files(pid);
        let mut send = |batch: PageBatch<'_>| {
            tracker.sent(pid, batch);
            packing.add(batch)
        };
        let read = match read_pages(pid, part, &files, &mut send) {
            Ok(read) => read,
            // The process has ended, and the next scan won't find it any more.
            Err(ReadError::Process { .. }) if !frozen => return Ok(()),
            Err(ReadError::Sink(error)) => return Err(error),
            Err(error @ ReadError::Process { .. }) => {
                return Err(anyhow!("read its memory: {error}"));
            }
        };
        packing.send()?;
        tracker.sent_nothing(pid, &read.zero);
        let lost = read.unread.bytes();
        ensure!(!frozen || lost == 0, "{lost} bytes of process {process} can't be read");
        let tried = read.delivered.union(&read.zero);
        if let Some(word) = self.books.sent(process, &tried, &read.delivered) {
            self.tell(word)?;
        }
        Ok(())
    }

    /// How long a freeze takes for memory that several processes share, however little is left to send: this node
    /// compares all of it, and the target puts all of it in its place.
    pub(super) fn sharing(&self) -> Duration {
        self.compared_in * 2
    }

    /// How many bytes of memory the task has in the mappings that are sent here.
    pub(super) fn bytes(&self) -> u64 {
        self.books.present_bytes()
    }

    /// Looks for the last time, now that the task is frozen. If the freeze has come at a bad moment, the next look finds the same
    /// and more.
    pub(super) fn last_look(&mut self) -> Result<Scans> {
        self.trackers
            .values_mut()
            .map(Tracker::look)
            .collect::<Result<_, _>>()
            .context("find what changed in its memory")
    }

    /// Sends the rest, while CRIU dumps the task. If `most_bytes` is set and more than that is left, the target fetches it
    /// later.
    pub(super) fn finish(&mut self, mut last: Scans, most_bytes: Option<u64>) -> Result<()> {
        for (tracker, scan) in self.trackers.values_mut().zip(&mut last) {
            tracker.compare(scan).context("find what changed in its memory")?;
        }
        let left = self.enter(&last)?;
        match most_bytes {
            Some(most) if left > most => self.leave()?,
            Some(_) | None => self.send_frozen()?,
        }
        for (process, ranges) in self.books.carried() {
            self.outbox.put(Item::Carried { process, ranges: ranges.clone() })?;
        }
        Ok(())
    }

    /// Tells the target which pages it has to fetch. Pages of files are sent: the task can't run without them.
    fn leave(&mut self) -> Result<()> {
        for (process, pid, pending) in self.books.pending() {
            let files = tracker_of(&mut self.trackers, process)?.files(pid);
            self.send_part(process, pid, &pending.intersect(&files), true)?;
        }
        for (process, pages) in self.books.leave() {
            for ranges in parts(&pages, PART_BYTES_MAX) {
                self.outbox.put(Item::Missing { process, ranges })?;
            }
        }
        Ok(())
    }

    fn tell(&self, word: Word) -> Result<()> {
        match word {
            Word::Forget(process) => self.outbox.put(Item::Forget { process }),
            Word::Drop(process, ranges) => pieces(&ranges, RUNS_MAX)
                .into_iter()
                .try_for_each(|ranges| self.outbox.put(Item::Drop { process, ranges })),
        }
    }
}

fn tracker_of(trackers: &mut BTreeMap<u32, Tracker>, process: u32) -> Result<&mut Tracker> {
    trackers
        .get_mut(&container_and_pid(process).0)
        .with_context(|| format!("process {process} is in no container"))
}

/// Collects pages of one process until they fill a message.
struct Packing<'a> {
    outbox: &'a Outbox,
    process: u32,
    ranges: Ranges,
    data: Vec<u8>,
}

impl Packing<'_> {
    /// Adds pages, and sends each message that is full.
    fn add(&mut self, batch: PageBatch<'_>) -> Result<()> {
        let (mut address, mut bytes) = (batch.address, batch.bytes);
        while !bytes.is_empty() {
            let fitting = bytes.len().min(CHUNK_BYTES - self.data.len());
            let (now, later) = bytes.split_at(fitting);
            let end = address + fitting as u64;
            self.ranges.insert(Span { start: address, end });
            self.data.extend_from_slice(now);
            (address, bytes) = (end, later);
            if self.data.len() == CHUNK_BYTES {
                self.send()?;
            }
        }
        Ok(())
    }

    fn send(&mut self) -> Result<()> {
        if self.data.is_empty() {
            return Ok(());
        }
        let ranges = std::mem::take(&mut self.ranges);
        let data = std::mem::replace(&mut self.data, Vec::with_capacity(CHUNK_BYTES)).into();
        self.outbox.put(Item::Pages(Pages { process: self.process, ranges, data }))
    }
}

/// Cuts ranges into parts that have so many bytes each.
fn parts(ranges: &Ranges, bytes: u64) -> Vec<Ranges> {
    let (mut parts, mut part, mut room) = (Vec::new(), Ranges::new(), bytes);
    for mut span in ranges.iter() {
        while !span.is_empty() {
            let end = span.end.min(span.start + room);
            part.insert(Span { end, ..span });
            room -= end - span.start;
            span.start = end;
            if room == 0 {
                parts.push(std::mem::take(&mut part));
                room = bytes;
            }
        }
    }
    parts.extend(Some(part).filter(|part| !part.is_empty()));
    parts
}

/// Cuts ranges into parts that have so many runs each.
fn pieces(ranges: &Ranges, runs: usize) -> Vec<Ranges> {
    let spans: Vec<Span> = ranges.iter().collect();
    spans.chunks(runs).map(|piece| piece.iter().copied().collect()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transfer::runs;

    /// Every other page of the heap is gone.
    #[test]
    fn a_torn_heap_fits_into_messages() {
        let page = |at: u64| Span { start: at * PAGE_BYTES, end: (at + 1) * PAGE_BYTES };
        let torn: Ranges = (0..600_000).step_by(2).map(page).collect();
        let pieces = pieces(&torn, RUNS_MAX);
        assert_eq!(pieces.iter().map(Ranges::pages).sum::<u64>(), 300_000);
        assert_eq!(pieces.iter().fold(Ranges::new(), |whole, piece| whole.union(piece)), torn);
        // Two lengths and tags, an address of six bytes, a count of five.
        const RUN_BYTES: usize = 16;
        assert!(pieces.iter().all(|piece| runs(piece).len() * RUN_BYTES <= 1 << 20));
    }

    #[test]
    fn parts_are_the_whole() {
        let ranges: Ranges = [Span::new(0, 5 * 4096), Span::new(8 * 4096, 9 * 4096)].into_iter().collect();
        let parts = parts(&ranges, 2 * 4096);
        assert_eq!(parts.iter().map(Ranges::pages).collect::<Vec<_>>(), [2, 2, 2]);
        assert_eq!(parts.iter().fold(Ranges::new(), |whole, part| whole.union(part)), ranges);
    }
}
