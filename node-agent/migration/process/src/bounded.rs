//! Size-limited reads of what a container or another node controls. A few thousand mappings of a
//! long path make `/proc/PID/maps` gigabytes long, and JSON can take twenty times its size once it
//! is parsed.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::Path;

/// Maximum size of a `/proc` file that is read. Large enough for the `smaps` of 65,530 mappings
/// with typical paths.
pub const TEXT_BYTES_MAX: u64 = 64 << 20;

/// Maximum estimated memory of a parsed JSON document. Allows for the checksums of over a million
/// files.
const PARSED_BYTES_MAX: u64 = 1 << 30;
/// Estimated memory of a parsed object or array: the smallest node of a `BTreeMap<u64, u64>`.
const CONTAINER_BYTES: u64 = 200;
/// Estimated memory of each further element: its place in a half-full node of such a map.
const ELEMENT_BYTES: u64 = 40;
/// Maximum length of a JSON string. Far longer than an escaped path. Parsers copy a string into
/// their errors, at up to six times its size.
const STRING_BYTES_MAX: u64 = 1 << 20;

/// Reads a whole file into a string.
///
/// # Errors
/// Fails if the file can't be read, isn't UTF-8, or has [`TEXT_BYTES_MAX`] bytes or more.
pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    let mut file = File::open(&path)?.take(TEXT_BYTES_MAX);
    let mut text = String::with_capacity(8 << 10);
    file.read_to_string(&mut text)?;

    if file.limit() == 0 {
        return Err(io::Error::other(format!(
            "{} exceeds {TEXT_BYTES_MAX} bytes",
            path.as_ref().display()
        )));
    }

    Ok(text)
}

/// Wraps a reader of JSON, and fails before the parsed document would take too much memory.
pub fn json<R: Read>(reader: R) -> BufReader<impl Read> {
    BufReader::new(JsonReader { reader, parsed_bytes: 0, string_bytes: None, is_escaped: false })
}

struct JsonReader<R> {
    reader: R,
    /// The estimated memory of what has been read.
    parsed_bytes: u64,
    /// The length so far of the string that is being read. `None` outside of strings.
    string_bytes: Option<u64>,
    /// Whether the next byte follows a backslash.
    is_escaped: bool,
}

impl<R: Read> Read for JsonReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.reader.read(buffer)?;
        for &byte in &buffer[..length] {
            self.count(byte);
        }

        if self.string_bytes.is_some_and(|bytes| bytes > STRING_BYTES_MAX) {
            return Err(io::Error::other(format!("a string exceeds {STRING_BYTES_MAX} bytes")));
        }
        if self.parsed_bytes > PARSED_BYTES_MAX {
            return Err(io::Error::other(format!(
                "parsing would take more than {PARSED_BYTES_MAX} bytes of memory"
            )));
        }
        Ok(length)
    }
}

impl<R> JsonReader<R> {
    fn count(&mut self, byte: u8) {
        let Some(string_bytes) = self.string_bytes else {
            match byte {
                b'"' => self.string_bytes = Some(0),
                b'{' | b'[' => self.parsed_bytes += CONTAINER_BYTES,
                b',' => self.parsed_bytes += ELEMENT_BYTES,
                _ => {}
            }
            return;
        };

        let is_end = byte == b'"' && !self.is_escaped;
        self.string_bytes = if is_end { None } else { Some(string_bytes + 1) };
        self.is_escaped = byte == b'\\' && !self.is_escaped;
        self.parsed_bytes += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_json(text: &str) -> Result<u64, String> {
        io::copy(&mut json(text.as_bytes()), &mut io::sink()).map_err(|error| error.to_string())
    }

    #[test]
    fn rejects_json_that_takes_too_much_memory() {
        let brackets = "[".repeat(6 << 20);
        let after_escapes = format!(r#"["\"", "\\", {brackets}"#);
        assert!(read_json(&after_escapes).unwrap_err().contains("memory"));
        assert!(read_json(&format!(r#""{brackets}""#)).unwrap_err().contains("string"));

        let strings = format!(r#""\"{}","#, &brackets[..1 << 19]).repeat(12);
        assert_eq!(read_json(&strings), Ok(strings.len() as u64));
    }

    #[test]
    fn rejects_endless_file() {
        assert!(read_to_string("/dev/zero").unwrap_err().to_string().contains("exceeds"));
    }
}
