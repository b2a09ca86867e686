//! Checks that unprivileged local users can't read a node's files, such as tasks' environments, logs and
//! data.

use crate::cluster::Cluster;
use anyhow::{Context, Result, ensure};
use std::process::Command;

/// Script that lists the files under the node's run directory and data subdirectories as root, and prints
/// those that `nobody` can read. It starts inside each subdirectory, because a production data directory is
/// world-searchable but a local cluster's isn't.
const READ_AS_NOBODY: &str = r#"
for dir in /run/dray "$1"/*/; do
    cd "$dir"
    find . -xdev -type d ! -perm -o=x -prune -o -type f -size +0 -print0 |
        setpriv --reuid 65534 --regid 65534 --clear-groups xargs --null --no-run-if-empty grep -ls '' |
        sed "s|^|$dir: |"
done
true"#;

impl Cluster {
    /// Checks that no file of a node is readable by an unprivileged user.
    pub(crate) fn audit_privacy(&self, node: &str) -> Result<()> {
        let namespace = format!("--mount=/proc/{}/ns/mnt", self.pid(node)?);
        let data_dir = self.data_dir(node)?;
        let mut command = Command::new("nsenter");
        command.args([&namespace, "sh", "-euc", READ_AS_NOBODY, "sh"]).arg(data_dir);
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
