//! Turns files that people have written into text.

use std::path::Path;
use std::{fmt, fs, io};

/// The error for bytes that aren't text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidText {
    /// The 1-based line of the first invalid character.
    pub line: usize,
    /// The name of the expected encoding, such as `UTF-8`.
    pub encoding: &'static str,
}

/// Decodes UTF-8, or UTF-16 that starts with a byte order mark. The mark isn't part of the text.
///
/// # Errors
/// Fails if a character is invalid in that encoding.
pub fn decode(bytes: &[u8]) -> Result<String, InvalidText> {
    let (text, encoding, has_errors) = encoding_rs::UTF_8.decode(bytes);
    if has_errors {
        let valid = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
        return Err(InvalidText { line: valid.split('\n').count(), encoding: encoding.name() });
    }
    Ok(text.into_owned())
}

/// Reads a file, and [decodes](decode) it.
///
/// # Errors
/// Fails if the file can't be read, or isn't text.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    read_from(fs::File::open(path)?)
}

/// Reads a stream to its end, and [decodes](decode) it.
///
/// # Errors
/// Fails if the stream can't be read, or isn't text.
pub fn read_from(mut reader: impl io::Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    reader.read_to_end(&mut bytes)?;
    decode(&bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

impl fmt::Display for InvalidText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {} is not valid {}; save it as UTF-8", self.line, self.encoding)
    }
}

impl std::error::Error for InvalidText {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_mark_selects_the_encoding_and_is_dropped() {
        for bytes in [
            &b"A=\xc3\xbc"[..],
            b"\xef\xbb\xbfA=\xc3\xbc",
            b"\xff\xfeA\0=\0\xfc\0",
            b"\xfe\xff\0A\0=\0\xfc",
        ] {
            assert_eq!(decode(bytes).as_deref(), Ok("A=ü"), "{bytes:x?}");
        }
    }

    #[test]
    fn other_encodings_are_refused_with_their_line() {
        assert_eq!(decode(b"A=1\nB=\xfc\n"), Err(InvalidText { line: 2, encoding: "UTF-8" }));
    }
}
