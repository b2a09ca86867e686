//! A temporary directory that detects writes outside of it.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Runs `work` on an empty directory, and panics if it changes the directory's parent or its
/// sibling `canary`.
pub(crate) fn confined<T>(work: impl FnOnce(&Path) -> T) -> T {
    let parent = tempfile::tempdir().expect("create a temporary directory");
    let dir = parent.path().join("work");
    let canary = parent.path().join("canary");
    fs::create_dir(&dir).expect("create the work directory");
    fs::write(&canary, "intact").expect("create the canary");

    let before = (state(parent.path()), state(&canary));
    let result = work(&dir);
    assert_eq!(
        before,
        (state(parent.path()), state(&canary)),
        "the input escaped from its directory"
    );

    result
}

/// Returns a file's attributes, its contents, and the names in it.
fn state(path: &Path) -> (Option<[u64; 5]>, Option<Vec<u8>>, Vec<PathBuf>) {
    let attributes = fs::symlink_metadata(path).ok().map(|file| {
        [
            file.ino(),
            file.nlink(),
            file.mode().into(),
            file.uid().into(),
            file.mtime().cast_unsigned(),
        ]
    });
    let names = fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    (attributes, fs::read(path).ok(), names.collect())
}
