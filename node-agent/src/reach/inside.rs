//! Lets containers that run know what has changed for their connections.

use crate::instance::live;
use crate::machine::Machine;
use anyhow::Result;
use container_network::{NetNs, Transport};
use container_runtime::Process;
use dray_model::assignment::Assignment;
use dray_model::catalog::Catalog;
use dray_model::ids::InstanceId;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

/// Addresses of tasks.
type Addresses = BTreeSet<Ipv4Addr>;

/// Remembers which tasks there were.
#[derive(Debug, Default)]
pub(super) struct Tasks {
    /// Those that may have had a container, and all.
    known: [Addresses; 2],
    index: u64,
}

/// The tasks that are gone since the last time.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Gone {
    /// Nothing runs at these addresses, for now at least.
    empty: Addresses,
    /// No task has these addresses any more.
    removed: Addresses,
}

impl Tasks {
    /// Compares a catalog with the last one. Some schedulers know less than others: what they don't know of isn't gone.
    pub(super) fn gone(&mut self, catalog: &Catalog) -> Gone {
        if catalog.index < self.index {
            return Gone::default();
        }
        let all = catalog.services.values().flat_map(|service| service.tasks.values());
        let now = [
            all.clone().filter(|task| !task.gone).map(|task| task.ip).collect(),
            all.map(|task| task.ip).collect(),
        ];
        let gone = |which: usize| self.known[which].difference(&now[which]).copied().collect();
        let gone = Gone { empty: gone(0), removed: gone(1) };
        *self = Tasks { known: now, index: catalog.index };
        gone
    }
}

/// Ends the connections that containers here have with tasks that are gone. They would wait for an answer, and nobody is there who could
/// say that none will come. Datagrams find a task that comes back.
pub(super) async fn sever(machine: &Machine, assignment: Arc<Assignment>, gone: Gone) {
    if gone == Gone::default() {
        return;
    }
    let severed = machine.blocking(move |machine| {
        for namespace in namespaces(machine, &assignment) {
            namespace.sever(Transport::Tcp, &gone.empty)?;
            namespace.sever(Transport::Udp, &gone.removed)?;
        }
        Ok(())
    });
    if let Err(error) = severed.await {
        tracing::warn!("end connections with tasks that are gone: {error:#}");
    }
}

/// Lets containers here send packets as large as all nodes can take.
pub(super) async fn fit(machine: &Machine, assignment: Arc<Assignment>, mtu: u32) -> Result<()> {
    let namespaces = machine.blocking(move |machine| Ok(namespaces(machine, &assignment))).await?;
    Ok(machine.network()?.fit(mtu, &namespaces).await?)
}

/// The network namespaces of the containers that run here.
fn namespaces(machine: &Machine, assignment: &Assignment) -> Vec<NetNs> {
    let namespace = |id: InstanceId| {
        let (_, state) = live(machine, &id).ok()?;
        Process::open(state.init?).ok()??.network().ok().map(NetNs::from)
    };
    let instances =
        assignment.tasks.values().map(|task| InstanceId { task: task.task.clone(), epoch: task.epoch });
    instances.filter_map(namespace).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_model::catalog::{Member, Service};

    #[test]
    fn only_who_was_there_can_leave() {
        let ip = |last| Ipv4Addr::new(10, 88, 0, last);
        let catalog = |index, tasks: &[(u8, bool)]| {
            let tasks = tasks
                .iter()
                .map(|(last, gone)| (u32::from(*last), Member { ip: ip(*last), ready: !gone, gone: *gone }));
            let service = Service { tasks: tasks.collect(), ..Service::default() };
            Catalog { services: [("shop".parse().unwrap(), service)].into(), index, ..Catalog::default() }
        };
        let gone = |empty: &[u8], removed: &[u8]| {
            let [empty, removed] = [empty, removed].map(|which| which.iter().copied().map(ip).collect());
            Gone { empty, removed }
        };
        let mut tasks = Tasks::default();
        assert_eq!(tasks.gone(&catalog(5, &[(1, false), (2, false), (3, true)])), gone(&[], &[]));
        assert_eq!(tasks.gone(&catalog(4, &[(3, false)])), gone(&[], &[]), "it knows less");
        assert_eq!(tasks.gone(&catalog(6, &[(1, true), (3, false)])), gone(&[1, 2], &[2]));
        assert_eq!(tasks.gone(&catalog(7, &[(1, true), (3, false)])), gone(&[], &[]), "once is enough");
    }
}
