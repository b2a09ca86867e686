//! Gives each node its own small filesystem, so that tests can simulate a full disk.

use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};

use crate::cluster::Cluster;

/// Node config that enables thick-provisioned volumes, which survive a full disk.
pub const THICK_VOLUMES: &str = "[limits]\nthick_volumes = true\n";

/// Mounts a tmpfs of `mib` MiB at each directory.
pub(crate) fn mount_all(dirs: impl Iterator<Item = PathBuf>, mib: u64) -> Result<()> {
    for dir in dirs {
        std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
        let size = format!("size={mib}m,mode=755");
        mount(Some("dray-disk"), &dir, Some("tmpfs"), MsFlags::empty(), Some(size.as_str()))
            .with_context(|| format!("failed to mount a tmpfs at {}", dir.display()))?;
    }
    Ok(())
}

/// Lazily unmounts each directory.
pub(crate) fn unmount_all(dirs: impl Iterator<Item = PathBuf>) {
    for dir in dirs {
        // Ignore errors: the directory may not exist or not be a mount point.
        let _ = umount2(&dir, MntFlags::MNT_DETACH);
    }
}

/// Returns how much has been written to a file. Blocks that are only allocated don't count.
pub(crate) fn data_bytes(file: &std::fs::File) -> u64 {
    let mut bytes = 0;
    let mut offset = 0;
    while let Ok(start) = seek(file, SeekFrom::Data(offset))
        && let Ok(end) = seek(file, SeekFrom::Hole(start))
    {
        bytes += end - start;
        offset = end;
    }
    bytes
}

/// A file that occupies all free space on a filesystem until it is dropped.
#[derive(Debug)]
pub struct FullDisk(PathBuf);

impl FullDisk {
    /// Shrinks a node's `/run` to 64 MiB and fills it. `task` must have been started on the node.
    pub fn of_run_dir(cluster: &Cluster, node: &str, task: &str) -> Result<FullDisk> {
        let mounts = format!("--mount=/proc/{}/ns/mnt", cluster.pid(node)?);
        let smaller = ["mount", "-o", "remount,size=64m", "/run"];
        let output = Command::new("nsenter")
            .arg(mounts)
            .args(smaller)
            .output()
            .context("failed to run nsenter")?;

        ensure!(
            output.status.success(),
            "{smaller:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );

        // Reach the filesystem through the shim, which outlives the agent.
        let shim = cluster
            .shims_of(node, task)?
            .pop()
            .with_context(|| format!("no shim found for {task}"))?;
        FullDisk::of(Path::new(&format!("/proc/{shim}/root/run/dray")))
    }

    /// Fills the filesystem that contains `dir`. Refuses if 4 GiB or more are free, since that
    /// can't be a test filesystem.
    pub fn of(dir: &Path) -> Result<FullDisk> {
        let full = FullDisk(dir.join("full"));
        let disk = rustix::fs::statvfs(dir).with_context(|| dir.display().to_string())?;
        let free = disk.f_bavail * disk.f_frsize;
        ensure!(
            free < 4 << 30,
            "refusing to fill {}: {free} bytes are free, so it is not a test filesystem",
            dir.display()
        );

        // Mode 0600, because the audit rejects world-readable files.
        let file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(&full.0);
        let file = file.context("failed to create the file that fills the disk")?;
        let mut taken = 0;
        // Allocate in large pieces, then block by block, since other writers compete for the last
        // free space.
        for piece in [1 << 20, disk.f_frsize] {
            while fallocate(&file, FallocateFlags::empty(), taken, piece).is_ok() {
                taken += piece;
            }
        }

        ensure!(taken > 0, "failed to allocate any space in {}", dir.display());
        Ok(full)
    }
}

impl Drop for FullDisk {
    fn drop(&mut self) {
        // The file may already be gone along with its filesystem.
        let _ = std::fs::remove_file(&self.0);
    }
}
