//! Simulated post-copy: the target keeps requesting missing pages, and the source serves them as
//! long as it has the frozen task.

use dray_agent_core::InstanceEvent;
use dray_model::assignment::MigrationAssignment;
use dray_model::ids::{InstanceId, MigrationId};
use dray_model::migration::Side;

use super::{Node, exited};
use crate::events::NodeTimer;
use crate::fabric::Fabric;
use crate::kernel::{ContainerState, PAGES};
use crate::messages::PeerMessage;
use crate::names::number_of;

/// Maximum number of pages in one post-copy response.
const PAGES_PER_RESPONSE: usize = 1;

impl Node {
    /// Resumes fetching for all containers with missing pages, after an agent restart.
    pub(super) fn fetch_all(&self, fabric: &mut Fabric) {
        for (id, _) in self.kernel.containers.iter().filter(|(_, container)| container.missing != 0)
        {
            self.after(1, NodeTimer::Fetch(id.clone()), fabric);
        }
    }

    /// Requests a container's missing pages, or kills the container if its source node is gone.
    pub(super) fn fetch(&mut self, id: &InstanceId, fabric: &mut Fabric) {
        let Some(container) = self.kernel.containers.get(id) else { return };
        if container.missing == 0 || container.state == ContainerState::Exited {
            return;
        }

        let pages = container.missing;
        let pause_ms = fabric.rng.delay(20..400, 1_000..5_000);
        self.after(pause_ms, NodeTimer::Fetch(id.clone()), fabric);

        let is_current = self.agent.is_current;
        let incoming = self.assignment.migrations.values().find(|m| is_target_of(m, id));
        match incoming.filter(|migration| !migration.peer_lost || !is_current) {
            Some(migration) => {
                let peer = number_of(&migration.peer);
                let migration = migration.migration;
                peer.map(|peer| {
                    self.send_to_peer(peer, PeerMessage::PageRequest { migration, pages }, fabric)
                });
            }
            // The persisted assignment may be stale, so wait for one from the leader.
            None if !is_current => {}
            None => self.lose_memory(id, fabric),
        }
    }

    /// Kills a container whose missing pages are lost. Only a running container needs this; in
    /// other states there is nothing to undo.
    fn lose_memory(&mut self, id: &InstanceId, fabric: &mut Fabric) {
        if self.state(id) == Some(ContainerState::Running) {
            fabric.note(|| format!("{id} is killed: its post-copy pages are lost"));
            self.set_state(id, ContainerState::Exited);
            self.exited_instances.insert(id.clone());
            self.observe(id, exited(id, fabric.now_ms), fabric);
        }
    }

    /// On the source, answers a page request from the frozen container's memory.
    pub(super) fn serve_pages(
        &self,
        to: u64,
        migration: MigrationId,
        wanted: u16,
        fabric: &mut Fabric,
    ) {
        if !self.up {
            return;
        }

        let lent = self.assignment.migrations.get(&migration).filter(|m| m.side == Side::Source);
        if lent.is_none() && !self.agent.is_current {
            return;
        }

        let container = lent.and_then(|m| {
            let epoch = dray_model::Epoch(m.task.epoch.0.saturating_sub(1));
            self.kernel.containers.get(&InstanceId { task: m.task.task.clone(), epoch })
        });

        let pages = container.filter(|container| container.state == ContainerState::Frozen).map(
            |container| {
                let wanted =
                    (0..PAGES).filter(|page| wanted & 1 << page != 0).take(PAGES_PER_RESPONSE);
                wanted.map(|page| (page, container.memory[page])).collect()
            },
        );
        self.send_to_peer(to, PeerMessage::PageResponse { migration, pages }, fabric);
    }

    /// On the target, installs the pages that the source sent.
    pub(super) fn fill(
        &mut self,
        migration: MigrationId,
        pages: Option<Vec<(usize, u64)>>,
        fabric: &mut Fabric,
    ) {
        let Some(incoming) = self.assignment.migrations.get(&migration).filter(|_| self.up) else {
            return;
        };

        let id = InstanceId { task: incoming.task.task.clone(), epoch: incoming.task.epoch };
        let Some(pages) = pages else { return self.lose_if_lacking(&id, fabric) };
        let Some(container) = self.kernel.containers.get_mut(&id) else { return };

        let lacked = container.missing != 0;
        for (page, count) in pages {
            if container.lacks(page) {
                container.memory[page] = count;
                container.missing &= !(1 << page);
                container.fetched = true;
            }
        }

        if lacked && container.missing == 0 {
            self.observe(&id, InstanceEvent::Filled, fabric);
        }
    }

    fn lose_if_lacking(&mut self, id: &InstanceId, fabric: &mut Fabric) {
        if self.kernel.containers.get(id).is_some_and(|container| container.missing != 0) {
            self.lose_memory(id, fabric);
        }
    }
}

fn is_target_of(migration: &MigrationAssignment, id: &InstanceId) -> bool {
    let task = &migration.task;
    migration.side == Side::Target && (&task.task, task.epoch) == (&id.task, id.epoch)
}
