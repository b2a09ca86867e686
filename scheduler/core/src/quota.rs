//! Counts what a namespace's workloads request, and checks it against the namespace's quota.
//!
//! A workload counts with the most that it can come to request without another change by a user, through
//! autoscaling, a rolling update or a rollback. So a change is refused at once, and the planner needs no checks.

use crate::refusal::Refusal;
use crate::state::{State, effective_requests};
use dray_model::namespace::Quota;
use dray_model::resources::{CpuMillis, MemoryBytes, Quantities, ResourceAmounts};
use dray_model::spec::WorkloadKind;
use dray_model::update::UpdateOrder;
use dray_model::{DesiredState, Task, Volume, Workload};

/// Returns what counts against a namespace's quota.
pub fn requested(state: &State, namespace: &str) -> ResourceAmounts {
    let mut total = ResourceAmounts::default();
    for workload in state.workloads_in(namespace) {
        let (each, tasks) = (largest_requests(state, workload), concurrent_tasks(workload));
        let volumes =
            workload.spec.template.volumes().map(|volume| volume.size.0).fold(0, u64::saturating_add);
        total = total.plus(ResourceAmounts {
            cpu_millis: each.cpu_millis.saturating_mul(tasks),
            memory_bytes: each.memory_bytes.saturating_mul(tasks),
            pids: 0,
            disk_bytes: volumes.saturating_mul(slots(workload).into()),
        });
    }
    // A volume counts in full while it exists, also if no workload asks for it, or for less.
    for volume in state.volumes_in(namespace) {
        let rest = volume.size_bytes.saturating_sub(counted_with_workload(state, volume).unwrap_or(0));
        total.disk_bytes = total.disk_bytes.saturating_add(rest);
    }
    total
}

/// Returns the largest requests among a workload's templates: the newest, those that still run, and the one that a
/// failed update would roll back to.
fn largest_requests(state: &State, workload: &Workload) -> ResourceAmounts {
    let live =
        state.tasks_of(&workload.name).filter(|task| !state.is_vacant(task) && !state.has_exited(task));
    let revisions = live.map(|task| task.revision).chain(workload.rollout.and_then(|rollout| rollout.from));
    let others = revisions.filter_map(|revision| state.template(&workload.name, revision));
    let newest = effective_requests(&workload.spec.template);
    others.fold(newest, |most, template| most.plus(effective_requests(template).minus(most)))
}

/// Returns how many bytes of a volume its workload's request includes.
fn counted_with_workload(state: &State, volume: &Volume) -> Option<u64> {
    let slot = &volume.id.task;
    // A restore from a checkpoint detaches the volume, and creates another.
    let replaces =
        |task: &Task| task.restore.is_some() && (task.desired != DesiredState::Run || state.is_vacant(task));
    let owner = state.workload(&slot.workload).filter(|_| !state.task(slot).is_some_and(replaces))?;
    let mount = owner.spec.template.volumes().find(|mount| mount.name == volume.id.name)?;
    counts_slot(owner, slot.slot).then_some(mount.size.0)
}

/// Refuses a change that takes a namespace over its quota, or further over it.
pub(crate) fn check(before: &State, after: &State, namespace: &str, quota: Quota) -> Result<(), Refusal> {
    if quota == Quota::default() {
        return Ok(());
    }
    check_requests(before, after, namespace, quota)?;
    let (old, new) = (requested(before, namespace), requested(after, namespace));
    let cpu: fn(u64) -> String = |amount| CpuMillis(amount).to_string();
    let bytes: fn(u64) -> String = |amount| MemoryBytes(amount).to_string();
    for (resource, limit, old, new, show) in [
        ("cpu", quota.cpu.map(|cpu| cpu.0), old.cpu_millis, new.cpu_millis, cpu),
        ("memory", quota.memory.map(|memory| memory.0), old.memory_bytes, new.memory_bytes, bytes),
        ("disk", quota.disk.map(|disk| disk.0), old.disk_bytes, new.disk_bytes, bytes),
    ] {
        if let Some(limit) = limit.filter(|limit| new > old.max(*limit)) {
            let problem = format!(
                "{resource} would rise from {} to {}, but the quota is {}; request less, or raise the quota",
                show(old),
                show(new),
                show(limit)
            );
            return Err(Refusal::QuotaExceeded { namespace: namespace.into(), problem });
        }
    }
    Ok(())
}

/// Refuses additional tasks that request nothing of a limited resource, because the quota wouldn't count them.
fn check_requests(before: &State, after: &State, namespace: &str, quota: Quota) -> Result<(), Refusal> {
    let has_cpu: fn(Quantities) -> bool = |amounts| amounts.cpu.is_some();
    let has_memory: fn(Quantities) -> bool = |amounts| amounts.memory.is_some();
    let limited = [quota.cpu.map(|_| ("cpu", has_cpu)), quota.memory.map(|_| ("memory", has_memory))];
    for (resource, has) in limited.into_iter().flatten() {
        let uncounted = |workload: &Workload| {
            let all = workload.spec.template.containers.iter().map(|container| container.resources);
            let lacking = all.filter(|resources| !has(resources.requests) && !has(resources.limits)).count();
            concurrent_tasks(workload).saturating_mul(lacking as u64)
        };
        let has_more = |new: &&Workload| uncounted(new) > before.workload(&new.name).map_or(0, uncounted);
        if let Some(Workload { name, .. }) = after.workloads_in(namespace).find(has_more) {
            let problem = format!(
                "every container of workload {name} needs a {resource} request or limit, such as `resources.requests.{resource}`"
            );
            return Err(Refusal::QuotaExceeded { namespace: namespace.into(), problem });
        }
    }
    Ok(())
}

/// The number of slots that a workload may fill without another change by a user.
fn slots(workload: &Workload) -> u32 {
    let spec = &workload.spec;
    match spec.kind {
        _ if workload.deleting => 0,
        WorkloadKind::Service => {
            // Zero replicas disable autoscaling.
            let autoscaled =
                spec.autoscaling.filter(|_| spec.replicas > 0).map_or(0, |policy| policy.max_replicas);
            let replicas = spec.replicas.max(autoscaled);
            let surge =
                if spec.update.order == UpdateOrder::StartFirst { spec.update.parallelism } else { 0 };
            replicas + surge.min(replicas).max(workload.surge())
        }
        WorkloadKind::Daemon | WorkloadKind::Job => workload.wanted(),
        WorkloadKind::Cron => spec.replicas,
    }
}

fn counts_slot(workload: &Workload, slot: u32) -> bool {
    if workload.spec.kind == WorkloadKind::Daemon { workload.wants(slot) } else { slot < slots(workload) }
}

fn concurrent_tasks(workload: &Workload) -> u64 {
    slots(workload).min(workload.spec.job.as_ref().map_or(u32::MAX, |job| job.parallelism)).into()
}
