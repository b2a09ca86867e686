//! Sees to it that every thread gets this node's seccomp filters.
//!
//! The kernel asks all filters of a thread and takes the strictest answer. So it doesn't matter which other filters a thread has:
//! those of another node, its program's own, or forged ones. Where one of ours is missing, it is added as the oldest
//! filter. Of two error numbers the kernel takes that of the newer filter, so calls that were refused before fail as before.
//!
//! CRIU's `seccomp.proto` is one list of all filters. Each names the filter that is installed after it.

use super::images::Images;
use super::processes::Process;
use super::{GuardError, Tightened, require};
use checkpoint_criu::wire::{Malformed, Message};

const FILTERS: u32 = 1;
const FILTER_PROGRAM: u32 = 1;
const FILTER_NEXT: u32 = 2;
const FILTER_FLAGS: u32 = 3;

/// `SECCOMP_FILTER_FLAG_TSYNC`: the filter is installed in all threads of the process.
const ALL_THREADS: u32 = 1;
/// `SECCOMP_FILTER_FLAG_LOG`: the kernel logs the calls that the filter doesn't allow.
const LOG: u32 = 2;

pub(super) fn admit(
    images: &mut Images<'_>,
    ours: &[Vec<u8>],
    processes: &[Process],
) -> Result<(), GuardError> {
    if ours.is_empty() {
        return Ok(());
    }
    let image = images.read("seccomp")?;
    let list = image.first()?;
    let filters = list.messages(FILTERS).collect::<Result<Vec<_>, _>>()?;
    let mut chains = Chains { is_unused: vec![true; filters.len()], filters, ours };
    processes.iter().try_for_each(|process| chains.admit(process))?;
    if chains.filters.len() == chains.is_unused.len() {
        return Ok(());
    }
    let mut list = Message::default();
    list.set_bytes(FILTERS, chains.filters.iter().map(Message::encode));
    images.tighten(&image, &[list], [Tightened::Filter])
}

/// The filters of all threads.
struct Chains<'a> {
    filters: Vec<Message<'a>>,
    /// For each filter of the image, whether no thread has had it so far. CRIU lets no two threads share an entry.
    is_unused: Vec<bool>,
    ours: &'a [Vec<u8>],
}

impl Chains<'_> {
    /// Either the main thread installs its filters in all threads, or each thread installs its own. In a mix of both the kernel
    /// installs nothing for the main thread, and CRIU takes the kernel's answer for a success.
    fn admit(&mut self, Process { pid, threads }: &Process) -> Result<(), GuardError> {
        let Some((main, others)) = threads.split_first() else { return Ok(()) };
        let first = self.filters.get(main.first_filter as usize).ok_or(Malformed::Damaged)?;
        let is_for_all = first.number(FILTER_FLAGS)? & ALL_THREADS != 0
            && others.iter().all(|thread| thread.seccomp_mode == libc::SECCOMP_MODE_DISABLED);
        let (installing, flags) = if is_for_all { (&threads[..1], ALL_THREADS) } else { (&threads[..], 0) };
        for thread in installing {
            require!(
                thread.seccomp_mode == libc::SECCOMP_MODE_FILTER,
                "a thread of process {pid} has no seccomp filter"
            );
            self.complete(thread.first_filter as usize, flags)?;
        }
        Ok(())
    }

    /// Adds those of our filters that the chain from `first` on lacks.
    fn complete(&mut self, first: usize, flags: u32) -> Result<(), GuardError> {
        let mut missing: Vec<_> = self.ours.iter().collect();
        let mut next = Some(first);
        while let Some(at) = next {
            require!(
                self.is_unused.get_mut(at).is_some_and(std::mem::take),
                "a chain of seccomp filters is broken"
            );
            let filter = &self.filters[at];
            require!(filter.number(FILTER_FLAGS)? & !LOG == flags, "a seccomp filter has the wrong flags");
            let program = filter.bytes(FILTER_PROGRAM)?;
            missing.retain(|ours| *ours != program);
            next = filter.has(FILTER_NEXT).then_some(filter.number(FILTER_NEXT)? as usize);
        }
        for program in missing {
            // The new filter takes the place of the oldest one, so that the thread's own image stays as it is.
            let mut filter = Message::default();
            filter.set_bytes(FILTER_PROGRAM, [program.as_slice()]);
            filter.set_numbers(
                FILTER_NEXT,
                [u32::try_from(self.filters.len()).map_err(|_| Malformed::Damaged)?],
            );
            filter.set_numbers(FILTER_FLAGS, [flags]);
            let oldest = std::mem::replace(&mut self.filters[first], filter);
            self.filters.push(oldest);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::processes::Thread;
    use super::*;

    /// Whether a process is admitted. Each of its threads has no filter, or ours with these flags.
    fn is_admitted(threads: &[Option<u32>]) -> bool {
        let filter = |flags: &Option<u32>| {
            let mut filter = Message::default();
            filter.set_bytes(FILTER_PROGRAM, ["ours"]);
            filter.set_numbers(FILTER_FLAGS, *flags);
            filter
        };
        let thread = |(flags, first_filter): (&Option<u32>, u32)| Thread {
            seccomp_mode: flags.map_or(0, |_| 2),
            first_filter,
        };
        let (filters, is_unused) = (threads.iter().map(filter).collect(), vec![true; threads.len()]);
        let process = Process { pid: 1, threads: threads.iter().zip(0..).map(thread).collect() };
        Chains { filters, is_unused, ours: &["ours".into()] }.admit(&process).is_ok()
    }

    #[test]
    fn no_thread_is_left_without_a_filter() {
        assert!(is_admitted(&[Some(ALL_THREADS), None, None]));
        assert!(is_admitted(&[Some(0), Some(LOG)]));
        assert!(!is_admitted(&[Some(0), None]));
        assert!(!is_admitted(&[None, Some(ALL_THREADS)]));
        assert!(!is_admitted(&[Some(ALL_THREADS), Some(0)]));
        assert!(!is_admitted(&[Some(0), Some(ALL_THREADS)]));
    }
}
