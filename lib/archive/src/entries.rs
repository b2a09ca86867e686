//! Iterates over an untrusted tar archive in bounded memory.

use std::cell::RefCell;
use std::io::{self, Read};
use std::rc::Rc;

/// A tar archive consists of blocks of this size.
const BLOCK_BYTES: u64 = 512;

/// Maximum size of an entry's extended tar headers (long names, PAX records), which the tar reader
/// buffers in memory. Go's `archive/tar` has the same limit.
const MAX_HEADER_BYTES: u64 = 1 << 20;

/// The cause of the I/O error for a tar archive that ends after an entry's whole content, before
/// the end of that entry's last block.
#[derive(Debug, thiserror::Error)]
#[error("the archive ends in the padding of its last entry")]
pub struct MissingPadding;

/// A reader that records and limits the header bytes that the tar reader consumes between entries.
/// Entry content passes through unchanged. Fails with [`MissingPadding`] if the archive lacks it.
pub struct HeaderRecorder<R> {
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
            if is_first_end && self.position < content_end.next_multiple_of(BLOCK_BYTES) {
                return Err(io::Error::other(MissingPadding));
            }
        }

        Ok(count)
    }
}

/// A tar entry as passed to the visitor of [`each_entry`].
pub type Entry<'a, R> = tar::Entry<'a, HeaderRecorder<R>>;

/// Visits a tar's entries in order, each with the raw bytes of its headers. Then drains the reader,
/// so that a hash covers the entire archive.
///
/// # Errors
/// Returns the first error of `visit`. `unreadable` builds the error for an archive that is
/// corrupt, is truncated, or has an oversized header or too many entries.
pub fn each_entry<R: Read, E>(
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
    fn rejects_oversized_extended_header() {
        let mut header = tar::Header::new_ustar();
        header.set_entry_type(tar::EntryType::XHeader);
        header.set_size(1 << 40);
        header.set_cksum();
        let endless = header.as_bytes().chain(io::repeat(b'x'));
        assert_eq!(each_entry(endless, 10, |_| "unreadable", |_, _| Ok(())), Err("unreadable"));
    }
}
