//! Keeps memory from CRIU that travels without it.
//!
//! CRIU reads `/proc/PID/pagemap` to find out which pages to dump. While memory is withheld, those questions come to us: a
//! seccomp filter in CRIU reports them (seccomp_unotify(2)), and a thread of ours answers them. For withheld ranges it
//! answers that there are no pages, and for all others it passes on what the kernel says. CRIU then writes images of
//! processes with empty mappings, and the time for that doesn't depend on how much memory they have.
//!
//! ```text
//! CRIU has seized the tasks, and waits for us ─► withhold: we put a gate in its way
//!      CRIU is at the gate ─► it installs a filter in itself (injected), we fetch the listener, and let it pass
//!      CRIU: ioctl(pagemap, PAGEMAP_SCAN, ..) ─► notification ─► ours? answer : let it go on
//!      CRIU ends ─► the listener hangs up, the thread ends
//! ```
//!
//! The filter can't be installed earlier. A process with a filter may neither suspend nor read the filters of processes
//! that it traces (ptrace(2), `PTRACE_O_SUSPEND_SECCOMP`, `PTRACE_SECCOMP_GET_FILTER`). CRIU does both when it seizes the
//! container's tasks, and again just after it has asked us at `query-ext-files`. Then it looks for the images of an earlier
//! dump, and there it comes to the [`gate`]. To follow it from call to call until then would take 6 to 20 ms.
//!
//! CRIU also reads `/proc/PID/smaps`, for which the kernel looks at every page. For a process whose memory is withheld,
//! CRIU gets a file without those figures ([`checkpoint_process::vmas`]).
//!
//! If we have no answer to a question, CRIU's call goes to the kernel as it is. CRIU then carries the memory, too. That is
//! slow and harmless.

use std::collections::BTreeMap;

use checkpoint_process::ranges::Ranges;

mod answer;
mod filter;
mod gate;
mod supervisor;

pub use supervisor::withhold;

/// Does in advance what takes time, best while nothing is frozen. If this isn't called, it is done when it is needed.
pub fn prepare() {
    checkpoint_process::vmas::prepare();
}

/// The memory that CRIU must not see, by process id on this machine.
pub type Carried = BTreeMap<i32, Ranges>;
