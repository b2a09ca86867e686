//! Allocates space in the page store's files for the memory pages that a migration's target
//! receives.

use std::collections::BTreeMap;

use dray_process::ranges::PAGE_BYTES;

/// A contiguous byte range in the page store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Slot {
    pub(super) offset: u64,
    pub(super) bytes: u64,
}

/// The page store's allocator. Everything below `end` is allocated, except for the ranges in
/// `free`.
#[derive(Debug, Default)]
pub(super) struct SlotAllocator {
    end: u64,
    /// The page store's free byte ranges, as offset to length. They are never adjacent to each
    /// other or to `end`.
    free: BTreeMap<u64, u64>,
}

impl SlotAllocator {
    /// Allocates `bytes` (whole pages) of the page store, in as many contiguous ranges as
    /// necessary. Reuses the lowest free offsets first, because those are in memory rather than on
    /// disk, and grows the store last.
    pub(super) fn allocate(&mut self, bytes: u64) -> Vec<Slot> {
        debug_assert!(bytes.is_multiple_of(PAGE_BYTES), "allocations must be whole pages");
        let mut taken = Vec::new();
        let mut wanted = bytes;
        while wanted > 0 {
            let Some((offset, free)) = self.free.pop_first() else {
                taken.push(Slot { offset: self.end, bytes: wanted });
                self.end += wanted;
                break;
            };

            let used = free.min(wanted);
            if used < free {
                self.free.insert(offset + used, free - used);
            }

            taken.push(Slot { offset, bytes: used });
            wanted -= used;
        }

        taken
    }

    /// Frees a byte range of the page store, merging it with adjacent free ranges.
    pub(super) fn release(&mut self, slot: Slot) {
        let Slot { mut offset, mut bytes } = slot;
        if let Some((before, length)) =
            self.free.range(..offset).next_back().map(|(at, length)| (*at, *length))
            && before + length == offset
        {
            self.free.remove(&before);
            offset = before;
            bytes += length;
        }

        if let Some(length) = self.free.remove(&(offset + bytes)) {
            bytes += length;
        }

        // Free space at the end shrinks the store instead of being listed.
        if offset + bytes == self.end {
            self.end = offset;
        } else {
            self.free.insert(offset, bytes);
        }
    }

    /// Returns the end offset of the highest allocated byte range in the page store.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// Returns the number of allocated bytes.
    pub(super) fn used(&self) -> u64 {
        self.end - self.free.values().sum::<u64>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot_at(page: u64, pages: u64) -> Slot {
        Slot { offset: page * PAGE_BYTES, bytes: pages * PAGE_BYTES }
    }

    #[test]
    fn reuses_lowest_free_slots_first() {
        let mut slots = SlotAllocator::default();
        assert_eq!(slots.allocate(10 * PAGE_BYTES), [slot_at(0, 10)]);
        for room in [slot_at(6, 1), slot_at(1, 2), slot_at(8, 1)] {
            slots.release(room);
        }

        assert_eq!(slots.used(), 6 * PAGE_BYTES);
        assert_eq!(slots.allocate(2 * PAGE_BYTES), [slot_at(1, 2)]);
        assert_eq!(slots.allocate(3 * PAGE_BYTES), [slot_at(6, 1), slot_at(8, 1), slot_at(10, 1)]);

        assert_eq!(slots.allocate(0), []);
    }

    #[test]
    fn merges_free_slots_and_shrinks() {
        let mut slots = SlotAllocator::default();
        slots.allocate(6 * PAGE_BYTES);
        for room in [slot_at(1, 1), slot_at(3, 1), slot_at(2, 1)] {
            slots.release(room);
        }

        assert_eq!(slots.free, BTreeMap::from([(PAGE_BYTES, 3 * PAGE_BYTES)]));
        slots.release(slot_at(4, 2));
        assert_eq!((slots.end(), slots.used()), (PAGE_BYTES, PAGE_BYTES));
    }
}
