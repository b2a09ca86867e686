//! Limits the memory that one look at a container takes. A duplicate of a descriptor costs the container eight bytes, but shows us
//! its path, locks and watches once more. Each fork repeats them all.

use std::io;

/// How many bytes the facts about descriptors and mappings may have. That is enough for about half a million sockets.
const FACTS_BYTES_MAX: usize = 256 << 20;

/// How many bytes the facts have so far.
#[derive(Debug, Default)]
pub(in crate::preflight) struct Budget(usize);

impl Budget {
    pub(super) fn spend(&mut self, bytes: usize) -> io::Result<()> {
        self.0 += bytes;
        self.check()
    }

    /// An error if more was spent than there is.
    pub(in crate::preflight) fn check(&self) -> io::Result<()> {
        if self.0 <= FACTS_BYTES_MAX {
            return Ok(());
        }
        let mib = FACTS_BYTES_MAX >> 20;
        Err(io::Error::other(format!(
            "the container has too many descriptors and mappings: their list exceeds {mib} MiB"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::super::process;
    use super::*;

    #[test]
    fn a_look_ends_when_its_memory_is_used_up() {
        let error =
            process(std::process::id().cast_signed(), &mut Budget(FACTS_BYTES_MAX - 100)).unwrap_err();
        assert!(error.to_string().contains("too many descriptors"), "{error}");
    }
}
