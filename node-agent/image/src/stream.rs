//! Reader adapters for hashing and size limits.

use std::io::{self, Read};

use crate::digest::{Digest, Hasher};

/// A reader that hashes and counts the bytes read through it.
pub(crate) struct HashingReader<R> {
    inner: R,
    hasher: Hasher,
    bytes: u64,
}

impl<R: Read> HashingReader<R> {
    pub(crate) fn new(inner: R) -> Self {
        Self { inner, hasher: Hasher::default(), bytes: 0 }
    }

    /// Returns the digest and length of the data read.
    pub(crate) fn finish(self) -> (Digest, u64) {
        (self.hasher.finish(), self.bytes)
    }
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.hasher.update(&buffer[..count]);
        self.bytes += count as u64;
        Ok(count)
    }
}

/// A reader that fails once its limit is exceeded, unlike `Take`, which reports end of file.
pub(crate) struct LimitedReader<R> {
    inner: R,
    limit: u64,
    left: u64,
}

impl<R: Read> LimitedReader<R> {
    pub(crate) fn new(inner: R, limit: u64) -> Self {
        Self { inner, limit, left: limit }
    }
}

impl<R: Read> Read for LimitedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.left = self.left.checked_sub(count as u64).ok_or_else(|| too_large(self.limit))?;
        Ok(count)
    }
}

fn too_large(limit: u64) -> io::Error {
    io::Error::new(io::ErrorKind::FileTooLarge, format!("size exceeds the limit of {limit} bytes"))
}

/// Reads a small document into memory. Fails if it is larger than `limit` bytes.
pub(crate) fn read_document(reader: impl Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut document = Vec::new();
    LimitedReader::new(reader, limit).read_to_end(&mut document)?;
    Ok(document)
}

#[cfg(test)]
mod tests {
    use dray_archive::each_entry;

    use super::*;

    #[test]
    fn limited_reader_fails_beyond_limit() {
        assert_eq!(read_document(&b"12345"[..], 5).expect("fits"), b"12345");
        assert_eq!(
            read_document(&b"123456"[..], 5).expect_err("too large").kind(),
            io::ErrorKind::FileTooLarge
        );
    }

    #[test]
    fn hash_covers_trailing_bytes() {
        let archive = [&[0_u8; 1024][..], b"trailing"].concat();
        let mut hashing = HashingReader::new(&archive[..]);
        assert!(each_entry(&mut hashing, 0, drop, |_, _| Ok(())).is_ok());
        assert_eq!(hashing.finish(), (Digest::of(&archive), 1032));
    }
}
