//! A file system of its own for each node of a cluster, so that one can be full.

use crate::cluster::Cluster;
use anyhow::{Context, Result, ensure};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rustix::fs::{FallocateFlags, fallocate};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The configuration of a node whose volumes survive a full disk.
pub const THICK_VOLUMES: &str = "[limits]\nthick_volumes = true\n";

/// Mounts one, in memory, at each of these directories.
pub(crate) fn mount_all(dirs: impl Iterator<Item = PathBuf>, mib: u64) -> Result<()> {
    for dir in dirs {
        std::fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
        let size = format!("size={mib}m,mode=755");
        mount(Some("dray-disk"), &dir, Some("tmpfs"), MsFlags::empty(), Some(size.as_str()))
            .with_context(|| format!("mount a disk at {}", dir.display()))?;
    }
    Ok(())
}

/// Unmounts what is mounted at these directories.
pub(crate) fn unmount_all(dirs: impl Iterator<Item = PathBuf>) {
    for dir in dirs {
        // Nothing is mounted there, or the directory isn't there.
        let _ = umount2(&dir, MntFlags::MNT_DETACH);
    }
}

/// A file that takes all there is on a disk, until it is dropped.
#[derive(Debug)]
pub struct Full(PathBuf);

impl Full {
    /// Fills the run directory of a node, on which a task has been started. It gets a smaller one first.
    ///
    /// # Errors
    /// When the agent doesn't run, or as for [`Full::of`].
    pub fn of_run_dir(cluster: &Cluster, node: &str, task: &str) -> Result<Full> {
        let mounts = format!("--mount=/proc/{}/ns/mnt", cluster.pid(node)?);
        let smaller = ["mount", "-o", "remount,size=64m", "/run"];
        let output = Command::new("nsenter").arg(mounts).args(smaller).output().context("nsenter")?;
        ensure!(output.status.success(), "{smaller:?}: {}", String::from_utf8_lossy(&output.stderr));
        // The shim sees it, too, and outlives the agent.
        let shim = cluster.shims_of(node, task)?.pop().with_context(|| format!("no shim of {task}"))?;
        Full::of(Path::new(&format!("/proc/{shim}/root/run/dray")))
    }

    /// Fills the disk that a directory is on.
    ///
    /// # Errors
    /// When it isn't a small disk of a test's own, or can't be filled.
    pub fn of(dir: &Path) -> Result<Full> {
        let full = Full(dir.join("full"));
        let disk = rustix::fs::statvfs(dir).with_context(|| dir.display().to_string())?;
        let free = disk.f_bavail * disk.f_frsize;
        ensure!(free < 4 << 30, "{} has {free} bytes free: that is no disk of a test", dir.display());
        // The audit looks for files that any user can read.
        let file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(&full.0);
        let file = file.context("fill a disk")?;
        let mut taken = 0;
        // The last of it is wanted by others, too.
        for piece in [1 << 20, disk.f_frsize] {
            while fallocate(&file, FallocateFlags::empty(), taken, piece).is_ok() {
                taken += piece;
            }
        }
        ensure!(taken > 0, "{} can't be filled", dir.display());
        Ok(full)
    }
}

impl Drop for Full {
    fn drop(&mut self) {
        // Gone with its disk, otherwise.
        let _ = std::fs::remove_file(&self.0);
    }
}
