//! Detects which dirty-page tracking mechanism the kernel supports, by trying each on the current process.

use std::os::fd::AsFd;

use super::{Engine, entries};
use checkpoint_process::sys::protect;

impl Engine {
    /// Returns the best dirty-page tracking mechanism that the kernel supports.
    #[must_use]
    pub fn detect() -> Self {
        let protects = protect::own().and_then(|uffd| protect::begin(uffd.as_fd())).is_ok();
        if protects {
            Self::WriteProtect
        } else if entries::are_kept().unwrap_or(false) {
            Self::SoftDirty
        } else {
            Self::None
        }
    }
}
