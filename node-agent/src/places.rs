//! Resolves task IP addresses to the nodes that host them, on demand, and programs the kernel's overlay
//! forwarding entries.
//!
//! ```text
//! instance --packet--> kernel --miss--> resolver --subscribes to the address--> any scheduler
//!                        ^                 |  <--its location, now and after each migration--
//!                        '--route, reply---'
//! ```
//!
//! One async task owns the known locations ([`map`]). The kernel keeps them too, so resolved addresses stay
//! reachable while the agent is down, and a restarted agent resumes from the kernel's tables. Addresses
//! unused for ten minutes are dropped.

mod line;
mod map;
mod waiting;

use crate::catalog::Catalog;
use crate::handle::NodeHandle;
use crate::machine::Machine;
use anyhow::{Context as _, Result, anyhow};
use container_network::{NodeNetwork, Question};
use dray_model::assignment::Assignment;
use line::{Line, News};
use map::{Map, Place};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval};
use waiting::Waiting;

/// Interval between checks for timed-out address lookups. Also the window for [`HEARD_MAX`].
const LOOK: Duration = Duration::from_millis(250);
/// Maximum number of address lookups handled per container per [`LOOK`]; the container retransmits the rest.
/// This keeps an address scan from overloading the schedulers or starving other containers.
const HEARD_MAX: u32 = 100;
/// How long a scheduler may take to resolve an address before the agent switches to another scheduler.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between scans for idle addresses to unsubscribe from.
const LEAVE_INTERVAL: Duration = Duration::from_secs(60);

/// Resolves the kernel's address lookups for the lifetime of the agent.
pub(crate) async fn keep(machine: Machine, node: NodeHandle, catalog: Catalog) -> Result<()> {
    let mut assignment = node.watch_assignment();
    // The node's network is set up before its first assignment arrives.
    assignment.wait_for(|_| machine.network().is_ok()).await?;
    let network = machine.network()?;
    let asked = network.asked()?;
    let mut finder = Finder {
        network,
        map: Map::new(network.spec().underlay, network.directed().await),
        waiting: Waiting::default(),
        line: None,
        catalog,
        cluster_generation: None,
    };
    let (news, mut told) = mpsc::channel(16);
    let calling = line::keep(machine.clone(), node.clone(), news);
    tokio::pin!(calling);
    let (mut look, mut leave) = (interval(LOOK), interval(LEAVE_INTERVAL));
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    leave.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut heard: BTreeMap<Option<Ipv4Addr>, u32> = BTreeMap::new();
    assignment.mark_changed();
    loop {
        // All arms are cancel-safe: each either only waits, or consumes its whole result at once.
        tokio::select! {
            question = asked.next() => {
                let question = question?;
                let count = heard.entry(question.asker()).or_default();
                *count += 1;
                if *count <= HEARD_MAX {
                    finder.hear(question).await;
                }
            }
            Some(news) = told.recv() => finder.take_in(news).await,
            changed = assignment.changed() => {
                changed.context("node actor has exited")?;
                let assignment = assignment.borrow_and_update().clone();
                finder.assign(&assignment).await;
            }
            _ = look.tick() => {
                heard.clear();
                finder.look_after_questions().await;
            }
            _ = leave.tick() => finder.leave_idle().await,
            () = &mut calling => {}
        }
    }
}

/// Resolves addresses to nodes, and holds the lookups that are waiting for a result.
struct Finder<'a> {
    network: &'a NodeNetwork,
    map: Map,
    waiting: Waiting,
    /// The subscription to the current scheduler, and when it was established.
    line: Option<(Line, Instant)>,
    /// The workload catalog, whose updates arrive on the same stream as endpoint locations.
    catalog: Catalog,
    /// The cluster's generation as of the last assignment.
    cluster_generation: Option<u64>,
}

impl Finder<'_> {
    async fn assign(&mut self, assignment: &Assignment) {
        let changed = self.map.assign(assignment);
        let generation = assignment.position.map(|position| position.generation);
        if std::mem::replace(&mut self.cluster_generation, generation)
            .is_some_and(|old| Some(old) != generation)
        {
            // The cluster generation changed, so log indexes may have gone backwards. Reconnect to get all
            // subscribed addresses again.
            self.map.forget_indexes();
            self.line = None;
        }
        self.settle(changed).await;
    }

    /// Handles a lookup from a local sender for an address that the kernel can't resolve.
    async fn hear(&mut self, question: Question) {
        let address = question.address();
        match self.map.find(address) {
            // The kernel entry is incomplete, or the address was resolved after the packet was sent.
            Place::There(node) => self.direct(address, node, vec![question]).await,
            // The local owner of the address replies itself.
            Place::Here => {}
            Place::Unknown => {
                self.map.follow(address);
                self.waiting.add(question, Instant::now());
                self.wish().await;
            }
        }
    }

    async fn take_in(&mut self, news: News) {
        match news {
            News::Connected(line) => {
                line.wish(self.map.whole_wish()).await;
                self.line = Some((line, Instant::now()));
            }
            News::Told(mut places) => {
                if let Some(change) = places.catalog.take() {
                    self.catalog.apply(change, places.index);
                }
                self.map.tell(&places);
                self.settle(places.nodes.into_keys().collect()).await;
            }
        }
    }

    /// Updates the kernel's entries for `addresses` and replies to the lookups that were waiting for them.
    async fn settle(&mut self, addresses: BTreeSet<Ipv4Addr>) {
        for address in addresses {
            let questions = self.waiting.take(address);
            let directed = self.network.node_of(address).await;
            match self.map.find(address) {
                Place::There(node) if directed == Some(node) && questions.is_empty() => {}
                Place::There(node) => self.direct(address, node, questions).await,
                Place::Here | Place::Unknown if directed.is_some() => {
                    warn(address, self.network.forget(address).await)
                }
                Place::Here | Place::Unknown => {}
            }
        }
        self.wish().await;
    }

    async fn direct(&self, address: Ipv4Addr, node: Ipv4Addr, questions: Vec<Question>) {
        warn(address, self.network.direct(address, node).await);
        questions.iter().for_each(|question| warn(address, self.network.answer(question)));
    }

    /// Sends pending subscription changes to the scheduler. While disconnected they are dropped, because a
    /// new connection sends the full set.
    async fn wish(&mut self) {
        let wish = self.map.next_wish();
        if let Some((line, _)) = &self.line {
            line.wish(wish).await;
        }
    }

    /// Expires timed-out lookups, and switches to another scheduler if the current one is unresponsive.
    async fn look_after_questions(&mut self) {
        let now = Instant::now();
        for address in self.waiting.give_up(now) {
            self.map.leave(address);
        }
        let oldest = self.waiting.oldest();
        self.line.take_if(|(_, since)| oldest.is_some_and(|asked| now - asked.max(*since) > ANSWER_TIMEOUT));
        self.wish().await;
    }

    async fn leave_idle(&mut self) {
        match self.network.tables().await {
            Ok(tables) => {
                let idle = tables.remote.into_iter().map(|(address, remote)| (address, remote.idle));
                let left = self.map.leave_idle(&idle.collect());
                self.settle(left).await;
            }
            Err(error) => tracing::warn!("failed to read the kernel's tables to find idle addresses: {:#}", anyhow!(error)),
        }
    }
}

/// Logs a failed kernel update. The next lookup of the address retries the update.
fn warn<E: std::error::Error + Send + Sync + 'static>(address: Ipv4Addr, result: Result<(), E>) {
    if let Err(error) = result {
        tracing::warn!(%address, "failed to update the kernel's entry for the endpoint: {:#}", anyhow!(error));
    }
}
