//! A hash that is the same in every process and release.

/// A number that is equal for equal bytes (64-bit FNV-1a); finds replicas
/// that differ, doesn't protect against people.
pub fn digest(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}
