//! The format version of the agent's data directory. A directory with another version is rejected
//! before anything in it is modified.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Result, ensure};
use dray_host::file::replace_file_durably;
use dray_linux::error::OsContext as _;

/// The data directory format that this agent reads and writes. Increment it when an agent would
/// misread its predecessor's data.
const FORMAT: &str = "5";

/// Checks the format of the data directory, or records it if no agent has used the directory yet.
pub(super) fn ensure_supported(data_dir: &Path) -> Result<()> {
    let file = data_dir.join("format");
    let found = match fs::read_to_string(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Ok(record(data_dir, &file).path_context("write", &file)?);
        }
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

fn record(data_dir: &Path, file: &Path) -> std::io::Result<()> {
    fs::create_dir_all(data_dir)?;
    replace_file_durably(file, format!("{FORMAT}\n").as_bytes())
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
