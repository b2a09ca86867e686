//! Encrypts secret values before they are written to the Raft log, and decrypts them for authorized callers.
//!
//! The cipher is AES-256-GCM. A value's path (`secret/shop/password`) is the associated data, so a ciphertext
//! can't be moved to another path. The nonce is an HMAC of path and value, like the synthetic IV of RFC 5297.
//! Encryption is therefore deterministic, which lets the state machine detect a changed value without the
//! key.

use anyhow::{Context as _, anyhow, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use dray_model::secret::{SealedValue, SealedValues, SecretEntries, SecretId, fits_variable};
use dray_proto::backup::BackupKey;
use dray_proto::status::Reason;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac::{self, HMAC_SHA256};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use tonic::Status;

/// Minimum length of the key in `secrets.key`.
const KEY_BYTES_MIN: usize = 32;

/// Encrypts and decrypts secret values with this scheduler's key, if it has one. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Vault(Option<Arc<Keys>>);

/// The subkeys derived from `secrets.key`. Safe to debug-print: ring's keys show only their algorithm.
#[derive(Debug)]
struct Keys {
    cipher: LessSafeKey,
    nonces: hmac::Key,
    backups: BackupKey,
    id: u64,
}

/// An error encrypting or decrypting secret values.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum VaultError {
    /// The `secrets.key` file is missing or empty.
    #[error(
        "this scheduler has no encryption key for secrets; put the cluster's secrets.key next to its key.pem and restart it (see docs/secrets.md)"
    )]
    NoKey,
    /// The secret value at this path (such as `secret/shop/password`) can't be decrypted with this
    /// scheduler's key.
    #[error(
        "failed to decrypt {0} with this scheduler's secrets.key; restore the key that encrypted it, or set the value again"
    )]
    WrongKey(String),
}

impl From<VaultError> for Status {
    fn from(error: VaultError) -> Status {
        Reason::SecretsKey.status(error.to_string())
    }
}

impl Vault {
    /// Loads the encryption key for secrets from `file`. If the file is missing or empty, all encryption and
    /// decryption fails.
    ///
    /// # Errors
    /// Fails if the file is unreadable or the key is too short.
    pub fn load(file: &Path) -> anyhow::Result<Vault> {
        let key = match std::fs::read(file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            read => read.with_context(|| format!("failed to read {}", file.display()))?,
        };
        match key.trim_ascii() {
            [] => Ok(Vault::default()),
            key => Vault::new(key).with_context(|| format!("invalid key in {}", file.display())),
        }
    }

    fn new(key: &[u8]) -> anyhow::Result<Vault> {
        ensure!(key.len() >= KEY_BYTES_MIN, "the key must be at least {KEY_BYTES_MIN} bytes long");
        let derive = |purpose: &str| hmac::sign(&hmac::Key::new(HMAC_SHA256, key), purpose.as_bytes());
        let cipher = UnboundKey::new(&AES_256_GCM, derive("cipher").as_ref())
            .map_err(|_| anyhow!("failed to initialize AES-256-GCM"))?;
        let nonces = hmac::Key::new(HMAC_SHA256, derive("nonces").as_ref());
        let id = u64::from_le_bytes(prefix(&derive("id")));
        Ok(Vault(Some(Arc::new(Keys {
            cipher: LessSafeKey::new(cipher),
            nonces,
            backups: BackupKey::new(key),
            id,
        }))))
    }

    /// Returns a non-secret identifier of the encryption key for secrets, or zero if there is no key.
    pub fn key_id(&self) -> u64 {
        self.0.as_ref().map_or(0, |keys| keys.id)
    }

    /// Returns the key for backups of the cluster's state.
    ///
    /// # Errors
    /// Fails if the vault has no key.
    pub fn backup_key(&self) -> Result<&BackupKey, VaultError> {
        self.0.as_ref().map(|keys| &keys.backups).ok_or(VaultError::NoKey)
    }

    /// Encrypts the values of a secret.
    ///
    /// # Errors
    /// Fails if the vault has no key.
    pub fn seal(&self, id: &SecretId, entries: &SecretEntries) -> Result<SealedValues, VaultError> {
        self.map_values(id, entries, |keys, path, value| keys.seal(path, value))
    }

    /// Decrypts the values of a secret.
    ///
    /// # Errors
    /// Fails if the vault has no key, or if a value was encrypted with a different key.
    pub fn open(&self, id: &SecretId, values: &SealedValues) -> Result<SecretEntries, VaultError> {
        self.map_values(id, values, Keys::open)
    }

    fn map_values<A, B>(
        &self,
        id: &SecretId,
        values: &BTreeMap<String, A>,
        convert: impl Fn(&Keys, &str, &A) -> Option<B>,
    ) -> Result<BTreeMap<String, B>, VaultError> {
        let keys = self.0.as_ref().ok_or(VaultError::NoKey)?;
        let one = |(key, value): (&String, &A)| {
            let path = format!("{id}/{key}");
            Ok((key.clone(), convert(keys, &path, value).ok_or(VaultError::WrongKey(path))?))
        };
        values.iter().map(one).collect()
    }
}

impl Keys {
    fn seal(&self, path: &str, value: &[u8]) -> Option<SealedValue> {
        let hash = hmac::sign(&self.nonces, &[path.as_bytes(), b"\0", value].concat());
        let (nonce, mut bytes) = (prefix(&hash), value.to_vec());
        self.cipher
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(path), &mut bytes)
            .ok()?;
        Some(SealedValue {
            ciphertext: BASE64.encode([&nonce[..], &bytes].concat()),
            fingerprint: u64::from_le_bytes(prefix(&hash)),
            needs_file: !fits_variable(value),
            changed_ms: 0,
        })
    }

    fn open(&self, path: &str, sealed: &SealedValue) -> Option<Vec<u8>> {
        let mut bytes = BASE64.decode(&sealed.ciphertext).ok()?;
        let (nonce, rest) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        Some(self.cipher.open_in_place(nonce, Aad::from(path), rest).ok()?.to_vec())
    }
}

fn prefix<const N: usize>(hash: &hmac::Tag) -> [u8; N] {
    std::array::from_fn(|i| hash.as_ref()[i])
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_model::secret::SecretKind;

    #[test]
    fn decryption_requires_same_key_and_path() {
        let id = |name: &str| SecretId { kind: SecretKind::Secret, name: name.into() };
        let entries = |value: &str| SecretEntries::from([("password".into(), value.into())]);
        let (vault, other) = (Vault::new(&[1; 32]).unwrap(), Vault::new(&[2; 32]).unwrap());
        let seal = |name, value| vault.seal(&id(name), &entries(value)).unwrap();
        let sealed = seal("shop", "hunter2");
        assert_eq!(vault.open(&id("shop"), &sealed), Ok(entries("hunter2")));
        assert!(vault.open(&id("blog"), &sealed).is_err());
        assert!(other.open(&id("shop"), &sealed).is_err());
        assert_eq!(Vault::default().open(&id("shop"), &sealed), Err(VaultError::NoKey));
        assert_eq!(seal("shop", "hunter2"), sealed);
        for another in [seal("shop", "hunter3"), seal("blog", "hunter2")] {
            assert_ne!(another["password"].fingerprint, sealed["password"].fingerprint);
        }
    }
}
