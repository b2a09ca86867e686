//! Tells the kernel who reaches whom: the packet filter, service addresses and published ports.
//!
//! ```text
//! assignment, catalog --rules--> the node's packet filter --> guarded: the instances that may be connected now
//!             catalog ---------> service addresses
//! ```

mod inside;
mod rules;

use crate::catalog::Catalog;
use crate::handle::NodeHandle;
use crate::machine::{Encryption, Machine};
use anyhow::{Context as _, Result, anyhow, bail};
use container_network::{Rules, Services};
use container_runtime::Version;
use dray_model::assignment::TaskAssignment;
use dray_model::catalog;
use dray_model::ids::{InstanceId, TaskId};
use inside::Tasks;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// How long a container waits until the packet filter knows it.
const GUARD_TIMEOUT: Duration = Duration::from_secs(20);
/// How often it is looked whether the kernel still has the rules.
const LOOK: Duration = Duration::from_secs(5);
/// How long a task that is about to start or to end waits for the schedulers to say so, and then for all nodes to have heard it.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(1);
const HEARD_EVERYWHERE: Duration = Duration::from_millis(200);

/// What the packet filter knows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Guarded {
    instances: BTreeSet<String>,
    /// Why there is no packet filter.
    failure: Option<String>,
}

/// What the kernel was told last.
#[derive(Debug, Default)]
struct Told {
    rules: Option<Rules>,
    nodes: Option<BTreeMap<Ipv4Addr, catalog::Node>>,
    tasks: Tasks,
}

/// Says when a container may be connected, and when it may end. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Reach {
    catalog: Catalog,
    guarded: Arc<watch::Sender<Guarded>>,
}

impl Reach {
    pub(crate) fn new(catalog: &Catalog) -> Reach {
        Reach { catalog: catalog.clone(), guarded: Arc::new(watch::Sender::new(Guarded::default())) }
    }

    /// Waits until the packet filter knows an instance. Without a packet filter only tasks run that anybody may reach.
    pub(crate) async fn guarded(&self, id: &InstanceId, task: &TaskAssignment) -> Result<()> {
        if !task.network.host_aliases.is_empty() {
            self.introduced(&id.task).await;
        }
        let mut guarded = self.guarded.subscribe();
        let name = id.to_string();
        let knows = |guarded: &Guarded| guarded.failure.is_some() || guarded.instances.contains(&name);
        let found = timeout(GUARD_TIMEOUT, guarded.wait_for(knows)).await;
        let found = found.context("the node's packet filter isn't ready")??;
        match &found.failure {
            Some(failure) if task.network.needs_filter() => {
                bail!("its network policy needs the packet filter, which this node lacks: {failure}")
            }
            _ => Ok(()),
        }
    }

    /// Gives the nodes time to hear of a new task. A task with `hostAliases` may call other workloads as its first step: this node must know
    /// their names by then, and their nodes must let the task in.
    async fn introduced(&self, task: &TaskId) {
        let has_task = |service: &catalog::Service| service.tasks.contains_key(&task.slot);
        let mut known = self.catalog.watch();
        // Without a scheduler nobody hears of it.
        let _ = timeout(
            CATALOG_TIMEOUT,
            known.wait_for(|catalog| catalog.services.get(&task.workload).is_some_and(has_task)),
        )
        .await;
        sleep(HEARD_EVERYWHERE).await;
    }

    /// Waits until no node sends anybody to a task that is about to end, if another one can serve instead.
    pub(crate) async fn retired(&self, task: &TaskId) {
        let mut known = self.catalog.watch();
        let member = |catalog: &catalog::Catalog| {
            Some(catalog.services.get(&task.workload)?.tasks.get(&task.slot)?.ready)
        };
        let has_others = |service: &catalog::Service| {
            service.tasks.iter().any(|(slot, other)| *slot != task.slot && other.ready)
        };
        if !self.catalog.known().services.get(&task.workload).is_some_and(has_others) {
            return;
        }
        // Without a scheduler nobody hears of it.
        let _ = timeout(CATALOG_TIMEOUT, known.wait_for(|catalog| member(catalog) != Some(true))).await;
        sleep(HEARD_EVERYWHERE).await;
    }

    /// Tells the kernel whatever changes, for ever.
    pub(crate) async fn keep(self, machine: Machine, node: NodeHandle) -> Result<()> {
        let (mut assignment, mut known) = (node.watch_assignment(), self.catalog.watch());
        // A node has its network before its first assignment.
        assignment.wait_for(|_| machine.network().is_ok()).await?;
        assignment.mark_changed();
        let mut services = open_services(&machine, &self.catalog);
        let mut told = Told::default();
        loop {
            let (assigned, catalog) =
                (assignment.borrow_and_update().clone(), known.borrow_and_update().clone());
            if let Some(services) = &mut services
                && let Err(error) = services.replace(&rules::services(&catalog))
            {
                tracing::error!("set service addresses: {:#}", anyhow!(error));
            }
            let wanted = rules::rules(&assigned, &catalog, machine.config.open_nodes);
            if told.rules.as_ref() != Some(&wanted) {
                told.rules = self.guard(&machine, wanted).await;
            }
            inside::sever(&machine, assigned.clone(), told.tasks.gone(&catalog)).await;
            if told.nodes.as_ref() != Some(&catalog.nodes) {
                encrypt(&machine, &catalog).await;
                if let Some(mtu) = rules::mtu(&catalog)
                    && let Err(error) = inside::fit(&machine, assigned, mtu).await
                {
                    tracing::error!("let containers send packets of {mtu} bytes at most: {error:#}");
                }
                told.nodes = Some(catalog.nodes.clone());
            }
            tokio::select! {
                // Cancelling either loses nothing: it is still marked as changed.
                changed = assignment.changed() => changed.context("the node task has ended")?,
                _ = known.changed() => {}
                () = sleep(LOOK) => {
                    let is_guarded = machine.blocking(|machine| Ok(machine.network()?.is_guarded()?)).await;
                    if told.rules.is_some() && !is_guarded.unwrap_or(false) {
                        tracing::error!("somebody has deleted the packet filter's tables `dray`; they are made again");
                        told.rules = None;
                    }
                }
            }
        }
    }

    /// Puts rules in the place of the earlier ones. Returns them if the kernel has taken them.
    async fn guard(&self, machine: &Machine, rules: Rules) -> Option<Rules> {
        let guarded = machine
            .blocking(move |machine| Ok((machine.network()?.guard(&rules).map_err(|e| anyhow!(e)), rules)))
            .await;
        let (failure, rules) = match guarded {
            Ok((Ok(()), rules)) => (None, Some(rules)),
            Ok((Err(error), _)) | Err(error) => (Some(format!("{error:#}")), None),
        };
        if let Some(failure) = &failure {
            tracing::error!(
                "this node has no packet filter, so its containers aren't protected from each other: {failure}"
            );
        }
        let instances = rules.iter().flat_map(|rules| rules.instances.keys().cloned()).collect();
        self.guarded.send_replace(Guarded { instances, failure });
        rules
    }
}

/// Encrypts what is sent to other nodes, if this node does that. A node that does otherwise can't be reached.
async fn encrypt(machine: &Machine, catalog: &catalog::Catalog) {
    let (own, encrypts) = (machine.config.underlay_ip, machine.config.encryption == Encryption::Wireguard);
    let keys = rules::keys(catalog, own);
    let others = catalog.nodes.keys().filter(|underlay| **underlay != own);
    for other in others.filter(|underlay| keys.contains_key(underlay) != encrypts) {
        tracing::error!(
            "tasks here and tasks on the node at {other} can't reach each other, because only one of the two nodes \
             encrypts: set `encryption` in both configurations to the same"
        );
    }
    if encrypts {
        let set = move |machine: &Machine| Ok(machine.network()?.encrypt_for(&keys)?);
        if let Err(error) = machine.blocking(set).await {
            tracing::error!("encrypt for other nodes: {error:#}");
        }
    }
}

/// Service addresses as an earlier agent knew them. `None`: this machine can't have any.
fn open_services(machine: &Machine, catalog: &Catalog) -> Option<Services> {
    let open = || {
        let cgroup = unified(machine).context("there is no cgroup2 mount")?;
        let mut services = Services::new()?;
        // Before anybody uses them, so that nobody finds the table empty.
        services.replace(&rules::services(&catalog.known()))?;
        let spec = machine.network()?.spec();
        services.attach(&cgroup, spec.services, spec.resolver)?;
        anyhow::Ok(services)
    };
    open()
        .inspect_err(|error| {
            tracing::error!("containers on this node can't connect to service addresses: {error:#}")
        })
        .ok()
}

/// The cgroup above those of all containers, in the hierarchy of version 2.
fn unified(machine: &Machine) -> Option<PathBuf> {
    let hierarchies = &machine.cgroups.cgroup().hierarchies;
    hierarchies
        .iter()
        .find(|hierarchy| hierarchy.version == Version::V2)
        .map(|hierarchy| hierarchy.dir.clone())
}
