//! Reads a container's cumulative counters, and keeps them going across a migration.

use std::collections::{BTreeMap, HashMap};
use std::os::unix::fs::MetadataExt;

use anyhow::Result;
use dray_agent_core::counters::{Arrival, Counter, Totals};
use dray_network::address::host_end_name;
use dray_runtime::{CgroupUsage, SPEC_FILE};

use super::containers::InstanceContainer;
use crate::files::{read_json, write_json};
use crate::machine::Machine;

const FILE: &str = "counters.json";

/// The counters of this node's network links, by name.
pub(crate) struct Links(HashMap<String, procfs::net::DeviceStatus>);

impl Links {
    pub(crate) fn read() -> Links {
        Links(procfs::net::dev_status().unwrap_or_default())
    }
}

/// Reads a container's usage and totals. Fails if it doesn't exist.
pub(crate) fn read_totals(
    machine: &Machine,
    member: &InstanceContainer,
    links: &Links,
) -> Result<(CgroupUsage, Totals)> {
    let (usage, own) = read_own(machine, member, links)?;
    let arrival = read_json::<Arrival>(&machine.instance_run_dir(member).join(FILE))?;
    Ok((usage, arrival.map(|one| one.continued(&own)).unwrap_or(own)))
}

/// Makes a restored container's totals continue from those on the migration's source.
pub(crate) fn continue_totals(
    machine: &Machine,
    member: &InstanceContainer,
    carried: Totals,
) -> Result<()> {
    // The new link has only counted the task's own packets, so it needs no baseline.
    let (_, own) = read_own(machine, member, &Links(HashMap::new()))?;
    write_json(&machine.instance_run_dir(member).join(FILE), &Arrival { carried, own })
}

/// Returns a container's usage, and its counters since it was created or restored on this node.
fn read_own(
    machine: &Machine,
    member: &InstanceContainer,
    links: &Links,
) -> Result<(CgroupUsage, Totals)> {
    let spec_file = machine.instance_dir(member).join(SPEC_FILE).metadata()?;
    let usage = machine.cgroup(member).usage()?;
    let mut counters = BTreeMap::from([
        (Counter::CpuUs, usage.cpu_us),
        (Counter::UserUs, usage.user_us),
        (Counter::SystemUs, usage.system_us),
        (Counter::Periods, usage.periods),
        (Counter::ThrottledPeriods, usage.throttled_periods),
        (Counter::ThrottledUs, usage.throttled_us),
        (Counter::OomKills, usage.oom_kills),
    ]);

    if let Some(pressure) = usage.pressure {
        counters.extend([
            (Counter::CpuPressureUs, pressure.cpu_us),
            (Counter::MemoryPressureUs, pressure.memory_us),
            (Counter::IoPressureUs, pressure.io_us),
        ]);
    }

    if let Some(io) = usage.io {
        counters.extend([
            (Counter::ReadBytes, io.read_bytes),
            (Counter::WrittenBytes, io.written_bytes),
        ]);
    }

    // A task's containers share one link, which counts for the main one. Its host end receives what
    // the task sends.
    if member.is_main()
        && let Some(link) = links.0.get(&host_end_name(&member.instance.to_string()))
    {
        counters.extend([
            (Counter::ReceivedBytes, link.sent_bytes),
            (Counter::ReceivedPackets, link.sent_packets),
            (Counter::SentBytes, link.recv_bytes),
            (Counter::SentPackets, link.recv_packets),
        ]);
    }

    // The spec file is written when the container is created.
    Ok((usage, Totals { started_s: spec_file.mtime().unsigned_abs(), counters }))
}
