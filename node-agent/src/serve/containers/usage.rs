//! Lists a container's processes, and reports containers' resource usage.

use std::time::Duration;

use anyhow::Result;
use dray_linux::clock::boot_ms;
use dray_proto::time::{duration, from_ms};
use dray_proto::v1::{
    ContainerProcess, ContainerStats, ListContainerStatsResponse, ListProcessesRequest,
    ListProcessesResponse,
};
use dray_runtime::ProcessInfo;
use tonic::Status;

use crate::machine::Machine;
use crate::rpc;
use crate::serve::AgentService;
use crate::serve::selected::SelectedContainer;

pub(super) async fn top(
    agent: &AgentService,
    wanted: &ListProcessesRequest,
) -> Result<ListProcessesResponse, Status> {
    let chosen = SelectedContainer::find(agent, &wanted.task, &wanted.container)?;
    chosen.running(agent).await?;
    let listed = agent.machine.blocking(move |machine| {
        let all = machine.cgroups.instance(&chosen.name).processes()?;
        Ok(all.into_iter().map(process).collect())
    });
    Ok(ListProcessesResponse { items: listed.await.map_err(rpc::internal)? })
}

fn process(facts: ProcessInfo) -> ContainerProcess {
    let ProcessInfo { pid, parent, uid, state, threads, cpu_ms, resident_bytes, command, program } =
        facts;
    let cpu_time = duration(Duration::from_millis(cpu_ms));
    ContainerProcess {
        pid,
        parent_pid: parent,
        uid,
        state: state.into(),
        threads,
        cpu_time,
        resident_bytes,
        command,
        program,
    }
}

/// Reads the usage counters of all running containers of the given tasks. Tasks not on this node
/// are skipped.
pub(super) async fn stats(
    agent: &AgentService,
    tasks: &[String],
) -> Result<ListContainerStatsResponse, Status> {
    let assignment = agent.node.assignment();
    let mut all = Vec::new();
    for task in tasks.iter().filter_map(|task| assignment.tasks.get(&task.parse().ok()?)) {
        for container in &task.template.containers {
            all.extend(SelectedContainer::find(agent, &task.task.to_string(), &container.name));
        }
    }

    let read = agent.machine.blocking(move |machine| {
        all.iter().filter_map(|chosen| read_counters(machine, chosen).transpose()).collect()
    });
    Ok(ListContainerStatsResponse {
        items: read.await.map_err(rpc::internal)?,
        warnings: Vec::new(),
    })
}

/// Reads one container's usage counters. Returns `None` if the container has no processes.
fn read_counters(machine: &Machine, chosen: &SelectedContainer) -> Result<Option<ContainerStats>> {
    let cgroup = machine.cgroups.instance(&chosen.name);
    if cgroup.pids()?.is_empty() {
        return Ok(None);
    }

    let usage = cgroup.usage()?;
    let uptime_ms = boot_ms();
    // On a node without cgroup I/O accounting, sum up the processes' own counters.
    let io = usage.io.or_else(|| cgroup.process_io());
    let (received_bytes, sent_bytes) = cgroup.network_bytes().unzip();
    let to_duration = |us| duration(Duration::from_micros(us));

    Ok(Some(ContainerStats {
        task: chosen.task.task.to_string(),
        container: chosen.spec.name.clone(),
        node: machine.config.name.to_string(),
        node_uptime: from_ms(uptime_ms),
        cpu_time: to_duration(usage.cpu_us),
        throttled_time: to_duration(usage.throttled_us),
        memory_bytes: usage.working_set_bytes,
        memory_limit_bytes: chosen.spec.resources.limits.memory.map(|limit| limit.0),
        pids: usage.pids,
        read_bytes: io.map(|io| io.read_bytes),
        written_bytes: io.map(|io| io.written_bytes),
        received_bytes,
        sent_bytes,
        cpu_pressure: usage.pressure.and_then(|pressure| to_duration(pressure.cpu_us)),
        memory_pressure: usage.pressure.and_then(|pressure| to_duration(pressure.memory_us)),
        io_pressure: usage.pressure.and_then(|pressure| to_duration(pressure.io_us)),
    }))
}
