//! Size-limited reads of `/proc` files whose size a container controls. A few thousand mappings of
//! a long path make `maps` gigabytes long.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Maximum size of a `/proc` file that is read. Large enough for the `smaps` of 65,530 mappings
/// with typical paths.
pub const TEXT_BYTES_MAX: u64 = 64 << 20;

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

#[cfg(test)]
mod tests {
    #[test]
    fn rejects_endless_file() {
        assert!(super::read_to_string("/dev/zero").unwrap_err().to_string().contains("exceeds"));
    }
}
