//! Files that are replaced as a whole: who reads one gets the old content or the new, never a part.
//!
//! The new content is first written beside the file, under the ending `.new`. So only one thread at a time may replace a file.
//! If that thread is killed, the next one removes what it has left. Only the owner can read the files, because some hold
//! secrets.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// Replaces the content of a file. A loss of power may damage the file.
///
/// # Errors
/// When the file can't be written. It keeps its old content.
pub fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    replace(path, content, |_| Ok(()))
}

/// Replaces the content of a file, and returns when the new content is on the disk.
///
/// # Errors
/// When the file can't be written, or the disk fails.
pub fn replace_file_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    // The content must be on the disk before the name leads to it. The name is the directory's business.
    replace(path, content, File::sync_data)?;
    File::open(path.parent().unwrap_or(Path::new("/")))?.sync_all()
}

fn replace(path: &Path, content: &[u8], finish: fn(&File) -> io::Result<()>) -> io::Result<()> {
    let new = path.with_extension("new");
    let written = fill(&new, content, finish).and_then(|()| fs::rename(&new, path));
    if written.is_err() {
        // Half a file would only take room.
        let _ = fs::remove_file(&new);
    }
    written
}

fn fill(path: &Path, content: &[u8], finish: fn(&File) -> io::Result<()>) -> io::Result<()> {
    // A program that was killed may have left such a file, and somebody else may have it open.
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
    fn a_file_is_replaced_and_only_its_owner_can_read_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("state.json");
        fs::write(dir.path().join("state.new"), "left by a killed program").expect("write");
        for (write, content) in [(replace_file as fn(&_, &_) -> _, "1"), (replace_file_durably, "2")] {
            write(&file, content.as_bytes()).expect("replace");
            assert_eq!(fs::read_to_string(&file).expect("read"), content);
        }
        assert_eq!(file.metadata().expect("is there").permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).expect("list").count(), 1, "nothing else is left");
    }
}
