//! The scheduler's allocator. Part of the binary, since the library forbids unsafe code.
#![expect(unsafe_code, reason = "mimalloc's options have no safe wrapper")]

use libmimalloc_sys::{mi_option_set, mi_option_t};

/// `mi_option_purge_delay` in `mimalloc.h`. The bindings have no name for it.
const PURGE_DELAY_MS: mi_option_t = 15;

/// glibc's allocator keeps what large requests have freed, in each of its arenas, and takes an
/// eighth of a write's time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Makes the allocator return free pages to the kernel at once. Call it before starting a thread.
///
/// A session's buffers are mostly untouched, so on fresh pages they cost little. With the default
/// delay they get used ones, and the leader of 1,000 nodes needs 8 MiB more.
pub(crate) fn purge_without_delay() {
    // SAFETY: options aren't thread-safe, and `main` calls this while it is the only thread.
    unsafe { mi_option_set(PURGE_DELAY_MS, 0) };
}
