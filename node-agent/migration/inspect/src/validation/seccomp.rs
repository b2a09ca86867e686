//! Ensures that every restored thread gets this node's seccomp filters.
//!
//! The kernel runs all of a thread's filters and applies the strictest result, so additional
//! filters are harmless, whether they come from another node, the application or an attacker. If
//! one of this node's filters is missing, it is inserted as the oldest. When two filters return an
//! errno, the kernel uses the newer filter's, so syscalls that were already denied fail as before.
//!
//! CRIU's `seccomp.proto` is a single list of all filters. Each entry points to the filter
//! installed after it.

use dray_criu::messages::{Seccomp, SeccompFilter};
use dray_criu::wire::MalformedMessage;

use super::images::ImageDir;
use super::processes::DumpedProcess;
use super::{AddedRestriction, ImageValidationError, require};

/// `SECCOMP_FILTER_FLAG_TSYNC`: the filter is installed in all threads of the process.
const FLAG_TSYNC: u32 = 1;
/// `SECCOMP_FILTER_FLAG_LOG`: the kernel logs the syscalls that the filter does not allow.
const FLAG_LOG: u32 = 2;

/// Adds the `required` filters (BPF programs) to each thread in the images that lacks them.
pub(super) fn ensure_filters(
    images: &mut ImageDir<'_>,
    required: &[Vec<u8>],
    processes: &[DumpedProcess],
) -> Result<(), ImageValidationError> {
    if required.is_empty() {
        return Ok(());
    }

    let image = images.read("seccomp")?;
    let list: Seccomp<'_> = image.first()?;
    let filters = list.filters().collect::<Result<Vec<_>, _>>()?;
    let dumped_count = filters.len();
    let mut chains = FilterChains { is_unused: vec![true; dumped_count], filters, required };
    for process in processes {
        chains.ensure_process(process)?;
    }

    let has_added_filters = chains.filters.len() > dumped_count;
    if !has_added_filters {
        return Ok(());
    }

    let mut list = Seccomp::default();
    list.set_filters(chains.filters);
    images.rewrite(&image, &[list], [AddedRestriction::SeccompFilter])
}

/// The seccomp filter chains of all threads in the CRIU images.
struct FilterChains<'a> {
    filters: Vec<SeccompFilter<'a>>,
    /// For each seccomp filter in the CRIU images, whether no thread has referenced it yet. CRIU
    /// never shares an entry between threads.
    is_unused: Vec<bool>,
    required: &'a [Vec<u8>],
}

impl FilterChains<'_> {
    /// Ensures that all threads of a restored process get this node's seccomp filters.
    ///
    /// The images must use one of two methods throughout: the main thread installs its filters for
    /// all threads (`SECCOMP_FILTER_FLAG_TSYNC`), or each thread installs its own. With a mix of
    /// both, the kernel installs nothing for the main thread, and CRIU mistakes the return value
    /// for success. `add_missing_filters` rejects a mix, by requiring the same flags of every
    /// filter.
    fn ensure_process(
        &mut self,
        DumpedProcess { pid, threads }: &DumpedProcess,
    ) -> Result<(), ImageValidationError> {
        // A zombie has no threads.
        let Some((main, others)) = threads.split_first() else { return Ok(()) };
        let first =
            self.filters.get(main.first_filter as usize).ok_or(MalformedMessage::Corrupt)?;
        // With TSYNC, the images give the other threads no filters of their own.
        let uses_tsync = first.flags()? & FLAG_TSYNC != 0
            && others.iter().all(|thread| thread.seccomp_mode == libc::SECCOMP_MODE_DISABLED);
        let (installing_threads, flags) =
            if uses_tsync { (&threads[..1], FLAG_TSYNC) } else { (&threads[..], 0) };

        for thread in installing_threads {
            require!(
                thread.seccomp_mode == libc::SECCOMP_MODE_FILTER,
                "a thread of process {pid} has no seccomp filter"
            );
            self.add_missing_filters(thread.first_filter as usize, flags)?;
        }

        Ok(())
    }

    /// Adds any of this node's seccomp filters that are missing from a thread's chain: the linked
    /// list of its filters, from the oldest, at index `first`, to the newest. Each filter in the
    /// chain must have exactly `flags`, apart from `FLAG_LOG`.
    fn add_missing_filters(
        &mut self,
        first: usize,
        flags: u32,
    ) -> Result<(), ImageValidationError> {
        let mut missing: Vec<_> = self.required.iter().collect();
        let mut next = Some(first);
        while let Some(index) = next {
            require!(
                self.is_unused.get(index) == Some(&true),
                "a seccomp filter chain refers to a missing or already used filter"
            );
            // Marking each filter as used also rules out a cycle.
            self.is_unused[index] = false;

            let filter = &self.filters[index];
            require!(filter.flags()? & !FLAG_LOG == flags, "a seccomp filter has invalid flags");

            let program = filter.program()?;
            missing.retain(|ours| *ours != program);
            next = filter.next()?.map(|next| next as usize);
        }

        for program in missing {
            // The new filter takes the oldest filter's index, so the thread's own image needs no
            // change. The oldest moves to the end of the list.
            let end_index =
                u32::try_from(self.filters.len()).map_err(|_| MalformedMessage::Corrupt)?;
            let mut filter = SeccompFilter::default();
            filter.set_program(program);
            filter.set_next(Some(end_index));
            filter.set_flags(flags);
            let oldest = std::mem::replace(&mut self.filters[first], filter);
            self.filters.push(oldest);
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::processes::DumpedThread;
    use super::*;

    /// Returns whether a process passes validation. Each thread has either no filter or the
    /// required filter with the given flags.
    fn is_accepted(threads: &[Option<u32>]) -> bool {
        let filter = |flags: &Option<u32>| {
            let mut filter = SeccompFilter::default();
            filter.set_program(b"ours");
            filter.set_flags(flags.unwrap_or(0));
            filter
        };

        let thread = |(flags, first_filter): (&Option<u32>, u32)| DumpedThread {
            seccomp_mode: flags.map_or(0, |_| 2),
            first_filter,
            instruction_pointer: 0,
        };

        let filters = threads.iter().map(filter).collect();
        let is_unused = vec![true; threads.len()];
        let process =
            DumpedProcess { pid: 1, threads: threads.iter().zip(0..).map(thread).collect() };
        FilterChains { filters, is_unused, required: &["ours".into()] }
            .ensure_process(&process)
            .is_ok()
    }

    #[test]
    fn every_thread_must_get_a_filter() {
        assert!(is_accepted(&[Some(FLAG_TSYNC), None, None]));
        assert!(is_accepted(&[Some(0), Some(FLAG_LOG)]));
        assert!(!is_accepted(&[Some(0), None]));
        assert!(!is_accepted(&[None, Some(FLAG_TSYNC)]));
        assert!(!is_accepted(&[Some(FLAG_TSYNC), Some(0)]));
        assert!(!is_accepted(&[Some(0), Some(FLAG_TSYNC)]));
    }
}
