//! Excludes memory that Dray transfers itself from CRIU's dump.
//!
//! CRIU reads `/proc/PID/pagemap` to find the pages to dump. A seccomp filter installed in CRIU
//! forwards those queries to a supervisor thread (seccomp_unotify(2)). The supervisor reports
//! excluded ranges as having no pages and passes through the kernel's results for all others. CRIU
//! then dumps processes with empty mappings, in a time that is independent of their memory size.
//!
//! ```text
//! CRIU has seized the threads and waits for our reply ─► we create the gate file
//!      CRIU blocks at the gate ─► we inject the seccomp filter, take its listener
//!                                 and let CRIU continue
//!      CRIU: ioctl(pagemap, PAGEMAP_SCAN, ..) ─► notification
//!                                            ─► excluded? emulate : pass to the kernel
//!      CRIU exits ─► the listener hangs up, the supervisor thread exits
//! ```
//!
//! The filter cannot be installed earlier, because a process with a seccomp filter may neither
//! suspend nor read its tracees' filters (ptrace(2), `PTRACE_O_SUSPEND_SECCOMP`,
//! `PTRACE_SECCOMP_GET_FILTER`). CRIU does both when it seizes the container's threads, and again
//! just after `query-ext-files`. It then looks for the images of a parent dump, where it blocks at
//! the [`gate`]. Tracing CRIU syscall by syscall up to that point would take 6 to 20 ms.
//!
//! CRIU also reads `/proc/PID/smaps`, which makes the kernel walk every page. For a process with
//! excluded memory, CRIU gets a synthetic file without the page statistics
//! ([`dray_process::vmas`]).
//!
//! If the supervisor cannot handle a query, the syscall goes to the kernel unchanged. CRIU then
//! dumps that memory too, which is slow but harmless.

use std::collections::BTreeMap;

use dray_process::ranges::Ranges;

mod emulate;
mod filter;
mod gate;
mod supervisor;

pub use supervisor::exclude_memory;

/// The memory to exclude from CRIU's dump.
#[derive(Debug, Clone, Default)]
pub struct ExcludedMemory {
    /// Address ranges, by host PID.
    pub processes: BTreeMap<i32, Ranges>,
    /// The device and inode numbers of whole memfds and deleted files.
    pub memfds: Vec<[u64; 2]>,
}

impl ExcludedMemory {
    /// Excludes nothing.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.processes.is_empty() && self.memfds.is_empty()
    }
}

impl FromIterator<(i32, Ranges)> for ExcludedMemory {
    fn from_iter<I: IntoIterator<Item = (i32, Ranges)>>(processes: I) -> Self {
        Self { processes: processes.into_iter().collect(), memfds: Vec::new() }
    }
}
