//! Reader adapters for hashing and size limits, and iteration over untrusted tar archives.

use std::cell::RefCell;
use std::io::{self, Read};
use std::rc::Rc;

use crate::digest::{Digest, Hasher};

/// Maximum size of an entry's extended tar headers (long names, PAX records), which the tar reader buffers in
/// memory.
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

/// A reader that records and limits the header bytes that the tar reader consumes between entries. Entry
/// content passes through unchanged.
pub(crate) struct HeaderRecorder<R> {
    inner: R,
    /// The tar header bytes read so far, or `None` while a tar entry's content is being read.
    headers: Rc<RefCell<Option<Vec<u8>>>>,
}

impl<R: Read> Read for HeaderRecorder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        if let Some(headers) = self.headers.borrow_mut().as_mut() {
            headers.extend_from_slice(&buffer[..count]);
            if headers.len() as u64 > MAX_HEADER_BYTES {
                return Err(io::Error::other("tar entry header is too large"));
            }
        }
        Ok(count)
    }
}

/// An error from iterating over a tar archive with [`each_entry`].
pub(crate) enum WalkError<E> {
    /// The tar archive is unreadable, is truncated or has too many entries.
    Archive(io::Error),
    /// The callback that handles each tar entry returned an error.
    Visit(E),
}

impl<E> WalkError<E> {
    /// Converts to the error type of the per-entry callback, mapping tar archive errors with `archive`.
    pub(crate) fn unify(self, archive: impl FnOnce(io::Error) -> E) -> E {
        match self {
            Self::Archive(cause) => archive(cause),
            Self::Visit(error) => error,
        }
    }
}

/// A tar entry as passed to the visitor of [`each_entry`].
pub(crate) type Entry<'a, R> = tar::Entry<'a, HeaderRecorder<R>>;

/// Visits a tar's entries in order, then drains the reader so that a hash covers the entire archive.
pub(crate) fn each_entry<R: Read, E>(
    reader: R,
    max_entries: u64,
    mut visit: impl FnMut(&mut Entry<'_, R>) -> Result<(), E>,
) -> Result<(), WalkError<E>> {
    each_entry_with_headers(reader, max_entries, |entry, _| visit(entry))
}

/// Like [`each_entry`], but also passes the raw bytes of each tar entry's headers to the callback.
pub(crate) fn each_entry_with_headers<R: Read, E>(
    reader: R,
    max_entries: u64,
    mut visit: impl FnMut(&mut Entry<'_, R>, &[u8]) -> Result<(), E>,
) -> Result<(), WalkError<E>> {
    let headers = Rc::new(RefCell::new(Some(Vec::new())));
    let mut archive = tar::Archive::new(HeaderRecorder { inner: reader, headers: Rc::clone(&headers) });
    let mut seen = 0_u64;
    for entry in archive.entries().map_err(WalkError::Archive)? {
        let mut entry = entry.map_err(WalkError::Archive)?;
        seen += 1;
        if seen > max_entries {
            return Err(WalkError::Archive(io::Error::other(format!(
                "archive exceeds the limit of {max_entries} entries"
            ))));
        }
        visit(&mut entry, &headers.take().unwrap_or_default()).map_err(WalkError::Visit)?;
        io::copy(&mut entry, &mut io::sink()).map_err(WalkError::Archive)?;
        headers.replace(Some(Vec::new()));
    }
    io::copy(&mut archive.into_inner().inner, &mut io::sink()).map_err(WalkError::Archive)?;
    Ok(())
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
        let result = each_entry::<_, ()>(endless, 10, |_| Ok(()));
        assert!(matches!(result, Err(WalkError::Archive(_))));
    }

    #[test]
    fn hash_covers_trailing_bytes() {
        let archive = [&[0_u8; 1024][..], b"trailing"].concat();
        let mut hashing = HashingReader::new(&archive[..]);
        assert!(each_entry::<_, ()>(&mut hashing, 0, |_| Ok(())).is_ok());
        assert_eq!(hashing.finish(), (Digest::of(&archive), 1032));
    }
}
