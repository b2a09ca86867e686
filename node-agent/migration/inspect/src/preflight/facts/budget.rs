//! Caps the memory used by one preflight scan of a container, which the container could otherwise
//! inflate cheaply: a duplicated file descriptor costs it eight bytes, but makes the scan record
//! its path, locks and watches again, and each fork duplicates all descriptors.

use std::io;

/// Maximum memory for what a preflight scan records about a container's file descriptors and memory
/// mappings. Enough for about half a million sockets.
const FACTS_BYTES_MAX: usize = 256 << 20;

/// Tracks how many bytes of memory a preflight scan of a container has used so far, to enforce a
/// limit.
#[derive(Debug, Default)]
pub(in crate::preflight) struct MemoryBudget(usize);

impl MemoryBudget {
    pub(in crate::preflight) fn spend(&mut self, bytes: usize) -> io::Result<()> {
        self.0 += bytes;
        self.check()
    }

    /// Fails if the preflight scan of a container has exceeded its memory limit.
    pub(in crate::preflight) fn check(&self) -> io::Result<()> {
        if self.0 <= FACTS_BYTES_MAX {
            return Ok(());
        }

        let mib = FACTS_BYTES_MAX >> 20;
        Err(io::Error::other(format!(
            "the container has too many file descriptors and memory mappings to inspect: the list \
             exceeds {mib} MiB"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::super::{SocketAccess, process};
    use super::*;

    #[test]
    fn scan_fails_when_budget_is_exceeded() {
        let error = process(
            std::process::id().cast_signed(),
            SocketAccess::ByName,
            &mut MemoryBudget(FACTS_BYTES_MAX - 100),
        )
        .unwrap_err();
        assert!(error.to_string().contains("too many file descriptors"), "{error}");
    }
}
