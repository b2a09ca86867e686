//! Routes all floating IPs to their tasks, and answers ARP for those of this node's tasks.
//!
//! **Two nodes never answer for one address.** A node answers only while it owns the task, the task's traffic is
//! unblocked, and its lease is valid. A migration's source blocks the task before the dump, and the target unblocks it
//! after the commit. After a node's loss, the task is placed again only when the lease has expired.

mod hook;

use crate::catalog::Catalog;
use crate::contact::LeaderContact;
use crate::handle::NodeHandle;
use crate::machine::Machine;
use anyhow::{Context as _, Result, anyhow, bail};
use dray_model::assignment::TaskAssignment;
use dray_model::floating_ip::FloatingIp;
use dray_model::ids::{InstanceId, TaskId};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{interval, sleep};
use tokio_util::task::AbortOnDropHandle;

/// How often a node announces an address that it has gained, in case a broadcast is lost.
const ANNOUNCEMENTS: u32 = 5;
/// Interval between announcements, and between checks of the lease.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Serves the floating IPs. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct FloatingIps {
    machine: Machine,
    node: NodeHandle,
    contact: Arc<LeaderContact>,
    /// The addresses for which the hook's `acquire` has succeeded since they became this node's.
    acquired: watch::Sender<BTreeMap<Ipv4Addr, InstanceId>>,
}

/// Fails if another machine answers for the floating IP of a task that is about to start.
pub(crate) async fn check_unused(machine: &Machine, task: &TaskAssignment) -> Result<()> {
    // Where a hook is needed, the network's router usually answers for every address.
    let Some(FloatingIp { address, network }) =
        task.floating_ip.filter(|_| machine.config.floating_ip_hook.is_none())
    else {
        return Ok(());
    };
    match machine.network()?.arp_responder(address, network).await?.probe().await? {
        Some(mac) => bail!(
            "floating IP {address} is in use by the machine with MAC address {mac}; take it out of the IpPool"
        ),
        None => Ok(()),
    }
}

impl FloatingIps {
    pub(crate) fn new(machine: &Machine, node: &NodeHandle, contact: &Arc<LeaderContact>) -> FloatingIps {
        let (machine, node, contact) = (machine.clone(), node.clone(), contact.clone());
        FloatingIps { machine, node, contact, acquired: watch::Sender::default() }
    }

    /// Whether a task is on this node, and the hook, if any, has acquired its floating IP.
    pub(crate) fn has_acquired(&self, task: &TaskId) -> bool {
        let Some(id) = self.node.assignment().tasks.get(task).map(TaskAssignment::instance) else {
            return false;
        };
        self.machine.config.floating_ip_hook.is_none()
            || self.acquired.borrow().values().any(|other| *other == id)
    }

    /// Runs for the lifetime of the agent.
    pub(crate) async fn run(self, catalog: Catalog) -> Result<()> {
        let (mut assignment, mut known) = (self.node.watch_assignment(), catalog.watch());
        assignment.wait_for(|_| self.machine.network().is_ok()).await?;
        let _hook = AbortOnDropHandle::new(tokio::spawn(hook::run(self.clone())));
        let mut veths = self.machine.network()?.watch_veths();
        let (mut responders, mut routes) = (BTreeMap::new(), None);
        loop {
            let assigned = assignment.borrow_and_update().clone();
            let local: BTreeMap<_, _> = assigned
                .owned_and_incoming()
                .filter_map(|task| Some(((task.instance(), task.floating_ip?), task.ip)))
                .collect();
            responders.retain(|key, _| local.contains_key(key));
            for key in local.keys() {
                let respond =
                    || AbortOnDropHandle::new(tokio::spawn(self.clone().respond(key.0.clone(), key.1)));
                responders.entry(key.clone()).or_insert_with(respond);
            }
            if let Err(error) = self.sync_routes(&catalog, &local, &mut routes).await {
                tracing::error!("failed to update the routes to floating IPs: {error:#}");
            }
            tokio::select! {
                // All arms are cancel-safe: a watch channel stays marked as changed.
                changed = assignment.changed() => changed.context("the agent's main loop (node actor) has exited")?,
                _ = known.changed() => {}
                _ = veths.changed(), if !local.is_empty() => {}
                () = sleep(RETRY_DELAY), if routes.is_none() => {}
            }
        }
    }

    /// Routes an address only once its task has passed [`check_unused`], so that a pool that contains a router's
    /// address doesn't cut the nodes off. `applied` is `None` while the kernel's routes are unknown.
    async fn sync_routes(
        &self,
        catalog: &Catalog,
        local: &BTreeMap<(InstanceId, FloatingIp), Ipv4Addr>,
        applied: &mut Option<BTreeMap<Ipv4Addr, Ipv4Addr>>,
    ) -> Result<()> {
        let (network, catalog, before) = (self.machine.network()?, catalog.current(), applied.take());
        let mut wanted: BTreeMap<_, _> =
            catalog.floating_ips().map(|(address, task, _)| (address, task)).collect();
        for ((id, ip), task) in local {
            if network.is_unblocked(&id.to_string()).await?.is_some() {
                wanted.insert(ip.address, *task);
            }
        }
        if before.as_ref() != Some(&wanted) {
            network.set_floating_routes(&wanted).await?;
        }
        *applied = Some(wanted);
        Ok(())
    }

    async fn respond(self, id: InstanceId, ip: FloatingIp) {
        while let Err(error) = self.try_respond(&id, ip).await {
            self.node.warn(
                "FloatingIPFailed",
                format!("failed to answer for {} of {}: {error:#}", ip.address, id.task),
            );
            sleep(CHECK_INTERVAL * 2).await;
        }
    }

    async fn try_respond(&self, id: &InstanceId, ip: FloatingIp) -> Result<()> {
        let network = self.machine.network()?;
        let (mut veths, mut ticks, mut announced) = (network.watch_veths(), interval(CHECK_INTERVAL), 0);
        let responder = network.arp_responder(ip.address, ip.network).await?;
        loop {
            // All arms are cancel-safe.
            let requester = tokio::select! {
                requester = responder.next_request() => Some(requester?),
                changed = veths.changed() => changed.map(|()| None).map_err(|error| anyhow!(error))?,
                _ = ticks.tick() => None,
            };
            let is_unblocked = network.is_unblocked(&id.to_string()).await? == Some(true);
            // Check the lease last, so that no time passes between the check and the answer.
            match (is_unblocked && self.node.task(id).is_ok_and(|task| self.has_lease(&task)), requester) {
                (false, _) => announced = 0,
                (true, Some(requester)) => responder.reply(requester)?,
                (true, None) if announced < ANNOUNCEMENTS => {
                    responder.announce()?;
                    announced += 1;
                }
                (true, None) => {}
            }
        }
    }

    fn has_lease(&self, task: &TaskAssignment) -> bool {
        !task.on_node_loss.is_leased() || !self.contact.remaining().is_zero()
    }
}
