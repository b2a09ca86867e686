//! Finds out how this kernel can tell which pages were written, by trying it on this process.

use std::os::fd::AsFd;

use super::{Engine, entries};
use checkpoint_process::sys::protect;

impl Engine {
    /// The best engine that this kernel has.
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
