//! Keeps the cost of CRIU's first hardware breakpoint out of the freeze time.
//!
//! CRIU stops every thread at a hardware breakpoint at the end of a dump and of a restore. The first such
//! breakpoint on a machine makes the kernel enable perf event accounting, which waits for an RCU grace
//! period: 8 to 16 ms while the container is frozen. Opening a dummy perf event beforehand avoids that wait.

use std::os::fd::OwnedFd;

use dray_linux::perf;

/// RAII guard that keeps the kernel's perf event accounting enabled, so that CRIU's hardware breakpoints
/// don't wait for an RCU grace period. It slightly slows every context switch on the machine, so hold it only
/// briefly.
#[derive(Debug)]
pub struct FastBreakpoints {
    _event: Option<OwnedFd>,
}

impl FastBreakpoints {
    /// Opens a dummy perf event, so that the RCU grace period that the first one causes passes before
    /// the container is frozen. Failure only makes CRIU's breakpoints slower.
    pub fn enable() -> Self {
        Self { _event: perf::open_dummy_event().ok() }
    }
}
