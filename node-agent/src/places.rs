//! Finds out where addresses are that somebody on this node wants to reach, and lets the kernel know.
//!
//! ```text
//! instance --asks--> kernel --doesn't know--> this task --follows the address--> any scheduler
//!                      ^                          |  <--tells where it is, and whenever it moves--
//!                      '-----directs, answers-----'
//! ```
//!
//! One task owns what is known ([`map`]). The kernel keeps it, too: while this agent is away, what was reached before is reached, and
//! its successor goes on with what the kernel knows. What nobody here has used for ten minutes is forgotten.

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

/// How often it is looked whether questions have found no answer.
const LOOK: Duration = Duration::from_millis(250);
/// How many questions of one container are heard between two looks. It repeats the others. So no container can keep the schedulers busy by
/// trying all addresses, nor keep others from being heard.
const HEARD_MAX: u32 = 100;
/// How long a scheduler may take to answer before another one is asked.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// How often it is looked which addresses aren't used any more.
const LEAVE_INTERVAL: Duration = Duration::from_secs(60);

/// Serves this node's questions for ever.
pub(crate) async fn keep(machine: Machine, node: NodeHandle, catalog: Catalog) -> Result<()> {
    let mut assignment = node.watch_assignment();
    // A node has its network before its first assignment.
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
        // Each arm only waits, or takes all that it returns: cancelling loses nothing.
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
                changed.context("the node task has ended")?;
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

/// Finds addresses, and those who wait for them.
struct Finder<'a> {
    network: &'a NodeNetwork,
    map: Map,
    waiting: Waiting,
    /// The scheduler that tells, and since when it does.
    line: Option<(Line, Instant)>,
    /// Kept for others.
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
            // The log's indexes have gone back. A new line tells every followed address again.
            self.map.forget_indexes();
            self.line = None;
        }
        self.settle(changed).await;
    }

    /// Somebody here wants to reach an address.
    async fn hear(&mut self, question: Question) {
        let address = question.address();
        match self.map.find(address) {
            // It lacks something in the kernel, or has been found since.
            Place::There(node) => self.direct(address, node, vec![question]).await,
            // Who has it answers.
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

    /// Lets the kernel know where these addresses are now, and answers who asked for them.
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

    /// Asks the scheduler what it hasn't been asked yet. Without one the next will be asked everything.
    async fn wish(&mut self) {
        let wish = self.map.next_wish();
        if let Some((line, _)) = &self.line {
            line.wish(wish).await;
        }
    }

    /// Asks another scheduler if this one doesn't answer, and gives up what nobody answers.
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
            Err(error) => tracing::warn!("look which addresses are in use: {:#}", anyhow!(error)),
        }
    }
}

/// What fails is tried again by the next who wants to reach the address.
fn warn<E: std::error::Error + Send + Sync + 'static>(address: Ipv4Addr, result: Result<(), E>) {
    if let Err(error) = result {
        tracing::warn!(%address, "tell the kernel where it is: {:#}", anyhow!(error));
    }
}
