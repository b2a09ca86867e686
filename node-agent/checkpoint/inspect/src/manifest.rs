//! The description of a checkpoint. It lies beside CRIU's images, and tells a restore what it must provide.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use thiserror::Error;

use checkpoint_fixups::locks::HeldLock;
use checkpoint_fixups::terminals::Terminal;

/// The name of the checksums within the directory of the images. CRIU ignores the file. The target reads at most
/// [`bounded::TEXT_BYTES_MAX`] of it, which is enough for 1.5 TiB of memory.
pub(crate) const CONTENTS_FILE: &str = "dray-contents.json";

/// The snapshot's name within the directory of the images. CRIU ignores the file.
pub(crate) const SNAPSHOT_FILE: &str = "dray-snapshot.json";

/// The file's name within the directory of the images. CRIU ignores the file.
const NAME: &str = "dray.json";

/// The version of the description that this version of Dray writes and reads.
const FORMAT: u32 = 1;

/// The inodes of the pipes that are standard input, output and error. None where there is no pipe.
pub type StdioPipes = [Option<u64>; 3];

/// The name by which CRIU knows a pid namespace that belongs to another container.
pub const SHARED_PIDS_KEY: &str = "shared-pids";

/// A checkpoint's description.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    format: u32,
    /// The inodes of the container's standard pipes.
    pub stdio: StdioPipes,
    /// The mount points that the restore must provide, as paths inside the container.
    pub mounts: BTreeSet<PathBuf>,
    /// The file locks that the container's processes held.
    pub locks: Vec<HeldLock>,
    /// The container's terminals.
    pub terminals: Vec<Terminal>,
}

/// Why a description can't be written, read or used.
#[derive(Debug, Error)]
pub enum ManifestError {
    /// The file can't be written.
    #[error("write {path}")]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        cause: io::Error,
    },
    /// The file can't be read.
    #[error("read {path}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        cause: io::Error,
    },
    /// The file is not a description.
    #[error("{path} does not describe a checkpoint")]
    Parse {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        cause: serde_json::Error,
    },
    /// The description was written by a version of Dray that uses another format.
    #[error("{path} has format {found}, this version reads {FORMAT}")]
    Format {
        /// The file.
        path: PathBuf,
        /// The format that the file has.
        found: u32,
    },
    /// The restore doesn't provide one of the mounts.
    #[error("the checkpoint needs a mount at {path}, which the restore doesn't provide")]
    MountMissing {
        /// The mount point inside the container.
        path: PathBuf,
    },
}

impl Manifest {
    /// Makes a description.
    #[must_use]
    pub fn new(stdio: StdioPipes, mounts: impl IntoIterator<Item = PathBuf>, locks: Vec<HeldLock>) -> Self {
        Self { format: FORMAT, stdio, mounts: mounts.into_iter().collect(), locks, terminals: Vec::new() }
    }

    /// Writes the description beside the images.
    ///
    /// # Errors
    /// When the file can't be written.
    pub fn write(&self, images: &Path) -> Result<(), ManifestError> {
        let path = images.join(NAME);
        let failed = |cause: io::Error| ManifestError::Write { path: path.clone(), cause };
        let text = serde_json::to_vec(self).map_err(|cause| failed(cause.into()))?;
        fs::write(&path, text).map_err(failed)
    }

    /// Reads the description of the images in a directory.
    ///
    /// # Errors
    /// When there is no description, or this version of Dray can't use it.
    pub fn read(images: &Path) -> Result<Self, ManifestError> {
        let path = images.join(NAME);
        let text = fs::read(&path).map_err(|cause| ManifestError::Read { path: path.clone(), cause })?;
        let manifest: Self = serde_json::from_slice(&text)
            .map_err(|cause| ManifestError::Parse { path: path.clone(), cause })?;
        if manifest.format != FORMAT {
            return Err(ManifestError::Format { path, found: manifest.format });
        }
        Ok(manifest)
    }

    /// Checks that `provided` has all mount points that the container needs.
    ///
    /// # Errors
    /// When one is missing. The error names it.
    pub fn check_mounts<'a>(
        &self,
        provided: impl IntoIterator<Item = &'a Path>,
    ) -> Result<(), ManifestError> {
        let provided: BTreeSet<&Path> = provided.into_iter().collect();
        match self.mounts.iter().find(|path| !provided.contains(path.as_path())) {
            None => Ok(()),
            Some(path) => Err(ManifestError::MountMissing { path: path.clone() }),
        }
    }
}

/// The pipes that are standard input, output and error of process `pid` at this moment. A program may have closed or
/// replaced them: the shim, which made the pipes, knows better.
///
/// # Errors
/// When the process can't be looked at.
pub fn stdio_pipes(pid: i32) -> io::Result<StdioPipes> {
    let mut pipes = StdioPipes::default();
    for (fd, pipe) in pipes.iter_mut().enumerate() {
        let link = match fs::read_link(format!("/proc/{pid}/fd/{fd}")) {
            Ok(link) => link,
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => continue,
            Err(cause) => return Err(cause),
        };
        let inode = link.to_str().and_then(|link| link.strip_prefix("pipe:[")?.strip_suffix(']'));
        *pipe = inode.and_then(|inode| inode.parse::<u64>().ok());
    }
    Ok(pipes)
}

/// The name by which CRIU knows a mount in a dump and in the restore. It is the path without characters that CRIU would
/// interpret.
pub fn mount_key(path: &Path) -> String {
    let mut key = String::from("mount");
    for byte in path.as_os_str().as_encoded_bytes() {
        match byte {
            b'/' => key.push('-'),
            b if b.is_ascii_alphanumeric() => key.push(char::from(*b)),
            other => key.push_str(&format!("_{other:02x}")),
        }
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check_key(path: &str, key: &str) {
        assert_eq!(mount_key(Path::new(path)), key);
    }

    #[test]
    fn mount_keys_are_plain_and_distinct() {
        check_key("/dev/shm", "mount-dev-shm");
        check_key("/a]:b", "mount-a_5d_3ab");
        check_key("/a-b", "mount-a_2db");
    }

    #[test]
    fn a_missing_mount_is_named() {
        let manifest = Manifest::new([None; 3], [PathBuf::from("/dev"), PathBuf::from("/data")], Vec::new());
        let provided = [Path::new("/dev"), Path::new("/more")];
        let error = manifest.check_mounts(provided).unwrap_err().to_string();
        assert!(error.contains("/data"), "{error}");
    }
}
