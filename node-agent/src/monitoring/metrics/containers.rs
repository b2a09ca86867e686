//! The metrics of the containers that this node owns, under cAdvisor's names and with the labels
//! that it has under Docker (`name`, `image`) and under Kubernetes (`namespace`, `pod`,
//! `container`).

use dray_agent_core::counters::{Counter, Totals};
use dray_host::clock::unix_ms;
use dray_model::assignment::Assignment;
use dray_model::image;
use dray_model::spec::Container;
use dray_runtime::CgroupUsage;
use dray_telemetry::{Labels, Scrape, task_labels};

use crate::instance::{InstanceContainer, Links, local_volume, read_totals};
use crate::lifecycle::CPU_PERIOD_US;
use crate::machine::Machine;

/// Counters, each with its name and help text. Those in microseconds are exported in seconds.
type Counters = &'static [(Counter, &'static str, &'static str)];

const PLAIN: Counters = &[
    (Counter::UserUs, "container_cpu_user_seconds_total", "CPU time in user mode"),
    (Counter::SystemUs, "container_cpu_system_seconds_total", "CPU time in the kernel"),
    (
        Counter::Periods,
        "container_cpu_cfs_periods_total",
        "Periods in which the CPU limit was enforced",
    ),
    (
        Counter::ThrottledPeriods,
        "container_cpu_cfs_throttled_periods_total",
        "Periods in which the CPU limit was reached",
    ),
    (
        Counter::ThrottledUs,
        "container_cpu_cfs_throttled_seconds_total",
        "Time throttled by the CPU limit",
    ),
    (
        Counter::CpuPressureUs,
        "container_pressure_cpu_waiting_seconds_total",
        "Time in which a process waited for a CPU",
    ),
    (
        Counter::MemoryPressureUs,
        "container_pressure_memory_waiting_seconds_total",
        "Time in which a process waited for memory",
    ),
    (
        Counter::IoPressureUs,
        "container_pressure_io_waiting_seconds_total",
        "Time in which a process waited for I/O",
    ),
    (Counter::OomKills, "container_oom_events_total", "Processes killed for lack of memory"),
    (Counter::ReadBytes, "container_fs_reads_bytes_total", "Bytes read from disk, on cgroup v2"),
    (
        Counter::WrittenBytes,
        "container_fs_writes_bytes_total",
        "Bytes written to disk, on cgroup v2",
    ),
];
const CPU: Counters = &[(Counter::CpuUs, "container_cpu_usage_seconds_total", "CPU time")];
const NETWORK: Counters = &[
    (
        Counter::ReceivedBytes,
        "container_network_receive_bytes_total",
        "Bytes that the task has received",
    ),
    (
        Counter::ReceivedPackets,
        "container_network_receive_packets_total",
        "Packets that the task has received",
    ),
    (Counter::SentBytes, "container_network_transmit_bytes_total", "Bytes that the task has sent"),
    (
        Counter::SentPackets,
        "container_network_transmit_packets_total",
        "Packets that the task has sent",
    ),
];

struct Sample<'a> {
    labels: Labels,
    spec: &'a Container,
    usage: CgroupUsage,
    totals: Totals,
}

/// Adds the metrics of this node's containers. With `skips_frozen`, frozen ones are left out.
pub(super) fn add_containers(
    scrape: &mut Scrape,
    machine: &Machine,
    assignment: &Assignment,
    skips_frozen: bool,
) {
    let samples = read_samples(machine, assignment, skips_frozen);
    add_gauges(scrape, &samples);

    add_counters(scrape, &samples, PLAIN, None);
    // cAdvisor gives its CPU and network series one more label each.
    add_counters(scrape, &samples, CPU, Some(("cpu", "total")));
    add_counters(scrape, &samples, NETWORK, Some(("interface", "eth0")));
}

fn add_counters(
    scrape: &mut Scrape,
    samples: &[Sample<'_>],
    counters: Counters,
    extra_label: Option<(&'static str, &str)>,
) {
    let extra_label = extra_label.map(|(key, value)| (key, value.to_owned()));
    let mut rows =
        scrape.rows(samples, |sample| sample.labels.iter().chain(&extra_label).cloned().collect());

    for (counter, name, help) in counters {
        // Times are counted in microseconds.
        let divisor = if name.ends_with("_seconds_total") { 1e6 } else { 1.0 };
        rows = rows.add(name, help, |sample| {
            sample.totals.counters.get(counter).map(|value| *value as f64 / divisor)
        });
    }
}

/// Reads the usage of each container that has processes. A frozen container is left out while its
/// task migrates.
///
/// `skips_frozen` leaves out all frozen containers. It is set while the node has no contact with a
/// leader, because such a container may have moved to another node, which exports it too.
fn read_samples<'a>(
    machine: &Machine,
    assignment: &'a Assignment,
    skips_frozen: bool,
) -> Vec<Sample<'a>> {
    let links = Links::read();
    let owned = assignment
        .tasks
        .values()
        .flat_map(|task| InstanceContainer::containers(&task.instance(), task));

    let mut samples = Vec::new();
    for (member, spec) in owned {
        let Ok((usage, totals)) = read_totals(machine, &member, &links) else { continue };
        if usage.pids == 0 {
            continue;
        }

        // A migration's target continues from the counters as of the freeze. The frozen container's
        // counters still creep up on this node, so after a sample of them, the target's values
        // would seem to go back.
        let is_migrating = assignment
            .migrations
            .values()
            .any(|migration| migration.task.task == member.instance.task);
        if (skips_frozen || is_migrating) && machine.cgroup(&member).is_frozen().unwrap_or(true) {
            continue;
        }

        samples.push(Sample { labels: labels(&member, spec), spec, usage, totals });
    }
    samples
}

fn add_gauges(scrape: &mut Scrape, samples: &[Sample<'_>]) {
    let now_s = unix_ms() / 1000;
    scrape
        .rows(samples, |sample| sample.labels.clone())
        .add("container_last_seen", "The time of the scrape", |_| now_s)
        .add("container_start_time_seconds", "When the container started", |sample| {
            sample.totals.started_s
        })
        .add("container_memory_usage_bytes", "Memory in use, with all page cache", |sample| {
            sample.usage.memory_bytes
        })
        .add(
            "container_memory_working_set_bytes",
            "Memory in use, without inactive page cache",
            |sample| sample.usage.working_set_bytes,
        )
        .add("container_memory_rss", "Anonymous memory in bytes", |sample| {
            sample.usage.anonymous_bytes
        })
        .add("container_memory_cache", "Page cache in bytes", |sample| sample.usage.cache_bytes)
        .add("container_threads", "Processes and threads", |sample| sample.usage.pids)
        .add("container_spec_memory_limit_bytes", "The memory limit, or 0", |sample| {
            sample.spec.resources.limits.memory.map_or(0, |limit| limit.0)
        })
        .add("container_spec_cpu_period", "The period of the CPU limit in microseconds", |_| {
            CPU_PERIOD_US
        })
        .add("container_spec_cpu_quota", "The CPU limit in microseconds per period", |sample| {
            sample.spec.resources.limits.cpu.map(|limit| limit.0 * CPU_PERIOD_US / 1000)
        });
}

/// Adds how full the mounted volumes are.
pub(super) fn add_volumes(scrape: &mut Scrape, machine: &Machine, assignment: &Assignment) {
    let mounted = assignment
        .tasks
        .values()
        .flat_map(|task| task.volumes.iter().map(|volume| (&task.task, volume)));
    let measured = mounted.filter_map(|(task, volume)| {
        let local = local_volume(machine, &volume.dir);
        Some((task, &volume.name, dray_volume::usage(&local.image(), &local.mount_point()).ok()?))
    });

    scrape
        .rows(measured, |(task, name, _)| {
            [task_labels(task), vec![("volume", name.to_string())]].concat()
        })
        .add("dray_volume_used_bytes", "Used space in a volume", |(.., usage)| usage.used_bytes)
        .add("dray_volume_available_bytes", "Free space in a volume", |(.., usage)| {
            usage.free_bytes
        });
}

/// Only `id` changes when the task migrates. Without that, a task that returns to a node would
/// continue its old series, whose rate would then include what the task has counted elsewhere.
fn labels(member: &InstanceContainer, spec: &Container) -> Labels {
    let task = &member.instance.task;
    let name =
        member.secondary_name().map_or_else(|| task.to_string(), |name| format!("{task}/{name}"));
    let own = [
        ("id", format!("/dray/{member}")),
        ("name", name),
        ("image", image::name(&spec.image).into()),
        ("container", spec.name.clone()),
    ];
    own.into_iter().chain(task_labels(task)).collect()
}
