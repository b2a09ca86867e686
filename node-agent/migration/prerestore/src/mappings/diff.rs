//! Turns one address space into another, keeping what pages it can. The target makes the changes,
//! and the source computes them too, to learn which pages the target loses.
//!
//! The kernel doesn't join two mappings that both have pages, and mremap(2) fails across the seam.
//! So each new mapping grows from a piece of just one old mapping.

use dray_process::ranges::{Ranges, Span};

use super::{Backing, Mapping, PROTECTION, WRITE};

/// The mappings of a process of the copy.
#[derive(Debug, Clone, Default)]
pub(crate) struct AddressSpace {
    vdso: Vec<Span>,
    mappings: Vec<Mapping>,
    /// The mappings that have come through a fork. The kernel joins no new mapping to them.
    inherited: Ranges,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Unmap(Span),
    MoveVdso {
        from: Vec<Span>,
        to: Vec<Span>,
    },
    Protect(Span, u64),
    /// Extends a mapping up to an address.
    Grow(Span, u64),
    Map(Mapping),
}

pub(crate) struct Diff {
    pub(crate) changes: Vec<Change>,
    /// Where the pages survive.
    pub(crate) kept: Ranges,
    pub(crate) result: AddressSpace,
}

impl AddressSpace {
    pub(crate) fn blank(vdso: Vec<Span>) -> Self {
        Self { vdso, ..Self::default() }
    }

    pub(crate) fn forked(&self) -> Self {
        Self { inherited: self.spans(), ..self.clone() }
    }

    /// Plans the changes that give this address space the `vdso` and the `mappings`, which are
    /// sorted by address.
    pub(crate) fn diff(&self, vdso: &[Span], mappings: &[Mapping]) -> Diff {
        let mut kept = Ranges::new();
        let mut inherited = Ranges::new();
        let mut additions = Vec::new();

        // Each new mapping keeps its overlap with one old mapping, and is extended from there.
        for (index, new) in mappings.iter().enumerate() {
            let neighbor_below = mappings[..index].last();
            let Some(old) = self.best_old_mapping(new, neighbor_below) else {
                additions.push(Change::Map(new.clone()));
                continue;
            };

            let overlap = old.span.intersect(new.span);
            kept.insert(overlap);
            // Remember which mappings stem from a fork. The kernel joins no new mapping to those,
            // so a later diff must not try to extend them downward.
            if self.inherited.contains(overlap.start) {
                inherited.insert(new.span);
            }

            plan_extension(old, new, &mut additions);
        }

        // Unmapping comes first, to free the addresses for the rest.
        let mut changes: Vec<_> = self.spans().subtract(&kept).iter().map(Change::Unmap).collect();
        // An empty `vdso` means that the source's process is a zombie. The target's process keeps
        // its vDSO even so, because the other processes of its session are forked from it.
        let vdso = if vdso.is_empty() { &self.vdso } else { vdso };
        if self.vdso != vdso {
            changes.push(Change::MoveVdso { from: self.vdso.clone(), to: vdso.to_vec() });
        }

        changes.extend(additions);
        Diff {
            changes,
            kept,
            result: Self { vdso: vdso.to_vec(), mappings: mappings.to_vec(), inherited },
        }
    }

    /// Finds the old mapping of which `new` can keep the most.
    fn best_old_mapping(&self, new: &Mapping, below: Option<&Mapping>) -> Option<&Mapping> {
        let first = self.mappings.partition_point(|old| old.span.end <= new.span.start);
        self.mappings[first..]
            .iter()
            .take_while(|old| old.span.start < new.span.end)
            .filter(|old| shows_the_same(old, new))
            .filter(|old| old.span.start <= new.span.start || self.can_grow_down(old, new, below))
            .max_by_key(|old| old.span.intersect(new.span).bytes())
    }

    /// Returns whether the kernel joins a new mapping to `old` above it, and not to the one
    /// `below`.
    fn can_grow_down(&self, old: &Mapping, new: &Mapping, below: Option<&Mapping>) -> bool {
        let has_rival = below.is_some_and(|below| {
            below.span.end == new.span.start
                && below.flags == new.flags
                && shows_the_same(below, new)
        });

        new.backing == Backing::Anonymous
            && new.flags & WRITE != 0
            && !self.inherited.contains(old.span.start)
            && !has_rival
    }

    fn spans(&self) -> Ranges {
        self.mappings.iter().map(|mapping| mapping.span).collect()
    }
}

/// Adds the changes that turn the overlap of `old` and `new` into all of `new`.
fn plan_extension(old: &Mapping, new: &Mapping, changes: &mut Vec<Change>) {
    let overlap = old.span.intersect(new.span);
    if old.flags != new.flags {
        changes.push(Change::Protect(overlap, new.flags & PROTECTION));
    }
    if overlap.end < new.span.end {
        changes.push(Change::Grow(overlap, new.span.end));
    }

    // mremap(2) can't grow downward, but the kernel joins this new part to the old one.
    if new.span.start < overlap.start {
        let lower_part = Span { end: overlap.start, ..new.span };
        changes.push(Change::Map(Mapping { span: lower_part, ..new.clone() }));
    }
}

/// Returns whether two mappings differ in nothing but their extent and protection.
fn shows_the_same(one: &Mapping, other: &Mapping) -> bool {
    let shift = |mapping: &Mapping| mapping.offset.wrapping_sub(mapping.span.start);
    (one.flags ^ other.flags) & !PROTECTION == 0
        && one.backing == other.backing
        && (one.backing == Backing::Anonymous || shift(one) == shift(other))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use dray_process::ranges::{PAGE, PAGE_BYTES};
    use proptest::prelude::*;

    use super::*;

    /// Each page's flags, and its offset if it has a file.
    type Pages = BTreeMap<u64, (u64, Option<u64>)>;

    fn addresses(span: Span) -> impl Iterator<Item = u64> {
        (span.start..span.end).step_by(PAGE)
    }

    fn pages(mappings: &[Mapping]) -> Pages {
        let mut pages = Pages::new();
        for Mapping { span, flags, backing, offset } in mappings {
            for address in addresses(*span) {
                let offset =
                    (*backing != Backing::Anonymous).then_some(offset + address - span.start);
                pages.insert(address, (*flags, offset));
            }
        }
        pages
    }

    fn any_mappings() -> impl Strategy<Value = Vec<Mapping>> {
        prop::collection::vec((0..2_u64, 1..5_u64, 1..4_u64, prop::option::of(0..2_u64)), 0..8)
            .prop_map(|shapes| {
                let mut mappings = Vec::<Mapping>::new();
                for (gap, length, flags, shift) in shapes {
                    let start = mappings.last().map_or(0, |last| last.span.end) + gap * PAGE_BYTES;
                    mappings.push(Mapping {
                        span: Span { start, end: start + length * PAGE_BYTES },
                        flags,
                        backing: shift.map_or(Backing::Anonymous, |_| Backing::SharedMemory {
                            inode: [0, 1],
                        }),
                        offset: shift.map_or(0, |shift| start + shift * PAGE_BYTES),
                    });
                }

                mappings
            })
    }

    /// Applies a change as the kernel would, and panics where the kernel would fail.
    fn simulate(change: &Change, memory: &mut Pages) {
        match change {
            Change::Unmap(span) => {
                memory.retain(|address, _| !(span.start..span.end).contains(address))
            }
            Change::Protect(span, protection) => {
                for address in addresses(*span) {
                    memory.get_mut(&address).unwrap().0 = *protection;
                }
            }
            Change::Grow(span, end) => {
                for address in addresses(Span { start: span.end, end: *end }) {
                    let (flags, offset) = memory[&(address - PAGE_BYTES)];
                    assert_eq!(
                        memory.insert(address, (flags, offset.map(|offset| offset + PAGE_BYTES))),
                        None
                    );
                }
            }
            Change::Map(mapping) => {
                for (address, page) in pages(std::slice::from_ref(mapping)) {
                    assert_eq!(memory.insert(address, page), None);
                }
            }
            Change::MoveVdso { .. } => unreachable!(),
        }
    }

    proptest! {
        #[test]
        fn changes_lead_to_the_wanted_mappings(
            have in any_mappings(),
            want in any_mappings(),
            forks: bool,
        ) {
            let space = AddressSpace::default().diff(&[], &have).result;
            let diff = if forks { space.forked() } else { space }.diff(&[], &want);

            let mut memory = pages(&have);
            let mut survivors = memory.clone();
            for change in &diff.changes {
                simulate(change, &mut memory);
                survivors.retain(|address, _| memory.contains_key(address));
            }

            prop_assert_eq!(memory, pages(&want));
            prop_assert_eq!(diff.kept, survivors.into_keys().map(Span::page).collect());
            prop_assert_eq!(diff.result.diff(&[], &want).changes, []);
        }
    }
}
