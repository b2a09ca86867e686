//! Counts what a namespace's workloads request, and checks it against the namespace's quota.
//!
//! A workload counts with the most that it can come to request without another change by a user,
//! through autoscaling, a rolling update or a rollback. So a change is refused at once, and the
//! planner needs no checks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use dray_model::namespace::Quota;
use dray_model::resources::{CpuMillis, MemoryBytes, Quantities, ResourceAmounts};
use dray_model::spec::{Container, Template, WorkloadKind};
use dray_model::{DesiredState, Task, Volume, Workload};

use crate::refusal::Refusal;
use crate::state::{State, effective_requests};

/// With the tasks that are still stopping, a namespace may have this many times its quota. So it
/// can replace everything at once, but can't pile up tasks that ignore their stop signal.
const WITH_STOPPING_FACTOR: u64 = 2;

/// A sum that a quota can limit. Displayed as its field in the quota.
#[derive(Clone, Copy)]
enum Sum<'a> {
    Requests(Resource),
    Limits(Resource),
    Counted(&'a str),
    Disk,
}

#[derive(Clone, Copy)]
enum Resource {
    Cpu,
    Memory,
    Pids,
}

/// Returns a namespace's requests, as its quota counts them.
pub fn requested(state: &State, namespace: &str) -> ResourceAmounts {
    ResourceAmounts {
        cpu_millis: Sum::Requests(Resource::Cpu).of_namespace(state, namespace),
        memory_bytes: Sum::Requests(Resource::Memory).of_namespace(state, namespace),
        pids: Sum::Requests(Resource::Pids).of_namespace(state, namespace),
        disk_bytes: Sum::Disk.of_namespace(state, namespace),
    }
}

/// Returns what counts against each of a quota's limits, by the limit's field.
pub fn used(state: &State, namespace: &str, quota: &Quota) -> BTreeMap<String, String> {
    let mut used = BTreeMap::new();
    for (sum, _limit) in limited_sums(quota) {
        used.insert(sum.to_string(), sum.format(sum.of_namespace(state, namespace)));
    }
    used
}

/// Refuses a change that takes a namespace over its quota, or further over it.
pub(crate) fn check(before: &State, after: &State, namespace: &str) -> Result<(), Refusal> {
    let Some(spec) = after.namespace_spec(namespace) else { return Ok(()) };

    for (sum, limit) in limited_sums(&spec.quota) {
        let problem = sum
            .uncounted_problem(before, after, namespace)
            .or_else(|| sum.excess_problem(before, after, namespace, limit));
        if let Some(problem) = problem {
            return Err(Refusal::QuotaExceeded { namespace: namespace.into(), problem });
        }
    }
    Ok(())
}

/// Whether a change lowers a limit that the quota counts, and that a running task may already
/// exceed. The kernel can't take memory or processes back, so only a new task is sure to keep such
/// a limit.
pub(crate) fn needs_new_tasks(state: &State, old: &Workload, new: &Template) -> bool {
    let Some(spec) = state.namespace_spec(old.name.namespace()) else { return false };

    for resource in [Resource::Memory, Resource::Pids] {
        if resource.of(spec.quota.limits).is_none() {
            continue;
        }

        for (before, after) in old.spec.template.containers.iter().zip(&new.containers) {
            let limit_before = resource.of(before.resources.limits).unwrap_or(u64::MAX);
            let limit_after = resource.of(after.resources.limits).unwrap_or(u64::MAX);
            if limit_after < limit_before {
                return true;
            }
        }
    }

    false
}

fn limited_sums(quota: &Quota) -> Vec<(Sum<'_>, u64)> {
    let requests = Quantities { cpu: quota.cpu, memory: quota.memory, pids: quota.pids };

    let mut sums = Vec::new();
    for resource in [Resource::Cpu, Resource::Memory, Resource::Pids] {
        sums.extend(resource.of(requests).map(|limit| (Sum::Requests(resource), limit)));
        sums.extend(resource.of(quota.limits).map(|limit| (Sum::Limits(resource), limit)));
    }
    sums.extend(quota.disk.map(|limit| (Sum::Disk, limit.0)));
    sums.extend(quota.counted_resources.iter().map(|(name, limit)| (Sum::Counted(name), *limit)));
    sums
}

impl Sum<'_> {
    /// Finds a workload with additional containers that would use a resource without adding to this
    /// sum.
    fn uncounted_problem(self, before: &State, after: &State, namespace: &str) -> Option<String> {
        for new in after.workloads_in(namespace) {
            let uncounted = self.uncounted_containers(after, new);
            if uncounted == 0 {
                continue;
            }

            let name = &new.name;
            let old = before.workload(name);
            if old.is_none_or(|old| uncounted > self.uncounted_containers(before, old)) {
                return Some(format!(
                    "every container of workload {name} needs {}; a container that is applied \
                     without gets the namespace's `defaultLimits`, if it has any",
                    self.requirement()
                ));
            }
        }

        None
    }

    /// Describes how the change from `before` to `after` exceeds this sum's `limit`, if it does.
    /// Only an increase is a problem, so a namespace that is over its quota can still shrink.
    fn excess_problem(
        self,
        before: &State,
        after: &State,
        namespace: &str,
        limit: u64,
    ) -> Option<String> {
        let total = self.of_namespace(after, namespace);
        if total > limit
            && let Some(rise) = self.rise(self.of_namespace(before, namespace), total)
        {
            return Some(format!(
                "{rise}, but the quota is {}; request less, or have an operator of the whole \
                 cluster raise the quota",
                self.format(limit)
            ));
        }

        // Tasks that are still stopping aren't in `total`, but they hold resources. A second,
        // looser limit includes them, so that a namespace can't pile up tasks that don't stop.
        let total_with_stopping = self.with_stopping(after, namespace);
        if total_with_stopping > limit.saturating_mul(WITH_STOPPING_FACTOR)
            && let Some(rise) =
                self.rise(self.with_stopping(before, namespace), total_with_stopping)
        {
            return Some(format!(
                "with the tasks that are stopping, {rise}, which is more than twice the quota; \
                 retry once they have stopped"
            ));
        }

        None
    }

    /// Describes a change of this sum, if it is an increase.
    fn rise(self, old: u64, new: u64) -> Option<String> {
        if new <= old {
            return None;
        }
        Some(format!("{self} would rise from {} to {}", self.format(old), self.format(new)))
    }

    /// Like [`Sum::of_namespace`], but also counts surplus tasks until they have stopped.
    fn with_stopping(self, state: &State, namespace: &str) -> u64 {
        // A volume counts anyway.
        if let Sum::Disk = self {
            return 0;
        }

        let mut total: u64 = 0;
        for workload in state.workloads_in(namespace) {
            let running = sum_of_live_tasks(state, workload, |template| self.of_task(template));
            total = total.saturating_add(running.max(self.of_workload(state, workload)));
        }
        total
    }

    fn of_namespace(self, state: &State, namespace: &str) -> u64 {
        let workloads =
            state.workloads_in(namespace).map(|workload| self.of_workload(state, workload));
        let mut total = workloads.fold(0, u64::saturating_add);

        // A volume counts in full while it exists, also if no workload asks for it, or for less.
        if let Sum::Disk = self {
            for volume in state.volumes_in(namespace) {
                let counted = counted_with_workload(state, volume).unwrap_or(0);
                total = total.saturating_add(volume.size_bytes.saturating_sub(counted));
            }
        }
        total
    }

    /// Each task counts with the largest of the workload's templates: the newest, those that still
    /// run, and the one that a failed update would roll back to.
    fn of_workload(self, state: &State, workload: &Workload) -> u64 {
        let mut largest = self.of_task(&workload.spec.template);
        if let Sum::Disk = self {
            return largest.saturating_mul(workload.most_slots().into());
        }

        let mut revisions: BTreeSet<u64> =
            live_tasks(state, workload).map(|task| task.revision).collect();
        revisions.extend(workload.rollout.and_then(|rollout| rollout.from));
        for template in
            revisions.into_iter().filter_map(|revision| state.template(&workload.name, revision))
        {
            largest = largest.max(self.of_task(template));
        }

        // Lowering a job's parallelism stops no task.
        let staying =
            live_tasks(state, workload).filter(|task| counts_slot(workload, task.id.slot));
        largest.saturating_mul(concurrent_tasks(workload).max(staying.count() as u64))
    }

    fn of_task(self, template: &Template) -> u64 {
        match self {
            Sum::Requests(Resource::Cpu) => effective_requests(template).cpu_millis,
            Sum::Requests(Resource::Memory) => effective_requests(template).memory_bytes,
            Sum::Requests(Resource::Pids) => effective_requests(template).pids,
            Sum::Limits(resource) => effective_limit(template, resource),
            Sum::Counted(name) => template.counted_resources.get(name).copied().unwrap_or(0),
            Sum::Disk => {
                template.volumes().map(|volume| volume.size.0).fold(0, u64::saturating_add)
            }
        }
    }

    /// Counts the containers of all tasks that would use a resource without adding to this sum.
    fn uncounted_containers(self, state: &State, workload: &Workload) -> u64 {
        let wanted = concurrent_tasks(workload) * self.uncounted_in(&workload.spec.template);
        let running = sum_of_live_tasks(state, workload, |template| self.uncounted_in(template));
        wanted.max(running)
    }

    fn uncounted_in(self, template: &Template) -> u64 {
        template.containers.iter().filter(|container| self.misses(container)).count() as u64
    }

    /// Whether a container can use a resource without adding to this sum.
    fn misses(self, Container { resources, .. }: &Container) -> bool {
        match self {
            Sum::Requests(Resource::Pids) | Sum::Counted(_) | Sum::Disk => false,
            Sum::Requests(resource) => {
                resource.of(resources.requests).is_none() && resource.of(resources.limits).is_none()
            }
            Sum::Limits(resource) => resource.of(resources.limits).is_none(),
        }
    }

    fn requirement(self) -> String {
        match self {
            Sum::Requests(_) => {
                format!("a {self} request or limit, such as `resources.requests.{self}`")
            }
            Sum::Limits(_) | Sum::Counted(_) | Sum::Disk => format!("`resources.{self}`"),
        }
    }

    fn format(self, amount: u64) -> String {
        match self {
            Sum::Requests(Resource::Cpu) | Sum::Limits(Resource::Cpu) => {
                CpuMillis(amount).to_string()
            }
            Sum::Requests(Resource::Memory) | Sum::Limits(Resource::Memory) | Sum::Disk => {
                MemoryBytes(amount).to_string()
            }
            Sum::Requests(Resource::Pids) | Sum::Limits(Resource::Pids) | Sum::Counted(_) => {
                amount.to_string()
            }
        }
    }
}

impl fmt::Display for Sum<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Sum::Requests(resource) => f.write_str(resource.name()),
            Sum::Limits(resource) => write!(f, "limits.{}", resource.name()),
            Sum::Counted(name) => write!(f, "countedResources.{name}"),
            Sum::Disk => f.write_str("disk"),
        }
    }
}

impl Resource {
    fn of(self, amounts: Quantities) -> Option<u64> {
        match self {
            Resource::Cpu => amounts.cpu.map(|cpu| cpu.0),
            Resource::Memory => amounts.memory.map(|memory| memory.0),
            Resource::Pids => amounts.pids,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Resource::Cpu => "cpu",
            Resource::Memory => "memory",
            Resource::Pids => "pids",
        }
    }
}

fn live_tasks<'a>(state: &'a State, workload: &'a Workload) -> impl Iterator<Item = &'a Task> {
    state.tasks_of(&workload.name).filter(|task| !state.is_vacant(task) && !state.has_exited(task))
}

/// Sums a measure of the templates that a workload's tasks really run.
fn sum_of_live_tasks(
    state: &State,
    workload: &Workload,
    measure: impl Fn(&Template) -> u64,
) -> u64 {
    let templates = live_tasks(state, workload)
        .filter_map(|task| state.template(&workload.name, task.revision));
    templates.map(|template| measure(template)).fold(0, u64::saturating_add)
}

/// Returns the sum of the limits of the containers that run together, or the largest limit of an
/// init container if that is higher.
fn effective_limit(template: &Template, resource: Resource) -> u64 {
    let mut together = 0;
    let mut largest_init = 0;
    for container in &template.containers {
        let limit = resource.of(container.resources.limits).unwrap_or(0);
        if container.is_init {
            largest_init = limit.max(largest_init);
        } else {
            together += limit;
        }
    }

    u64::max(together, largest_init)
}

/// Returns how many bytes of a volume its workload's request includes.
fn counted_with_workload(state: &State, volume: &Volume) -> Option<u64> {
    let slot = &volume.id.task;
    let owner = state.workload(&slot.workload)?;

    // A restore from a checkpoint detaches the volume, and creates another.
    let is_replaced = state.task(slot).is_some_and(|task| {
        task.restore.is_some() && (task.desired != DesiredState::Run || state.is_vacant(task))
    });
    if is_replaced || !counts_slot(owner, slot.slot) {
        return None;
    }

    let mount = owner.spec.template.volumes().find(|mount| mount.name == volume.id.name)?;
    Some(mount.size.0)
}

fn counts_slot(workload: &Workload, slot: u32) -> bool {
    if workload.spec.kind == WorkloadKind::Daemon {
        workload.wants(slot)
    } else {
        slot < workload.most_slots()
    }
}

fn concurrent_tasks(workload: &Workload) -> u64 {
    workload
        .most_slots()
        .min(workload.spec.job.as_ref().map_or(u32::MAX, |job| job.parallelism))
        .into()
}
