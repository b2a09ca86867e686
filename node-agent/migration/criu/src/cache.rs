//! Maintains CRIU's kernel feature cache (kerndat).
//!
//! CRIU probes the kernel on every start, which takes 30 to 45 ms. It caches the result in
//! `/run/criu.kdat`, but only if `/run` is a tmpfs, because the cache must not survive a reboot.
//! Otherwise, we run the probe once in a mount namespace with a tmpfs at `/run` and store the
//! result in `/dev/shm`. Every later CRIU process gets a private mount namespace with that file
//! bind-mounted over `/run/criu.kdat`. The rest of `/run` stays visible, because container root
//! filesystems are mounted under it.

use std::ffi::CString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use dray_linux::error::{OsContext, OsError};
use rustix::fs::statfs;
use thiserror::Error;

use crate::jail::{BindMode, Jail};
use crate::rpc::feature_check;
use crate::session::{CriuEnvironment, CriuSession, CriuSessionError};
use crate::sys::ChildMount;

/// The fixed path from which CRIU reads its kernel feature cache.
const KDAT_PATH: &str = "/run/criu.kdat";

/// Temporary file that CRIU leaves behind after a failed cache write. While it exists, CRIU never
/// writes the cache again.
const KDAT_TMP_PATH: &str = "/run/criu.kdat.tmp";

/// Directory that holds the kernel feature cache when `/run` is not a tmpfs.
const FALLBACK_DIR: &str = "/dev/shm";

/// How a CRIU process accesses its kernel feature cache.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum KernelCache {
    /// CRIU manages its kernel feature cache itself, or runs without one.
    #[default]
    Native,
    /// CRIU's kernel feature cache is this file, bind-mounted over `/run/criu.kdat`.
    BindMounted(PathBuf),
}

/// An error creating CRIU's kernel feature cache.
#[derive(Debug, Error)]
pub enum KernelCacheError {
    #[error("failed to probe kernel features with CRIU")]
    Probe(#[from] CriuSessionError),
    /// CRIU's kernel feature cache file is inaccessible, or an untrusted file occupies its path.
    #[error("failed to store CRIU's kernel feature cache")]
    Store(#[from] OsError),
}

impl KernelCache {
    /// Creates CRIU's kernel feature cache if it does not exist, and returns how CRIU will find it.
    pub(super) fn warm(program: &Path) -> Result<Self, KernelCacheError> {
        if is_tmpfs(Path::new("/run")) {
            if !Path::new(KDAT_PATH).exists() {
                // A leftover temporary file would keep CRIU from writing the cache. Usually there
                // is none, so the error is ignored.
                let _absent = fs::remove_file(KDAT_TMP_PATH);
                probe(program, None)?;
            }
            return Ok(Self::Native);
        }

        if !is_tmpfs(Path::new(FALLBACK_DIR)) {
            tracing::warn!("CRIU has no tmpfs for its cache, and probes the kernel at every start");
            return Ok(Self::Native);
        }

        let cache = fallback_path(program);
        if !trusted_cache_exists(&cache).path_context("check", &cache)? {
            let tmpfs = || c"tmpfs".to_owned();
            let private_run =
                ChildMount { source: tmpfs(), target: c"/run".to_owned(), kind: Some(tmpfs()) };
            let contents = probe(program, Some(private_run))?;
            write_atomically(&cache, &contents).path_context("write", &cache)?;
        }

        Ok(Self::BindMounted(cache))
    }

    /// Exposes the kernel feature cache file, if it exists, read-only inside CRIU's jail (sandbox).
    pub(super) fn bind_into(&self, jail: &mut Jail) -> io::Result<()> {
        let file = match self {
            Self::Native => Path::new(KDAT_PATH),
            Self::BindMounted(cache) => cache,
        };
        if file.exists() {
            jail.bind(file, Path::new(KDAT_PATH), BindMode::ReadOnly)
        } else {
            Ok(())
        }
    }

    /// Prepares the bind mount, if any, that a new CRIU process needs to find its kernel feature
    /// cache.
    pub(super) fn prepare_mount(&self) -> Option<ChildMount> {
        let Self::BindMounted(cache) = self else { return None };

        match prepare_bind_mount(cache, Path::new(KDAT_PATH)) {
            Ok(mount) => Some(mount),
            Err(error) => {
                tracing::warn!("failed to create {KDAT_PATH}, so CRIU starts slowly: {error}");
                None
            }
        }
    }
}

/// Creates the mount point, which must be done for every start: it is an empty file, so any CRIU
/// without the bind mount treats it as an outdated cache and removes it.
fn prepare_bind_mount(cache: &Path, mount_point: &Path) -> io::Result<ChildMount> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(mount_point)?;

    let text = |path: &Path| CString::new(path.as_os_str().as_encoded_bytes());
    Ok(ChildMount { source: text(cache)?, target: text(mount_point)?, kind: None })
}

/// Makes CRIU probe the kernel and returns the contents of the cache file it wrote.
fn probe(program: &Path, mount: Option<ChildMount>) -> Result<Vec<u8>, KernelCacheError> {
    let mut setup = CriuEnvironment::default().setup()?;
    setup.mounts.extend(mount);
    let mut session = CriuSession::start(program, setup)?;
    session.call(&feature_check())?;

    // Read through the root of the still-running CRIU process, because it may have a private
    // `/run`.
    let path = format!("/proc/{}/root{KDAT_PATH}", session.pid());
    Ok(fs::read(&path).path_context("read", &path)?)
}

/// Returns the path of CRIU's kernel feature cache for when `/run` is not a tmpfs. Each CRIU binary
/// has its own, because a cache is valid only for the build that wrote it.
fn fallback_path(program: &Path) -> PathBuf {
    let installed =
        fs::metadata(program).map(|meta| (meta.ino(), meta.mtime())).unwrap_or_default();
    Path::new(FALLBACK_DIR).join(format!("dray-criu-{}-{}.kdat", installed.0, installed.1))
}

/// Returns whether CRIU's kernel feature cache file exists. `/dev/shm` is world-writable, so a file
/// that a non-root user owns or can write is an error.
fn trusted_cache_exists(path: &Path) -> io::Result<bool> {
    match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_file() && meta.uid() == 0 && meta.mode() & 0o022 == 0 => Ok(true),
        Ok(_) => Err(io::Error::other(
            "path exists but is not a regular file owned and writable only by root",
        )),
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(cause) => Err(cause),
    }
}

/// Writes a temporary file and renames it to `path`, so readers never see partial contents.
fn write_atomically(path: &Path, content: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension(format!("{}.new", std::process::id()));
    let mut file: File =
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
    file.write_all(content)?;
    fs::rename(&temporary, path)
}

fn is_tmpfs(dir: &Path) -> bool {
    statfs(dir).is_ok_and(|found| found.f_type == libc::TMPFS_MAGIC)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::sys::{ChildSetup, set_up_before_exec};

    #[test]
    fn process_starts_although_the_mount_point_was_removed() {
        let dir = tempfile::tempdir().unwrap();
        let cache = dir.path().join("cache");
        let mount_point = dir.path().join("criu.kdat");
        fs::write(&cache, "features").unwrap();
        let read_in_child = |mount: ChildMount| {
            let mut cat = Command::new("cat");
            let setup = ChildSetup { kernel_cache: Some(mount), ..ChildSetup::default() };
            set_up_before_exec(&mut cat, setup);
            cat.arg(&mount_point).output().unwrap().stdout
        };

        let mount = prepare_bind_mount(&cache, &mount_point).unwrap();
        fs::remove_file(&mount_point).unwrap();
        assert_eq!(read_in_child(mount), b"");

        let mount = prepare_bind_mount(&cache, &mount_point).unwrap();
        assert_eq!(read_in_child(mount), b"features");
    }
}
