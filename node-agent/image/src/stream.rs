//! Reader adapters for hashing and size limits, and iteration over untrusted tar archives.

use std::cell::RefCell;
use std::io::{self, Read};
use std::rc::Rc;

use crate::digest::{Digest, Hasher};
use crate::pax::BLOCK_BYTES;

/// Maximum size of an entry's extended tar headers (long names, PAX records), which the tar reader
/// buffers in memory. Go's `archive/tar` has the same limit.
const MAX_HEADER_BYTES: u64 = 1 << 20;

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

/// The cause of the I/O error for a tar archive that ends after an entry's whole content, before
/// the end of that entry's last block.
#[derive(Debug, thiserror::Error)]
#[error("the archive ends in the padding of its last entry")]
pub(crate) struct MissingPadding;

/// A reader that records and limits the header bytes that the tar reader consumes between entries.
/// Entry content passes through unchanged. Fails with [`MissingPadding`] if the archive lacks it.
pub(crate) struct HeaderRecorder<R> {
    inner: R,
    /// The tar header bytes read so far, or `None` while a tar entry's content is being read.
    headers: Rc<RefCell<Option<Vec<u8>>>>,
    /// Number of bytes read so far.
    position: u64,
    has_ended: bool,
}

impl<R: Read> Read for HeaderRecorder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.position += count as u64;
        // Only the first end of file counts. One within an entry's content is a truncation, even if
        // the tar reader goes on to read the padding.
        let is_first_end = count == 0 && !buffer.is_empty() && !self.has_ended;
        self.has_ended |= is_first_end;

        if let Some(headers) = self.headers.borrow_mut().as_mut() {
            headers.extend_from_slice(&buffer[..count]);
            if headers.len() as u64 > MAX_HEADER_BYTES {
                return Err(io::Error::other("tar entry header is too large"));
            }

            let content_end = self.position - headers.len() as u64;
            if is_first_end && self.position < content_end.next_multiple_of(BLOCK_BYTES as u64) {
                return Err(io::Error::other(MissingPadding));
            }
        }

        Ok(count)
    }
}

/// A tar entry as passed to the visitor of [`each_entry`].
pub(crate) type Entry<'a, R> = tar::Entry<'a, HeaderRecorder<R>>;

/// Visits a tar's entries in order, each with the raw bytes of its headers. Then drains the reader,
/// so that a hash covers the entire archive. `unreadable` builds the error for an archive that is
/// corrupt, is truncated or has too many entries.
pub(crate) fn each_entry<R: Read, E>(
    reader: R,
    max_entries: u64,
    unreadable: fn(io::Error) -> E,
    mut visit: impl FnMut(&mut Entry<'_, R>, &[u8]) -> Result<(), E>,
) -> Result<(), E> {
    let recording = Rc::new(RefCell::new(Some(Vec::new())));
    let mut archive = tar::Archive::new(HeaderRecorder {
        inner: reader,
        headers: Rc::clone(&recording),
        position: 0,
        has_ended: false,
    });
    for (entry, number) in archive.entries().map_err(unreadable)?.zip(1_u64..) {
        let mut entry = entry.map_err(unreadable)?;
        if number > max_entries {
            let problem = format!("archive exceeds the limit of {max_entries} entries");
            return Err(unreadable(io::Error::other(problem)));
        }

        // The reader records what it reads only while `recording` is `Some`. Pause that until the
        // content, including any that `visit` leaves unread, has passed.
        let headers = recording.take().unwrap_or_default();
        visit(&mut entry, &headers)?;
        io::copy(&mut entry, &mut io::sink()).map_err(unreadable)?;
        recording.replace(Some(Vec::new()));
    }

    io::copy(&mut archive.into_inner().inner, &mut io::sink()).map(drop).map_err(unreadable)
}

#[cfg(test)]
mod tests {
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
    fn rejects_oversized_extended_header() {
        let mut header = tar::Header::new_ustar();
        header.set_entry_type(tar::EntryType::XHeader);
        header.set_size(1 << 40);
        header.set_cksum();
        let endless = header.as_bytes().chain(io::repeat(b'x'));
        assert_eq!(each_entry(endless, 10, |_| "unreadable", |_, _| Ok(())), Err("unreadable"));
    }

    #[test]
    fn hash_covers_trailing_bytes() {
        let archive = [&[0_u8; 1024][..], b"trailing"].concat();
        let mut hashing = HashingReader::new(&archive[..]);
        assert!(each_entry(&mut hashing, 0, drop, |_, _| Ok(())).is_ok());
        assert_eq!(hashing.finish(), (Digest::of(&archive), 1032));
    }
}
