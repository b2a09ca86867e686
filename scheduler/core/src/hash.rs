//! A hash that is the same in every process and release.

use std::io;

/// The 64-bit FNV-1a hash of `bytes`. Good enough to detect schedulers whose replicated state has
/// diverged, but not cryptographically secure.
pub fn digest(bytes: &[u8]) -> u64 {
    Fnv::EMPTY.extend(bytes).0
}

/// The digest of a value's JSON, which is never in memory as a whole.
pub fn digest_of(value: &impl serde::Serialize) -> u64 {
    let mut hash = Fnv::EMPTY;
    serde_json::to_writer(&mut hash, value).map_or(0, |()| hash.0)
}

#[derive(Clone, Copy)]
struct Fnv(u64);

impl Fnv {
    const EMPTY: Fnv = Fnv(0xcbf2_9ce4_8422_2325);
    const PRIME: u64 = 0x0000_0100_0000_01b3;

    fn extend(self, bytes: &[u8]) -> Fnv {
        Fnv(bytes
            .iter()
            .fold(self.0, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(Fnv::PRIME)))
    }
}

impl io::Write for Fnv {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        *self = self.extend(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
