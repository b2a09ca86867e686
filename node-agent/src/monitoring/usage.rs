//! Measures the resource usage of tasks and of other processes on the machine. The leader uses it
//! to decide which tasks to migrate to balance load.
//!
//! The agent also keeps each task's usage history, to hand it to a new leader, and its recent
//! samples, for charts.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use dray_host::clock::unix_ms;
use dray_linux::clock::boot_ms;
use dray_model::assignment::Assignment;
use dray_model::ids::{InstanceId, TaskId};
use dray_model::usage::{NodeUsage, REPORT_INTERVAL_MS, TaskUsage, UsageHistories};
use dray_runtime::CgroupUsage;
use parking_lot::Mutex;
use procfs::{Current, CurrentSI, KernelStats, Meminfo};
use tokio::sync::watch;

use crate::handle::NodeHandle;
use crate::instance::{InstanceContainer, local_volume, writable_layer};
use crate::machine::Machine;

/// Interval for sampling CPU and memory usage while the node's memory usage is high or new tasks
/// have just started. A fifth of the usual interval, and above the leader's `REPORT_GAP_MS`.
const FAST_INTERVAL_MS: u64 = 2_000;
/// Share of the node's memory, in percent, above which usage is sampled at the fast interval. Well
/// below the balancer's `COST_KNEE`, so that it sees fast growth in time.
const HIGH_MEMORY_PERCENT: u64 = 60;
/// Share of its CPU limit, in percent, from which a container counts as running at its limit. A
/// throttled container's average stays a little below its limit.
const AT_LIMIT_PERCENT: u64 = 90;
/// How long samples are kept for usage histories. Balances the history that users see against the
/// agent's memory.
const SAMPLES_KEPT_MS: u64 = 3_600_000;
/// Older samples are thinned out to the usual interval. Only recent ones are worth five times the
/// memory.
const ALL_SAMPLES_KEPT_MS: u64 = 300_000;

/// A sample of the kernel's CPU and memory usage counters, for the machine and for each container.
#[derive(Debug)]
struct Counters {
    at_ms: u64,
    /// The running containers of each task instance assigned to this node, by container index.
    tasks: BTreeMap<InstanceId, BTreeMap<u32, ContainerCounters>>,
    ticks: CpuTicks,
    volume_bytes: BTreeMap<TaskId, u64>,
    available_bytes: u64,
}

#[derive(Debug)]
struct ContainerCounters {
    usage: CgroupUsage,
    cpu_limit_millis: Option<u64>,
    layer_bytes: u64,
}

/// The machine's CPU time since it booted.
#[derive(Debug, Clone, Copy)]
struct CpuTicks {
    idle: u64,
    total: u64,
}

/// The node's usage reports of the last hour, for charts. Each has its time in Unix milliseconds.
#[derive(Debug, Clone, Default)]
pub(crate) struct RecentSamples(Arc<Mutex<VecDeque<(u64, NodeUsage)>>>);

impl RecentSamples {
    /// Returns the samples of a task, or of the whole node.
    pub(crate) fn of(&self, task: Option<&TaskId>) -> Vec<(u64, TaskUsage)> {
        let select = |usage: &NodeUsage| {
            task.map_or_else(|| Some(usage.total()), |id| usage.tasks.get(id).copied())
        };
        self.0.lock().iter().filter_map(|(at_ms, usage)| Some((*at_ms, select(usage)?))).collect()
    }

    fn push(&self, usage: NodeUsage, now_ms: u64) {
        let mut samples = self.0.lock();
        // Samples at the fast interval are thinned out as they age.
        let mut kept_ms = 0;
        samples.retain(|(at_ms, _)| {
            let is_needed = |age_ms| {
                age_ms < ALL_SAMPLES_KEPT_MS
                    || *at_ms >= kept_ms + REPORT_INTERVAL_MS - FAST_INTERVAL_MS
            };
            let keeps = now_ms
                .checked_sub(*at_ms)
                .is_some_and(|age_ms| age_ms < SAMPLES_KEPT_MS && is_needed(age_ms));
            kept_ms = if keeps { *at_ms } else { kept_ms };
            keeps
        });

        samples.push_back((now_ms, usage));
    }
}

/// Samples resource usage into `histories` and `samples` for the lifetime of the agent.
pub(crate) async fn run_sampler(
    machine: Machine,
    node: NodeHandle,
    histories: watch::Sender<UsageHistories>,
    samples: RecentSamples,
) {
    let mut previous: Option<Counters> = None;
    // Rates need two samples, so the first sample of the node or of a task is followed up soon.
    let mut needs_second_sample = false;
    loop {
        // The loop wakes at the fast interval, but usually samples only at the report interval. It
        // samples sooner if the node's tasks have changed, or while its memory usage is high.
        let assignment = node.assignment();
        let is_due = needs_second_sample
            || previous.as_ref().is_none_or(|previous| is_outdated(previous, &assignment));
        let sampled = machine.blocking(move |machine| {
            if is_due || is_memory_high(machine) {
                read_counters(machine, &assignment).map(Some)
            } else {
                Ok(None)
            }
        });

        match sampled.await {
            Ok(Some(now)) => {
                needs_second_sample =
                    previous.as_ref().is_none_or(|before| has_started_task(before, &now));

                if let Some(before) = &previous {
                    let is_migrating = !node.assignment().migrations.is_empty();
                    histories.send_modify(|histories| {
                        record_usage(&machine, histories, before, &now, is_migrating)
                    });
                    samples.push(histories.borrow().last(), unix_ms());
                }
                previous = Some(now);
            }
            // No sample was due.
            Ok(None) => {}
            Err(error) => tracing::warn!("failed to measure usage: {error:#}"),
        }

        tokio::time::sleep(Duration::from_millis(FAST_INTERVAL_MS)).await;
    }
}

/// Whether the node has other tasks than in the `previous` sample, or the report interval is over.
fn is_outdated(previous: &Counters, assignment: &Assignment) -> bool {
    let has_same_tasks = assignment.tasks.keys().eq(previous.tasks.keys().map(|id| &id.task));
    // The margin of half a step picks the step that is nearest to the due time.
    !has_same_tasks || boot_ms() + FAST_INTERVAL_MS / 2 >= previous.at_ms + REPORT_INTERVAL_MS
}

/// Whether a task has running containers `now`, but had none `before`.
fn has_started_task(before: &Counters, now: &Counters) -> bool {
    now.tasks.iter().any(|(id, running)| {
        !running.is_empty() && before.tasks.get(id).is_none_or(BTreeMap::is_empty)
    })
}

/// Imports the usage histories of tasks that have migrated to this node.
pub(crate) fn adopt_histories(histories: &watch::Sender<UsageHistories>, arrived: UsageHistories) {
    histories.send_if_modified(|own| {
        for (task, mut history) in arrived.tasks {
            if let Some(own) = own.tasks.get_mut(&task) {
                history.last = own.last;
                *own = history;
            }
        }
        false
    });
}

fn is_memory_high(machine: &Machine) -> bool {
    let threshold = machine.about.capacity.memory_bytes / 100 * HIGH_MEMORY_PERCENT;
    machine.cgroups.cgroup().usage().is_ok_and(|all| all.unreclaimable_bytes > threshold)
}

/// Samples the counters of the machine and of the assigned tasks' running containers.
fn read_counters(machine: &Machine, assignment: &Assignment) -> Result<Counters> {
    let mut tasks = BTreeMap::new();
    let mut volume_bytes = BTreeMap::new();
    for task in assignment.tasks.values() {
        let id = task.instance();
        let mut running = BTreeMap::new();
        for (member, container) in InstanceContainer::containers(&id, task) {
            if let Ok(usage) = machine.cgroup(&member).usage()
                && usage.pids > 0
            {
                let cpu_limit_millis = container.resources.limits.cpu.map(|limit| limit.0);
                // The container may just have been removed.
                let layer_bytes = writable_layer(machine, &member).used_bytes().unwrap_or(0);
                let counters = ContainerCounters { usage, cpu_limit_millis, layer_bytes };
                running.insert(member.number, counters);
            }
        }
        tasks.insert(id, running);

        let volumes = task.volumes.iter().map(|volume| local_volume(machine, &volume.dir));
        volume_bytes.insert(task.task.clone(), volumes.map(|local| local.used_bytes()).sum());
    }

    let ticks = read_cpu_ticks()?;
    let available_bytes = Meminfo::current()
        .context("failed to read /proc/meminfo")?
        .mem_available
        .unwrap_or(u64::MAX);

    Ok(Counters { at_ms: boot_ms(), tasks, volume_bytes, ticks, available_bytes })
}

fn read_cpu_ticks() -> Result<CpuTicks> {
    let cpu = KernelStats::current().context("failed to read /proc/stat")?.total;
    let idle = cpu.idle + cpu.iowait.unwrap_or(0);
    let busy = cpu.user
        + cpu.nice
        + cpu.system
        + [cpu.irq, cpu.softirq, cpu.steal].into_iter().flatten().sum::<u64>();
    Ok(CpuTicks { idle, total: idle + busy })
}

/// Computes the usage between two samples, and adds it to `histories`.
fn record_usage(
    machine: &Machine,
    histories: &mut UsageHistories,
    before: &Counters,
    now: &Counters,
    is_migrating: bool,
) {
    let mut usage = NodeUsage::default();
    for id in now.tasks.keys() {
        let used = match task_rates(id, before, now) {
            Some(used) => used,
            // A restarting task keeps its history and counts as using nothing in the meantime.
            None if histories.tasks.contains_key(&id.task) => TaskUsage::default(),
            // A new task has no rates yet.
            None => continue,
        };
        let volume_bytes = now.volume_bytes[&id.task];
        let layer_bytes = now.tasks[id].values().map(|container| container.layer_bytes).sum();
        usage.tasks.insert(id.task.clone(), TaskUsage { volume_bytes, layer_bytes, ..used });
    }

    // Keep the last value of non-task usage during a migration, whose overhead is brief and whose
    // memory already counts for its task. Also keep it while a container has no rates yet, or
    // that container would count as non-task usage.
    usage.other = match &histories.other {
        Some(other) if is_migrating || !has_all_rates(before, now) => other.last,
        _ => non_task_usage(machine, usage.total(), before, now),
    };

    histories.tasks.retain(|task, _| usage.tasks.contains_key(task));

    histories.record(&usage, machine.about.capacity, unix_ms());
}

/// Whether every container that is running `now` is also in the sample `before`.
fn has_all_rates(before: &Counters, now: &Counters) -> bool {
    now.tasks.iter().all(|(id, running)| {
        let earlier = before.tasks.get(id);
        running.keys().all(|number| earlier.is_some_and(|earlier| earlier.contains_key(number)))
    })
}

/// Computes a task's usage from those of its containers that are in both samples. Returns `None` if
/// there are none.
fn task_rates(id: &InstanceId, before: &Counters, now: &Counters) -> Option<TaskUsage> {
    let earlier_containers = before.tasks.get(id)?;
    let elapsed_ms = now.at_ms - before.at_ms;

    let mut usages = Vec::new();
    for (number, later) in now.tasks.get(id)? {
        if let Some(earlier) = earlier_containers.get(number) {
            usages.push(rates(&earlier.usage, &later.usage, later.cpu_limit_millis, elapsed_ms));
        }
    }
    usages.into_iter().reduce(combine)
}

/// Computes how much of the node's capacity goes to steal time and to processes outside of tasks.
///
/// If `[capacity]` offers only part of the machine, those processes are assumed to use the rest:
/// their CPU time counts only where it exceeds that rest, and their memory doesn't count.
fn non_task_usage(
    machine: &Machine,
    tasks: TaskUsage,
    before: &Counters,
    now: &Counters,
) -> TaskUsage {
    let configured = &machine.config.capacity;
    let capacity = machine.about.capacity;
    let unused_millis = capacity.cpu_millis.saturating_sub(tasks.cpu_millis);

    // Report no CPU usage for a node that shares its kernel with others, as in a local cluster.
    // Such nodes all compete with the same processes, so migrating a task between them wouldn't
    // help.
    let ignores_cpu = configured.cpu.is_some() && machine.config.shares_kernel();
    let cpu_millis = if ignores_cpu {
        0
    } else {
        // Whatever the tasks haven't used, and wasn't idle either, has gone to something else.
        unavailable_millis(unused_millis, machine.about.capabilities.cpus, before.ticks, now.ticks)
    };

    // Memory that is neither available nor held by tasks belongs to other processes.
    let taken_bytes = capacity.memory_bytes.saturating_sub(now.available_bytes);
    let memory_bytes = if configured.memory.is_some() {
        0
    } else {
        taken_bytes.saturating_sub(tasks.unreclaimable_bytes)
    };

    TaskUsage {
        cpu_millis,
        working_set_bytes: memory_bytes,
        unreclaimable_bytes: memory_bytes,
        ..TaskUsage::default()
    }
}

/// Computes one container's resource usage between two cgroup samples. CPU microseconds per elapsed
/// millisecond are millicores; stall microseconds per millisecond are permille of pressure.
fn rates(
    before: &CgroupUsage,
    now: &CgroupUsage,
    limit_millis: Option<u64>,
    elapsed_ms: u64,
) -> TaskUsage {
    let rate = |before_us: u64, now_us: u64| now_us.saturating_sub(before_us) / elapsed_ms.max(1);
    let pressure_permille =
        |before_us, now_us| u32::try_from(rate(before_us, now_us).min(1000)).unwrap_or(1000);
    let cpu_millis = rate(before.cpu_us, now.cpu_us);
    let pressures = before.pressure.zip(now.pressure);

    TaskUsage {
        cpu_millis,
        cpu_pressure_permille: pressures
            .map(|(before, now)| pressure_permille(before.cpu_us, now.cpu_us)),
        memory_pressure_permille: pressures
            .map(|(before, now)| pressure_permille(before.memory_us, now.memory_us)),
        is_at_limit: limit_millis.is_some_and(|limit| cpu_millis * 100 >= limit * AT_LIMIT_PERCENT),
        working_set_bytes: now.working_set_bytes,
        unreclaimable_bytes: now.unreclaimable_bytes,
        // Disk usage isn't in the cgroup, so the caller fills it in.
        volume_bytes: 0,
        layer_bytes: 0,
    }
}

/// Combines the resource usage of two containers of a task. The CPU pressure, and whether the task
/// runs at its CPU limit, come from the container that uses more CPU.
fn combine(one: TaskUsage, other: TaskUsage) -> TaskUsage {
    TaskUsage {
        cpu_millis: one.cpu_millis + other.cpu_millis,
        memory_pressure_permille: one.memory_pressure_permille.max(other.memory_pressure_permille),
        working_set_bytes: one.working_set_bytes + other.working_set_bytes,
        unreclaimable_bytes: one.unreclaimable_bytes + other.unreclaimable_bytes,
        ..if one.cpu_millis >= other.cpu_millis { one } else { other }
    }
}

/// Returns how much of the capacity that tasks haven't used wasn't idle either.
fn unavailable_millis(unused_millis: u64, cpus: u32, before: CpuTicks, now: CpuTicks) -> u64 {
    let idle_ticks = now.idle.saturating_sub(before.idle);
    let all_ticks = now.total.saturating_sub(before.total);

    unused_millis.saturating_sub(u64::from(cpus) * 1000 * idle_ticks / all_ticks.max(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a sample of one task, in which the containers with these numbers are running.
    fn sample(running: &[u32]) -> Counters {
        let counters = || ContainerCounters {
            usage: CgroupUsage::default(),
            cpu_limit_millis: None,
            layer_bytes: 0,
        };
        let containers = running.iter().map(|number| (*number, counters())).collect();
        let id: InstanceId = "web-0@1".parse().unwrap();
        Counters {
            at_ms: 0,
            tasks: BTreeMap::from([(id, containers)]),
            ticks: CpuTicks { idle: 0, total: 0 },
            volume_bytes: BTreeMap::new(),
            available_bytes: 0,
        }
    }

    #[test]
    fn restarted_container_has_no_rates_until_its_second_sample() {
        assert!(has_all_rates(&sample(&[0]), &sample(&[])), "an exited task uses nothing");
        assert!(!has_all_rates(&sample(&[]), &sample(&[0])));
        assert!(!has_all_rates(&sample(&[0]), &sample(&[0, 1])), "a sidecar has restarted");
        assert!(has_all_rates(&sample(&[0, 1]), &sample(&[0, 1])));
    }

    /// Of four CPUs, the node offers two, and its tasks use one.
    #[test]
    fn stolen_cpu_counts_once_the_rest_of_the_machine_is_busy() {
        let unavailable = [300, 100, 50, 0].map(|idle| {
            unavailable_millis(
                1000,
                4,
                CpuTicks { idle: 0, total: 0 },
                CpuTicks { idle, total: 400 },
            )
        });
        assert_eq!(unavailable, [0, 0, 500, 1000]);
    }
}
