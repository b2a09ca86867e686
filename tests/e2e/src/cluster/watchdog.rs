//! Tears a cluster down if the process that owns it is killed, as by Ctrl-C or a test's timeout.
//! The daemons are in sessions of their own, so they would otherwise run for ever.

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};

use crate::cluster::Cluster;

/// Does what [`Cluster::down`] does. Nothing is written to the shell's input, so `read` returns
/// when the owner's end of the pipe is closed.
const SCRIPT: &str = r#"
read -r _
umount --lazy $DISKS
"$CLUSTERCTL" local down && rm -rf --one-file-system "$DRAY_LOCAL_DIR"
"#;

/// A shell that waits for this process to die. Dropping the watchdog ends the shell, and leaves the
/// cluster alone.
#[derive(Debug)]
pub(super) struct Watchdog(Child);

impl Watchdog {
    /// Starts the watchdog of a cluster. The watchdog shares its lock, so that the next cluster of
    /// that name waits for the teardown.
    pub(super) fn start(cluster: &Cluster) -> Result<Watchdog> {
        let disks: Vec<_> = cluster.data_dirs().map(|dir| dir.display().to_string()).collect();

        // The paths aren't arguments, by which the leak check recognizes a cluster's processes.
        let shell = Command::new("sh")
            .args(["-c", SCRIPT])
            .env("CLUSTERCTL", &cluster.clusterctl)
            .env("DRAY_LOCAL_DIR", cluster.dir())
            .env("DISKS", disks.join(" "))
            .stdin(Stdio::piped())
            .stdout(cluster.lock.try_clone()?)
            .stderr(Stdio::null())
            // Terminals and nextest signal the whole process group.
            .process_group(0)
            .spawn()
            .context("failed to start the cluster's watchdog")?;

        Ok(Watchdog(shell))
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // The kill comes first, because `wait` closes the pipe.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
