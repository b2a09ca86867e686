//! Programs the kernel with the cluster's network policy: firewall rules, service IPs and published
//! ports. The *catalog* is the cluster-wide list of workloads, tasks and nodes that every node
//! receives.
//!
//! ```text
//! assignment, catalog --rules--> the node's firewall --> the instances whose network
//!                                                        may now be connected
//!             catalog ---------> service IPs
//! ```

mod connections;
mod fail_closed;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use dray_model::assignment::{Assignment, TaskAssignment};
use dray_model::catalog;
use dray_model::ids::{InstanceId, TaskId};
use dray_model::peer::Peer;
use dray_network::FirewallRules;
use dray_runtime::CgroupVersion;
use dray_services::ServiceTable;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::handle::NodeHandle;
use crate::machine::{Encryption, Machine};
use crate::network::catalog::Catalog;
use crate::network::deregistration::Deregistration;

/// How long a starting container waits for the firewall rules to include it. Generous: a reload
/// normally takes tens of milliseconds.
const FIREWALL_READY_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between checks that nobody has changed Dray's interfaces, routing rules and firewall.
/// Balances the work of an idle node against how long such damage lasts.
const HOST_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long the rules of a task that has migrated away may stay. A reload takes 20 ms of CPU time,
/// and a drain would need one per task.
const REMOVAL_DELAY: Duration = Duration::from_secs(1);
/// How long a starting task waits to appear in the cluster-wide catalog of tasks. It then waits
/// [`CATALOG_PROPAGATION_DELAY`] for the other nodes. Far longer than that normally takes, but
/// without a leader every start waits this long.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(1);
/// Four times the scheduler's `CATALOG_BATCH_DELAY`, which leaves the other nodes time to reload
/// their firewalls.
const CATALOG_PROPAGATION_DELAY: Duration = Duration::from_millis(200);

/// What the installed firewall rules cover.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct FirewallStatus {
    instances: BTreeSet<String>,
    refuses_connections: bool,
    /// Why the firewall rules could not be installed.
    failure: Option<String>,
}

/// The firewall rules and nodes that were last applied to the kernel's network configuration.
#[derive(Debug, Default)]
struct AppliedState {
    rules: Option<FirewallRules>,
    nodes: Option<BTreeMap<Ipv4Addr, catalog::CatalogNode>>,
    /// The tasks that have migrated away since the last reload.
    migrated: BTreeSet<Ipv4Addr>,
    /// When their rules are removed, unless another change comes first.
    reload_at: Option<Instant>,
}

impl AppliedState {
    fn is_reload_due(&mut self, wanted: &FirewallRules, now: Instant) -> bool {
        let is_current = self.rules.as_ref() == Some(wanted);
        let can_wait = !is_current
            && self
                .rules
                .as_ref()
                .is_some_and(|rules| rules::only_removes(rules, wanted, &self.migrated));
        self.reload_at =
            Some(self.reload_at.unwrap_or(now + REMOVAL_DELAY)).filter(|at| can_wait && *at > now);

        if self.reload_at.is_none() {
            self.migrated.clear();
        }

        !is_current && self.reload_at.is_none()
    }
}

/// Keeps the kernel's network policy in sync, and signals when a container may be connected or
/// stopped. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct PolicyEnforcer {
    catalog: Catalog,
    firewall: watch::Sender<FirewallStatus>,
    pub(crate) deregistration: Deregistration,
}

impl PolicyEnforcer {
    pub(crate) fn new(catalog: &Catalog) -> PolicyEnforcer {
        PolicyEnforcer {
            catalog: catalog.clone(),
            firewall: watch::Sender::default(),
            deregistration: Deregistration::new(catalog),
        }
    }

    /// Waits until the firewall rules cover a task instance. If the firewall is unavailable, fails
    /// for tasks that have a network policy.
    pub(crate) async fn wait_for_firewall(
        &self,
        id: &InstanceId,
        task: &TaskAssignment,
    ) -> Result<()> {
        // A task with host aliases, or in an isolated namespace, may connect to other workloads
        // right at startup. Wait until it is in the catalog, so that this node knows their names
        // and their nodes' firewalls admit the task. A task of an isolated namespace has its own
        // namespace in `allow_from`.
        let own_namespace = Peer::Namespace(id.task.namespace().into());
        let is_isolated =
            task.network.allow_from.as_ref().is_some_and(|peers| peers.contains(&own_namespace));
        if is_isolated || !task.network.host_aliases.is_empty() {
            self.wait_for_catalog(&id.task).await;
        }

        fail_closed::protect(task, &self.catalog.current()).await?;

        let mut status = self.firewall.subscribe();
        let name = id.to_string();
        let is_decided =
            |status: &FirewallStatus| status.failure.is_some() || status.instances.contains(&name);
        let decided = timeout(FIREWALL_READY_TIMEOUT, status.wait_for(is_decided)).await;
        let decided = decided.context("timed out waiting for the node's firewall")??;

        match &decided.failure {
            Some(failure) if task.network.needs_firewall() => {
                bail!(
                    "the task's network policy requires a firewall, which is unavailable on this \
                     node: {failure}"
                )
            }
            _ => Ok(()),
        }
    }

    /// Waits until the installed firewall rules refuse new connections to published ports.
    pub(crate) async fn wait_for_refusal(&self) -> Result<()> {
        let mut status = self.firewall.subscribe();
        let refusing = status.wait_for(|status| status.refuses_connections);
        timeout(FIREWALL_READY_TIMEOUT, refusing)
            .await
            .context("timed out waiting for the node's firewall to refuse connections")??;
        Ok(())
    }

    /// Counts the external connections that depend on this node, by task IP or floating IP.
    pub(crate) async fn count_connections(
        &self,
        machine: &Machine,
    ) -> Result<BTreeMap<Ipv4Addr, u32>> {
        // An outdated catalog can't tell which tasks are gone.
        let catalog = self.catalog.check_subscribed().is_ok().then(|| self.catalog.current());
        machine.blocking(move |machine| connections::count(machine, catalog.as_deref())).await
    }

    /// Waits for a new task to appear in the catalog of tasks that every node receives. A task with
    /// `hostAliases`, or in an isolated namespace, may connect to other workloads right at startup,
    /// so this node must know their names, and the firewalls of their nodes must admit the task.
    async fn wait_for_catalog(&self, task: &TaskId) {
        let has_task = |service: &catalog::Service| service.tasks.contains_key(&task.slot);
        let is_known = |catalog: &Arc<catalog::Catalog>| {
            catalog.services.get(&task.workload).is_some_and(has_task)
        };
        // Ignore a timeout: the catalog isn't updated while no scheduler is reachable.
        let _ = timeout(CATALOG_TIMEOUT, self.catalog.watch().wait_for(is_known)).await;
        sleep(CATALOG_PROPAGATION_DELAY).await;
    }

    /// Keeps the kernel's firewall, service IPs and published ports in sync with the node's
    /// assignment and the workload catalog, for the lifetime of the agent.
    pub(crate) async fn run(self, machine: Machine, node: NodeHandle) -> Result<()> {
        let mut assignment = node.watch_assignment();
        let mut catalog_changes = self.catalog.watch();

        // Wait until the node's network exists. It is set up before the first assignment arrives,
        // so checking at each new assignment is enough.
        assignment.wait_for(|_| machine.network().is_ok()).await?;
        // Close the connections to tasks that are gone, which would otherwise hang. That runs
        // separately, because starting containers wait for the loop below.
        tokio::spawn(connections::close_departed(
            machine.clone(),
            node.clone(),
            catalog_changes.clone(),
        ));

        tokio::spawn(self.clone().protect_closed_tasks(machine.clone(), node.clone()));

        let mut services = open_services(&machine, &self.catalog);
        let mut applied = AppliedState::default();
        let mut host_checks = tokio::time::interval(HOST_CHECK_INTERVAL);
        // Skip the immediate first tick.
        host_checks.reset();

        loop {
            let assigned = assignment.borrow_and_update().clone();
            let catalog = catalog_changes.borrow_and_update().clone();
            if let Some(services) = &mut services
                && let Err(error) = services.replace(&rules::services(&catalog))
            {
                tracing::error!("failed to update service IPs: {:#}", anyhow!(error));
            }

            self.update_firewall(&machine, &assigned, &catalog, &mut applied).await?;
            // Report this catalog as applied. A stopping task waits until the nodes have applied a
            // catalog that no longer routes to it.
            self.deregistration.record_applied(&catalog);
            apply_node_changes(&machine, assigned, &catalog, &mut applied).await;

            tokio::select! {
                // Both watch arms are cancel-safe: the channel stays marked as changed.
                changed = assignment.changed() =>
                    changed.context("the agent's main loop (node actor) has exited")?,
                _ = catalog_changes.changed() => {}
                // `update_firewall` has put off a reload until this time.
                () = sleep_until(applied.reload_at.unwrap_or_else(Instant::now)),
                    if applied.reload_at.is_some() => {}
                // Another program may have changed Dray's interfaces, routes or firewall.
                _ = host_checks.tick() => repair_host(&machine, &mut applied).await?,
            }
        }
    }

    async fn protect_closed_tasks(self, machine: Machine, node: NodeHandle) -> Result<()> {
        // The rules that an earlier release has left mark no packet, so wait for the first reload.
        self.firewall.subscribe().wait_for(|status| *status != FirewallStatus::default()).await?;
        fail_closed::protect_all(machine, node, self.catalog.watch()).await
    }

    /// Computes the firewall rules, and installs them if they have changed. A change that only
    /// removes migrated tasks may be put off until `applied.reload_at`.
    async fn update_firewall(
        &self,
        machine: &Machine,
        assigned: &Arc<Assignment>,
        catalog: &Arc<catalog::Catalog>,
        applied: &mut AppliedState,
    ) -> Result<()> {
        let host = rules::HostPolicy {
            allow_node_access: machine.config.open_nodes,
            allow_metadata: machine.config.open_metadata,
            reserved_ports: machine.reserved_ports(&assigned.schedulers),
        };
        let wanted = compute_rules(assigned.clone(), catalog.clone(), host).await?;

        applied.migrated.extend(rules::migrated_away(assigned));
        if applied.is_reload_due(&wanted, Instant::now()) {
            applied.rules = self.apply_firewall(machine, applied.rules.take(), wanted).await;
        }
        Ok(())
    }

    /// Replaces the firewall rules `before` with `rules`, and tells the containers that wait for
    /// them. Returns the rules if the kernel accepted them.
    async fn apply_firewall(
        &self,
        machine: &Machine,
        before: Option<FirewallRules>,
        rules: FirewallRules,
    ) -> Option<FirewallRules> {
        let apply = move |machine: &Machine| {
            machine.network()?.update_firewall(before.as_ref(), &rules)?;
            anyhow::Ok(rules)
        };

        match machine.blocking(apply).await {
            Ok(rules) => {
                self.firewall.send_replace(FirewallStatus {
                    instances: rules.instances.keys().cloned().collect(),
                    refuses_connections: rules.refuses_connections,
                    failure: None,
                });
                Some(rules)
            }
            Err(error) => {
                let failure = format!("{error:#}");
                tracing::error!(
                    "failed to install firewall rules, so this node's containers are not isolated \
                     from each other: {failure}"
                );
                let status = FirewallStatus { failure: Some(failure), ..FirewallStatus::default() };
                self.firewall.send_replace(status);
                None
            }
        }
    }
}

/// Updates the WireGuard peers and the containers' MTU, which depend only on the cluster's nodes,
/// if those have changed. After a failure of either update, the next call repeats both.
async fn apply_node_changes(
    machine: &Machine,
    assigned: Arc<Assignment>,
    catalog: &catalog::Catalog,
    applied: &mut AppliedState,
) {
    if applied.nodes.as_ref() == Some(&catalog.nodes) {
        return;
    }

    applied.nodes = Some(catalog.nodes.clone());

    if let Err(error) = sync_encryption(machine, catalog).await {
        tracing::error!("failed to configure WireGuard peers: {error:#}");
        applied.nodes = None;
    }

    if let Some(mtu) = rules::mtu(catalog)
        && let Err(error) = connections::set_mtu(machine, assigned, mtu).await
    {
        tracing::error!("failed to set the containers' MTU to {mtu}: {error:#}");
        applied.nodes = None;
    }
}

/// Fails if only a restart of the agent can repair the network.
async fn repair_host(machine: &Machine, applied: &mut AppliedState) -> Result<()> {
    let Ok(network) = machine.network() else { return Ok(()) };
    match network.repair().await {
        Ok(true) => {}
        Ok(false) => {
            anyhow::bail!("one of Dray's network interfaces was deleted; the agent must restart")
        }
        Err(error) => tracing::error!("failed to repair the node's network: {:#}", anyhow!(error)),
    }

    let is_current = machine.blocking(|machine| Ok(machine.network()?.check_firewall()?)).await;
    if applied.rules.is_some() && !is_current.unwrap_or(false) {
        tracing::warn!(
            "reloading the firewall: its nftables tables `dray` were deleted externally, or \
             `ip_forward` has changed"
        );
        applied.rules = None;
    }
    Ok(())
}

/// Updates the WireGuard peers if this node uses encryption, and logs nodes that are unreachable
/// because their `encryption` setting differs.
async fn sync_encryption(machine: &Machine, catalog: &catalog::Catalog) -> Result<()> {
    let own = machine.config.underlay_ip;
    let encrypts = machine.config.encryption == Encryption::Wireguard;
    let keys = rules::keys(catalog, own);
    let others = catalog.nodes.keys().filter(|underlay| **underlay != own);
    for other in others.filter(|underlay| keys.contains_key(underlay) != encrypts) {
        tracing::error!(
            "tasks on this node can't reach tasks on the node at {other}, because only one of the \
             two nodes uses encryption: set `encryption` to the same value on both"
        );
    }

    if encrypts {
        let set = move |machine: &Machine| Ok(machine.network()?.set_wireguard_peers(&keys)?);
        machine.blocking(set).await?;
    }

    Ok(())
}

/// Takes a thread, because the catalog's size is up to the tenants, and heartbeats must not wait
/// for it.
async fn compute_rules(
    assigned: Arc<Assignment>,
    catalog: Arc<catalog::Catalog>,
    host: rules::HostPolicy,
) -> Result<FirewallRules> {
    Ok(tokio::task::spawn_blocking(move || rules::rules(&assigned, &catalog, &host)).await?)
}

/// Attaches the BPF programs that translate service IPs to task IPs, seeded from the persisted
/// workload catalog. Returns `None` if this machine doesn't support them.
fn open_services(machine: &Machine, catalog: &Catalog) -> Option<ServiceTable> {
    match try_open_services(machine, catalog) {
        Ok(services) => Some(services),
        Err(error) => {
            tracing::error!("service IPs are unavailable to containers on this node: {error:#}");
            None
        }
    }
}

fn try_open_services(machine: &Machine, catalog: &Catalog) -> Result<ServiceTable> {
    let cgroup = unified(machine).context("no cgroup2 mount found")?;
    let spec = machine.network()?.spec();
    let mut services = ServiceTable::new(spec.services, spec.resolver)?;

    // Fill the table before attaching, so that no connection finds it empty.
    services.replace(&rules::services(&catalog.current()))?;
    services.attach(&cgroup)?;
    Ok(services)
}

/// The parent cgroup of all containers in the cgroup v2 hierarchy.
fn unified(machine: &Machine) -> Option<PathBuf> {
    let mut hierarchies = machine.cgroups.cgroup().hierarchies.iter();
    Some(hierarchies.find(|hierarchy| hierarchy.version == CgroupVersion::V2)?.dir.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns rules for instances whose names are the last bytes of their addresses.
    fn with_instances(names: &[u8]) -> FirewallRules {
        let instances =
            names.iter().map(|name| (name.to_string(), Ipv4Addr::new(10, 0, 0, *name))).collect();
        FirewallRules { instances, ..FirewallRules::default() }
    }

    #[test]
    fn only_removals_of_migrated_tasks_wait_for_a_reload() {
        let rules = Some(with_instances(&[1, 2, 3]));
        let now = Instant::now();
        let mut applied = AppliedState { rules, ..AppliedState::default() };
        let mut is_due = |wanted, after| {
            applied.migrated.extend(with_instances(&[2, 3]).instances.into_values());
            applied.is_reload_due(&wanted, now + after)
        };
        assert!(!is_due(with_instances(&[1, 2, 3]), Duration::ZERO));
        assert!(is_due(with_instances(&[1, 4]), Duration::ZERO));
        assert!(
            is_due(with_instances(&[2, 3]), Duration::ZERO),
            "a revoked instance may still be running"
        );
        assert!(is_due(
            FirewallRules { allow_node_access: true, ..with_instances(&[1]) },
            Duration::ZERO
        ));
        assert!(!is_due(with_instances(&[1, 2]), Duration::ZERO));
        assert!(!is_due(with_instances(&[1]), REMOVAL_DELAY / 2));

        assert!(is_due(with_instances(&[1]), REMOVAL_DELAY));
    }
}
