//! Writes a `tar.gz` file that only its owner can read. The file has a temporary name in the
//! destination directory until it is complete, and never overwrites another file. Dropping an
//! unfinished archive removes it.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use flate2::Compression;
use flate2::write::GzEncoder;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use tempfile::TempPath;

/// File mode of the files in the support bundle's archive: accessible only to the owner.
const ARCHIVE_MODE: u32 = 0o600;

/// A `tar.gz` archive that is being written.
pub(super) struct BundleArchive {
    tar: tar::Builder<GzEncoder<File>>,
    temp: TempPath,
    destination: PathBuf,
    root_dir: String,
    now_s: u64,
}

impl BundleArchive {
    /// Creates a support bundle archive that will be saved as `to`, with all its entries under the
    /// directory `top`.
    pub(super) fn create(to: &Path, top: &str, now_s: u64) -> Result<BundleArchive> {
        if to.symlink_metadata().is_ok() {
            return already_exists(to);
        }

        // `tempfile` creates files with mode 0600.
        let dir = to.with_file_name(".");
        let prefix = format!(".{top}-");
        let temp = tempfile::Builder::new().prefix(&prefix).suffix(".partial").tempfile_in(dir);
        let (file, temp) =
            temp.with_context(|| format!("failed to create {}", to.display()))?.into_parts();
        let tar = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        Ok(BundleArchive { tar, temp, destination: to.to_owned(), root_dir: top.to_owned(), now_s })
    }

    /// Adds a file to the archive under a relative name, such as `logs/redis-0.log`.
    pub(super) fn add(&mut self, name: &str, content: &[u8]) -> Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_mode(ARCHIVE_MODE);
        header.set_mtime(self.now_s);
        header.set_size(content.len() as u64);
        let added =
            self.tar.append_data(&mut header, Path::new(&self.root_dir).join(name), content);
        added.with_context(|| format!("failed to add {name} to {}", self.temp.display()))
    }

    /// Syncs the archive to disk and renames it into place. Returns its size in bytes.
    pub(super) fn finish(self) -> Result<u64> {
        let BundleArchive { tar, temp, destination, .. } = self;
        let size =
            finish_synced(tar).with_context(|| format!("failed to write {}", temp.display()))?;
        rename_no_replace(&temp, &destination)?;
        Ok(size)
    }
}

/// Returns the file's size in bytes.
fn finish_synced(tar: tar::Builder<GzEncoder<File>>) -> std::io::Result<u64> {
    let mut file = tar.into_inner()?.finish()?;
    file.flush()?;
    file.sync_all()?;
    Ok(file.metadata()?.len())
}

/// Renames a file, failing if the destination exists.
fn rename_no_replace(from: &Path, to: &Path) -> Result<()> {
    let renamed = match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        Err(Errno::EXIST) => return already_exists(to),
        // Some file systems, such as NFS, don't support `RENAME_NOREPLACE`.
        Err(Errno::INVAL) if to.symlink_metadata().is_ok() => return already_exists(to),
        Err(Errno::INVAL) => fs::rename(from, to),
        renamed => renamed.map_err(Into::into),
    };
    renamed.with_context(|| format!("failed to write {}", to.display()))
}

fn already_exists<T>(to: &Path) -> Result<T> {
    bail!("{} already exists; remove it or choose another name with -o", to.display())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
    }

    #[test]
    fn archive_appears_atomically_with_mode_0600() {
        let dir = tempfile::tempdir().unwrap();
        let to = dir.path().join("a.tar.gz");
        let mut archive = BundleArchive::create(&to, "a", 1).unwrap();
        archive.add("logs/x.log", b"one\n").unwrap();
        assert!(!to.exists() && names(dir.path()).len() == 1);

        let size = archive.finish().unwrap();
        let data = fs::metadata(&to).unwrap();
        assert_eq!((data.len(), data.permissions().mode() & 0o777), (size, 0o600));
        assert_eq!(names(dir.path()), ["a.tar.gz"]);

        let gzip = flate2::read::GzDecoder::new(File::open(&to).unwrap());
        let mut unpacked = tar::Archive::new(gzip);
        let paths: Vec<_> = unpacked
            .entries()
            .unwrap()
            .map(|entry| entry.unwrap().path().unwrap().into_owned())
            .collect();
        assert_eq!(paths, [Path::new("a/logs/x.log")]);
    }

    #[test]
    fn dropped_archive_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let mut archive = BundleArchive::create(&dir.path().join("a.tar.gz"), "a", 1).unwrap();
        archive.add("x", b"one\n").unwrap();
        drop(archive);
        assert!(names(dir.path()).is_empty());
    }

    #[test]
    fn never_overwrites_existing_file() {
        let dir = tempfile::tempdir().unwrap();
        let to = dir.path().join("a.tar.gz");
        let late = BundleArchive::create(&to, "a", 1).unwrap();
        fs::write(&to, "theirs").unwrap();
        for error in [late.finish().err(), BundleArchive::create(&to, "a", 1).err()] {
            assert!(error.unwrap().to_string().contains("already exists"));
        }

        assert_eq!(
            (fs::read(&to).unwrap().as_slice(), names(dir.path()).len()),
            (b"theirs".as_slice(), 1)
        );
    }
}
