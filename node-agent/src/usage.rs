//! Measures what the tasks use, and what else runs on the machine, for the leader's balancer.
//!
//! The agent keeps each task's history too, only so that a new leader can have it.

use crate::handle::NodeHandle;
use crate::instance::{Member, runtime_id};
use crate::machine::Machine;
use anyhow::{Context as _, Result};
use container_runtime::Usage;
use dray_linux::clock::{boot_ms, unix_ms};
use dray_model::assignment::Assignment;
use dray_model::ids::InstanceId;
use dray_model::usage::{NodeUsage, REPORT_INTERVAL_MS, TaskUsage, UsageHistories};
use procfs::{Current, CurrentSI, KernelStats, Meminfo};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;

/// The time between two samples while memory is filling up, or tasks have just come.
const FAST_INTERVAL_MS: u64 = 2_000;
/// From this share of the node's memory on, in percent, it counts as filling up.
const FILLING_PERCENT: u64 = 60;
/// From this share of its limit on, in percent, a container runs at its limit.
const AT_LIMIT_PERCENT: u64 = 90;

/// The kernel's counters at one moment.
#[derive(Debug, Default)]
struct Counters {
    at_ms: u64,
    /// The instances that are assigned, each with its running containers and their CPU limits.
    tasks: BTreeMap<InstanceId, BTreeMap<u32, (Usage, Option<u64>)>>,
    /// The ticks in which the machine's CPUs were idle, and all ticks.
    ticks: (u64, u64),
    available_bytes: u64,
}

/// Runs as long as the agent.
pub(crate) async fn keep(machine: Machine, node: NodeHandle, histories: watch::Sender<UsageHistories>) {
    let (mut before, mut has_new_tasks) = (Counters::default(), true);
    loop {
        let assignment = node.assignment();
        let is_known = assignment.tasks.keys().eq(before.tasks.keys().map(|id| &id.task));
        let is_due = has_new_tasks
            || !is_known
            || boot_ms() + FAST_INTERVAL_MS / 2 >= before.at_ms + REPORT_INTERVAL_MS;
        let sample = move |machine: &Machine| {
            (is_due || is_filling(machine)).then(|| read(machine, &assignment)).transpose()
        };
        match machine.blocking(sample).await {
            Ok(Some(now)) => {
                has_new_tasks = before.at_ms == 0
                    || now.tasks.iter().any(|(id, running)| {
                        !running.is_empty() && before.tasks.get(id).is_none_or(BTreeMap::is_empty)
                    });
                if before.at_ms > 0 {
                    let is_migrating = !node.assignment().migrations.is_empty();
                    histories
                        .send_modify(|histories| record(&machine, histories, (&before, &now), is_migrating));
                }
                before = now;
            }
            Ok(None) => {}
            Err(error) => tracing::warn!("failed to measure usage: {error:#}"),
        }
        tokio::time::sleep(Duration::from_millis(FAST_INTERVAL_MS)).await;
    }
}

/// Takes over the past of tasks that have migrated here.
pub(crate) fn adopt(histories: &watch::Sender<UsageHistories>, arrived: UsageHistories) {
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

fn is_filling(machine: &Machine) -> bool {
    let threshold = machine.about.capacity.memory_bytes / 100 * FILLING_PERCENT;
    machine.cgroups.cgroup().usage().is_ok_and(|all| all.unreclaimable_bytes > threshold)
}

fn read(machine: &Machine, assignment: &Assignment) -> Result<Counters> {
    let mut tasks = BTreeMap::new();
    for task in assignment.tasks.values() {
        let id = InstanceId { task: task.task.clone(), epoch: task.epoch };
        let running = Member::containers(&id, task).into_iter().filter_map(|(member, container)| {
            let usage =
                machine.cgroups.instance(&runtime_id(&member)).usage().ok().filter(|usage| usage.pids > 0)?;
            Some((member.number, (usage, container.resources.limits.cpu.map(|limit| limit.0))))
        });
        let running = running.collect();
        tasks.insert(id, running);
    }
    let cpu = KernelStats::current().context("read /proc/stat")?.total;
    let idle = cpu.idle + cpu.iowait.unwrap_or(0);
    let busy = cpu.user
        + cpu.nice
        + cpu.system
        + [cpu.irq, cpu.softirq, cpu.steal].into_iter().flatten().sum::<u64>();
    let available_bytes = Meminfo::current().context("read /proc/meminfo")?.mem_available.unwrap_or(u64::MAX);
    Ok(Counters { at_ms: boot_ms(), tasks, ticks: (idle, idle + busy), available_bytes })
}

fn record(
    machine: &Machine,
    histories: &mut UsageHistories,
    (before, now): (&Counters, &Counters),
    is_migrating: bool,
) {
    let mut usage = NodeUsage::default();
    for (id, containers) in &now.tasks {
        let pairs =
            containers.iter().filter_map(|(number, now)| Some((&before.tasks.get(id)?.get(number)?.0, now)));
        let each =
            pairs.map(|(earlier, (later, limit))| rates(earlier, later, *limit, now.at_ms - before.at_ms));
        // A task that is being restarted keeps its history, and uses nothing meanwhile.
        let used =
            each.reduce(together).or_else(|| histories.tasks.get(&id.task).map(|_| TaskUsage::default()));
        usage.tasks.extend(used.map(|used| (id.task.clone(), used)));
    }
    // What a migration takes is over soon, and the memory that it brings is counted for its task already. A task
    // that has no rates yet would count as other load, too.
    let is_complete =
        now.tasks.iter().all(|(id, containers)| containers.is_empty() || usage.tasks.contains_key(&id.task));
    let held = histories.other.as_ref().filter(|_| is_migrating || !is_complete).map(|other| other.last);
    usage.other = held.unwrap_or_else(|| other(machine, usage.total(), before, now));
    histories.tasks.retain(|task, _| usage.tasks.contains_key(task));
    histories.record(&usage, machine.about.capacity, unix_ms());
}

/// Where `[capacity]` is configured, the operator has set the rest of the machine aside for other processes.
fn other(machine: &Machine, tasks: TaskUsage, before: &Counters, now: &Counters) -> TaskUsage {
    let (configured, capacity) = (&machine.config.capacity, machine.about.capacity);
    let (idle, all) =
        (now.ticks.0.saturating_sub(before.ticks.0), now.ticks.1.saturating_sub(before.ticks.1));
    let busy_millis = capacity.cpu_millis * all.saturating_sub(idle) / all.max(1);
    let cpu_millis = if configured.cpu.is_some() { 0 } else { busy_millis.saturating_sub(tasks.cpu_millis) };
    let taken_bytes = capacity.memory_bytes.saturating_sub(now.available_bytes);
    let bytes =
        if configured.memory.is_some() { 0 } else { taken_bytes.saturating_sub(tasks.unreclaimable_bytes) };
    TaskUsage { cpu_millis, working_set_bytes: bytes, unreclaimable_bytes: bytes, ..TaskUsage::default() }
}

/// What one container has used between two samples. Microseconds per millisecond are thousandths.
fn rates(before: &Usage, now: &Usage, limit_millis: Option<u64>, elapsed_ms: u64) -> TaskUsage {
    let rate = |before_us: u64, now_us: u64| now_us.saturating_sub(before_us) / elapsed_ms.max(1);
    let share = |before_us, now_us| u32::try_from(rate(before_us, now_us).min(1000)).unwrap_or(1000);
    let (cpu_millis, pressures) = (rate(before.cpu_us, now.cpu_us), before.pressure.zip(now.pressure));
    TaskUsage {
        cpu_millis,
        cpu_pressure_permille: pressures.map(|(before, now)| share(before.cpu_us, now.cpu_us)),
        memory_pressure_permille: pressures.map(|(before, now)| share(before.memory_us, now.memory_us)),
        is_at_limit: limit_millis.is_some_and(|limit| cpu_millis * 100 >= limit * AT_LIMIT_PERCENT),
        working_set_bytes: now.working_set_bytes,
        unreclaimable_bytes: now.unreclaimable_bytes,
    }
}

/// Two containers of a task. The busier one says whether the task waits.
fn together(one: TaskUsage, other: TaskUsage) -> TaskUsage {
    TaskUsage {
        cpu_millis: one.cpu_millis + other.cpu_millis,
        memory_pressure_permille: one.memory_pressure_permille.max(other.memory_pressure_permille),
        working_set_bytes: one.working_set_bytes + other.working_set_bytes,
        unreclaimable_bytes: one.unreclaimable_bytes + other.unreclaimable_bytes,
        ..if one.cpu_millis >= other.cpu_millis { one } else { other }
    }
}
