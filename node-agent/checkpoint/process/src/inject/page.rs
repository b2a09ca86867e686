//! Memory in another process for the arguments and results of its calls.

use super::{InjectError, Visit};
use crate::ranges::PAGE_BYTES;

impl Visit {
    /// Has the process map a page, lends `work` that page's address, and has the process unmap it.
    ///
    /// # Errors
    /// When the process has no room for a page, or `work` fails.
    pub fn with_page<T>(
        &mut self,
        work: impl FnOnce(&mut Self, u64) -> Result<T, InjectError>,
    ) -> Result<T, InjectError> {
        let access = (libc::PROT_READ | libc::PROT_WRITE).cast_unsigned().into();
        let kind = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS).cast_unsigned().into();
        let page = self.call(libc::SYS_mmap, [0, PAGE_BYTES, access, kind, !0, 0])?;
        let done = work(self, page);
        let unmapped = self.call(libc::SYS_munmap, [page, PAGE_BYTES, 0, 0, 0, 0]);
        let result = done?;
        unmapped?;
        Ok(result)
    }
}
