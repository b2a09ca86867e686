//! Detects which dirty-page tracking mechanism the kernel supports, by trying each on the current
//! process.

use std::os::fd::AsFd;

use dray_process::sys::protect;

use super::{DirtyTracking, entries};

impl DirtyTracking {
    /// Returns the best dirty-page tracking mechanism that the kernel supports.
    #[must_use]
    pub fn detect() -> Self {
        match protect::create_uffd().and_then(|uffd| protect::enable_async(uffd.as_fd())) {
            Ok(_) => return Self::WriteProtect,
            Err(error) => tracing::debug!("write protection can't track dirty pages: {error}"),
        }

        match entries::soft_dirty_supported() {
            Ok(true) => Self::SoftDirty,
            Ok(false) => Self::None,
            Err(error) => {
                tracing::warn!("failed to test the kernel's soft-dirty bits: {error}");
                Self::None
            }
        }
    }
}
