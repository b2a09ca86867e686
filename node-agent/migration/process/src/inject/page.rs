//! A scratch page in the tracee for the arguments and results of injected syscalls.

use super::{InjectError, InjectionSession};
use crate::ranges::PAGE_BYTES;

impl InjectionSession {
    /// Maps a scratch page in the tracee, calls `work` with its address, and unmaps it.
    ///
    /// # Errors
    /// Fails if the injected mmap(2), `work` or munmap(2) fails, and returns the first error. The
    /// page is unmapped even if `work` fails.
    pub fn with_scratch_page<T>(
        &mut self,
        work: impl FnOnce(&mut Self, u64) -> Result<T, InjectError>,
    ) -> Result<T, InjectError> {
        let access = (libc::PROT_READ | libc::PROT_WRITE).cast_unsigned().into();
        let kind = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS).cast_unsigned().into();
        let page = self.syscall(libc::SYS_mmap, [0, PAGE_BYTES, access, kind, !0, 0])?;
        let done = work(self, page);
        let unmapped = self.syscall(libc::SYS_munmap, [page, PAGE_BYTES, 0, 0, 0, 0]);
        let result = done?;
        unmapped?;
        Ok(result)
    }
}
