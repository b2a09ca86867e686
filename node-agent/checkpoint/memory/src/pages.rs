//! The store for memory that is on its way. It keeps the pages that a source has sent until a restored process takes them.
//!
//! ```text
//! write, drop_pages, forget ─► ... ─► set_carried, miss ─► seal ─► (descriptors, to the shim) ─► taken by the pager
//! ```
//!
//! A page that is sent again replaces the earlier one, and room that is given up is used again. So the store never becomes
//! larger than the most that was ever in it. Its bytes lie in memory up to a limit, and beyond it in a file without a name.
//! The index needs at most 64 bytes for each extent.
//!
//! Pages may be *missing*. They have their room in the store, and their contents arrive when the pager already works.
//!
//! The store knows a page by its address and by the number that its process has in the container. It knows nothing of the
//! contents.

mod backing;
mod extents;
mod sealed;
mod slots;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

use checkpoint_process::ranges::{PAGE_BYTES, Ranges, Span};

use backing::Backing;
pub use extents::{Extent, Extents};
pub use sealed::{SealedStore, Taken, TakenProcess, UnsealError};
use slots::{Room, Slots};

/// The end of the addresses that a process can map (x86-64 with four levels of page tables).
const ADDRESS_END: u64 = 1 << 47;

/// How many processes a store takes at most.
const PROCESSES_MAX: usize = 1 << 16;

/// How many ranges of carried memory a store takes at most, for all processes together. The index then needs 64 MiB of
/// memory.
const CARRIED_MAX: usize = 4 << 20;

/// The stored pages of one container's processes.
#[derive(Debug)]
pub struct Store {
    spill_dir: PathBuf,
    backing: Backing,
    slots: Slots,
    processes: BTreeMap<u32, Stored>,
    /// How many ranges are carried.
    carried: usize,
}

/// The stored pages of one process.
#[derive(Debug, Default)]
struct Stored {
    pages: Extents,
    /// Those of them whose contents are still to come.
    missing: Ranges,
    carried: Ranges,
}

/// Why a store can't do what it is asked for. After a failed write, the contents of the pages that were written to are
/// undefined.
#[derive(Debug, Error)]
pub enum StoreError {
    /// The files can't be made.
    #[error("make a store for pages, with room in {dir}")]
    Create {
        /// The directory for the file without a name.
        dir: PathBuf,
        /// The cause.
        #[source]
        cause: io::Error,
    },
    /// The bytes aren't whole pages, or no process can have that address.
    #[error("{bytes} bytes at {address:#x} are not pages of a process")]
    Address {
        /// The address.
        address: u64,
        /// The number of bytes.
        bytes: usize,
    },
    /// The bytes can't be written.
    #[error("store pages")]
    Write(#[source] io::Error),
    /// There are pages of more processes than any container has.
    #[error("pages of more than {PROCESSES_MAX} processes")]
    Processes,
    /// The carried memory is in more pieces than that of any container.
    #[error("what is carried has more than {CARRIED_MAX} ranges")]
    Ranges,
    /// A page is stored whose address isn't among the carried ones.
    #[error("process {process} has stored pages outside of what is carried, at {address:#x}")]
    Stray {
        /// The process, as the container numbers it.
        process: u32,
        /// The address of the first such page.
        address: u64,
    },
}

impl Store {
    /// Makes an empty store. Up to `memory_bytes` of it lie in memory, and the rest lies in a file without a name in
    /// `spill_dir`.
    ///
    /// # Errors
    /// When there isn't that much memory.
    pub fn create(spill_dir: &Path, memory_bytes: u64) -> Result<Self, StoreError> {
        let backing = Backing::new(memory_bytes / PAGE_BYTES * PAGE_BYTES)
            .map_err(|cause| StoreError::Create { dir: spill_dir.to_owned(), cause })?;
        let spill_dir = spill_dir.to_owned();
        Ok(Self { spill_dir, backing, slots: Slots::default(), processes: BTreeMap::new(), carried: 0 })
    }

    /// Makes sure that `process` has an entry.
    fn admit(&self, process: u32) -> Result<(), StoreError> {
        let fits = self.processes.len() < PROCESSES_MAX || self.processes.contains_key(&process);
        if fits { Ok(()) } else { Err(StoreError::Processes) }
    }

    /// Stores whole pages of `process`. They replace those that are stored already.
    ///
    /// # Errors
    /// When the bytes aren't whole pages, or there is no room.
    pub fn write(&mut self, process: u32, address: u64, pages: &[u8]) -> Result<(), StoreError> {
        let span = pages_at(address, pages.len())?;
        self.admit(process)?;
        let Stored { pages: stored, missing: awaited, .. } = self.processes.entry(process).or_default();
        awaited.remove(span);
        let known: Vec<Extent> = stored.within(span).collect();
        let known_spans: Ranges = known.iter().map(|extent| extent.span).collect();
        let unknown = Ranges::from_iter([span]).subtract(&known_spans);
        let mut fresh = Vec::new();
        for gap in unknown.iter() {
            fresh.extend(place(gap, self.slots.take(gap.bytes())));
        }
        self.backing
            .reach(self.slots.end(), &self.spill_dir)
            .map_err(|cause| StoreError::Create { dir: self.spill_dir.clone(), cause })?;
        fresh.iter().for_each(|extent| stored.insert(*extent));
        for extent in known.into_iter().chain(fresh) {
            let bytes = &pages[within(span, extent.span)];
            self.backing.write(extent.offset, bytes).map_err(StoreError::Write)?;
        }
        Ok(())
    }

    /// Makes room for pages of `process` whose contents come later.
    ///
    /// # Errors
    /// When there is no room.
    pub fn miss(&mut self, process: u32, pages: &Ranges) -> Result<(), StoreError> {
        self.admit(process)?;
        self.drop_pages(process, pages);
        let stored = self.processes.entry(process).or_default();
        for span in pages.iter() {
            let rooms = self.slots.take(span.bytes());
            place(span, rooms).into_iter().for_each(|extent| stored.pages.insert(extent));
        }
        stored.missing = stored.missing.union(pages);
        self.backing
            .reach(self.slots.end(), &self.spill_dir)
            .map_err(|cause| StoreError::Create { dir: self.spill_dir.clone(), cause })
    }

    /// Drops pages, whether they are stored or not.
    pub fn drop_pages(&mut self, process: u32, pages: &Ranges) {
        let Some(stored) = self.processes.get_mut(&process) else { return };
        stored.missing = stored.missing.subtract(pages);
        for extent in pages.iter().flat_map(|span| stored.pages.remove(span)).collect::<Vec<_>>() {
            self.slots.give(room_of(extent));
        }
    }

    /// Drops all that is stored of a process.
    pub fn forget(&mut self, process: u32) {
        let Some(stored) = self.processes.remove(&process) else { return };
        self.carried -= stored.carried.iter().len();
        stored.pages.iter().for_each(|extent| self.slots.give(room_of(extent)));
    }

    /// Sets which addresses of `process` are carried by the store alone. CRIU's images have nothing there. Pages among them
    /// that aren't stored are zeros.
    ///
    /// # Errors
    /// When there are more ranges than any container has.
    pub fn set_carried(&mut self, process: u32, carried: Ranges) -> Result<(), StoreError> {
        self.admit(process)?;
        let stored = self.processes.entry(process).or_default();
        self.carried = self.carried - stored.carried.iter().len() + carried.iter().len();
        stored.carried = carried;
        if self.carried <= CARRIED_MAX { Ok(()) } else { Err(StoreError::Ranges) }
    }

    /// How many bytes of pages are stored.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.slots.used()
    }

    /// The processes that have an entry.
    pub fn processes(&self) -> impl Iterator<Item = u32> + '_ {
        self.processes.keys().copied()
    }

    /// Closes the store, and makes it ready to be handed to the pager.
    ///
    /// # Errors
    /// When a page is stored that isn't carried, or the index can't be written.
    pub fn seal(self) -> Result<SealedStore, StoreError> {
        for (process, stored) in &self.processes {
            let pages: Ranges = stored.pages.iter().map(|extent| extent.span).collect();
            if let Some(stray) = pages.subtract(&stored.carried).iter().next() {
                return Err(StoreError::Stray { process: *process, address: stray.start });
            }
        }
        // Unused room at the end is cut off, so that reading there is an error.
        self.backing.truncate(self.slots.end()).map_err(StoreError::Write)?;
        SealedStore::new(self.backing, &self.processes).map_err(StoreError::Write)
    }
}

fn pages_at(address: u64, bytes: usize) -> Result<Span, StoreError> {
    let wrong = || StoreError::Address { address, bytes };
    let length = u64::try_from(bytes).map_err(|_| wrong())?;
    let end = address.checked_add(length).filter(|end| *end <= ADDRESS_END).ok_or_else(wrong)?;
    let whole = address.is_multiple_of(PAGE_BYTES) && end.is_multiple_of(PAGE_BYTES);
    if whole { Ok(Span { start: address, end }) } else { Err(wrong()) }
}

/// Distributes the pages of `span` over pieces of room that are as long together.
fn place(span: Span, rooms: Vec<Room>) -> Vec<Extent> {
    let mut start = span.start;
    let lay = |room: Room| {
        let piece = Span { start, end: start + room.bytes };
        start = piece.end;
        Extent { span: piece, offset: room.offset }
    };
    rooms.into_iter().map(lay).collect()
}

fn room_of(extent: Extent) -> Room {
    Room { offset: extent.offset, bytes: extent.span.bytes() }
}

/// The range that `part` has in a buffer that holds `whole`.
#[expect(clippy::cast_possible_truncation, reason = "a part of a slice, and the engine is for 64 bits")]
fn within(whole: Span, part: Span) -> std::ops::Range<usize> {
    (part.start - whole.start) as usize..(part.end - whole.start) as usize
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// What may be done to a store.
    #[derive(Debug, Clone)]
    enum Step {
        Write { process: u32, page: u64, marks: Vec<u8> },
        Drop { process: u32, page: u64, pages: u64 },
        Forget { process: u32 },
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let write = (0_u32..3, 0_u64..40, vec(any::<u8>(), 1..8));
        let step = prop_oneof![
            6 => write.prop_map(|(process, page, marks)| Step::Write { process, page, marks }),
            3 => (0_u32..3, 0_u64..40, 0_u64..12).prop_map(|(process, page, pages)| Step::Drop { process, page, pages }),
            1 => (0_u32..3).prop_map(|process| Step::Forget { process }),
        ];
        vec(step, 0..50)
    }

    type Model = BTreeMap<(u32, u64), u8>;

    fn perform(store: &mut Store, model: &mut Model, step: Step) {
        match step {
            Step::Write { process, page, marks } => {
                let bytes: Vec<u8> = marks.iter().flat_map(|mark| page_of(*mark)).collect();
                store.write(process, page * PAGE_BYTES, &bytes).unwrap();
                model.extend((page..).zip(marks).map(|(page, mark)| ((process, page), mark)));
            }
            Step::Drop { process, page, pages } => {
                let span = Span { start: page * PAGE_BYTES, end: (page + pages) * PAGE_BYTES };
                store.drop_pages(process, &Ranges::from_iter([span]));
                model.retain(|(of, at), _| *of != process || !(page..page + pages).contains(at));
            }
            Step::Forget { process } => {
                store.forget(process);
                model.retain(|(of, _), _| *of != process);
            }
        }
    }

    fn page_of(mark: u8) -> Vec<u8> {
        vec![mark; usize::try_from(PAGE_BYTES).unwrap()]
    }

    fn all() -> Ranges {
        Ranges::from_iter([Span { start: 0, end: ADDRESS_END }])
    }

    fn content(taken: &Taken) -> Model {
        let mut model = Model::new();
        for (process, TakenProcess { pages, .. }) in &taken.processes {
            for extent in pages.iter() {
                for at in (0..extent.span.bytes()).step_by(4096) {
                    let mut page = page_of(0);
                    taken.read(extent.offset + at, &mut page).unwrap();
                    assert!(page.iter().all(|byte| *byte == page[0]), "torn");
                    model.insert((*process, (extent.span.start + at) / PAGE_BYTES), page[0]);
                }
            }
        }
        model
    }

    proptest! {
        #[test]
        fn holds_what_was_last_written(steps in steps(), memory_pages in 0_u64..20) {
            let dir = tempfile::tempdir().unwrap();
            let mut store = Store::create(dir.path(), memory_pages * PAGE_BYTES).unwrap();
            let (mut model, mut fullest) = (Model::new(), 0);
            for step in steps {
                perform(&mut store, &mut model, step);
                fullest = fullest.max(model.len() as u64);
                prop_assert_eq!(store.bytes(), model.len() as u64 * PAGE_BYTES);
                prop_assert!(store.slots.end() <= fullest * PAGE_BYTES, "room is used again");
            }
            for process in store.processes().collect::<Vec<_>>() {
                store.set_carried(process, all()).unwrap();
            }
            let fds = store.seal().unwrap().into_fds();
            prop_assert_eq!(content(&SealedStore::from_fds(fds).unwrap().take().unwrap()), model);
            prop_assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        }
    }

    #[test]
    fn only_whole_pages_of_a_process_are_stored() {
        let mut store = Store::create(Path::new("/"), 1 << 20).unwrap();
        let page = page_of(1);
        for (address, bytes) in [(1, 4096), (4096, 4095), (ADDRESS_END, 4096), (u64::MAX - 4095, 4096)] {
            let error = store.write(1, address, &page[..bytes]).unwrap_err();
            assert!(matches!(error, StoreError::Address { .. }), "{error}");
        }
        store.write(1, ADDRESS_END - PAGE_BYTES, &page).unwrap();
        store.write(1, 0, &[]).unwrap();
        assert_eq!(store.bytes(), PAGE_BYTES);
    }

    #[test]
    fn a_page_that_is_not_carried_is_refused() {
        let mut store = Store::create(Path::new("/"), 1 << 20).unwrap();
        store.write(7, 3 * PAGE_BYTES, &page_of(1)).unwrap();
        store.set_carried(7, Ranges::from_iter([Span { start: 0, end: 3 * PAGE_BYTES }])).unwrap();
        let error = store.seal().unwrap_err();
        assert!(matches!(error, StoreError::Stray { process: 7, address: 0x3000 }), "{error}");
    }
    #[test]
    fn no_container_has_that_much_to_be_known_of_it() {
        let store = || Store::create(Path::new("/"), 0).unwrap();
        let mut many = store();
        let most = u32::try_from(PROCESSES_MAX).unwrap();
        (0..most).for_each(|process| many.set_carried(process, Ranges::new()).unwrap());
        assert!(matches!(many.miss(most, &Ranges::new()), Err(StoreError::Processes)));
        assert!(matches!(many.write(most, 0, &[]), Err(StoreError::Processes)));
        many.set_carried(0, all()).unwrap();
        many.forget(0);
        many.set_carried(most, all()).unwrap();
        let half: Ranges = (0..CARRIED_MAX as u64 / 2)
            .map(|page| Span { start: 2 * page * PAGE_BYTES, end: (2 * page + 1) * PAGE_BYTES })
            .collect();
        let mut torn = store();
        torn.set_carried(1, half.clone()).unwrap();
        torn.set_carried(1, half.clone()).unwrap();
        torn.set_carried(2, half.clone()).unwrap();
        assert!(matches!(torn.set_carried(3, all()), Err(StoreError::Ranges)));
    }
}
