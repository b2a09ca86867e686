//! Detects which dirty-page tracking mechanism the kernel supports, by trying each on the current
//! process.

use std::os::fd::AsFd;

use dray_process::sys::protect;

use super::{DirtyTracking, entries};

impl DirtyTracking {
    /// Returns the best dirty-page tracking mechanism that the kernel supports.
    #[must_use]
    pub fn detect() -> Self {
        let protects =
            protect::create_uffd().and_then(|uffd| protect::enable_async(uffd.as_fd())).is_ok();
        if protects {
            Self::WriteProtect
        } else if entries::soft_dirty_supported().unwrap_or(false) {
            Self::SoftDirty
        } else {
            Self::None
        }
    }
}
