//! Checks that unprivileged local users can't read a node's files, such as tasks' environments,
//! logs and data.

use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cluster::Cluster;

/// Script that lists the files that `nobody` can read under the node's run directory and data
/// subdirectories. It starts at the subdirectories, because a production data directory is
/// world-searchable but a local cluster's isn't.
const LIST_READABLE: &str = r#"exec find /run/dray "$1"/*/ -xdev -ignore_readdir_race -type d ! -perm -o=x -prune \
    -o -type f -size +0 '(' -perm -o=r -o -uid 65534 -o -gid 65534 ')' -print"#;

impl Cluster {
    /// Checks that no file of a node is readable by an unprivileged user.
    pub(crate) fn audit_privacy(&self, node: &str) -> Result<()> {
        let namespace = format!("--mount=/proc/{}/ns/mnt", self.pid(node)?);
        let data_dir = self.data_dir(node)?;
        let mut command = Command::new("nsenter");
        command.args([&namespace, "sh", "-euc", LIST_READABLE, "sh"]).arg(data_dir);

        let output = command.output().context("failed to run nsenter")?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        ensure!(
            output.stdout.is_empty(),
            "found world-readable files: {}",
            String::from_utf8_lossy(&output.stdout)
        );

        Ok(())
    }
}
