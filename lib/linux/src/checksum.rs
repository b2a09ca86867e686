//! Checksums that decide whether data is sent again.
//!
//! With XXH3's default secret, whoever controls 16 bytes of a page could change them unnoticed, and
//! a migration would undo the change. So these use a secret that no task or client knows.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::LazyLock;

use twox_hash::XxHash3_64;

/// Computes checksums that can be compared only with those of the same seed.
#[derive(Clone)]
pub struct ChecksumKey {
    seed: u64,
    secret: [[u8; 8]; 24],
}

impl ChecksumKey {
    /// Returns a random key, which is the same for all callers in this process.
    pub fn of_this_process() -> &'static Self {
        static KEY: LazyLock<ChecksumKey> = LazyLock::new(ChecksumKey::default);
        &KEY
    }

    /// Recreates the key whose [`Self::seed`] another node has sent.
    pub fn from_seed(seed: u64) -> Self {
        let word =
            |index: usize| XxHash3_64::oneshot_with_seed(seed, &index.to_le_bytes()).to_le_bytes();
        Self { seed, secret: std::array::from_fn(word) }
    }

    /// Returns what identifies the key. It must not reach a task.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns the 64-bit XXH3 of `data`.
    pub fn checksum(&self, data: &[u8]) -> u64 {
        XxHash3_64::oneshot_with_secret(self.secret.as_flattened(), data)
            .unwrap_or_else(|_| unreachable!("the secret is long enough"))
    }

    /// Extends the checksum `sum` of a sparse file by the extent at `offset`.
    pub fn chain(&self, sum: u64, offset: u64, data: &[u8]) -> u64 {
        self.checksum([sum, offset, self.checksum(data)].map(u64::to_le_bytes).as_flattened())
    }
}

/// A new random key.
impl Default for ChecksumKey {
    fn default() -> Self {
        Self::from_seed(RandomState::new().hash_one(0))
    }
}

impl std::fmt::Debug for ChecksumKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ChecksumKey")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crafted_change_is_noticed() {
        // These two words cancel the default secret, after which only the sum of their neighbors
        // counts.
        let [before, after] = [[100, 0], [1, 99]].map(|[first, second]| {
            let mut words = [0_u32; 1024];
            words[..2].copy_from_slice(&[0x396c_feb8, first]);
            words[16..18].copy_from_slice(&[0x2c81_017c, second]);
            words.map(u32::to_le_bytes).concat()
        });
        let key = ChecksumKey::default();

        assert_eq!(XxHash3_64::oneshot(&before), XxHash3_64::oneshot(&after));
        assert_ne!(key.chain(0, 0, &before), key.chain(0, 0, &after));
        assert_eq!(key.checksum(&after), ChecksumKey::from_seed(key.seed()).checksum(&after));
    }
}
