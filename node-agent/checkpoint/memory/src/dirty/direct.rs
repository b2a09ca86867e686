//! Processes that read files past the page cache (`O_DIRECT`, aio(7)). A device writes to their memory, and no page table
//! tells.
//!
//! The kernel marks a page as written when it pins the page, before the device's read begins. If a scan comes after that
//! and before the read's end, it takes the mark and protects the page. What the device writes afterwards is never reported.
//! (Soft-dirty bits of pinned pages stay, as far as the kernel can tell.)
//!
//! So each scan of such a process reports again what earlier scans have found written. It does so up to and including the
//! first scan that begins [`UNDER_WAY`] later, when the read must be over. It also does so when the process is frozen,
//! because freezing waits for reads under way. The very first scan finds everything written; after it, reads are waited for
//! instead.
//!
//! Most of these pages are as they were sent. So they are compared with that ([`super::sums`]).
//!
//! Nothing waits for an asynchronous request (aio) that is under way when its process is frozen.

use std::collections::VecDeque;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use checkpoint_process::bounded;
use checkpoint_process::ranges::Ranges;

/// The longest time that a read past the page cache is expected to take.
pub(super) const UNDER_WAY: Duration = Duration::from_secs(2);

/// Scans within this time are noted as one: there may be a hundred of them in [`UNDER_WAY`].
const TOGETHER: Duration = Duration::from_millis(250);

/// What scans have found written within a short time.
#[derive(Debug)]
struct Found {
    /// When the first scan ended, and the last.
    first: Instant,
    last: Instant,
    pages: Ranges,
}

/// The pages that recent scans have found written.
#[derive(Debug, Default)]
pub(super) struct Recent {
    found: VecDeque<Found>,
}

impl Recent {
    /// The pages that may have changed again without a mark, for a scan that has begun at `now`.
    pub(super) fn again(&mut self, now: Instant) -> Ranges {
        let again = self.found.iter().fold(Ranges::new(), |all, found| all.union(&found.pages));
        while self.found.pop_front_if(|found| now.duration_since(found.last) >= UNDER_WAY).is_some() {}
        again
    }

    pub(super) fn is_empty(&self) -> bool {
        self.found.is_empty()
    }

    /// Notes the pages that a scan has found written, which has ended at `now`.
    pub(super) fn found(&mut self, now: Instant, written: Ranges) {
        match self.found.back_mut() {
            Some(found) if now.duration_since(found.first) < TOGETHER => {
                found.pages = found.pages.union(&written);
                found.last = now;
            }
            _ => self.found.push_back(Found { first: now, last: now, pages: written }),
        }
    }
}

/// Whether a device may write to the process's memory. If the process can't be looked at, it is ending, and the answer is
/// no.
pub(super) fn reads_directly(pid: i32) -> bool {
    let fds = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let maps = || bounded::text(format!("/proc/{pid}/maps")).unwrap_or_default();
    fds.map(|fd| fd.path()).any(|fd| is_file(&fd) && is_direct(&info_of(&fd))) || has_ring(&maps())
}

/// Whether a descriptor is a file. Devices don't write to memory for sockets and the like.
fn is_file(fd: &Path) -> bool {
    fs::read_link(fd).is_ok_and(|target| target.is_absolute())
}

fn info_of(fd: &Path) -> String {
    let number = fd.file_name().unwrap_or_default();
    let info = fd.parent().and_then(Path::parent).map(|process| process.join("fdinfo").join(number));
    info.and_then(|info| fs::read_to_string(info).ok()).unwrap_or_default()
}

/// Whether a file was opened with `O_DIRECT` and may be read (proc_pid_fdinfo(5)). A file that is only written to changes
/// no memory.
fn is_direct(info: &str) -> bool {
    let flags = info.lines().find_map(|line| line.strip_prefix("flags:"));
    let flags = flags.and_then(|flags| i32::from_str_radix(flags.trim(), 8).ok()).unwrap_or(0);
    flags & libc::O_DIRECT != 0 && flags & libc::O_ACCMODE != libc::O_WRONLY
}

/// Whether the process has mapped a ring that `io_setup` has made.
fn has_ring(maps: &str) -> bool {
    maps.lines().any(|line| line.contains("/[aio]"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use checkpoint_process::ranges::Span;

    fn page(number: u64) -> Ranges {
        Ranges::from_iter([Span { start: number << 12, end: (number + 1) << 12 }])
    }

    #[test]
    fn what_was_written_is_reported_until_once_after_a_read_has_ended() {
        let (mut recent, began) = (Recent::default(), Instant::now());
        assert_eq!(recent.again(began), Ranges::new());
        let mut found = |at, number| recent.found(began + Duration::from_millis(at), page(number));
        found(0, 1);
        found(1500, 2);
        let mut again = |ms| recent.again(began + Duration::from_millis(ms));
        assert_eq!(again(1900), page(1).union(&page(2)));
        assert_eq!(again(2100), page(1).union(&page(2)), "a last time, now that all is there");
        assert_eq!(again(2200), page(2));
        assert_eq!(again(9000), page(2));
        assert_eq!(again(9001), Ranges::new());
    }

    #[test]
    fn readers_past_the_cache_are_known() {
        for (flags, expected) in
            [("0140002", true), ("02140000", true), ("0140001", false), ("0100002", false), ("x", false)]
        {
            assert_eq!(is_direct(&format!("pos:\t0\nflags:\t{flags}\nmnt_id:\t9\n")), expected, "{flags}");
        }
        assert!(has_ring("7f00-7f01 rw-s 00000000 00:0e 5   /[aio] (deleted)\n"));
        assert!(!has_ring("7f00-7f01 rw-p 00000000 00:00 0\n"));
    }
}
