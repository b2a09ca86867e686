//! Raft snapshot files, each written atomically.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::wal::{WalError, io_error, sync_directory_of};

const MAGIC: [u8; 8] = *b"DRAYSNP2";
const PREFIX: &str = "snapshot-";

fn path_of(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("{PREFIX}{number}"))
}

/// A Raft snapshot written to a temporary file, which has no sequence number yet.
#[derive(Debug)]
pub struct StagedSnapshot {
    path: PathBuf,
    snapshot: Arc<Vec<u8>>,
}

impl StagedSnapshot {
    /// Syncs a Raft snapshot to a temporary file. This can be slow, and may run on another
    /// thread than the one that writes the Raft log.
    ///
    /// # Errors
    /// Fails if the file can't be created, written or synced. A partial file stays until
    /// [`remove_others`] removes it.
    pub fn write(directory: &Path, snapshot: &Arc<Vec<u8>>) -> Result<StagedSnapshot, WalError> {
        let checksum = crc32fast::hash(snapshot);
        let path = directory.join(format!("{PREFIX}{checksum:08x}.new"));
        write_synced(&path, checksum, snapshot).map_err(|cause| io_error("write", &path, cause))?;
        Ok(StagedSnapshot { path, snapshot: snapshot.clone() })
    }

    /// Whether this temporary Raft snapshot file was written from the very buffer `snapshot` (the
    /// same `Arc`). Equal contents are not enough.
    pub fn is_of(&self, snapshot: &Arc<Vec<u8>>) -> bool {
        Arc::ptr_eq(&self.snapshot, snapshot)
    }

    /// Durably renames the temporary Raft snapshot file to its final name with sequence number
    /// `number`.
    ///
    /// # Errors
    /// Fails if the rename or the directory's sync fails. In the latter case, the file has its
    /// final name, which may not survive a power loss.
    pub fn commit(self, directory: &Path, number: u64) -> Result<(), WalError> {
        let path = path_of(directory, number);
        std::fs::rename(&self.path, &path)
            .map_err(|cause| io_error("rename a snapshot to", &path, cause))?;
        sync_directory_of(&path)
    }
}

fn write_synced(path: &Path, checksum: u32, snapshot: &[u8]) -> std::io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(&MAGIC)?;
    file.write_all(&checksum.to_le_bytes())?;
    file.write_all(snapshot)?;
    file.sync_all()
}

/// Reads and verifies the Raft snapshot file with sequence number `number`.
///
/// # Errors
/// Fails if the file can't be read, and with [`WalError::CorruptSnapshot`] if its header or
/// checksum is wrong.
pub fn read(directory: &Path, number: u64) -> Result<Vec<u8>, WalError> {
    let path = path_of(directory, number);
    let bytes = std::fs::read(&path).map_err(|cause| io_error("read", &path, cause))?;
    unpack(&bytes).map_err(|problem| WalError::CorruptSnapshot { path, problem })
}

fn unpack(bytes: &[u8]) -> Result<Vec<u8>, String> {
    let rest = bytes.strip_prefix(&MAGIC).ok_or("invalid magic number")?;
    let (crc, snapshot) = rest.split_first_chunk::<4>().ok_or("truncated header")?;
    if crc32fast::hash(snapshot) != u32::from_le_bytes(*crc) {
        return Err("checksum mismatch".into());
    }
    Ok(snapshot.to_vec())
}

/// Removes all Raft snapshot files except the one with sequence number `number`.
///
/// # Errors
/// Fails if the directory can't be listed, or at the first file that can't be removed.
pub fn remove_others(directory: &Path, number: u64) -> Result<(), WalError> {
    let kept = path_of(directory, number);
    for path in list(directory)?.into_iter().filter(|path| *path != kept) {
        std::fs::remove_file(&path).map_err(|cause| io_error("remove", &path, cause))?;
    }
    Ok(())
}

/// Lists all Raft snapshot files, including temporary ones.
///
/// # Errors
/// Fails if `directory` is missing or unreadable.
pub fn list(directory: &Path) -> Result<Vec<PathBuf>, WalError> {
    let failed = |cause| io_error("list", directory, cause);

    let mut paths = Vec::new();
    for entry in std::fs::read_dir(directory).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if entry.file_name().to_string_lossy().starts_with(PREFIX) {
            paths.push(entry.path());
        }
    }
    Ok(paths)
}
