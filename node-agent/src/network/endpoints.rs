//! Resolves task IP addresses to the nodes that host them, on demand, and programs the kernel's
//! overlay forwarding entries.
//!
//! ```text
//! instance --packet--> kernel --miss--> resolver --subscribes to the address--> any scheduler
//!                        ^                 |  <--its location, now and after each migration--
//!                        '--route, reply---'
//! ```
//!
//! One async task owns the known locations ([`map`]). The kernel keeps them too, so resolved
//! addresses stay reachable while the agent is down, and a restarted agent resumes from the
//! kernel's tables. Addresses unused for ten minutes are dropped.

mod map;
mod pending;
mod subscription;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use dray_model::assignment::Assignment;
use dray_model::catalog::CatalogChange;
use dray_network::{EndpointMiss, NodeNetwork};
use map::{EndpointMap, Location};
use pending::PendingLookups;
use subscription::{SubscriptionEvent, SubscriptionHandle};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval};

use crate::handle::NodeHandle;
use crate::machine::Machine;
use crate::network::catalog::Catalog;

/// Interval between checks for timed-out address lookups. Also the window for
/// [`MAX_LOOKUPS_PER_INTERVAL`]. A quarter of [`SCHEDULER_REPLY_TIMEOUT`], so that a timeout isn't
/// noticed much too late.
const LOOKUP_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of address lookups handled per container per [`LOOKUP_CHECK_INTERVAL`]; the
/// container retransmits the rest. This keeps an address scan from overloading the schedulers or
/// starving other containers. A task can still reach 400 new peers per second.
const MAX_LOOKUPS_PER_INTERVAL: u32 = 100;
/// How long a scheduler may take to report which node hosts an IP address before the agent switches
/// to another scheduler. A third of `LOOKUP_TIMEOUT`, so that the next one can still answer in
/// time.
const SCHEDULER_REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between scans for remote IP addresses that are no longer in use, whose location updates
/// the agent then unsubscribes from. A tenth of `ENDPOINT_IDLE_TIMEOUT`, which needs no more
/// precision.
const IDLE_SCAN_INTERVAL: Duration = Duration::from_secs(60);

/// Tells the kernel which node hosts an overlay IP address whenever it lacks a forwarding entry.
/// Runs for the lifetime of the agent.
pub(crate) async fn run_resolver(
    machine: Machine,
    node: NodeHandle,
    catalog: Catalog,
) -> Result<()> {
    let mut assignment = node.watch_assignment();
    // The node's network is set up before its first assignment arrives.
    assignment.wait_for(|_| machine.network().is_ok()).await?;
    let network = machine.network()?;
    let kernel_misses = network.listen_for_misses()?;

    let mut resolver = EndpointResolver {
        network,
        map: EndpointMap::new(network.spec().underlay, network.endpoints().await),
        pending: PendingLookups::default(),
        lookup_counts: BTreeMap::new(),
        subscription: None,
        catalog,
        partial_change: None,
        cluster_generation: None,
    };

    let (event_sender, mut events) = mpsc::channel(16);
    let stream = subscription::run_stream(machine.clone(), node.clone(), event_sender);
    tokio::pin!(stream);

    let mut lookup_check = interval(LOOKUP_CHECK_INTERVAL);
    let mut idle_scan = interval(IDLE_SCAN_INTERVAL);
    lookup_check.set_missed_tick_behavior(MissedTickBehavior::Delay);
    idle_scan.set_missed_tick_behavior(MissedTickBehavior::Delay);

    // Make the loop apply the current assignment first.
    assignment.mark_changed();
    loop {
        // All arms are cancel-safe: each either only waits, or consumes its whole result at once.
        tokio::select! {
            miss = kernel_misses.next() => resolver.handle_lookup_within_limit(miss?).await,
            Some(event) = events.recv() => resolver.handle_event(event).await,
            changed = assignment.changed() => {
                changed.context("the agent's main loop (node actor) has exited")?;
                let assignment = assignment.borrow_and_update().clone();
                resolver.apply_assignment(&assignment).await;
            }
            _ = lookup_check.tick() => {
                // Start a new interval of the rate limit on each sender's lookups.
                resolver.lookup_counts.clear();
                resolver.check_pending_lookups().await;
            }
            _ = idle_scan.tick() => resolver.unsubscribe_idle().await,
            // This arm only drives the subscription, and never completes.
            () = &mut stream => {}
        }
    }
}

/// Finds the node that hosts each overlay IP address, and holds the kernel's lookups that are
/// waiting for a result.
struct EndpointResolver<'a> {
    network: &'a NodeNetwork,
    map: EndpointMap,
    pending: PendingLookups,
    /// The lookups of each sender in the current interval, for the rate limit.
    lookup_counts: BTreeMap<Option<Ipv4Addr>, u32>,
    /// The subscription to endpoint locations on the current scheduler, and when it was
    /// established.
    subscription: Option<(SubscriptionHandle, Instant)>,
    /// The workload catalog, whose updates arrive on the same stream as endpoint locations.
    catalog: Catalog,
    /// The parts of a change that have arrived, and the log index of the first.
    partial_change: Option<(CatalogChange, u64)>,
    /// The cluster's generation as of the node's last assignment. It increases when an operator
    /// accepts a Raft log that has lost entries.
    cluster_generation: Option<u64>,
}

impl EndpointResolver<'_> {
    async fn apply_assignment(&mut self, assignment: &Assignment) {
        let changed = self.map.assign(assignment);
        let generation = assignment.position.map(|position| position.generation);
        if std::mem::replace(&mut self.cluster_generation, generation)
            .is_some_and(|old| Some(old) != generation)
        {
            // The cluster generation changed, so log indexes may have gone backwards. Reconnect to
            // get all subscribed addresses again.
            self.map.forget_indexes();
            self.subscription = None;
        }
        self.sync_addresses(changed).await;
    }

    /// Ignores the lookup if its sender has exceeded [`MAX_LOOKUPS_PER_INTERVAL`].
    async fn handle_lookup_within_limit(&mut self, miss: EndpointMiss) {
        let count = self.lookup_counts.entry(miss.sender()).or_default();
        *count += 1;
        if *count <= MAX_LOOKUPS_PER_INTERVAL {
            self.handle_lookup(miss).await;
        }
    }

    /// Handles a lookup from a local sender for an address that the kernel can't resolve.
    async fn handle_lookup(&mut self, miss: EndpointMiss) {
        let address = miss.address();
        match self.map.find(address) {
            // The kernel entry is incomplete, or the address was resolved after the packet was
            // sent.
            Location::Remote(node) => self.set_endpoint(address, node, vec![miss]).await,
            // The local owner of the address replies itself.
            Location::Local => {}
            Location::Unknown => {
                self.map.subscribe(address);
                self.pending.add(miss, Instant::now());
                self.flush_subscription().await;
            }
        }
    }

    async fn handle_event(&mut self, event: SubscriptionEvent) {
        match event {
            SubscriptionEvent::Ended(failure) => {
                self.partial_change = None;
                self.catalog.record_failure(failure);
            }
            SubscriptionEvent::Connected(handle) => {
                handle.send(self.map.full_subscription()).await;
                self.subscription = Some((handle, Instant::now()));
            }
            SubscriptionEvent::Update(mut update) => {
                if let Some(change) = update.catalog.take() {
                    self.add_catalog_part(change, update.index);
                }
                self.map.apply_update(&update);
                self.sync_addresses(update.nodes.into_keys().collect()).await;
            }
        }
    }

    /// Applies a change once it is complete, so that no service is missing meanwhile.
    fn add_catalog_part(&mut self, part: CatalogChange, index: u64) {
        match &mut self.partial_change {
            Some((change, _)) => change.append(part),
            None => self.partial_change = Some((part, index)),
        }

        if let Some((change, index)) = self.partial_change.take_if(|(change, _)| !change.has_more) {
            self.catalog.apply(change, index);
        }
    }

    /// Updates the kernel's overlay forwarding entries for `addresses` and replies to the lookups
    /// that were waiting for them.
    async fn sync_addresses(&mut self, addresses: BTreeSet<Ipv4Addr>) {
        for address in addresses {
            let misses = self.pending.take(address);
            let directed = self.network.node_of(address).await;
            match self.map.find(address) {
                Location::Remote(node) if directed == Some(node) && misses.is_empty() => {}
                Location::Remote(node) => self.set_endpoint(address, node, misses).await,
                Location::Local | Location::Unknown if directed.is_some() => {
                    warn(address, self.network.remove_endpoint(address).await)
                }
                Location::Local | Location::Unknown => {}
            }
        }

        self.flush_subscription().await;
    }

    async fn set_endpoint(&self, address: Ipv4Addr, node: Ipv4Addr, misses: Vec<EndpointMiss>) {
        warn(address, self.network.set_endpoint(address, node).await);
        for miss in misses.iter() {
            warn(address, self.network.resolve_miss(miss));
        }
    }

    /// Tells the scheduler which addresses were added to or removed from the location subscription.
    /// While disconnected these changes are dropped, because a new connection sends the full set.
    async fn flush_subscription(&mut self) {
        let request = self.map.take_changes();
        if let Some((handle, _)) = &self.subscription {
            handle.send(request).await;
        }
    }

    /// Expires timed-out lookups, and switches to another scheduler if the current one is
    /// unresponsive.
    async fn check_pending_lookups(&mut self) {
        let now = Instant::now();
        for address in self.pending.expire(now) {
            self.map.unsubscribe(address);
        }

        let oldest = self.pending.oldest();
        self.subscription.take_if(|(_, since)| {
            oldest.is_some_and(|asked| now - asked.max(*since) > SCHEDULER_REPLY_TIMEOUT)
        });

        self.flush_subscription().await;
    }

    async fn unsubscribe_idle(&mut self) {
        match self.network.forwarding_tables().await {
            Ok(tables) => {
                let idle =
                    tables.remote.into_iter().map(|(address, remote)| (address, remote.idle));
                let left = self.map.unsubscribe_idle(&idle.collect());
                self.sync_addresses(left).await;
            }
            Err(error) => tracing::warn!(
                "failed to read the kernel's forwarding tables to find idle addresses: {:#}",
                anyhow!(error)
            ),
        }
    }
}

/// Logs a failed update of the kernel's forwarding entry for `address`. The next lookup of the
/// address retries the update.
fn warn<E: std::error::Error + Send + Sync + 'static>(address: Ipv4Addr, result: Result<(), E>) {
    if let Err(error) = result {
        tracing::warn!(
            %address,
            "failed to update the kernel's forwarding entry: {:#}",
            anyhow!(error)
        );
    }
}
