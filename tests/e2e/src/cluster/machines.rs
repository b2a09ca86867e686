//! The disks and the power of the machines of [`with_machines`](super::with_machines).

use std::process::Command;

use anyhow::{Result, ensure};

use super::Cluster;

/// Fails unless the ext4 in `data` is a test's own.
const CHECK_OWN: &str = include_str!("machines/check_own.sh");

/// Stops the ext4 in `data` without flushing its journal (`EXT4_IOC_SHUTDOWN`).
const SHUT_DOWN: &str = include_str!("machines/shut_down.sh");

/// The loop device is detached with its last mount.
const MOUNT: &str = include_str!("machines/mount.sh");

impl Cluster {
    /// Makes every access to a node's disk fail. What wasn't synced is lost.
    pub fn fail_disk(&self, node: &str) -> Result<()> {
        self.in_member_dir(node, &[CHECK_OWN, SHUT_DOWN].concat())
    }

    /// Takes all free space of a node's disk, until [`Self::free_disk`].
    pub fn fill_disk(&self, node: &str) -> Result<()> {
        self.in_member_dir(node, &format!("{CHECK_OWN}\n! fallocate --length 8G data/filler"))
    }

    /// Undoes [`Self::fill_disk`].
    pub fn free_disk(&self, node: &str) -> Result<()> {
        self.in_member_dir(node, "rm data/filler")
    }

    /// Ends all processes of a machine, and loses what its node hasn't synced.
    pub fn cut_power(&self, node: &str) -> Result<()> {
        self.ctl(&["local", "disconnect", node])?;
        self.fail_disk(node)?;

        // Daemons without a configuration stay down.
        self.rename_configs(node, "config.toml", "config.off")?;
        self.ctl(&["local", "reboot", node])?;
        self.ctl(&["local", "disconnect", node])?;
        // Removing a mount point unmounts it in the other nodes' namespaces too.
        self.in_member_dir(node, "umount --lazy data; rmdir data")
    }

    /// Boots a machine after [`Self::cut_power`].
    pub fn restore_power(&self, node: &str) -> Result<()> {
        self.attach_disk(node)?;
        self.rename_configs(node, "config.off", "config.toml")?;
        self.ctl(&["local", "reboot", node]).map(drop)
    }

    pub(super) fn has_power(&self, node: &str) -> bool {
        !self.dir().join(node).join("config.off").exists()
    }

    pub(super) fn attach_disk(&self, node: &str) -> Result<()> {
        self.in_member_dir(node, MOUNT)
    }

    fn rename_configs(&self, node: &str, from: &str, to: &str) -> Result<()> {
        for member in [node, &node.replace("node", "scheduler")] {
            let dir = self.dir().join(member);
            std::fs::rename(dir.join(from), dir.join(to))?;
        }
        Ok(())
    }

    fn in_member_dir(&self, node: &str, script: &str) -> Result<()> {
        let dir = self.layout.member_dir(self.member(node)?);
        std::fs::create_dir_all(&dir)?;

        let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output()?;
        ensure!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }
}
