//! Limits what a copy writes to a container's tmpfs mounts.
//!
//! The kernel charges a tmpfs page to the cgroup of its writer, which for a copy is the agent's. So
//! the copy helper itself applies the container's memory limit to the files in those mounts.

use std::error::Error;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;

use rustix::fs::fstatvfs;

use crate::bundle::Bundle;
use crate::rootfs;

/// The kernel memory that a file takes besides its content, as tmpfs estimates it
/// (`BOGO_INODE_SIZE`). A hard link counts as a file.
const INODE_BYTES: u64 = 1024;

/// A limit on the memory that all files in a container's tmpfs mounts take together. The usage is
/// the kernel's, so it includes earlier and concurrent copies.
pub(super) struct TmpfsLimit {
    /// `None` if the container has no memory limit.
    limit_bytes: Option<u64>,
    /// The root of each tmpfs, with its device number.
    mounts: Vec<(u64, File)>,
}

impl TmpfsLimit {
    /// Opens a running container's tmpfs mounts on the node, where the container can't rename
    /// them. That leaves out `/dev`, which is mounted only in the container.
    pub(super) fn open(bundle: &Bundle) -> Result<Self, Box<dyn Error>> {
        let mut limit = Self { limit_bytes: bundle.cgroup.memory_max()?, mounts: Vec::new() };
        for tmpfs in bundle.filesystems().iter().filter(|filesystem| !filesystem.is_root()) {
            // In a detached mount, `..` doesn't lead to the node's files.
            limit.add(rootfs::clone_mount(&tmpfs.mount)?.into())?;
        }
        Ok(limit)
    }

    /// Counts another tmpfs against the limit.
    pub(super) fn add(&mut self, mount: File) -> io::Result<()> {
        self.mounts.push((mount.metadata()?.dev(), mount));
        Ok(())
    }

    /// Fails if `directory` is in one of the tmpfs mounts, and their files exceed the limit.
    pub(super) fn check(&self, directory: &File) -> io::Result<()> {
        let Some(limit_bytes) = self.limit_bytes else { return Ok(()) };
        let device = directory.metadata()?.dev();
        let is_in_tmpfs = self.mounts.iter().any(|(tmpfs, _)| *tmpfs == device);
        if !is_in_tmpfs || self.used_bytes()? <= limit_bytes {
            return Ok(());
        }

        Err(io::Error::other(format!(
            "the files in the container's tmpfs mounts would exceed its memory limit of {} MiB; \
             copy to a volume instead, or raise the limit",
            limit_bytes >> 20
        )))
    }

    fn used_bytes(&self) -> io::Result<u64> {
        let mut used_bytes = 0;
        for (_, mount) in &self.mounts {
            let usage = fstatvfs(mount)?;
            used_bytes += usage.f_blocks.saturating_sub(usage.f_bfree) * usage.f_frsize;
            used_bytes += usage.f_files.saturating_sub(usage.f_ffree) * INODE_BYTES;
        }
        Ok(used_bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn limit_applies_only_within_the_tmpfs_mounts() {
        let mut file = tempfile::tempfile_in("/dev/shm").unwrap();
        file.write_all(&vec![1; 2 << 20]).unwrap();

        let is_allowed = |limit_bytes: Option<u64>, directory: &str| {
            let mut limit = TmpfsLimit { limit_bytes, mounts: Vec::new() };
            limit.add(File::open("/dev/shm").unwrap()).unwrap();
            limit.check(&File::open(directory).unwrap()).is_ok()
        };
        assert!(!is_allowed(Some(1 << 20), "/dev/shm"));
        assert!(is_allowed(Some(1 << 20), "/proc"));
        assert!(is_allowed(Some(1 << 50), "/dev/shm"));
        assert!(is_allowed(None, "/dev/shm"));
    }
}
