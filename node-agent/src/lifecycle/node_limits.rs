//! Enforces the node's resource limits on containers.
//!
//! The kernel enforces the memory and process limits. Disk limits would need quotas, which most filesystems
//! are mounted without. So the agent polls the free space, measures the containers when it shrinks, and
//! evicts any that has written too much.

use super::Lifecycle;
use super::bundle::cpu_quota;
use super::multi_container::KILL_TIMEOUT;
use super::watch::lost_exit;
use crate::instance::{InstanceContainer, live, record_exit_cause, upper_dir, written_bytes};
use crate::machine::Machine;
use agent_core::disk::{DiskLimits, DiskUsage};
use agent_core::multi_container::ExitCause;
use anyhow::{Result, anyhow, ensure};
use container_runtime::{ContainerPhase, remove_tree};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Interval between checks of the disk's free space.
const FREE_SPACE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time between measurements of container disk usage, even if the free space hasn't changed.
const MEASURE_INTERVAL: Duration = Duration::from_secs(60);
/// After a disk usage scan, the agent sleeps for this multiple of the scan's duration.
const MEASURE_BACKOFF_FACTOR: u32 = 4;

/// Identifies one run of a container by its name and creation time.
type RunId = (InstanceContainer, Option<u64>);

/// Enforces the node's disk, memory, process and CPU limits for the lifetime of the agent.
pub(crate) async fn enforce_node_limits(lifecycle: Lifecycle) {
    let bounds = &lifecycle.machine.limits;
    let rules =
        DiskLimits { container_bytes: bounds.container_files_bytes, reserve_bytes: bounds.reserve.bytes };
    let mut before = DiskUsage { free_bytes: 0, written_bytes: [].into() };
    loop {
        let started = Instant::now();
        match enforce(&lifecycle, rules, &before).await {
            Ok(now) => before = now,
            Err(error) => tracing::warn!("failed to measure container disk usage: {error:#}"),
        }
        sleep((started.elapsed() * MEASURE_BACKOFF_FACTOR).min(MEASURE_INTERVAL)).await;
        while started.elapsed() < MEASURE_INTERVAL {
            sleep(FREE_SPACE_POLL_INTERVAL).await;
            let free = bounds.reserve.free_bytes().unwrap_or(before.free_bytes);
            // Track the maximum, so that freed space doesn't mask later writes.
            before.free_bytes = before.free_bytes.max(free);
            if rules.needs_rescan(before.free_bytes, free) {
                break;
            }
        }
    }
}

async fn enforce(
    lifecycle: &Lifecycle,
    rules: DiskLimits,
    before: &DiskUsage<RunId>,
) -> Result<DiskUsage<RunId>> {
    let assignment = lifecycle.node.assignment();
    let scan = lifecycle.machine.blocking(move |machine| {
        limit_parent_cgroup(machine);
        let tasks = assignment.tasks.values();
        let members = tasks.flat_map(|task| InstanceContainer::containers(&task.instance(), task));
        let measure = |(member, _)| Some((run_of(machine, &member)?, written_bytes(machine, &member)));
        Ok(DiskUsage {
            free_bytes: machine.limits.reserve.free_bytes()?,
            written_bytes: members.filter_map(measure).collect(),
        })
    });
    let mut now = scan.await?;
    let offenders = rules.offenders(before, &now);
    let mut freed_bytes = 0;
    for (run, reason) in offenders {
        let own = run.clone();
        match lifecycle.run_tracked(&run.0.instance, move |machine| evict(machine, &own, reason)).await {
            Ok(()) => freed_bytes += now.written_bytes[run],
            Err(error) => {
                tracing::warn!(instance = %run.0, "failed to evict container for excessive disk usage: {error:#}")
            }
        }
    }
    now.free_bytes = now.free_bytes.saturating_add(freed_bytes);
    Ok(now)
}

/// Sets the limits of the parent cgroup of all containers. Called periodically, because systemd resets a
/// unit's cgroup limits on reload.
fn limit_parent_cgroup(machine: &Machine) {
    let (cgroup, capacity, bounds) = (machine.cgroups.cgroup(), machine.about.capacity, &machine.limits);
    let limit = |memory_bytes| cgroup.set_aggregate_limits(memory_bytes, capacity.pids.min(bounds.pids));
    if let Err(error) = limit(capacity.memory_bytes.min(bounds.memory_bytes)) {
        // While the tasks use more than `[capacity]`, at least protect the memory reserved for the system.
        let is_reserve_kept = limit(bounds.memory_bytes).is_ok();
        tracing::warn!(
            is_reserve_kept,
            "failed to set the combined memory and process limits for all containers: {:#}",
            anyhow!(error)
        );
    }
    let quota = cpu_quota(machine.cpu_limit_millis());
    // Rewriting an unchanged quota would briefly lift it.
    if cgroup.cpu_quota().ok() != Some(quota)
        && let Err(error) = cgroup.set_cpu_quota(quota)
    {
        tracing::warn!(
            "failed to enforce capacity.cpu; restart the tasks whose CPU limit is higher: {:#}",
            anyhow!(error)
        );
    }
}

fn run_of(machine: &Machine, member: &InstanceContainer) -> Option<RunId> {
    Some((member.clone(), machine.last_state(member).ok()??.created_at_ms))
}

/// Kills a container and deletes its writable layer, which would otherwise remain if the task never restarts.
fn evict(machine: &Machine, run: &RunId, reason: String) -> Result<()> {
    let member = &run.0;
    if run_of(machine, member).as_ref() != Some(run) {
        return Ok(());
    }
    let (container, state) = live(machine, member)?;
    if state.phase != ContainerPhase::Exited {
        ensure!(
            state.phase == ContainerPhase::Running && !state.paused,
            "container is frozen or being restored"
        );
        let cause =
            ExitCause { container: member.name.clone(), exit: lost_exit(), reason: Some(reason.clone()) };
        if let Err(error) = record_exit_cause(machine, &member.instance, &cause) {
            tracing::warn!(instance = %member, "failed to record the eviction reason: {error:#}");
        }
        let init = container.init()?;
        container.kill_all()?;
        init.map(|init| init.wait(KILL_TIMEOUT)).transpose()?;
    }
    tracing::warn!(instance = %member, "removing the evicted container's files: {reason}");
    // A restored container's shim keeps the root filesystem mounted, which would pin the files on disk.
    container.release()?;
    Ok(remove_tree(&upper_dir(machine, member))?)
}
