//! Atomic file replacement: readers see either the old or the new content, never a partial write.
//!
//! The content is first written to a sibling file with the extension `.new`, so only one thread may replace a
//! given file at a time. A leftover from a killed writer is removed by the next one. Files have mode 0600
//! because some hold secrets.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// Atomically replaces a file's content, without fsync, so a power loss may corrupt the file. On error the
/// old content is kept.
pub fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    replace(path, content, |_| Ok(()))
}

/// Atomically replaces a file's content and syncs it to disk before returning.
pub fn replace_file_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    // Sync the content before the rename, then sync the directory to persist the rename.
    replace(path, content, File::sync_data)?;
    File::open(path.parent().unwrap_or(Path::new("/")))?.sync_all()
}

fn replace(path: &Path, content: &[u8], finish: fn(&File) -> io::Result<()>) -> io::Result<()> {
    let new = path.with_extension("new");
    let written = write_new(&new, content, finish).and_then(|()| fs::rename(&new, path));
    if written.is_err() {
        // Don't leave a partial file behind.
        let _ = fs::remove_file(&new);
    }
    written
}

fn write_new(path: &Path, content: &[u8], finish: fn(&File) -> io::Result<()>) -> io::Result<()> {
    // A killed writer may have left this file behind, and another process may have it open.
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(content)?;
    finish(&file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn replaces_file_with_owner_only_mode() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("state.json");
        fs::write(dir.path().join("state.new"), "left by a killed process").expect("write");
        for (write, content) in [(replace_file as fn(&_, &_) -> _, "1"), (replace_file_durably, "2")] {
            write(&file, content.as_bytes()).expect("replace");
            assert_eq!(fs::read_to_string(&file).expect("read"), content);
        }
        assert_eq!(file.metadata().expect("is there").permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).expect("list").count(), 1, "no temporary file may remain");
    }
}
