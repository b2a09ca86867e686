//! The file format of a backup of the cluster's state.
//!
//! ```text
//! dray-backup 1\n
//! header as JSON\n
//! nonce (12 bytes)  contents, encrypted with AES-256-GCM  tag (16 bytes)
//! ```
//!
//! The first two lines are readable without the key, and are authenticated with the contents.

use dray_model::ClusterId;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac::Tag;
use ring::rand::{SystemRandom, generate};
use serde::{Deserialize, Serialize};

use crate::authority::ClusterKey;

const MAGIC: &[u8] = b"dray-backup 1\n";
/// What [`MAGIC`] starts with in every version of the format.
const MAGIC_PREFIX: &[u8] = b"dray-backup ";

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
    #[error("the backup has an unsupported format; restore it with the release that wrote it")]
    UnsupportedFormat,
    #[error(
        "the backup of cluster {0} was encrypted with another key; use the newest cluster.key of \
         that cluster"
    )]
    WrongKey(ClusterId),
    #[error("the backup is damaged or incomplete; use another one")]
    Damaged,
    #[error("failed to encrypt the backup")]
    Encrypt,
}

impl ClusterKey {
    /// Returns a backup file with these contents, encrypted with the newest key.
    ///
    /// # Errors
    /// Fails if the system has no random numbers.
    pub fn seal_backup(
        &self,
        summary: Summary,
        mut contents: Vec<u8>,
    ) -> Result<Vec<u8>, BackupError> {
        let (key_id, cipher) = self.backup_keys().last().ok_or(BackupError::Encrypt)?;
        let header =
            serde_json::to_vec(&Header { key_id, summary }).map_err(|_| BackupError::Encrypt)?;
        let plaintext_lines = [MAGIC, &header, b"\n"].concat();
        let nonce: [u8; NONCE_LEN] =
            generate(&SystemRandom::new()).map_err(|_| BackupError::Encrypt)?.expose();

        cipher
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(&plaintext_lines),
                &mut contents,
            )
            .map_err(|_| BackupError::Encrypt)?;

        Ok([&plaintext_lines[..], &nonce, &contents].concat())
    }

    /// Checks and decrypts a backup file in place. Returns its summary and its contents.
    ///
    /// # Errors
    /// Fails if the file has another key, or if any byte of it has changed.
    pub fn open_backup<'a>(&self, file: &'a mut [u8]) -> Result<(Summary, &'a [u8]), BackupError> {
        if file.starts_with(MAGIC_PREFIX) && !file.starts_with(MAGIC) {
            return Err(BackupError::UnsupportedFormat);
        }

        let line = file
            .strip_prefix(MAGIC)
            .and_then(|rest| rest.split_inclusive(|byte| *byte == b'\n').next());
        let line = line.ok_or(BackupError::NotABackup)?;
        let header: Header = serde_json::from_slice(line).map_err(|_| BackupError::NotABackup)?;
        let found = self.backup_keys().find(|(id, _)| *id == header.key_id);
        let (_, cipher) = found.ok_or(BackupError::WrongKey(header.summary.cluster))?;

        let (head, rest) = file.split_at_mut(MAGIC.len() + line.len());
        let (nonce, sealed) = rest.split_first_chunk_mut().ok_or(BackupError::Damaged)?;
        let opened =
            cipher.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(head), sealed);
        Ok((header.summary, opened.map_err(|_| BackupError::Damaged)?))
    }

    /// Returns each key for backups with its ID, oldest first.
    fn backup_keys(&self) -> impl Iterator<Item = (u64, LessSafeKey)> {
        let derive = |(id, key): (Tag, Tag)| {
            let cipher = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, key.as_ref()).ok()?);
            Some((u64::from_le_bytes(*id.as_ref().first_chunk()?), cipher))
        };
        self.derive("backup id").into_iter().zip(self.derive("backup cipher")).filter_map(derive)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_intact_file_opens_and_only_with_its_key() {
        let key = ClusterKey::generate().unwrap();
        let cluster = ClusterId(7);
        let summary = Summary {
            cluster,
            index: 1,
            created_ms: 2,
            release: "3".into(),
            nodes: 4,
            workloads: 5,
            tasks: 6,
        };
        let file = key.seal_backup(summary.clone(), b"password".to_vec()).unwrap();
        assert!(!file.windows(8).any(|part| part == b"password"));

        let rotated = key.rotated().unwrap();
        let other = ClusterKey::generate().unwrap();
        let newer = rotated.seal_backup(summary.clone(), Vec::new()).unwrap();
        assert_eq!(key.open_backup(&mut newer.clone()), Err(BackupError::WrongKey(cluster)));
        assert_eq!(rotated.open_backup(&mut file.clone()), Ok((summary, &b"password"[..])));
        assert_eq!(other.open_backup(&mut file.clone()), Err(BackupError::WrongKey(cluster)));

        let mut next_format = b"dray-backup 2\n{}\n".to_vec();
        assert_eq!(key.open_backup(&mut next_format), Err(BackupError::UnsupportedFormat));

        for at in 0..file.len() {
            let mut flipped = file.clone();
            flipped[at] ^= 1;
            assert!(
                key.open_backup(&mut flipped).is_err()
                    && key.open_backup(&mut file[..at].to_vec()).is_err(),
                "byte {at}"
            );
        }
    }

    /// The sample's key was made for it, and protects nothing else.
    #[test]
    fn recorded_backups_are_read() {
        let summary = Summary {
            cluster: ClusterId(7),
            index: 1,
            created_ms: 2,
            release: "3".into(),
            nodes: 4,
            workloads: 5,
            tasks: 6,
        };
        let record = |dir: &std::path::Path| {
            let key = ClusterKey::generate().unwrap();
            let file = key.seal_backup(summary.clone(), b"snapshot".to_vec()).unwrap();
            std::fs::write(dir.join("test-only.key"), key.text()).unwrap();
            std::fs::write(dir.join("backup"), file).unwrap();
        };

        for sample in dray_samples::recorded("backup", record) {
            let key = std::fs::read_to_string(sample.join("test-only.key")).unwrap();
            let key = ClusterKey::parse(&key).unwrap();
            let mut file = std::fs::read(sample.join("backup")).unwrap();
            assert_eq!(key.open_backup(&mut file), Ok((summary.clone(), &b"snapshot"[..])));
        }
    }
}
