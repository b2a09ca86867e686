//! A hash that is the same in every process and release.

/// The 64-bit FNV-1a hash of `bytes`. Good enough to detect schedulers whose replicated state has diverged,
/// but not cryptographically secure.
pub fn digest(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

/// The digest of a value's JSON. Used for etags, and to detect a request id that is reused for a different operation.
pub fn digest_of(value: &impl serde::Serialize) -> u64 {
    serde_json::to_vec(value).map(|bytes| digest(&bytes)).unwrap_or_default()
}
