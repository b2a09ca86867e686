//! Has the cluster key. Encrypts secret values before they are written to the Raft log, and
//! decrypts them for authorized callers.
//!
//! The cipher is AES-256-GCM. A value's path (`secret/shop/password`) is the associated data, so a
//! ciphertext can't be moved to another path. The nonce is an HMAC of path and value, like the
//! synthetic IV of RFC 5297. Encryption is therefore deterministic, which lets the state machine
//! detect a changed value without the key.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use dray_model::secret::{
    SealedValue, SealedValues, Secret, SecretEntries, SecretId, fits_env_variable,
};
use dray_pki::authority::ClusterKey;
use dray_proto::status::Reason;
use dray_scheduler_core::State;
use dray_scheduler_core::trust::TrustChange;
use parking_lot::Mutex;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac::{self, HMAC_SHA256};
use tonic::Status;

/// The path under which a new cluster key is encrypted. No secret has it.
const KEY_PATH: &str = "cluster.key";

/// This scheduler's copy of the cluster key. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Vault {
    file: Arc<Path>,
    keys: Arc<Mutex<Arc<Keys>>>,
}

/// Safe to debug-print: ring's keys show only their algorithm.
#[derive(Debug)]
struct Keys {
    cluster: Arc<ClusterKey>,
    /// The keys for values and for nonces, by key number.
    derived: BTreeMap<u32, (LessSafeKey, hmac::Key)>,
}

/// This scheduler's `cluster.key` lacks the key for the value at this path, such as
/// `secret/shop/password`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this scheduler's cluster.key lacks the key for {0}; replace the file with the newest one of \
     this cluster, and restart the scheduler"
)]
pub struct VaultError(String);

impl From<VaultError> for Status {
    fn from(error: VaultError) -> Status {
        Reason::ClusterKey.status(error.to_string())
    }
}

impl Vault {
    /// Reads the cluster key from `file`, and derives the keys for secrets from it.
    ///
    /// # Errors
    /// Fails if the file is missing, unreadable or not a cluster key.
    pub fn load(file: &Path) -> anyhow::Result<Vault> {
        let key = ClusterKey::load(file)
            .context("key_file: a scheduler needs the cluster key (docs/schedulers.md)")?;
        Ok(Vault { file: file.into(), keys: Arc::new(Mutex::new(Keys::new(key)?)) })
    }

    pub fn key(&self) -> Arc<ClusterKey> {
        self.keys().cluster.clone()
    }

    /// Encrypts the values of a secret with the key in use. A value that `state` already has isn't
    /// encrypted again, even if it is from an earlier key. A new key would give it another
    /// fingerprint (the keyed hash by which a change is detected), and applying an unchanged secret
    /// would restart its tasks.
    ///
    /// # Errors
    /// Fails if this scheduler's `cluster.key` lacks the key that `state` says is in use.
    pub fn seal(
        &self,
        state: &State,
        id: &SecretId,
        entries: &SecretEntries,
    ) -> Result<SealedValues, VaultError> {
        let keys = self.keys();
        let secret = state.secret(id);
        let mut values = SealedValues::new();
        for (entry_name, value) in entries {
            let path = format!("{id}/{entry_name}");
            let stored = secret.and_then(|secret| secret.values.get(entry_name));
            let unchanged =
                stored.filter(|stored| keys.open(&path, stored).is_ok_and(|plain| plain == *value));
            let sealed = match unchanged {
                // The state machine sets `changed_ms` when it applies the write.
                Some(stored) => SealedValue { changed_ms: 0, ..stored.clone() },
                None => keys.seal(state.trust().key_number(), &path, value)?,
            };
            values.insert(entry_name.clone(), sealed);
        }

        Ok(values)
    }

    /// Decrypts the values of a secret, each with the key that has encrypted it.
    ///
    /// # Errors
    /// Fails for the first value whose key this scheduler lacks, or whose ciphertext is corrupt or
    /// belongs to another path.
    pub fn open(&self, id: &SecretId, values: &SealedValues) -> Result<SecretEntries, VaultError> {
        let keys = self.keys();
        values
            .iter()
            .map(|(key, value)| Ok((key.clone(), keys.open(&format!("{id}/{key}"), value)?)))
            .collect()
    }

    /// Returns the change that encrypts with key `key_number` one version of a secret that earlier
    /// keys have encrypted.
    ///
    /// # Errors
    /// Fails like [`Vault::open`], or if this scheduler lacks key `key_number`.
    pub fn plan_reencrypt(
        &self,
        secret: &Secret,
        key_number: u32,
    ) -> Result<Option<TrustChange>, VaultError> {
        let is_old = |value: &SealedValue| value.key_number < key_number;
        let mut versions = secret.previous.iter().chain([&secret.values]);
        let Some(values) = versions.find(|values| values.values().any(is_old)) else {
            return Ok(None);
        };

        let keys = self.keys();
        let mut ciphertexts = BTreeMap::new();
        for (key, old) in values {
            let path = format!("{}/{key}", secret.id);
            let new = keys.seal(key_number, &path, &keys.open(&path, old)?)?;
            ciphertexts.insert(old.ciphertext.clone(), new.ciphertext);
        }
        Ok(Some(TrustChange::Reencrypt { secret: secret.id.clone(), key_number, ciphertexts }))
    }

    /// Returns the next cluster key, encrypted with the newest one.
    ///
    /// # Errors
    /// Fails if the new CA can't be generated, which needs the system's random number generator.
    pub fn seal_next_key(&self) -> anyhow::Result<SealedValue> {
        let keys = self.keys();
        Ok(keys.seal(keys.cluster.number(), KEY_PATH, keys.cluster.rotated()?.text().as_bytes())?)
    }

    /// Switches to a key from [`Vault::seal_next_key`] once it is on disk, unless this vault has
    /// it. Blocks.
    ///
    /// # Errors
    /// Fails if `next` doesn't decrypt to a cluster key, or if the file can't be written. The vault
    /// then keeps its current key.
    pub fn install(&self, next: &SealedValue) -> anyhow::Result<()> {
        let keys = self.keys();
        if next.key_number >= keys.cluster.number() {
            let key = ClusterKey::parse(str::from_utf8(&keys.open(KEY_PATH, next)?)?)?;
            key.save(&self.file)?;
            *self.keys.lock() = Keys::new(key)?;
        }
        Ok(())
    }

    fn keys(&self) -> Arc<Keys> {
        self.keys.lock().clone()
    }
}

impl Keys {
    fn new(key: ClusterKey) -> anyhow::Result<Arc<Keys>> {
        let mut derived = BTreeMap::new();
        for ((number, cipher), nonces) in
            (1..).zip(key.derive("secret cipher")).zip(key.derive("secret nonces"))
        {
            let cipher = UnboundKey::new(&AES_256_GCM, cipher.as_ref());
            let cipher = cipher.map_err(|_| anyhow!("failed to initialize AES-256-GCM"))?;
            derived.insert(
                number,
                (LessSafeKey::new(cipher), hmac::Key::new(HMAC_SHA256, nonces.as_ref())),
            );
        }

        Ok(Arc::new(Keys { cluster: key.into(), derived }))
    }

    /// Encrypts one value with the key `key_number`. The ciphertext starts with the nonce. The
    /// nonce and the fingerprint are both prefixes of the HMAC of path and value.
    fn seal(&self, key_number: u32, path: &str, value: &[u8]) -> Result<SealedValue, VaultError> {
        let (cipher, nonce_key) =
            self.derived.get(&key_number).ok_or_else(|| VaultError(path.into()))?;
        let hash = hmac::sign(nonce_key, &[path.as_bytes(), b"\0", value].concat());
        let nonce = prefix(&hash);
        let mut bytes = value.to_vec();

        cipher
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(path),
                &mut bytes,
            )
            .map_err(|_| VaultError(path.into()))?;

        Ok(SealedValue {
            ciphertext: BASE64.encode([&nonce[..], &bytes].concat()),
            key_number,
            fingerprint: u64::from_le_bytes(prefix(&hash)),
            needs_file: !fits_env_variable(value),
            // The state machine sets this when it applies the write.
            changed_ms: 0,
        })
    }

    fn open(&self, path: &str, sealed: &SealedValue) -> Result<Vec<u8>, VaultError> {
        self.decrypt(path, sealed).ok_or_else(|| VaultError(path.into()))
    }

    fn decrypt(&self, path: &str, sealed: &SealedValue) -> Option<Vec<u8>> {
        let (cipher, _) = self.derived.get(&sealed.key_number)?;
        let mut bytes = BASE64.decode(&sealed.ciphertext).ok()?;
        let (nonce, ciphertext) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;

        let nonce = Nonce::assume_unique_for_key(*nonce);
        let plain = cipher.open_in_place(nonce, Aad::from(path), ciphertext).ok()?;
        Some(plain.to_vec())
    }
}

fn prefix<const N: usize>(hash: &hmac::Tag) -> [u8; N] {
    std::array::from_fn(|i| hash.as_ref()[i])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decryption_requires_same_key_and_path() {
        let [keys, other] = [(); 2].map(|()| Keys::new(ClusterKey::generate().unwrap()).unwrap());
        let seal = |path, value: &str| keys.seal(1, path, value.as_bytes()).unwrap();
        let sealed = seal("shop", "hunter2");
        assert_eq!(keys.open("shop", &sealed).unwrap(), b"hunter2");
        assert!(keys.open("blog", &sealed).is_err());
        assert!(other.open("shop", &sealed).is_err());
        assert_eq!(seal("shop", "hunter2"), sealed);

        for another in [seal("shop", "hunter3"), seal("blog", "hunter2")] {
            assert_ne!(another.fingerprint, sealed.fingerprint);
        }

        let rotated = Keys::new(keys.cluster.rotated().unwrap()).unwrap();
        assert_eq!(rotated.open("shop", &sealed).unwrap(), b"hunter2");
        let newer = rotated.seal(2, "shop", b"hunter2").unwrap();
        assert!(keys.open("shop", &SealedValue { key_number: 1, ..newer }).is_err());
    }
}
