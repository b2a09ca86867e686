//! The file format of a backup of the cluster's state.
//!
//! ```text
//! dray-backup 1\n  header as JSON\n  nonce (12 bytes)  contents, encrypted with AES-256-GCM  tag (16 bytes)
//! ```
//!
//! The first two lines are readable without the key, and are authenticated with the contents.

use dray_model::ClusterId;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac::{self, HMAC_SHA256};
use ring::rand::{SystemRandom, generate};
use serde::{Deserialize, Serialize};

const MAGIC: &[u8] = b"dray-backup 1\n";

/// What a backup contains.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Summary {
    pub cluster: ClusterId,
    /// The index of the last log entry that the state includes.
    pub index: u64,
    /// When the backup was taken, in Unix milliseconds.
    pub created_ms: u64,
    /// The release of the scheduler that took the backup.
    pub release: String,
    pub nodes: usize,
    pub workloads: usize,
    pub tasks: usize,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Header {
    /// Tells a wrong key from a damaged file.
    key_id: u64,
    summary: Summary,
}

/// Why a backup can't be written or read.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    #[error("the file is not a backup of a cluster's state, or its beginning is damaged")]
    NotABackup,
    #[error("the backup of cluster {0} was encrypted with another key; use the secrets.key of that cluster")]
    WrongKey(ClusterId),
    #[error("the backup is damaged or incomplete; use another one")]
    Damaged,
    #[error("failed to encrypt the backup")]
    Encrypt,
}

/// The key for backups, derived from the cluster's `secrets.key`. Safe to debug-print.
#[derive(Debug, Clone)]
pub struct BackupKey(hmac::Key);

impl BackupKey {
    /// Derives the key from the contents of `secrets.key`.
    pub fn new(secrets_key: &[u8]) -> BackupKey {
        BackupKey(hmac::Key::new(HMAC_SHA256, secrets_key.trim_ascii()))
    }

    /// Returns a backup file with these contents.
    ///
    /// # Errors
    /// Fails if the system has no random numbers.
    pub fn seal(&self, summary: Summary, mut contents: Vec<u8>) -> Result<Vec<u8>, BackupError> {
        let header =
            serde_json::to_vec(&Header { key_id: self.id(), summary }).map_err(|_| BackupError::Encrypt)?;
        let head = [MAGIC, &header, b"\n"].concat();
        let nonce: [u8; NONCE_LEN] =
            generate(&SystemRandom::new()).map_err(|_| BackupError::Encrypt)?.expose();
        self.cipher()?
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(&head), &mut contents)
            .map_err(|_| BackupError::Encrypt)?;
        Ok([&head[..], &nonce, &contents].concat())
    }

    /// Checks and decrypts a backup file in place. Returns its summary and its contents.
    ///
    /// # Errors
    /// Fails if the file has another key, or if any byte of it has changed.
    pub fn open<'a>(&self, file: &'a mut [u8]) -> Result<(Summary, &'a [u8]), BackupError> {
        let line =
            file.strip_prefix(MAGIC).and_then(|rest| rest.split_inclusive(|byte| *byte == b'\n').next());
        let line = line.ok_or(BackupError::NotABackup)?;
        let header: Header = serde_json::from_slice(line).map_err(|_| BackupError::NotABackup)?;
        if header.key_id != self.id() {
            return Err(BackupError::WrongKey(header.summary.cluster));
        }
        let (head, rest) = file.split_at_mut(MAGIC.len() + line.len());
        let (nonce, sealed) = rest.split_first_chunk_mut().ok_or(BackupError::Damaged)?;
        let opened =
            self.cipher()?.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(head), sealed);
        Ok((header.summary, opened.map_err(|_| BackupError::Damaged)?))
    }

    fn cipher(&self) -> Result<LessSafeKey, BackupError> {
        let key = UnboundKey::new(&AES_256_GCM, hmac::sign(&self.0, b"backup cipher").as_ref());
        key.map(LessSafeKey::new).map_err(|_| BackupError::Encrypt)
    }

    fn id(&self) -> u64 {
        hmac::sign(&self.0, b"backup id").as_ref().first_chunk().copied().map_or(0, u64::from_le_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_intact_file_opens_and_only_with_its_key() {
        let (key, cluster) = (BackupKey::new(b"one\n"), ClusterId(7));
        let summary = Summary {
            cluster,
            index: 1,
            created_ms: 2,
            release: "3".into(),
            nodes: 4,
            workloads: 5,
            tasks: 6,
        };
        let file = key.seal(summary.clone(), b"password".to_vec()).unwrap();
        assert!(!file.windows(8).any(|part| part == b"password"));
        assert_eq!(BackupKey::new(b"one").open(&mut file.clone()), Ok((summary, &b"password"[..])));
        assert_eq!(BackupKey::new(b"two").open(&mut file.clone()), Err(BackupError::WrongKey(cluster)));
        for at in 0..file.len() {
            let mut flipped = file.clone();
            flipped[at] ^= 1;
            assert!(
                key.open(&mut flipped).is_err() && key.open(&mut file[..at].to_vec()).is_err(),
                "byte {at}"
            );
        }
    }
}
