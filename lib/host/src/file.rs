//! Atomic file replacement: readers see either the old or the new content, never a partial write.
//!
//! The content is first written to a sibling file with the extension `.new`. Its name is fixed, so
//! killed writers leave at most one such file behind, which the next writer removes. Concurrent
//! writers take turns by locking that file. Files have mode 0600 because some hold secrets.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

/// Atomically replaces a file's content, without fsync, so a power loss may corrupt the file.
///
/// # Errors
/// Fails if the sibling file can't be created, written or renamed. The old content is kept.
pub fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    replace(path, content, |_| Ok(()))
}

/// Atomically replaces a file's content and syncs it to disk before returning.
///
/// # Errors
/// Fails like [`replace_file`], or if a sync fails. If only the directory's sync fails, the new
/// content is in place but may not survive a power loss.
pub fn replace_file_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    // Sync the content before the rename, then sync the directory to persist the rename.
    replace(path, content, File::sync_data)?;
    File::open(path.parent().unwrap_or(Path::new("/")))?.sync_all()
}

fn replace(path: &Path, content: &[u8], finish: fn(&File) -> io::Result<()>) -> io::Result<()> {
    let new = path.with_added_extension("new");
    // The lock is held until the file has been renamed or removed.
    let mut file = create_locked(&new)?;
    let written =
        file.write_all(content).and_then(|()| finish(&file)).and_then(|()| fs::rename(&new, path));
    if written.is_err() {
        // Don't leave a partial file behind.
        let _ = fs::remove_file(&new);
    }

    written
}

/// Creates and locks a new file at `path`, after waiting for any other writer to finish.
fn create_locked(path: &Path) -> io::Result<File> {
    loop {
        match File::options().write(true).create_new(true).mode(0o600).open(path) {
            Ok(file) if lock_if_at(&file, path)? => return Ok(file),
            // Another writer took the file for a leftover before it was locked.
            Ok(_removed) => {}
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                remove_if_abandoned(path)?
            }
            Err(error) => return Err(error),
        }
    }
}

/// Waits for the writer of the file at `path`, and removes the file if that writer was killed. The
/// file is not reused, because another process may have it open.
fn remove_if_abandoned(path: &Path) -> io::Result<()> {
    match File::options().write(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Ok(file) if !lock_if_at(&file, path)? => Ok(()),
        // The lock is held during the removal. What cannot be opened, such as a symlink, has no
        // writer.
        Ok(_) | Err(_) => fs::remove_file(path),
    }
}

/// Locks `file`, and returns whether `path` still names it. Only the holder of the lock may rename
/// or remove it.
fn lock_if_at(file: &File, path: &Path) -> io::Result<bool> {
    file.lock()?;
    let locked = file.metadata()?.ino();
    Ok(fs::symlink_metadata(path).is_ok_and(|named| named.ino() == locked))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn replaces_file_with_owner_only_mode() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("state.json");
        fs::write(dir.path().join("state.json.new"), "left by a killed process").expect("write");

        for (write, content) in
            [(replace_file as fn(&_, &_) -> _, "1"), (replace_file_durably, "2")]
        {
            write(&file, content.as_bytes()).expect("replace");
            assert_eq!(fs::read_to_string(&file).expect("read"), content);
        }

        assert_eq!(file.metadata().expect("is there").permissions().mode() & 0o777, 0o600);
        assert_eq!(
            fs::read_dir(dir.path()).expect("list").count(),
            1,
            "no temporary file may remain"
        );
    }

    #[test]
    fn concurrent_writers_never_fail_or_expose_partial_content() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("config.yaml");
        let write = |byte: u8| {
            for _ in 0..200 {
                replace_file(&file, &[byte; 1 << 16]).expect("replace");
                let content = fs::read(&file).expect("read");
                assert!(content.first().is_some_and(|first| content == [*first; 1 << 16]));
            }
        };
        std::thread::scope(|scope| (0..4).for_each(|byte| drop(scope.spawn(move || write(byte)))));

        assert_eq!(
            fs::read_dir(dir.path()).expect("list").count(),
            1,
            "no temporary file may remain"
        );
    }

    #[test]
    fn leftover_symlink_is_not_followed() {
        let dir = tempfile::tempdir().expect("a directory");
        let [file, new, other] =
            ["state.json", "state.json.new", "other"].map(|name| dir.path().join(name));
        fs::write(&other, "untouched").expect("write");
        std::os::unix::fs::symlink(&other, new).expect("link");
        replace_file(&file, b"1").expect("replace");
        assert_eq!(
            [file, other].map(|path| fs::read_to_string(path).expect("read")),
            ["1", "untouched"]
        );
    }
}
