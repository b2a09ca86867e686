//! The dump manifest (`dray.json`). It is stored with CRIU's images and lists what a restore must
//! provide.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use dray_fixups::cgroups::CgroupTree;
use dray_fixups::locks::HeldLock;
use dray_fixups::signals::InterruptibleCall;
use dray_fixups::terminals::Terminal;
use dray_fixups::vdso::HandlerReturns;
use dray_linux::error::{OsContext, OsError};
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Name of the file with Dray's content checksums (`verify: contents`) in the CRIU image directory.
/// CRIU ignores the file. The target node reads at most [`dray_process::bounded::TEXT_BYTES_MAX`]
/// of it, which is enough for 1.5 TiB of memory.
pub(crate) const CONTENTS_FILE: &str = "dray-contents.json";

/// Name of the file in the CRIU image directory that records the dumped processes' state, for
/// verifying the restore. CRIU ignores the file.
pub(crate) const SNAPSHOT_FILE: &str = "dray-snapshot.json";

/// File name of the dump manifest (Dray's metadata for a restore) in the CRIU image directory. CRIU
/// ignores the file.
const MANIFEST_FILE: &str = "dray.json";

/// The format version of the dump manifest (`dray.json`, stored with CRIU's images) that this build
/// writes and reads.
const FORMAT_VERSION: u32 = 1;

/// Inode numbers of the stdin, stdout and stderr pipes that the shim created. `None` for a stream
/// without a pipe.
///
/// They can't be read from init's descriptors 0 to 2, which the application may redirect at any
/// time.
pub type StdioPipes = [Option<u64>; 3];

/// CRIU's external resource key for a PID namespace that belongs to another container.
pub const SHARED_PIDS_KEY: &str = "shared-pids";

/// Metadata stored with CRIU's images: the resources that a restore must provide or reacquire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DumpManifest {
    format: u32,
    /// Inode numbers of the container's stdio pipes.
    pub stdio: StdioPipes,
    /// The mount points that the restore must provide, as paths inside the container.
    pub mounts: BTreeSet<PathBuf>,
    /// The file locks that the container's processes held.
    pub locks: Vec<HeldLock>,
    pub terminals: Vec<Terminal>,
    #[serde(default)]
    pub cgroups: CgroupTree,
    #[serde(default)]
    pub handler_returns: HandlerReturns,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub interruptible_calls: BTreeSet<InterruptibleCall>,
}

/// An error writing, reading or applying a dump manifest, Dray's metadata file among CRIU's images.
#[derive(Debug, Error)]
pub enum DumpManifestError {
    #[error(transparent)]
    Os(#[from] OsError),
    /// The dump manifest was written by a Dray version that uses a different format.
    #[error(
        "dump manifest {path} has unsupported format version {found} (expected {FORMAT_VERSION})"
    )]
    Format { path: PathBuf, found: u32 },
    #[error(
        "the checkpoint requires a mount at {path}, which the restored container does not have"
    )]
    MountMissing {
        /// The mount point inside the container.
        path: PathBuf,
    },
}

impl DumpManifest {
    #[must_use]
    pub fn new(
        stdio: StdioPipes,
        mounts: impl IntoIterator<Item = PathBuf>,
        locks: Vec<HeldLock>,
    ) -> Self {
        Self {
            format: FORMAT_VERSION,
            stdio,
            mounts: mounts.into_iter().collect(),
            locks,
            terminals: Vec::new(),
            cgroups: CgroupTree::default(),
            handler_returns: HandlerReturns::new(),
            interruptible_calls: BTreeSet::new(),
        }
    }

    /// Writes the dump manifest (`dray.json`) to the CRIU image directory.
    ///
    /// # Errors
    /// Returns `Os` if the file can't be written, or a mount point's path isn't UTF-8.
    pub fn write(&self, images: &Path) -> Result<(), DumpManifestError> {
        let path = images.join(MANIFEST_FILE);
        let text = serde_json::to_vec(self).context("encode the dump manifest")?;
        Ok(fs::write(&path, text).path_context("write", &path)?)
    }

    /// Reads the dump manifest (`dray.json`) from a CRIU image directory.
    ///
    /// # Errors
    /// Returns `Os` if the file is missing or malformed, and `Format` if it has an unsupported
    /// format version.
    pub fn read(images: &Path) -> Result<Self, DumpManifestError> {
        let path = images.join(MANIFEST_FILE);
        let text = fs::read(&path).path_context("read", &path)?;
        let manifest: Self =
            serde_json::from_slice(&text).path_context("parse dump manifest", &path)?;
        if manifest.format != FORMAT_VERSION {
            return Err(DumpManifestError::Format { path, found: manifest.format });
        }
        Ok(manifest)
    }

    /// Checks that `provided` contains every mount point that the dumped container needs.
    ///
    /// # Errors
    /// Returns `MountMissing` for the first mount point that `provided` lacks.
    pub fn check_mounts<'a>(
        &self,
        provided: impl IntoIterator<Item = &'a Path>,
    ) -> Result<(), DumpManifestError> {
        let provided: BTreeSet<&Path> = provided.into_iter().collect();
        match self.mounts.iter().find(|path| !provided.contains(path.as_path())) {
            None => Ok(()),
            Some(path) => Err(DumpManifestError::MountMissing { path: path.clone() }),
        }
    }
}

/// Returns the key that identifies an external mount to CRIU in both dump and restore: the path,
/// with characters that CRIU would interpret escaped.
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
    fn mount_keys_are_escaped_and_distinct() {
        check_key("/dev/shm", "mount-dev-shm");
        check_key("/a]:b", "mount-a_5d_3ab");
        check_key("/a-b", "mount-a_2db");
    }

    #[test]
    fn reports_path_of_missing_mount() {
        let manifest = DumpManifest::new(
            [None; 3],
            [PathBuf::from("/dev"), PathBuf::from("/data")],
            Vec::new(),
        );

        let provided = [Path::new("/dev"), Path::new("/more")];
        let error = manifest.check_mounts(provided).unwrap_err().to_string();
        assert!(error.contains("/data"), "{error}");
    }
}
