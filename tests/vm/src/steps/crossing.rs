//! Cross-kernel migration: a task migrates to a VM with a newer kernel and back. The dry run must warn about
//! migrating to the older kernel.

use crate::cluster::{Cluster, SOON};
use crate::counter::Counter;
use crate::machine::Kernel;
use crate::steps::{Lab, TASK, figures, only_runs_on, seen, service, was_copied_before_the_freeze};
use anyhow::{Context, Result, ensure};

/// The VM with the newer kernel. `OLDER` runs Debian 12's stock kernel.
const LATER: &str = "machine-3";
const OLDER: &str = "machine-1";

pub(crate) fn crosses_kernels(lab: &mut Lab) -> Result<String> {
    lab.cluster.ensure_on()?;
    let task = lab.cluster.await_running(TASK, None)?;
    if task.node == LATER {
        lab.cluster.migrate(TASK, OLDER)?;
    }
    let release = has_later_kernel(lab)?;
    let cluster = &lab.cluster;
    let task = cluster.await_running(TASK, None)?;
    let counter = Counter::start(cluster.guest(2)?, service(task.ip))?;
    let forth = cluster.migrate(TASK, LATER)?;
    was_copied_before_the_freeze(&forth).context("migration to the newer kernel")?;
    let back = back_down(cluster, &release)?;
    let tally = counter.stop()?;
    Ok(format!("to {release}: {}; back: {back}; {}", figures(&forth), seen(&tally)))
}

/// Reboots machine 3 into the newer kernel if necessary, and returns the kernel release.
fn has_later_kernel(lab: &mut Lab) -> Result<String> {
    if lab.cluster.machine(3)?.kernel() != Kernel::Backports {
        lab.cluster.guest(3)?.run("sync", SOON)?;
        lab.cluster.machine(3)?.switch_on(Kernel::Backports)?;
        lab.cluster.machine(3)?.await_boot()?;
    }
    let release = lab.cluster.guest(3)?.run("uname -r", SOON)?.trim().to_owned();
    ensure!(release == Kernel::Backports.version(&lab.images)?, "machine runs unexpected kernel {release}");
    lab.cluster.await_nodes(3)?;
    Ok(release)
}

/// Checks that the dry run warns about the older kernel, then migrates the task using only features that both
/// kernels have.
fn back_down(cluster: &Cluster, release: &str) -> Result<String> {
    let older = cluster.guest(1)?.run("uname -r", SOON)?;
    let warning = format!("the target's kernel {} is older than the source's {release}", older.trim());
    let said = cluster.ctl(&format!("migrate {TASK} --to {OLDER} --dry-run"))?;
    ensure!(flat(&said).contains(&warning), "dry run output lacks the warning {warning:?}: {said}");
    let before = cluster.await_running(TASK, Some(LATER))?;
    let migration = cluster.migrate(TASK, OLDER)?;
    let after = cluster.await_running(TASK, Some(OLDER))?;
    ensure!(after.restarts == before.restarts, "task was restarted by the migration");
    only_runs_on(cluster, &[OLDER])?;
    was_copied_before_the_freeze(&migration).context("migration to the older kernel")?;
    Ok(figures(&migration))
}

/// Collapses whitespace, to undo line wrapping in table output.
fn flat(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
