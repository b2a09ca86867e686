//! The catalog of all workloads ([`dray_model::catalog`]) that is sent to every node, with
//! incremental updates.
//!
//! Each workload change gets a version number. A node at some version receives only later changes,
//! so the cost of an update depends on the size of the change and the number of nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use dray_model::catalog::{CatalogChange, CatalogNode, Service, ServiceTask};
use dray_model::ids::{TaskId, WorkloadName};
use dray_model::peer::Peer;
use dray_model::task::ContainerStatus;
use dray_model::{DesiredState, Task, TaskPhase, TaskStatus};
use dray_scheduler_core::{Change, ClusterVersion, State};

use crate::raft::ring::ChangeRing;

/// Maximum number of tombstones for removed workloads in the service catalog. Beyond this, they are
/// dropped and every node gets the full catalog again. Balances the tombstones' memory against how
/// often that happens.
const TOMBSTONES_MAX: usize = 1000;

/// A version of the service catalog (all workloads and their tasks), incremented on every change.
pub(super) type CatalogVersion = u64;

/// The service catalog that every node receives (all workloads, their tasks and their readiness),
/// as of one Raft log index.
#[derive(Debug, Default)]
pub(super) struct Catalog {
    index: u64,
    version: CatalogVersion,
    /// Nodes whose version of the service catalog is older than this get the full catalog instead
    /// of incremental changes.
    complete_since: CatalogVersion,
    /// Each workload's service catalog entry, and the catalog version of its last change. `None` is
    /// the tombstone of a removed workload.
    services: BTreeMap<WorkloadName, (CatalogVersion, Option<Service>)>,
    /// Workload names indexed by the service catalog version of their last change.
    changed: BTreeMap<CatalogVersion, WorkloadName>,
    /// All nodes by underlay IP, and the service catalog version of the last change to them.
    nodes: (CatalogVersion, BTreeMap<Ipv4Addr, CatalogNode>),
    /// Zero while the cluster version is the first.
    cluster_version: u32,
}

/// The parts of the catalog that must be compared with the cluster state again.
#[derive(Default)]
struct Outdated<'a> {
    workloads: BTreeSet<WorkloadName>,
    tasks: BTreeSet<&'a TaskId>,
    nodes_changed: bool,
}

impl Catalog {
    /// Updates the service catalog from the cluster state changes since the last call. Returns
    /// whether the catalog changed.
    pub(super) fn catch_up(&mut self, state: &State, ring: &ChangeRing) -> bool {
        let old_version = self.version;
        let outdated = self.find_outdated(state, ring);
        self.index = state.applied();

        // A task's change usually needs only its own part of its workload's entry updated.
        let mut to_rebuild = outdated.workloads;
        for task in outdated.tasks {
            if to_rebuild.contains(&task.workload) {
                continue;
            }

            let is_updated = self.try_update_task(state, task);
            if !is_updated {
                to_rebuild.insert(task.workload.clone());
            }
        }

        for name in to_rebuild {
            self.put_service(build_service(state, &name), name);
        }

        // The incremental updates must give the same entries as a rebuild of all of them.
        debug_assert!(
            self.services.iter().all(|(name, (_, known))| *known == build_service(state, name))
        );

        if outdated.nodes_changed {
            self.put_nodes(catalog_nodes(state));
        }

        let cluster_version = state.cluster_version();
        if cluster_version >= ClusterVersion::V2 && cluster_version.number() != self.cluster_version
        {
            self.cluster_version = cluster_version.number();
            self.version += 1;
        }

        self.version != old_version
    }

    /// Returns what the log entries since the last catch-up may have changed.
    fn find_outdated<'a>(&self, state: &State, ring: &'a ChangeRing) -> Outdated<'a> {
        let mut outdated = Outdated::default();
        // The ring holds only the latest changes, and may no longer reach back far enough.
        let Ok(changes) = ring.after(self.index) else {
            outdated.workloads = self.all_workloads(state);
            outdated.nodes_changed = true;
            return outdated;
        };

        let is_first_call = self.index == 0;
        if is_first_call {
            outdated.workloads = self.all_workloads(state);
        }

        for change in changes {
            match change {
                Change::Workload(name) => {
                    outdated.workloads.insert(name.clone());
                }
                Change::Task(task) => {
                    outdated.tasks.insert(task);
                }
                Change::Node(_) => outdated.nodes_changed = true,
                Change::Migration(_)
                | Change::Image(_)
                | Change::Volume(_)
                | Change::Checkpoint(_)
                | Change::Secret(_)
                | Change::Object(_)
                | Change::Event(_) => {}
            }
        }

        // The deletion of one workload frees the names of others.
        if !outdated.workloads.is_empty() {
            outdated.workloads.extend(self.freed_names(state).cloned());
        }

        outdated
    }

    /// Returns the workloads that are in this catalog or in the cluster state.
    fn all_workloads(&self, state: &State) -> BTreeSet<WorkloadName> {
        let in_state = state.workloads().keys().chain(state.deleted_workloads().keys());
        self.services.keys().chain(in_state).cloned().collect()
    }

    /// Returns the deleted workloads whose names this catalog reserves, but the state doesn't.
    fn freed_names(&self, state: &State) -> impl Iterator<Item = &WorkloadName> {
        let reserved = self.services.iter().filter(|(_, (_, service))| {
            service.as_ref().is_some_and(|service| service.reserved_until_ms.is_some())
        });
        reserved.map(|(name, _)| name).filter(|name| !state.deleted_workloads().contains_key(*name))
    }

    /// Applies one task's change to the service catalog without scanning the workload's other
    /// tasks. Returns `false` if the workload's whole catalog entry must be rebuilt.
    fn try_update_task(&mut self, state: &State, id: &TaskId) -> bool {
        // With `unready_fallback`, whether a task gets traffic depends on the other tasks'
        // readiness.
        let is_independent =
            state.workload(&id.workload).is_some_and(|workload| !workload.spec.unready_fallback);
        if !is_independent {
            return false;
        }
        let Some((_, Some(service))) = self.services.get_mut(&id.workload) else {
            return false;
        };

        let updated = state.task(id).map(|task| service_task(task, is_ready(state, task)));
        if service.tasks.get(&id.slot) != updated.as_ref() {
            match updated {
                Some(task) => service.tasks.insert(id.slot, task),
                None => service.tasks.remove(&id.slot),
            };
            self.mark_changed(id.workload.clone());
        }

        true
    }

    /// Marks a workload as changed in a new version of the service catalog, and returns its catalog
    /// entry.
    fn mark_changed(&mut self, name: WorkloadName) -> &mut Option<Service> {
        self.version += 1;
        let (version, service) = self.services.entry(name.clone()).or_default();
        self.changed.remove(&std::mem::replace(version, self.version));
        self.changed.insert(self.version, name);
        service
    }

    fn put_service(&mut self, service: Option<Service>, name: WorkloadName) {
        let known = self.services.get(&name);
        if known.map(|(_, known)| known) == Some(&service) || known.is_none() && service.is_none() {
            return;
        }

        let is_removal = service.is_none();
        *self.mark_changed(name) = service;
        if is_removal
            && self.services.values().filter(|(_, service)| service.is_none()).count()
                > TOMBSTONES_MAX
        {
            self.services.retain(|_, (_, service)| service.is_some());
            self.changed.retain(|_, name| self.services.contains_key(name));
            self.complete_since = self.version;
        }
    }

    fn put_nodes(&mut self, nodes: BTreeMap<Ipv4Addr, CatalogNode>) {
        if self.nodes.1 != nodes {
            self.version += 1;
            self.nodes = (self.version, nodes);
        }
    }

    /// Returns the catalog changes that a node hasn't been sent yet, or `None` if there are none.
    /// `node_version` is the version that the node has, if any, and is advanced to the current one.
    pub(super) fn changes_since(
        &self,
        node_version: &mut Option<CatalogVersion>,
    ) -> Option<CatalogChange> {
        // A node that has read nothing yet, or whose version is too old for incremental changes,
        // gets the full catalog.
        let known = node_version.filter(|known| *known >= self.complete_since);
        *node_version = Some(self.version);
        if known == Some(self.version) {
            return None;
        }

        let is_full = known.is_none();
        let first_unknown = known.map_or(0, |known| known + 1);

        let mut change =
            CatalogChange { is_full, cluster_version: self.cluster_version, ..Default::default() };
        for (_, name) in self.changed.range(first_unknown..) {
            let Some((_, service)) = self.services.get(name) else { continue };
            // A full catalog needs no tombstones.
            if service.is_some() || !is_full {
                change.services.insert(name.clone(), service.clone());
            }
        }

        let (nodes_version, nodes) = &self.nodes;
        if *nodes_version >= first_unknown {
            change.nodes = Some(nodes.clone());
        }
        Some(change)
    }
}

/// Builds a workload's entry in the service catalog: its service IP, tasks and ports.
fn build_service(state: &State, name: &WorkloadName) -> Option<Service> {
    let Some(workload) = state.workload(name) else { return build_reservation(state, name) };
    let falls_back =
        workload.spec.unready_fallback && !state.tasks_of(name).any(|task| is_ready(state, task));

    let mut tasks = BTreeMap::new();
    for task in state.tasks_of(name) {
        let gets_traffic = if falls_back { is_running(task) } else { is_ready(state, task) };
        tasks.insert(task.id.slot, service_task(task, gets_traffic));
    }

    Some(Service {
        address: workload.service_ip,
        tasks,
        ports: workload.spec.template.ports().cloned().collect(),
        session_affinity: workload.spec.session_affinity,
        dns_clients: if_public_domain(name, state.dns_clients(workload)),
        reserved_until_ms: None,
    })
}

/// Builds the entry of a lately deleted workload, which has only a name.
fn build_reservation(state: &State, name: &WorkloadName) -> Option<Service> {
    let deleted = state.deleted_workloads().get(name)?;
    Some(Service {
        dns_clients: if_public_domain(name, deleted.dns_clients.clone()),
        reserved_until_ms: Some(deleted.reserved_until_ms),
        ..Service::default()
    })
}

/// The list of top-level domains differs between releases, so the replicated state can't use it.
fn if_public_domain(
    workload: &WorkloadName,
    clients: Option<BTreeSet<Peer>>,
) -> Option<BTreeSet<Peer>> {
    let host = format!("host.{}", workload.namespace());
    let is_public = psl::suffix(host.as_bytes()).is_some_and(|suffix| suffix.is_known());
    if is_public { clients } else { None }
}

fn is_running(task: &Task) -> bool {
    task.observed.phase == TaskPhase::Running && task.desired == DesiredState::Run && !task.paused
}

/// Returns the catalog's entries of all nodes, by underlay IP.
fn catalog_nodes(state: &State) -> BTreeMap<Ipv4Addr, CatalogNode> {
    let mut nodes = BTreeMap::new();
    for node in state.nodes().values() {
        let capabilities = &node.info.capabilities;
        let entry = CatalogNode {
            ip: node.overlay_ip,
            public_key: capabilities.public_key.clone(),
            mtu: capabilities.mtu,
        };
        nodes.insert(node.info.underlay_ip, entry);
    }
    nodes
}

fn service_task(task: &Task, ready: bool) -> ServiceTask {
    ServiceTask {
        ip: task.ip,
        ready,
        gone: is_gone(&task.observed),
        stop_index: task.stop_index,
        floating_ip: task.floating_ip.map(|ip| ip.address),
    }
}

/// A workload's only task keeps its clients while its node is lost, because it may still be
/// running. It also keeps them while an advisory check fails, as in Docker.
fn is_ready(state: &State, task: &Task) -> bool {
    let is_alone =
        || state.workload(&task.id.workload).is_some_and(|workload| workload.wanted() == 1);
    let may_serve =
        task.observed.phase == TaskPhase::Unknown && !task.observed.unready && is_alone();

    (task.observed.is_ready() || may_serve || (is_alone() && fails_only_advice(state, task)))
        && (!state.is_isolated(task) || is_alone())
        && task.desired == DesiredState::Run
}

/// Whether a task's containers run, and only advisory checks can make it unready.
fn fails_only_advice(state: &State, task: &Task) -> bool {
    let is_up = |container: &ContainerStatus| {
        container.running || container.last_exit.is_some_and(|exit| exit.success())
    };

    is_running(task)
        && task.observed.containers.iter().all(is_up)
        && state.template_of(task).is_some_and(|template| template.has_only_advisory_checks())
}

/// Returns whether a task has no container that could still hold connections. A task on a lost node
/// may still have one.
fn is_gone(task: &TaskStatus) -> bool {
    match task.phase {
        // A container that exited and is restarting on the same node has closed its connections
        // properly.
        TaskPhase::Pending | TaskPhase::Preparing => task.last_exit.is_none(),
        TaskPhase::Exited | TaskPhase::Failed | TaskPhase::Stopped => true,
        TaskPhase::Running | TaskPhase::BackOff | TaskPhase::Stopping | TaskPhase::Unknown => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(number: usize) -> WorkloadName {
        format!("w{number}").parse().unwrap()
    }

    fn service(last: u8) -> Option<Service> {
        Some(Service { address: Some(Ipv4Addr::new(10, 89, 0, last)), ..Service::default() })
    }

    #[test]
    fn each_reader_gets_its_own_delta() {
        let mut catalog = Catalog::default();
        let mut first = None;
        let mut second = None;
        assert_eq!(
            catalog.changes_since(&mut first),
            Some(CatalogChange { is_full: true, nodes: Some([].into()), ..Default::default() })
        );
        catalog.put_service(service(1), name(1));
        catalog.put_service(service(2), name(2));

        let whole = catalog.changes_since(&mut second).unwrap();
        assert_eq!((whole.is_full, whole.services.len()), (true, 2));
        let delta = catalog.changes_since(&mut first).unwrap();
        assert_eq!((delta.is_full, delta.services.len(), delta.nodes), (false, 2, None));
        catalog.put_service(service(1), name(1));
        assert_eq!(catalog.changes_since(&mut first), None, "nothing has changed");
        catalog.put_service(None, name(1));

        let delta = catalog.changes_since(&mut second).unwrap();
        assert_eq!(delta.services, [(name(1), None)].into());
        assert_eq!(
            catalog.changes_since(&mut None).unwrap().services,
            [(name(2), service(2))].into()
        );
    }

    #[test]
    fn only_top_level_domains_restrict_their_names() {
        for (name, is_restricted) in [
            ("db.shop", true),
            ("db.dev", true),
            ("db.uk", true),
            ("db.staging", false),
            ("db", false),
        ] {
            let clients = if_public_domain(&name.parse().unwrap(), Some(BTreeSet::new()));
            assert_eq!(clients.is_some(), is_restricted, "{name}");
        }
    }

    #[test]
    fn tombstones_are_eventually_dropped() {
        let mut catalog = Catalog::default();
        let mut reader = None;
        catalog.changes_since(&mut reader);

        for number in 0..=TOMBSTONES_MAX {
            catalog.put_service(service(1), name(number));
            catalog.put_service(None, name(number));
        }

        assert!(catalog.services.is_empty() && catalog.changed.is_empty());
        assert!(catalog.changes_since(&mut reader).unwrap().is_full);
    }
}
