//! Reads those files of `/proc` whose size a container chooses. A few thousand mappings of a long path make `maps` gigabytes long.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The size of the longest text. `smaps` of 65,530 mappings with ordinary paths fits.
pub const TEXT_BYTES_MAX: u64 = 64 << 20;

/// Reads a whole file, unless it is longer than [`TEXT_BYTES_MAX`].
pub fn text(path: impl AsRef<Path>) -> io::Result<String> {
    let (mut file, mut text) = (File::open(&path)?.take(TEXT_BYTES_MAX), String::with_capacity(8 << 10));
    file.read_to_string(&mut text)?;
    if file.limit() == 0 {
        return Err(io::Error::other(format!(
            "{} is longer than {TEXT_BYTES_MAX} bytes",
            path.as_ref().display()
        )));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_file_without_an_end_is_refused() {
        assert!(super::text("/dev/zero").unwrap_err().to_string().contains("is longer than"));
    }
}
