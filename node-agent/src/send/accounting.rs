//! Page accounting: tracks which memory pages of each process a migration's target has, and which
//! it still needs.
//!
//! After a page is sent, it may be unmapped, released to the kernel or zeroed. The target must drop
//! such a page, or it would restore data that the task has discarded. This module does no I/O;
//! [`super::memory`] does the sending.

use std::collections::BTreeMap;

use dray_migration::Ranges;

/// Tracks which memory pages the migration's target has, for all processes of a task. Keyed by
/// process number (container index and PID within the container).
#[derive(Debug, Default)]
pub(super) struct PageAccounting {
    processes: BTreeMap<u32, ProcessPages>,
}

#[derive(Debug, Default)]
struct ProcessPages {
    /// Host PID.
    pid: i32,
    /// Memory pages that the migration's target already has.
    on_target: Ranges,
    /// Dirty pages that have not been sent yet.
    pending: Ranges,
    /// Memory mappings whose pages the node agent transfers itself, and which CRIU must therefore
    /// skip.
    carried: Ranges,
    /// Resident bytes in the memory mappings that the node agent transfers itself (`carried`).
    present_bytes: u64,
}

/// The result of a memory scan for one process.
#[derive(Debug)]
pub(super) struct ScannedProcess<'a> {
    /// Process number: container index and PID within the container.
    pub(super) process: u32,
    /// Host PID.
    pub(super) pid: i32,
    /// Whether the process is new, or has called `exec`, since the last dirty page scan.
    pub(super) fresh: bool,
    /// All memory pages that the scan found present in the process.
    pub(super) present: &'a Ranges,
    /// Pages dirtied since the last scan.
    pub(super) written: &'a Ranges,
    /// The memory mappings that contain the scanned pages. The node agent transfers these instead
    /// of CRIU.
    pub(super) carried: &'a Ranges,
}

/// An instruction to a migration's target to discard memory pages that it has received.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Invalidation {
    /// Discard all pages of a process, which has exited or been replaced.
    Forget(u32),
    /// Discard the given memory pages of a process.
    Drop(u32, Ranges),
}

impl PageAccounting {
    /// Records a dirty page scan of all of the task's processes. Returns the instructions that make
    /// the migration's target discard pages that no longer exist.
    pub(super) fn record_scan(&mut self, scan: &[ScannedProcess<'_>]) -> Vec<Invalidation> {
        let mut invalidations = Vec::new();

        // Forget the processes that are gone. That includes those scanned as `fresh`, which are new
        // or have called `exec`, so that the pages sent under their number are invalid.
        let still_exists = |process: &u32| {
            scan.iter().any(|scanned| scanned.process == *process && !scanned.fresh)
        };
        let gone: Vec<u32> =
            self.processes.keys().copied().filter(|process| !still_exists(process)).collect();
        for process in gone {
            self.processes.remove(&process);
            invalidations.push(Invalidation::Forget(process));
        }

        for scanned in scan {
            let entry = self.processes.entry(scanned.process).or_default();
            entry.pid = scanned.pid;
            entry.carried = scanned.carried.clone();
            entry.present_bytes = scanned.present.bytes();
            // Newly written pages join those waiting to be sent, unless they no longer exist.
            entry.pending = entry.pending.union(scanned.written).intersect(scanned.present);

            let no_longer_present = entry.on_target.subtract(scanned.present);
            if let Some(invalidation) = entry.drop_on_target(scanned.process, no_longer_present) {
                invalidations.push(invalidation);
            }
        }

        invalidations
    }

    /// Returns the dirty pages that have not been sent yet, as (process number, host PID, pages)
    /// for each process.
    pub(super) fn pending(&self) -> Vec<(u32, i32, Ranges)> {
        let pending = self.processes.iter().filter(|(_, entry)| !entry.pending.is_empty());
        pending.map(|(process, entry)| (*process, entry.pid, entry.pending.clone())).collect()
    }

    /// Leaves all unsent dirty pages for post-copy and returns them. From now on, they count as
    /// present on the migration's target.
    pub(super) fn defer_pending(&mut self) -> Vec<(u32, Ranges)> {
        for entry in self.processes.values_mut() {
            entry.on_target = entry.on_target.union(&entry.pending);
        }
        self.pending().into_iter().map(|(process, _, pages)| (process, pages)).collect()
    }

    /// Returns the total size of the dirty pages that have not been sent yet.
    pub(super) fn pending_bytes(&self) -> u64 {
        self.processes.values().map(|entry| entry.pending.bytes()).sum()
    }

    /// Returns the task's resident bytes in the memory mappings that the node agent transfers
    /// itself, instead of CRIU.
    pub(super) fn present_bytes(&self) -> u64 {
        self.processes.values().map(|entry| entry.present_bytes).sum()
    }

    /// Records that the memory pages in `tried` were read, and that the non-zero ones (`sent`) were
    /// sent. Returns an instruction for the migration's target to discard its copies of pages that
    /// have become zero.
    pub(super) fn record_sent(
        &mut self,
        process: u32,
        tried: &Ranges,
        sent: &Ranges,
    ) -> Option<Invalidation> {
        let entry = self.processes.get_mut(&process)?;
        entry.pending = entry.pending.subtract(tried);
        entry.on_target = entry.on_target.union(sent);
        let zeroed = entry.on_target.intersect(&tried.subtract(sent));
        entry.drop_on_target(process, zeroed)
    }

    /// Returns the memory mappings that CRIU must skip because the node agent transfers them, for
    /// each process that has any.
    pub(super) fn carried(&self) -> impl Iterator<Item = (u32, &Ranges)> {
        let carried = self.processes.iter().filter(|(_, entry)| !entry.carried.is_empty());
        carried.map(|(process, entry)| (*process, &entry.carried))
    }
}

impl ProcessPages {
    /// Removes the `gone` pages from `on_target`. Returns the instruction that makes the target
    /// drop them, unless there are none.
    fn drop_on_target(&mut self, process: u32, gone: Ranges) -> Option<Invalidation> {
        self.on_target = self.on_target.subtract(&gone);
        (!gone.is_empty()).then_some(Invalidation::Drop(process, gone))
    }
}

#[cfg(test)]
mod tests {
    use dray_migration::{PAGE_BYTES, Span};
    use proptest::prelude::*;

    use super::*;

    /// A process's memory, as page number to content. Content 0 is a zero page.
    type Memory = BTreeMap<u64, u8>;

    fn pages(memory: impl Iterator<Item = u64>) -> Ranges {
        memory.map(|page| Span { start: page * PAGE_BYTES, end: (page + 1) * PAGE_BYTES }).collect()
    }

    fn numbers(ranges: &Ranges) -> Vec<u64> {
        ranges.iter().flat_map(|span| span.start / PAGE_BYTES..span.end / PAGE_BYTES).collect()
    }

    /// A simulated task and target, and the page accounting between them.
    #[derive(Default)]
    struct World {
        task: BTreeMap<u32, (i32, Memory)>,
        written: BTreeMap<u32, Ranges>,
        fresh: Vec<u32>,
        target: BTreeMap<u32, Memory>,
        accounting: PageAccounting,
    }

    #[derive(Debug, Clone)]
    enum Operation {
        Write(u32, u64, u8),
        Unmap(u32, u64),
        Exec(u32),
        Exit(u32),
        Scan,
        Send(u32),
    }

    fn operations() -> impl Strategy<Value = Vec<Operation>> {
        let process = || 1..4_u32;
        let operation = prop_oneof![
            8 => (process(), 0..12_u64, 0..3_u8)
                .prop_map(|(process, page, to)| Operation::Write(process, page, to)),
            2 => (process(), 0..12_u64).prop_map(|(process, page)| Operation::Unmap(process, page)),
            1 => process().prop_map(Operation::Exec),
            1 => process().prop_map(Operation::Exit),
            3 => Just(Operation::Scan),
            3 => process().prop_map(Operation::Send),
        ];
        proptest::collection::vec(operation, 0..80)
    }

    impl World {
        fn apply(&mut self, operation: Operation) {
            match operation {
                Operation::Write(process, page, to) => {
                    if !self.task.contains_key(&process) {
                        self.fresh.push(process);
                    }
                    self.task.entry(process).or_default().1.insert(page, to);
                    let written = self.written.entry(process).or_default();
                    *written = written.union(&pages(std::iter::once(page)));
                }
                Operation::Unmap(process, page) => {
                    if let Some((_, memory)) = self.task.get_mut(&process) {
                        memory.remove(&page);
                    }
                }
                Operation::Exec(process) => {
                    if let Some((_, memory)) = self.task.get_mut(&process) {
                        *memory = Memory::from([(0, 9)]);
                        self.fresh.push(process);
                        self.written.insert(process, pages(std::iter::once(0)));
                    }
                }
                Operation::Exit(process) => {
                    self.task.remove(&process);
                }
                Operation::Scan => self.scan(),
                Operation::Send(process) => self.send(process),
            }
        }

        fn scan(&mut self) {
            let present: Vec<_> =
                self.task.values().map(|(_, memory)| pages(memory.keys().copied())).collect();
            let written = std::mem::take(&mut self.written);
            let nothing = Ranges::new();
            let fresh = std::mem::take(&mut self.fresh);

            let scan: Vec<_> = self
                .task
                .iter()
                .zip(&present)
                .map(|((process, (pid, _)), present)| ScannedProcess {
                    process: *process,
                    pid: *pid,
                    fresh: fresh.contains(process),
                    present,
                    written: written.get(process).unwrap_or(&nothing),
                    carried: present,
                })
                .collect();
            let invalidations = self.accounting.record_scan(&scan);
            for word in invalidations {
                self.invalidate(word);
            }
        }

        fn send(&mut self, process: u32) {
            let pending =
                self.accounting.pending().into_iter().find(|(number, ..)| *number == process);
            let Some((_, _, tried)) = pending else { return };

            let memory =
                self.task.get(&process).map(|(_, memory)| memory.clone()).unwrap_or_default();
            let full = |page: &u64| memory.get(page).is_some_and(|content| *content != 0);
            let sent: Vec<_> = numbers(&tried).into_iter().filter(full).collect();
            for page in &sent {
                self.target.entry(process).or_default().insert(*page, memory[page]);
            }

            if let Some(word) =
                self.accounting.record_sent(process, &tried, &pages(sent.into_iter()))
            {
                self.invalidate(word);
            }
        }

        fn invalidate(&mut self, invalidation: Invalidation) {
            match invalidation {
                Invalidation::Forget(process) => drop(self.target.remove(&process)),
                Invalidation::Drop(process, ranges) => {
                    let memory = self.target.entry(process).or_default();
                    memory.retain(|page, _| !numbers(&ranges).contains(page));
                }
            }
        }
    }

    proptest! {
        #[test]
        fn target_matches_task_after_final_round(deeds in operations()) {
            let mut world = World::default();
            deeds.into_iter().for_each(|deed| world.apply(deed));
            // The task is frozen: scan one last time and send all pending pages.
            world.scan();
            (1..4).for_each(|process| world.send(process));
            prop_assert_eq!(world.accounting.pending_bytes(), 0);
            let full = |memory: &Memory| -> Memory {
                memory.clone().into_iter().filter(|(_, to)| *to != 0).collect()
            };
            let want: BTreeMap<u32, Memory> =
                world.task.iter().map(|(process, (_, memory))| (*process, full(memory))).collect();
            for process in 1..4 {
                let have = world.target.get(&process).cloned().unwrap_or_default();
                prop_assert_eq!(
                    &have,
                    &want.get(&process).cloned().unwrap_or_default(),
                    "process {}",
                    process
                );
            }
        }
    }
}
