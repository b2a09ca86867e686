//! Cross-kernel migration: a task migrates to a VM with a newer kernel and back. The dry run must
//! warn about migrating to the older kernel.

use anyhow::{Context, Result, bail, ensure};
use serde_json::json;

use super::reach::{apply, wait_for_progress};
use crate::cluster::{SHORT_TIMEOUT, VmCluster};
use crate::counter::GuestCounter;
use crate::guest::Guest;
use crate::machine::{Debian, Kernel};
use crate::payload::MOUNT;
use crate::steps::{
    TASK, VmTestEnv, check_precopy, client_summary, migration_summary, number_of, only_runs_on,
    redis_address,
};

/// The VM with the newer kernel. `OLD_KERNEL_NODE` runs Debian's stock kernel.
const NEW_KERNEL_NODE: &str = "machine-3";
const OLD_KERNEL_NODE: &str = "machine-1";
const SLOW_CLOCK_ATTEMPTS: u32 = 5;

pub(crate) fn migrates_across_kernels(lab: &mut VmTestEnv) -> Result<String> {
    lab.cluster.ensure_on()?;
    let task = lab.cluster.await_running(TASK, None)?;
    if task.node == NEW_KERNEL_NODE {
        lab.cluster.migrate(TASK, OLD_KERNEL_NODE)?;
    }

    let release = ensure_newer_kernel(lab)?;
    let cluster = &lab.cluster;
    let task = cluster.await_running(TASK, None)?;
    let counter = GuestCounter::start(cluster.guest(2)?, redis_address(task.ip))?;
    let forth = cluster.migrate(TASK, NEW_KERNEL_NODE)?;
    check_precopy(&forth, lab.debian).context("migration to the newer kernel")?;

    let back = migrate_to_older_kernel(cluster, lab.debian, &release)?;
    let tally = counter.stop()?;
    Ok(format!(
        "to {release}: {}; back: {back}; {}",
        migration_summary(&forth),
        client_summary(&tally)
    ))
}

/// Each engine meets the proxy for the vDSO that the other has left.
pub(crate) fn pre_restores_across_kernels(lab: &mut VmTestEnv) -> Result<String> {
    lab.cluster.ensure_on()?;
    if lab.cluster.await_running(TASK, None)?.node != "machine-2" {
        lab.cluster.migrate(TASK, "machine-2")?;
    }
    ensure_newer_kernel(lab)?;

    let cluster = &lab.cluster;
    let counter = GuestCounter::start(cluster.guest(2)?, redis_address(cluster.task(TASK)?.ip))?;
    for (engine, target) in [
        ("prerestore", OLD_KERNEL_NODE),
        ("prerestore", NEW_KERNEL_NODE),
        ("prerestore", OLD_KERNEL_NODE),
        ("criu", NEW_KERNEL_NODE),
        ("prerestore", OLD_KERNEL_NODE),
    ] {
        migrate_with(cluster, TASK, target, &format!("--engine {engine} --verify contents"))?;
    }
    Ok(client_summary(&counter.stop()?))
}

/// The kernel of Debian 13's backports shows such memory only to a process's tracer.
pub(crate) fn migrates_inaccessible_memory(lab: &mut VmTestEnv) -> Result<String> {
    const KEEPER: &str = "keeper-0";

    lab.cluster.ensure_on()?;
    let release = ensure_newer_kernel(lab)?;
    let cluster = &lab.cluster;
    cluster.ctl(&format!("image import {MOUNT}/images/python.tar"))?;
    let command = ["/usr/bin/python3", "-c", include_str!("cross_kernel/keeps_keys.py")];
    cluster.ctl(&format!("cordon {NEW_KERNEL_NODE}"))?;
    apply(cluster, "keeper", "native", json!({ "image": "python:3.11", "command": command }))?;
    let home = cluster.await_running(KEEPER, None)?.node;
    cluster.ctl(&format!("uncordon {NEW_KERNEL_NODE}"))?;
    wait_for_progress(cluster, KEEPER)?;

    for flags in [
        "--engine prerestore --verify contents",
        "--engine criu --verify contents",
        "--mode postcopy --downtime-budget 1ms",
    ] {
        for target in [NEW_KERNEL_NODE, &home] {
            migrate_with(cluster, KEEPER, target, flags)?;
            wait_for_progress(cluster, KEEPER).with_context(|| format!("{flags} to {target}"))?;
        }
    }

    cluster.ctl("delete workload keeper")?;
    Ok(release)
}

/// A busy VM's clock counts instructions, while an idle one's follows the host's. So the target of
/// an idle task falls behind the source, and pre-restore rightly refuses it. Only that is retried.
fn migrate_with(cluster: &VmCluster, task: &str, target: &str, flags: &str) -> Result<()> {
    let command = format!("migrate {task} --to {target} {flags} --wait --timeout 4m");
    let source = cluster.guest(number_of(&cluster.task(task)?.node))?;
    for attempt in 0..SLOW_CLOCK_ATTEMPTS {
        let migrate = || cluster.ctl(&command);
        let result = if attempt == 0 { migrate() } else { with_slow_clock(&source, migrate) };
        match result {
            Err(error) if error.to_string().contains("a target whose clock runs slow") => {
                println!("vm:         the clock of {target} has fallen behind");
            }
            result => return result.map(drop),
        }
    }

    bail!("the clock of {target} keeps falling behind; is the host busy?")
}

/// Runs `action` while `guest` spends its idle time starting processes, which QEMU emulates slowly.
fn with_slow_clock<T>(guest: &Guest, action: impl FnOnce() -> Result<T>) -> Result<T> {
    guest.run(
        "systemd-run -q --collect --unit slow-clock -p CPUWeight=idle -p RuntimeMaxSec=4m \
         sh -c 'while /bin/true; do :; done'",
        SHORT_TIMEOUT,
    )?;
    let result = action();
    let stopped = guest.run("systemctl stop slow-clock", SHORT_TIMEOUT);
    result.and_then(|value| stopped.map(|_| value))
}

/// Reboots machine 3 into the newer kernel if necessary, and returns the kernel release.
fn ensure_newer_kernel(lab: &mut VmTestEnv) -> Result<String> {
    if lab.cluster.machine(3)?.kernel() != Kernel::Backports {
        lab.cluster.guest(3)?.run("sync", SHORT_TIMEOUT)?;
        lab.cluster.machine(3)?.power_on(Kernel::Backports)?;
        lab.cluster.machine(3)?.await_boot()?;
    }

    let release = lab.cluster.guest(3)?.run("uname -r", SHORT_TIMEOUT)?.trim().to_owned();
    ensure!(
        release == Kernel::Backports.version(&lab.images)?,
        "machine runs unexpected kernel {release}"
    );
    lab.cluster.await_nodes(3)?;

    Ok(release)
}

/// Checks that the dry run warns about the older kernel, then migrates the task using only features
/// that both kernels have.
fn migrate_to_older_kernel(cluster: &VmCluster, debian: Debian, release: &str) -> Result<String> {
    let older = cluster.guest(1)?.run("uname -r", SHORT_TIMEOUT)?;
    let warning =
        format!("the target's kernel {} is older than the source's {release}", older.trim());
    let output = cluster.ctl(&format!("migrate {TASK} --to {OLD_KERNEL_NODE} --dry-run"))?;
    ensure!(
        collapse_whitespace(&output).contains(&warning),
        "dry run output lacks the warning {warning:?}: {output}"
    );

    let before = cluster.await_running(TASK, Some(NEW_KERNEL_NODE))?;
    let migration = cluster.migrate(TASK, OLD_KERNEL_NODE)?;
    let after = cluster.await_running(TASK, Some(OLD_KERNEL_NODE))?;
    ensure!(after.restarts == before.restarts, "task was restarted by the migration");
    only_runs_on(cluster, &[OLD_KERNEL_NODE])?;
    check_precopy(&migration, debian).context("migration to the older kernel")?;

    Ok(migration_summary(&migration))
}

/// Collapses whitespace, to undo line wrapping in table output.
fn collapse_whitespace(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
