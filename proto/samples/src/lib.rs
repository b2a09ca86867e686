//! Small files that releases of Dray wrote, in `data/RELEASE`. Only tests use this crate.
//!
//! With `RECORD_SAMPLES=RELEASE`, the tests add the files that this release lacks. They never
//! replace one.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the directory `name` of each release that has one. Callers must not change its files.
///
/// `record` fills an empty directory with what today's code writes. It runs only while samples are
/// recorded.
///
/// # Panics
/// If no release has the sample, or recording it fails.
pub fn recorded(name: &str, record: impl FnOnce(&Path)) -> Vec<PathBuf> {
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("data");
    if let Some(release) = std::env::var_os("RECORD_SAMPLES") {
        let dir = data.join(release).join(name);
        // Git doesn't keep an empty directory, which a failed attempt may have left.
        fs::create_dir_all(&dir).expect("a writable checkout");
        if entries(&dir).is_empty() {
            record(&dir);
        }
    }

    let mut samples: Vec<_> = entries(&data).iter().map(|release| release.join(name)).collect();
    samples.retain(|sample| sample.exists());
    assert!(!samples.is_empty(), "no sample {name}; RECORD_SAMPLES=RELEASE records it");
    samples
}

/// Copies the files of a sample into the directory `to`, for code that writes as well as reads.
///
/// # Panics
/// If a file can't be copied.
pub fn copy(sample: &Path, to: &Path) {
    for file in entries(sample) {
        let name = file.file_name().expect("a file's name");
        fs::copy(&file, to.join(name)).expect("a readable sample");
    }
}

/// Lists a directory, or nothing if it is missing.
fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    entries.map(|entry| entry.expect("a readable directory").path()).collect()
}
