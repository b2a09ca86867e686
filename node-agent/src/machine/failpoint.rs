//! Failpoints: named places where tests inject faults into the agent.
//!
//! Failpoints are inactive unless the environment variable `DRAY_FAILPOINTS` names a directory.
//! When node `N` reaches point `P`, it reads the file `N.P` in that directory. `pause` blocks until
//! the file is removed, and `fail` makes the step fail. In both cases the node first writes
//! `N.P.reached` to notify the test.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use dray_model::NodeName;

static DIR: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| std::env::var_os("DRAY_FAILPOINTS").map(PathBuf::from));

/// Runs the action that a test has configured for the failpoint, if any.
pub(crate) async fn reach(node: &NodeName, point: &str) -> Result<()> {
    match &*DIR {
        Some(dir) => trigger(&dir.join(format!("{node}.{point}")), point).await,
        None => Ok(()),
    }
}

async fn trigger(switch: &Path, point: &str) -> Result<()> {
    let Ok(action) = std::fs::read_to_string(switch) else { return Ok(()) };
    let action = action.trim();
    tracing::warn!(point, action, "failpoint");
    std::fs::write(switch.with_added_extension("reached"), "")
        .context("failed to mark the failpoint as reached")?;

    if action == "pause" {
        while switch.exists() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        return Ok(());
    }

    std::fs::remove_file(switch).context("failed to disarm the failpoint")?;
    match action {
        "fail" => bail!("failpoint {point}"),
        other => bail!("failpoint {point} has an unknown action {other:?}"),
    }
}
