//! Applies cluster changes inside running containers' network namespaces: closes connections to
//! departed tasks and adjusts the MTU. Also counts the external connections of the other tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::Result;
use dray_model::assignment::{Assignment, TaskAssignment};
use dray_model::catalog::Catalog;
use dray_network::{NetNs, Transport, connected_peers};
use dray_runtime::ProcessHandle;
use tokio::sync::watch;

use crate::handle::NodeHandle;
use crate::machine::Machine;

/// A set of task IP addresses.
type Addresses = BTreeSet<Ipv4Addr>;

/// Remembers the task IPs in the last version of the workload catalog, in order to detect tasks
/// that have disappeared.
#[derive(Debug, Default)]
struct KnownTasks {
    /// The IPs of tasks that may have had a container.
    occupied: Addresses,
    /// The IPs of all tasks.
    all: Addresses,
    index: u64,
}

/// The tasks that have disappeared since the previous version of the workload catalog.
#[derive(Debug, Default, PartialEq, Eq)]
struct DepartedTasks {
    /// Task IP addresses at which no container is running anymore, at least for now.
    empty: Addresses,
    /// Addresses that no longer belong to any task.
    removed: Addresses,
}

impl KnownTasks {
    /// Returns the tasks that have disappeared since the previous version of the workload catalog.
    /// Ignores an older version from a lagging scheduler.
    fn advance_to(&mut self, catalog: &Catalog) -> DepartedTasks {
        if catalog.index < self.index {
            return DepartedTasks::default();
        }

        let tasks = catalog.services.values().flat_map(|service| service.tasks.values());
        let now = KnownTasks {
            occupied: tasks.clone().filter(|task| !task.gone).map(|task| task.ip).collect(),
            all: tasks.map(|task| task.ip).collect(),
            index: catalog.index,
        };
        let departed = DepartedTasks {
            empty: self.occupied.difference(&now.occupied).copied().collect(),
            removed: self.all.difference(&now.all).copied().collect(),
        };

        *self = now;
        departed
    }
}

/// Closes local containers' connections to departed tasks, which would otherwise hang because no
/// peer is left to reset them. UDP sockets are closed only if the task was removed, because
/// datagrams reach a task that comes back.
///
/// Runs for the lifetime of the agent. It is separate from the firewall's loop, which it must not
/// delay, because starting containers wait for that loop.
pub(super) async fn close_departed(
    machine: Machine,
    node: NodeHandle,
    mut catalog: watch::Receiver<Arc<Catalog>>,
) {
    let mut known = KnownTasks::default();
    catalog.mark_changed();

    while catalog.changed().await.is_ok() {
        let departed = known.advance_to(&catalog.borrow_and_update());
        if departed == DepartedTasks::default() {
            continue;
        }

        let assignment = node.assignment();
        let closed =
            machine.blocking(move |machine| close_all(machine, &assignment, &departed)).await;
        if let Err(error) = closed {
            tracing::warn!("failed to close connections to departed tasks: {error:#}");
        }
    }
}

/// Tries every task, and returns the last failure.
fn close_all(machine: &Machine, assignment: &Assignment, gone: &DepartedTasks) -> Result<()> {
    let mut result = Ok(());
    for task in assignment.tasks.values() {
        if let Err(error) = close_connections(machine, task, gone) {
            result = Err(error);
        }
    }
    result
}

fn close_connections(machine: &Machine, task: &TaskAssignment, gone: &DepartedTasks) -> Result<()> {
    let Some((pid, namespace)) = namespace(machine, task) else { return Ok(()) };

    for (transport, departed) in [(Transport::Tcp, &gone.empty), (Transport::Udp, &gone.removed)] {
        if departed.is_empty() {
            continue;
        }

        // Aborting starts a process, and most containers have nothing to abort.
        let connected = departed & &connected_peers(pid, transport).unwrap_or_default();
        if !connected.is_empty() {
            namespace.abort_connections(transport, &connected)?;
        }
    }
    Ok(())
}

/// Counts the external connections that depend on this node, by task IP or floating IP.
pub(super) fn count(
    machine: &Machine,
    catalog: Option<&Catalog>,
) -> Result<BTreeMap<Ipv4Addr, u32>> {
    let network = machine.network()?;
    let mut counts = network.count_nat_flows()?;

    // A conntrack entry may outlive its task by days.
    if let Some(catalog) = catalog.filter(|catalog| catalog.index > 0) {
        let tasks = catalog.services.values().flat_map(|service| service.tasks.values());
        let present: Addresses = tasks.filter(|task| !task.gone).map(|task| task.ip).collect();
        counts.retain(|task, _| present.contains(task));
    }

    // Connections to a floating IP aren't tracked, so they can't be counted. If this node has just
    // forwarded packets for one to another node, that counts as one connection.
    for address in network.forwarded_floating_ips()? {
        counts.insert(address, 1);
    }
    Ok(counts)
}

/// Sets the MTU of this node's containers to `mtu`, the largest that all nodes support.
pub(super) async fn set_mtu(
    machine: &Machine,
    assignment: Arc<Assignment>,
    mtu: u32,
) -> Result<()> {
    let namespaces = machine.blocking(move |machine| Ok(namespaces(machine, &assignment))).await?;
    Ok(machine.network()?.set_overlay_mtu(mtu, &namespaces).await?)
}

/// The network namespaces of the tasks running on this node.
fn namespaces(machine: &Machine, assignment: &Assignment) -> Vec<NetNs> {
    assignment.tasks.values().filter_map(|task| Some(namespace(machine, task)?.1)).collect()
}

/// Returns a running task's first process and its network namespace.
fn namespace(machine: &Machine, task: &TaskAssignment) -> Option<(i32, NetNs)> {
    let init = machine.last_state(&task.instance()).ok()??.init?;
    let namespace = ProcessHandle::open(init).ok()??.open_netns().ok()?;
    Some((init.pid, namespace.into()))
}

#[cfg(test)]
mod tests {
    use dray_model::catalog::{Service, ServiceTask};

    use super::*;

    #[test]
    fn detects_departed_tasks() {
        let ip = |last| Ipv4Addr::new(10, 88, 0, last);
        let catalog = |index, tasks: &[(u8, bool)]| {
            let tasks = tasks.iter().map(|(last, gone)| {
                (
                    u32::from(*last),
                    ServiceTask {
                        ip: ip(*last),
                        ready: !gone,
                        gone: *gone,
                        stop_index: 0,
                        floating_ip: None,
                    },
                )
            });
            let service = Service { tasks: tasks.collect(), ..Service::default() };

            Catalog {
                services: [("shop".parse().unwrap(), service)].into(),
                index,
                ..Catalog::default()
            }
        };

        let gone = |empty: &[u8], removed: &[u8]| {
            let [empty, removed] =
                [empty, removed].map(|which| which.iter().copied().map(ip).collect());
            DepartedTasks { empty, removed }
        };

        let mut tasks = KnownTasks::default();
        assert_eq!(
            tasks.advance_to(&catalog(5, &[(1, false), (2, false), (3, true)])),
            gone(&[], &[])
        );
        assert_eq!(
            tasks.advance_to(&catalog(4, &[(3, false)])),
            gone(&[], &[]),
            "an older catalog is ignored"
        );

        assert_eq!(tasks.advance_to(&catalog(6, &[(1, true), (3, false)])), gone(&[1, 2], &[2]));
        assert_eq!(
            tasks.advance_to(&catalog(7, &[(1, true), (3, false)])),
            gone(&[], &[]),
            "a departure is reported only once"
        );
    }
}
