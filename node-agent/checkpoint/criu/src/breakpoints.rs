//! Makes hardware breakpoints quick.
//!
//! CRIU stops every thread at a hardware breakpoint, at the end of a dump and of a restore. When the first such breakpoint
//! on a machine is set, the kernel switches its accounting of events on. For that it waits for a grace period of RCU: 8 to
//! 16 ms, while the container stands still. So we set a breakpoint of our own beforehand.

use std::os::fd::OwnedFd;

use dray_linux::perf;

/// As long as this value lives, setting a breakpoint is quick. It also makes every switch between threads on the machine a
/// little slower, so it should not live for long.
#[derive(Debug)]
pub struct QuickBreakpoints {
    _event: Option<OwnedFd>,
}

impl QuickBreakpoints {
    /// Sets a breakpoint, and waits for the kernel. If that fails, CRIU's breakpoints are slow, and nothing else happens.
    pub fn begin() -> Self {
        Self { _event: perf::open_nothing().ok() }
    }
}
