//! Gives a freeze priority over the node's other containers.
//!
//! A freeze is hundreds of short steps by the agent, the shim, CRIU and the task's own processes. On a busy node each of them
//! would queue for a CPU. So all other containers are in the idle scheduling class for as long as any freeze lasts. They still
//! get all CPU time that the freeze leaves. Nothing is saved: their weights follow from the assignment.

use super::{Member, runtime_id};
use crate::handle::NodeHandle;
use crate::machine::Machine;
use container_runtime::CpuClass;
use dray_model::ids::InstanceId;
use dray_model::migration::Side;
use dray_model::spec::Resources;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// How long the priority outlasts its holder. The target's restore ends before the commit, and the freeze after it.
const LINGER: Duration = Duration::from_millis(200);

/// The weight of a container without a CPU request, as if it had requested 10m: it gets what the others leave.
const UNRESERVED_SHARES: u64 = 10;
/// The least weight of a container that has priority. Each idle container still weighs 3.
const FREEZING_SHARES: u64 = 1024;

/// The instances that have priority now. One may be listed twice.
static FREEZING: Mutex<Vec<InstanceId>> = Mutex::new(Vec::new());

/// An instance has priority until this is dropped.
#[derive(Debug)]
pub(crate) struct FreezePriority(Machine, NodeHandle, InstanceId);

impl FreezePriority {
    /// Blocks for a few writes per container.
    pub(crate) fn new(machine: &Machine, node: &NodeHandle, id: &InstanceId) -> FreezePriority {
        update(machine, node, |freezing| freezing.push(id.clone()));
        FreezePriority(machine.clone(), node.clone(), id.clone())
    }
}

impl Drop for FreezePriority {
    fn drop(&mut self) {
        let (machine, node, id) = (self.0.clone(), self.1.clone(), self.2.clone());
        std::thread::spawn(move || {
            std::thread::sleep(LINGER);
            update(&machine, &node, |freezing| {
                drop(freezing.iter().position(|other| *other == id).map(|at| freezing.remove(at)))
            });
        });
    }
}

/// Undoes what an agent has left behind that ended during a freeze.
pub(crate) fn reset_priorities(machine: &Machine, node: &NodeHandle) {
    update(machine, node, |_| ());
}

/// A container's weight against the others. One CPU is 1024 shares, and the kernel takes no fewer than two.
pub(crate) fn cpu_shares(Resources { requests, limits }: Resources) -> u64 {
    let millis = [requests.cpu, limits.cpu].into_iter().flatten().find(|millis| millis.0 > 0);
    millis.map_or(UNRESERVED_SHARES, |millis| (millis.0 * 1024 / 1000).max(2))
}

fn update(machine: &Machine, node: &NodeHandle, change: impl FnOnce(&mut Vec<InstanceId>)) {
    let mut freezing = FREEZING.lock().unwrap_or_else(PoisonError::into_inner);
    change(&mut freezing);
    let assignment = node.assignment();
    let arriving = assignment.migrations.values().filter(|migration| migration.side == Side::Target);
    for task in assignment.tasks.values().chain(arriving.map(|migration| &migration.task)) {
        let id = InstanceId { task: task.task.clone(), epoch: task.epoch };
        for (member, container) in Member::containers(&id, task) {
            let shares = cpu_shares(container.resources);
            let class = match (freezing.is_empty(), freezing.contains(&id)) {
                (true, _) => CpuClass::Weighted(shares),
                (false, true) => CpuClass::Weighted(shares.max(FREEZING_SHARES)),
                (false, false) => CpuClass::Idle,
            };
            if let Err(error) = machine.cgroups.instance(&runtime_id(&member)).set_cpu_class(class) {
                tracing::warn!(instance = %member, "failed to set the scheduling class: {:#}", anyhow::anyhow!(error));
            }
        }
    }
}
