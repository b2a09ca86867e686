//! Routes all floating IPs to their tasks, and answers ARP for those of this node's tasks.
//!
//! **Two nodes never answer for one address.** A node answers only while it owns the task and its
//! lease is valid. After a node's loss, the task is placed again only when the lease has expired.
//!
//! A migration's source answers through the freeze, because a client gives up after three seconds
//! without an answer. The target has it stop ([`ask_source_to_yield`]) before it asks for the
//! commit, and begins when it unblocks the task.

mod hook;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use dray_model::assignment::{Assignment, MigrationAssignment, TaskAssignment};
use dray_model::floating_ip::FloatingIp;
use dray_model::ids::{InstanceId, MigrationId, NodeName, TaskId};
use dray_model::migration::Side;
use dray_proto::internal::YieldFloatingIpRequest;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{interval, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::contact::LeaderContact;
use crate::handle::NodeHandle;
use crate::machine::Machine;
use crate::network::catalog::Catalog;

/// How often a node announces an address that it has gained, in case a broadcast is lost.
/// keepalived sends as many by default.
const ANNOUNCEMENTS: u32 = 5;
/// Interval between announcements, and between checks of the lease. Far below the seconds between a
/// lease's expiry and the node's loss, after which another node may take the address.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often the routes are rewritten, in case somebody has changed them. The same as for the rest
/// of the network (`HOST_CHECK_INTERVAL`).
const REPAIR_INTERVAL: Duration = Duration::from_secs(5);

/// Maps each local or incoming instance that has a floating IP, and that IP, to the task's own IP.
type LocalAddresses = BTreeMap<(InstanceId, FloatingIp), Ipv4Addr>;

/// Serves the floating IPs. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct FloatingIps {
    machine: Machine,
    node: NodeHandle,
    contact: Arc<LeaderContact>,
    /// The addresses for which the hook's `acquire` has succeeded since they became this node's.
    acquired: watch::Sender<BTreeMap<Ipv4Addr, InstanceId>>,
    /// The outgoing migrations whose targets have taken over.
    yielded: Arc<Mutex<BTreeSet<MigrationId>>>,
}

/// Whether this node is the source of the task's latest migration, and the target hasn't yet taken
/// over the floating IP.
fn awaits_take_over(
    id: &InstanceId,
    assignment: &Assignment,
    yielded: &BTreeSet<MigrationId>,
) -> bool {
    let latest = assignment.migrations.values().rfind(|migration| migration.task.task == id.task);
    latest.is_some_and(|latest| latest.side == Side::Source && !yielded.contains(&latest.migration))
}

/// Has a migration's source stop answering for the task's floating IP, if it has one.
pub(crate) async fn ask_source_to_yield(
    machine: &Machine,
    migration: &MigrationAssignment,
) -> Result<()> {
    if migration.task.floating_ip.is_some() {
        let mut source = crate::rpc::peer_client(machine, &migration.peer, migration.peer_address)?;
        let yielded = source
            .yield_floating_ip(YieldFloatingIpRequest { migration: migration.migration.0 })
            .await;
        yielded.map_err(|status| {
            anyhow!("{} didn't give up the floating IP: {}", migration.peer, status.message())
        })?;
    }
    Ok(())
}

/// Fails if another machine answers for the floating IP of a task that is about to start.
pub(crate) async fn check_unused(machine: &Machine, task: &TaskAssignment) -> Result<()> {
    // Where a hook is needed, the network's router usually answers for every address.
    if machine.config.floating_ip_hook.is_some() {
        return Ok(());
    }
    let Some(FloatingIp { address, network }) = task.floating_ip else { return Ok(()) };

    match machine.network()?.arp_responder(address, network).await?.probe().await? {
        Some(mac) => bail!(
            "floating IP {address} is in use by the machine with MAC address {mac}; take it out \
             of the IpPool"
        ),
        None => Ok(()),
    }
}

impl FloatingIps {
    pub(crate) fn new(
        machine: &Machine,
        node: &NodeHandle,
        contact: &Arc<LeaderContact>,
    ) -> FloatingIps {
        let machine = machine.clone();
        let node = node.clone();
        let contact = contact.clone();
        FloatingIps {
            machine,
            node,
            contact,
            acquired: watch::Sender::default(),
            yielded: Arc::default(),
        }
    }

    /// The source's side of [`ask_source_to_yield`].
    pub(crate) fn yield_to(&self, target: &NodeName, id: MigrationId) -> Result<()> {
        let assignment = self.node.assignment();
        let mut yielded = self.yielded.lock();
        let is_target = |migration: &MigrationAssignment| {
            migration.side == Side::Source && migration.peer == *target
        };
        ensure!(
            assignment.migrations.get(&id).is_some_and(is_target),
            "there is no migration {id} to {target}"
        );
        yielded.retain(|id| assignment.migrations.contains_key(id));
        yielded.insert(id);
        Ok(())
    }

    /// Whether a task is on this node, and the hook, if any, has acquired its floating IP.
    pub(crate) fn has_acquired(&self, task: &TaskId) -> bool {
        let Some(id) = self.node.assignment().tasks.get(task).map(TaskAssignment::instance) else {
            return false;
        };
        self.machine.config.floating_ip_hook.is_none()
            || self.acquired.borrow().values().any(|other| *other == id)
    }

    /// Keeps the routes to all floating IPs up to date, and runs an ARP responder for each one of a
    /// local or incoming task, for the lifetime of the agent.
    pub(crate) async fn run(self, catalog: Catalog) -> Result<()> {
        let mut assignment = self.node.watch_assignment();
        let mut catalog_changes = catalog.watch();
        assignment.wait_for(|_| self.machine.network().is_ok()).await?;

        // If the node has a `floating_ip_hook`, this runs it as addresses come and go.
        let _hook = AbortOnDropHandle::new(tokio::spawn(hook::run(self.clone())));
        let mut veths = self.machine.network()?.watch_veths();
        let mut repairs = interval(REPAIR_INTERVAL);
        let mut responders = BTreeMap::new();
        let mut applied_routes = None;

        loop {
            let assigned = assignment.borrow_and_update().clone();
            let local = local_addresses(&assigned);
            self.sync_responders(&local, &mut responders);
            if let Err(error) = self.sync_routes(&catalog, &local, &mut applied_routes).await {
                tracing::error!("failed to update the routes to floating IPs: {error:#}");
            }

            tokio::select! {
                // All arms are cancel-safe: a watch channel stays marked as changed.
                changed = assignment.changed() =>
                    changed.context("the agent's main loop (node actor) has exited")?,
                _ = catalog_changes.changed() => {}
                _ = veths.changed(), if !local.is_empty() => {}
                // Forgetting the routes rewrites them, in case somebody has changed them.
                _ = repairs.tick() => applied_routes = None,
            }
        }
    }

    /// Makes `responders` run exactly one ARP responder for each of the `local` addresses.
    fn sync_responders(
        &self,
        local: &LocalAddresses,
        responders: &mut BTreeMap<(InstanceId, FloatingIp), AbortOnDropHandle<()>>,
    ) {
        // Dropping a responder's handle stops it.
        responders.retain(|key, _| local.contains_key(key));

        for (id, ip) in local.keys() {
            responders.entry((id.clone(), *ip)).or_insert_with(|| {
                AbortOnDropHandle::new(tokio::spawn(self.clone().respond(id.clone(), *ip)))
            });
        }
    }

    /// Routes each floating IP to its task's IP. `applied` is `None` while the kernel's routes are
    /// unknown.
    ///
    /// An address is routed only once its task has passed [`check_unused`], so that a pool that
    /// contains a router's address doesn't cut the nodes off.
    async fn sync_routes(
        &self,
        catalog: &Catalog,
        local: &LocalAddresses,
        applied: &mut Option<BTreeMap<Ipv4Addr, Ipv4Addr>>,
    ) -> Result<()> {
        let network = self.machine.network()?;
        let catalog = catalog.current();
        // Taking the value leaves `applied` as `None` on an early error, so that the next call
        // rewrites the routes.
        let previous_routes = applied.take();
        let mut wanted: BTreeMap<_, _> =
            catalog.floating_ips().map(|(address, task_ip, _)| (address, task_ip)).collect();

        for ((id, ip), task_ip) in local {
            // The catalog lists only tasks that already have a container, so add this node's own
            // instances as soon as they have passed `check_unused`. An instance gets its veth pair
            // only after that check, and `is_unblocked` returns `None` without one.
            let has_veth = network.is_unblocked(&id.to_string()).await?.is_some();
            if has_veth {
                wanted.insert(ip.address, *task_ip);
            }
        }

        if previous_routes.as_ref() != Some(&wanted) {
            network.set_floating_routes(&wanted).await?;
        }

        *applied = Some(wanted);
        Ok(())
    }

    async fn respond(self, id: InstanceId, ip: FloatingIp) {
        while let Err(error) = self.try_respond(&id, ip).await {
            self.node.warn(
                None,
                "FloatingIPFailed",
                format!("failed to answer for {} of {}: {error:#}", ip.address, id.task),
            );
            sleep(CHECK_INTERVAL * 2).await;
        }
    }

    /// Answers ARP requests for a floating IP while this node serves its task, and announces the
    /// address each time that it begins to, or the interface has changed. Returns only on failure.
    async fn try_respond(&self, id: &InstanceId, ip: FloatingIp) -> Result<()> {
        let network = self.machine.network()?;
        let mut veths = network.watch_veths();
        let mut ticks = interval(CHECK_INTERVAL);
        let mut announcements_sent = 0;
        let mut responder = network.arp_responder(ip.address, ip.network).await?;

        // The node holds the address from when the task's traffic is unblocked. A migration blocks
        // the traffic on the source, which still keeps the address until the target takes over. A
        // restarted agent doesn't know whether the target has, so it starts without the address.
        let mut holds_address = false;
        loop {
            // All arms are cancel-safe. `None` means that no request has arrived, but a check is
            // due.
            let requester = tokio::select! {
                requester = responder.next_request() => Some(requester?),
                changed = veths.changed() => {
                    changed.map_err(|error| anyhow!(error))?;
                    None
                }
                _ = ticks.tick() => None,
            };

            // A bond's failover may change the MAC address, and a network manager may create the
            // interface again.
            if requester.is_none() && !network.is_current(&responder).await? {
                responder = network.arp_responder(ip.address, ip.network).await?;
                announcements_sent = 0;
            }

            let is_unblocked = network.is_unblocked(&id.to_string()).await? == Some(true);

            // `yielded` lists the migrations whose targets have taken over. It stays locked until
            // the answer is sent, so that this node never answers after a take-over.
            let assignment = self.node.assignment();
            let yielded = self.yielded.lock();
            holds_address =
                is_unblocked || (holds_address && awaits_take_over(id, &assignment, &yielded));

            let serves =
                holds_address && self.node.task(id).is_ok_and(|task| self.has_lease(&task));
            if !serves {
                announcements_sent = 0;
            } else if let Some(requester) = requester {
                responder.reply(requester)?;
            } else if announcements_sent < ANNOUNCEMENTS {
                responder.announce()?;
                announcements_sent += 1;
            }
        }
    }

    fn has_lease(&self, task: &TaskAssignment) -> bool {
        !task.on_node_loss.is_leased() || self.contact.is_valid(task.lease_ms)
    }
}

fn local_addresses(assignment: &Assignment) -> LocalAddresses {
    let mut local = BTreeMap::new();
    for task in assignment.owned_and_incoming() {
        if let Some(floating_ip) = task.floating_ip {
            local.insert((task.instance(), floating_ip), task.ip);
        }
    }
    local
}
