//! Parses the pax extended header records of a tar entry (pax(1), "pax Extended Header").
//!
//! The `tar` crate ends a record at the first line feed, but file capabilities and ACLs are binary
//! and may contain that byte. This parser uses each record's length prefix instead.

use std::io;

use tar::{EntryType, Header};

/// Size of a tar block.
pub(crate) const BLOCK_BYTES: usize = 512;

/// The pax key-value records of one tar entry, in archive order.
#[derive(Debug, Default)]
pub(crate) struct PaxRecords<'a>(Vec<(&'a [u8], &'a [u8])>);

impl<'a> PaxRecords<'a> {
    /// Extracts the pax records from the raw bytes between the content of one tar entry and the
    /// content of the next.
    pub(crate) fn from_headers(bytes: &'a [u8]) -> io::Result<Self> {
        let malformed =
            || io::Error::new(io::ErrorKind::InvalidData, "malformed pax extended header");

        // Skip the previous entry's padding. What follows is whole blocks.
        let mut rest = &bytes[bytes.len() % BLOCK_BYTES..];
        while let Some((header, after)) = rest.split_at_checked(BLOCK_BYTES) {
            let header = Header::from_byte_slice(header);
            match header.entry_type() {
                EntryType::XHeader => {
                    let records = content_of(header, after).ok_or_else(malformed)?;
                    return Self::parse(records).ok_or_else(malformed);
                }
                // A GNU long name is a pseudo-entry that may precede the pax header. Skip it.
                EntryType::GNULongName | EntryType::GNULongLink => {
                    let name = content_of(header, after).ok_or_else(malformed)?;
                    rest = &after[name.len().next_multiple_of(BLOCK_BYTES)..];
                }
                // This is the entry's own header, so the entry has no pax records.
                _ => break,
            }
        }

        Ok(Self::default())
    }

    /// Parses records of the form `LENGTH KEY=VALUE\n`, where `LENGTH` covers the whole record.
    fn parse(mut bytes: &'a [u8]) -> Option<Self> {
        let mut records = Vec::new();
        while !bytes.is_empty() {
            let space = bytes.iter().position(|byte| *byte == b' ')?;
            let (record, rest) =
                bytes.split_at_checked(usize::try_from(number(&bytes[..space])?).ok()?)?;
            let record = record.get(space + 1..)?.strip_suffix(b"\n")?;
            let equals = record.iter().position(|byte| *byte == b'=')?;
            records.push((&record[..equals], &record[equals + 1..]));
            bytes = rest;
        }
        Some(Self(records))
    }

    /// Returns the value of the last pax record for `key`.
    pub(crate) fn get(&self, key: &str) -> Option<&'a [u8]> {
        self.0.iter().rfind(|(name, _)| *name == key.as_bytes()).map(|(_, value)| *value)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        self.0.iter().copied()
    }
}

/// Returns the content that `header` announces, from the bytes that follow the header.
fn content_of<'a>(header: &Header, following: &'a [u8]) -> Option<&'a [u8]> {
    let size = usize::try_from(header.entry_size().ok()?).ok()?;
    following.get(..size)
}

/// Parses a decimal number.
pub(crate) fn number(digits: &[u8]) -> Option<u64> {
    str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_delimited_by_length() {
        let records = PaxRecords::parse(b"9 a=x\n\ny\n6 b==\n").expect("records");
        assert_eq!((records.get("a"), records.get("b")), (Some(&b"x\n\ny"[..]), Some(&b"="[..])));
        for malformed in ["0 a=b\n", "7 a=b\n", "5 a=b\n", "6 a-b\n", "a=b\n"] {
            assert!(PaxRecords::parse(malformed.as_bytes()).is_none(), "{malformed:?}");
        }
    }
}
