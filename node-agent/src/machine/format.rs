//! The format version of the agent's data directory. A directory with another version is rejected
//! before anything in it is modified, and so is a new one on a file system that can't hold volumes.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Result, bail, ensure};
use dray_host::file::replace_file_durably;
use dray_linux::error::OsContext as _;
use dray_volume::{MissingFeature, find_missing_feature};

/// The data directory format that this agent reads and writes. Increment it when an agent would
/// misread its predecessor's data.
const FORMAT: &str = "5";

/// Checks the format of the data directory, or records it if no agent has used the directory yet.
pub(super) fn ensure_supported(data_dir: &Path) -> Result<()> {
    let file = data_dir.join("format");
    let found = match fs::read_to_string(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return adopt(data_dir, &file),
        read => read.path_context("read", &file)?,
    };

    ensure!(
        found.trim() == FORMAT,
        "the data directory {} has format {}, and this agent supports only format {FORMAT}. \
         Nothing was changed: run the release that wrote it, or set `data_dir` to an empty \
         directory",
        data_dir.display(),
        found.trim()
    );

    Ok(())
}

pub(super) fn describe_missing_feature(data_dir: &Path, missing: MissingFeature) -> String {
    format!(
        "the file system of the data directory {} {missing}; put `data_dir` on ext4, XFS or btrfs \
         (with ZFS, on a zvol)",
        data_dir.display()
    )
}

/// Starts to use a directory, by recording its format in `file`.
fn adopt(data_dir: &Path, file: &Path) -> Result<()> {
    fs::create_dir_all(data_dir).path_context("create", data_dir)?;
    if let Some(missing) = find_missing_feature(data_dir) {
        bail!(describe_missing_feature(data_dir, missing));
    }

    Ok(replace_file_durably(file, format!("{FORMAT}\n").as_bytes()).path_context("write", file)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_own_directory_after_use() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("data");
        ensure_supported(&dir).unwrap();
        fs::create_dir(dir.join("volumes")).unwrap();
        ensure_supported(&dir).unwrap();
    }

    #[test]
    fn rejects_only_a_new_directory_that_cannot_hold_volumes() {
        let dir = tempfile::tempdir().unwrap();
        let mount = std::process::Command::new("mount")
            .args(["-t", "ramfs", "disk"])
            .arg(dir.path())
            .status();
        assert!(mount.unwrap().success());

        let new = ensure_supported(dir.path());
        let file_count = fs::read_dir(dir.path()).unwrap().count();
        fs::write(dir.path().join("format"), FORMAT).unwrap();
        let used = ensure_supported(dir.path());
        rustix::mount::unmount(dir.path(), rustix::mount::UnmountFlags::DETACH).unwrap();

        assert!(new.unwrap_err().to_string().contains("put `data_dir` on ext4"));
        assert!(file_count == 0 && used.is_ok());
    }

    #[test]
    fn rejects_other_format_without_changes() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("format");
        fs::write(&file, "9\n").unwrap();

        let refused = ensure_supported(dir.path()).unwrap_err().to_string();
        assert!(
            refused.contains("format 9,") && refused.contains(&format!("only format {FORMAT}")),
            "{refused}"
        );

        assert_eq!(fs::read_to_string(&file).unwrap(), "9\n");
    }

    #[test]
    fn accepts_recorded_directories() {
        for sample in dray_samples::recorded("agent-format", |dir| ensure_supported(dir).unwrap()) {
            assert!(sample.join("format").exists());
            ensure_supported(&sample).unwrap();
        }
    }
}
