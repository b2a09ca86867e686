//! One of the machines has a later kernel. A task migrates to it and back, and the dry run warns of the way back.

use crate::cluster::{Cluster, SOON};
use crate::counter::Counter;
use crate::machine::Kernel;
use crate::steps::{Lab, TASK, figures, only_runs_on, seen, service, was_copied_before_the_freeze};
use anyhow::{Context, Result, ensure};

/// The machine with the later kernel, and one that has Debian 12's own.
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
    was_copied_before_the_freeze(&forth).context("to the later kernel")?;
    let back = back_down(cluster, &release)?;
    let tally = counter.stop()?;
    Ok(format!("to {release}: {}; back: {back}; {}", figures(&forth), seen(&tally)))
}

/// Boots it, unless it has been already; says which it is.
fn has_later_kernel(lab: &mut Lab) -> Result<String> {
    if lab.cluster.machine(3)?.kernel() != Kernel::Backports {
        lab.cluster.guest(3)?.run("sync", SOON)?;
        lab.cluster.machine(3)?.switch_on(Kernel::Backports)?;
        lab.cluster.machine(3)?.await_boot()?;
    }
    let release = lab.cluster.guest(3)?.run("uname -r", SOON)?.trim().to_owned();
    ensure!(release == Kernel::Backports.version(&lab.images)?, "it runs {release}");
    lab.cluster.await_nodes(3)?;
    Ok(release)
}

/// The dry run names both kernels. Then the task migrates, by what both can do.
fn back_down(cluster: &Cluster, release: &str) -> Result<String> {
    let older = cluster.guest(1)?.run("uname -r", SOON)?;
    let warning = format!("the target's kernel {} is older than the source's {release}", older.trim());
    let said = cluster.ctl(&format!("migrate {TASK} --to {OLDER} --dry-run"))?;
    ensure!(flat(&said).contains(&warning), "the dry run doesn't say {warning:?}: {said}");
    let before = cluster.await_running(TASK, Some(LATER))?;
    let migration = cluster.migrate(TASK, OLDER)?;
    let after = cluster.await_running(TASK, Some(OLDER))?;
    ensure!(after.restarts == before.restarts, "it was restarted");
    only_runs_on(cluster, &[OLDER])?;
    was_copied_before_the_freeze(&migration).context("to the older kernel")?;
    Ok(figures(&migration))
}

/// Without the line breaks of a table.
fn flat(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
