//! Encrypts the sections of a checkpoint file with AES-256-GCM.
//!
//! A file has a random salt, and its key is the HMAC-SHA-256 of that under the checkpoint's key. So
//! a checkpoint that is written twice repeats no nonce. A section's nonce is its offset in the
//! file, which also keeps sections from being moved, repeated or left out.

use anyhow::{Result, anyhow, ensure};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac::{self, HMAC_SHA256};
use ring::rand::{self, SystemRandom};

const KEY_BYTES: usize = 32;

pub(super) type Salt = [u8; 32];

/// The key of one checkpoint. It is never written to disk. Safe to debug-print.
#[derive(Debug, Clone)]
pub struct CheckpointKey(hmac::Key);

/// The cipher of one checkpoint file.
#[derive(Debug)]
pub(super) struct FileCipher(LessSafeKey);

impl CheckpointKey {
    pub(crate) fn new(bytes: &[u8]) -> Result<CheckpointKey> {
        ensure!(bytes.len() == KEY_BYTES, "a checkpoint's key must have {KEY_BYTES} bytes");
        Ok(CheckpointKey(hmac::Key::new(HMAC_SHA256, bytes)))
    }
}

impl FileCipher {
    pub(super) fn new(key: &CheckpointKey, salt: &Salt) -> Result<FileCipher> {
        let key = UnboundKey::new(&AES_256_GCM, hmac::sign(&key.0, salt).as_ref());
        Ok(FileCipher(LessSafeKey::new(key.map_err(|_| anyhow!("failed to initialize AES"))?)))
    }

    /// Encrypts the content of the section at `offset`, and appends the tag.
    pub(super) fn seal(&self, offset: u64, kind: u8, content: &mut Vec<u8>) -> Result<()> {
        let sealed = self.0.seal_in_place_append_tag(nonce(offset), Aad::from([kind]), content);
        sealed.map_err(|_| anyhow!("failed to encrypt a section of the checkpoint file"))
    }

    /// Undoes [`FileCipher::seal`].
    pub(super) fn open(&self, offset: u64, kind: u8, content: &mut Vec<u8>) -> Result<()> {
        let opened = self.0.open_in_place(nonce(offset), Aad::from([kind]), content);
        let plain_bytes = opened.map(|plain| plain.len()).map_err(|_| {
            anyhow!("the checkpoint file has been modified, or was encrypted with another key")
        })?;
        content.truncate(plain_bytes);
        Ok(())
    }
}

pub(super) fn random_salt() -> Result<Salt> {
    let salt = rand::generate(&SystemRandom::new());
    Ok(salt.map_err(|_| anyhow!("failed to get random numbers"))?.expose())
}

fn nonce(offset: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..size_of::<u64>()].copy_from_slice(&offset.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}
