//! Whom the leader hears from. Lives in the leader's memory only; what is
//! replicated is the change from ready to lost and back.
//!
//! **Why a lease is safe.** An agent runs a task that may restart elsewhere
//! until `lease_ms` after it *sent* the last heartbeat that was acknowledged.
//! A node is lost when the leader has heard nothing for `loss_ms`, which is
//! longer, and counts from the *arrival* of the last heartbeat or, for a new
//! leader, from its election. So the lease has run out before the loss can be
//! proposed, if these rules are kept:
//!
//! - the leader acknowledges a heartbeat only after a read index that it
//!   asked for *after* the heartbeat arrived: a deposed leader that doesn't
//!   know it yet can't extend a lease past its successor's election;
//! - once it has decided that a session is lost, it acknowledges nothing more
//!   in it and closes it ([`Tracker::heartbeat`] says so); the node begins
//!   another, and a verdict on the old one that is still on its way through
//!   the log is void;
//! - an agent thaws what a lease froze only after it has received the full
//!   assignment of its new session.
//!
//! **When all schedulers are gone** containers must not notice. Agents that
//! reach more than half of all nodes, none of which was in touch with a
//! leader for a whole lease, may extend a lease that has not run out yet. So a
//! leader declares a node lost only while it is, and for longer than a lease
//! has been, in touch with at least half of the nodes that this node knows:
//! one of them is among any more than half, and says so.
//!
//! In a large cluster a [council] of a few nodes answers for all, and "all nodes" above means its members.
//! A silent node may go by the council that it was told last or by any later one: the leader must be in touch with half of
//! each. A node that is no member counts itself all the same when it counts answers. So the leader must hear *more* than
//! half of a council of which the silent node is no member.
//!
//! A node whose machine is off for good, as the user said who deleted it, is in touch with nobody: it never counts.

pub(crate) mod council;

use crate::command::Op;
use crate::state::State;
use dray_model::ids::NodeName;
use dray_model::{Liveness, Node};
use std::collections::{BTreeMap, BTreeSet};

/// Timing of heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// How often an agent sends one.
    pub heartbeat_ms: u64,
    /// How long an agent may run leased tasks after it sent one that was
    /// acknowledged.
    pub lease_ms: u64,
    /// How long the leader waits for one before the node is lost.
    pub loss_ms: u64,
}

impl Default for Timing {
    fn default() -> Timing {
        Timing { heartbeat_ms: 1_000, lease_ms: 7_000, loss_ms: 10_000 }
    }
}

impl Timing {
    /// Whether a lease always ends before a loss: a quarter of the lease is
    /// allowed for clocks that run at different speeds and for freezing.
    pub fn is_safe(self) -> bool {
        self.lease_ms + self.lease_ms / 4 <= self.loss_ms && self.heartbeat_ms * 2 <= self.lease_ms
    }
}

/// When the leader last heard from each node.
#[derive(Debug, Clone)]
pub struct Tracker {
    timing: Timing,
    elected_ms: u64,
    sessions: BTreeMap<NodeName, Session>,
}

/// A session that began, or was judged, under this leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Session {
    number: u64,
    /// Since when it has been heard from without a gap; `None`: it hasn't.
    since_ms: Option<u64>,
    heard_ms: u64,
    /// The generation of the assignment that the node goes by.
    told: u64,
    /// Judged: nothing in it counts any more.
    lost: bool,
}

/// The members of a council that aren't given up, and those of them that the leader is in touch with.
#[derive(Debug, Clone, Copy)]
struct Seats {
    known: usize,
    heard: usize,
}

/// What to do about a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Beat {
    /// Acknowledge it once the leader has confirmed that it leads.
    Acknowledge,
    /// Close the session: the node has to register again.
    Close,
}

impl Tracker {
    /// A leader's tracker begins with its election. Times are of the leader's
    /// monotonic clock, in milliseconds.
    pub fn new(timing: Timing, elected_ms: u64) -> Tracker {
        Tracker { timing, elected_ms, sessions: BTreeMap::new() }
    }

    /// A registration has been applied: the session has begun.
    pub fn registered(&mut self, node: &NodeName, number: u64, now_ms: u64) {
        let over = |old: &Session| old.number > number || (old.number == number && old.lost);
        if !self.sessions.get(node).is_some_and(over) {
            let begun = Session { number, since_ms: Some(now_ms), heard_ms: now_ms, told: 0, lost: false };
            self.sessions.insert(node.clone(), begun);
        }
    }

    /// A heartbeat has arrived in a session that began under this leader, from
    /// a node that goes by an assignment of this generation.
    pub fn heartbeat(&mut self, node: &NodeName, session: u64, told: u64, now_ms: u64) -> Beat {
        let gap_ms = self.timing.lease_ms / 2;
        match self.sessions.get_mut(node) {
            Some(known) if known.number == session && !known.lost => {
                let gap = now_ms.saturating_sub(known.heard_ms) >= gap_ms;
                known.since_ms = known.since_ms.filter(|_| !gap).or(Some(now_ms));
                known.heard_ms = now_ms;
                known.told = told;
                Beat::Acknowledge
            }
            Some(_) | None => Beat::Close,
        }
    }

    /// The commands that declare nodes lost as of now, and that change the council.
    /// Repeated until the state says so, in case a proposal was dropped.
    pub fn verdicts(&mut self, state: &State, now_ms: u64) -> Vec<Op> {
        let mut verdicts = Vec::new();
        let seats: Vec<Seats> =
            state.councils().known_at(0).map(|council| self.seats(state, council, now_ms)).collect();
        for node in state.nodes().values() {
            let session = self.meet(&node.name, state.session(&node.name).unwrap_or_default());
            if node.liveness == Liveness::Ready && self.judge(state, node, session, &seats, now_ms) {
                verdicts.push(Op::LoseNode { node: node.name.clone(), session: session.number });
            }
        }
        verdicts.extend(self.settle(state).or_else(|| choose(state)));
        verdicts
    }

    /// The session of a node. One that this leader has not seen begin is as old as itself.
    fn meet(&mut self, node: &NodeName, number: u64) -> Session {
        if let Some(known) = self.sessions.get(node) {
            return *known;
        }
        let heard_ms = self.elected_ms;
        let unseen = Session { number, since_ms: None, heard_ms, told: 0, lost: false };
        self.sessions.insert(node.clone(), unseen);
        unseen
    }

    /// Whether a session is lost; if it is, it stays so.
    fn judge(&mut self, state: &State, node: &Node, session: Session, seats: &[Seats], now_ms: u64) -> bool {
        let silent = now_ms.saturating_sub(session.heard_ms) >= self.timing.loss_ms;
        let lost = session.lost || (silent && (node.deleting || self.hears_enough(state, node, seats)));
        // The state may not hold a session yet that has just begun.
        let lost = lost && state.session(&node.name) == Some(session.number);
        if lost && let Some(session) = self.sessions.get_mut(&node.name) {
            session.lost = true;
        }
        lost
    }

    /// Whether a silent node can't renew its leases by itself: among those that it would ask there is one that this leader
    /// is in touch with.
    fn hears_enough(&self, state: &State, silent: &Node, seats: &[Seats]) -> bool {
        let told = self.sessions.get(&silent.name).map_or(0, |session| session.told);
        let known = state.councils().known_at(told).count();
        let later = state.councils().known_at(told).zip(&seats[seats.len() - known..]);
        later.into_iter().all(|(council, Seats { known, heard })| match council.contains(&silent.name) {
            true => 2 * heard >= *known,
            false => 2 * heard > *known,
        })
    }

    /// How much of a council this leader is in touch with. The same for every silent node, of which there may be thousands.
    fn seats(&self, state: &State, council: &BTreeSet<NodeName>, now_ms: u64) -> Seats {
        let is_on = |name: &&NodeName| state.node(name).is_some_and(|node| !node.deleting);
        let known = council.iter().filter(is_on).count();
        let heard = council.iter().filter(is_on).filter(|name| self.is_steady(name, now_ms)).count();
        Seats { known, heard }
    }

    /// Whether this leader is, and has been for longer than a lease, in touch
    /// with a node.
    fn is_steady(&self, node: &NodeName, now_ms: u64) -> bool {
        let lease_ms = self.timing.lease_ms + self.timing.lease_ms / 4;
        self.sessions.get(node).is_some_and(|session| {
            let long = session.since_ms.is_some_and(|since| now_ms.saturating_sub(since) >= lease_ms);
            let lately = now_ms.saturating_sub(session.heard_ms) < self.timing.lease_ms / 2;
            long && lately && !session.lost
        })
    }

    /// Once all nodes know a later council, earlier ones are forgotten. A node that is lost is told before it runs anything
    /// again.
    fn settle(&self, state: &State) -> Option<Op> {
        state.councils().settled_at(u64::MAX)?;
        let live = state.nodes().values().filter(|node| node.liveness == Liveness::Ready && !node.deleting);
        let told = live.map(|node| self.sessions.get(&node.name).map_or(0, |session| session.told));
        let since = state.councils().settled_at(told.min().unwrap_or(u64::MAX))?;
        Some(Op::SettleCouncil { since })
    }

    /// The nodes that should be heard from, and aren't.
    pub fn silent(&self, state: &State, now_ms: u64) -> BTreeSet<NodeName> {
        let is_heard = |node: &&Node| {
            self.age_ms(&node.name, now_ms).is_some_and(|age_ms| age_ms < self.timing.lease_ms / 2)
        };
        let ready = state.nodes().values().filter(|node| node.liveness == Liveness::Ready);
        ready.filter(|node| !is_heard(node)).map(|node| node.name.clone()).collect()
    }

    /// The commands that tell users which nodes are silent. They come before a node's lease ends and its tasks are frozen.
    pub fn silences(&self, state: &State, now_ms: u64) -> Vec<Op> {
        let news = |node: &Node| {
            let session = self.sessions.get(&node.name).filter(|session| !session.lost)?;
            let is_late = now_ms.saturating_sub(session.heard_ms) >= self.timing.lease_ms / 4 * 3;
            // An election is no word from a node.
            let silent = is_late || (node.silent && session.since_ms.is_none());
            (silent != node.silent).then(|| Op::NoteSilence {
                node: node.name.clone(),
                session: session.number,
                silent,
            })
        };
        let ready = state.nodes().values().filter(|node| node.liveness == Liveness::Ready);
        ready.filter_map(news).collect()
    }

    /// How long ago this leader heard from a node, if it did.
    pub fn age_ms(&self, node: &NodeName, now_ms: u64) -> Option<u64> {
        let heard = |session: &&Session| !session.lost && session.since_ms.is_some();
        let session = self.sessions.get(node).filter(heard)?;
        Some(now_ms.saturating_sub(session.heard_ms))
    }
}

/// Chooses another council, if there is a better one.
fn choose(state: &State) -> Option<Op> {
    council::better(state).map(|members| Op::ChooseCouncil { members })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    fn lost(tracker: &mut Tracker, state: &State, now_ms: u64) -> Vec<String> {
        let verdicts = tracker.verdicts(state, now_ms).into_iter();
        let name = |op| if let Op::LoseNode { node, .. } = op { Some(node.to_string()) } else { None };
        verdicts.filter_map(name).collect()
    }

    /// A tracker and the sessions of its cluster's nodes.
    struct Bench {
        state: State,
        tracker: Tracker,
    }

    impl Bench {
        fn new(nodes: u8, elected_ms: u64) -> Bench {
            let (state, tracker) = (testing::cluster(nodes), Tracker::new(Timing::default(), elected_ms));
            Bench { state, tracker }
        }

        fn registers(&mut self, node: &str, now_ms: u64) {
            let node = node.parse().unwrap();
            let session = self.state.session(&node).unwrap();
            self.tracker.registered(&node, session, now_ms);
        }

        fn beats(&mut self, node: &str, now_ms: u64) -> Beat {
            let node = node.parse().unwrap();
            let session = self.state.session(&node).unwrap();
            self.tracker.heartbeat(&node, session, self.state.applied(), now_ms)
        }

        /// Beats once a second, from one time up to another.
        fn beats_on(&mut self, node: &str, from_ms: u64, to_ms: u64) {
            (from_ms..=to_ms)
                .step_by(1000)
                .for_each(|at| assert_eq!(self.beats(node, at), Beat::Acknowledge));
        }

        fn lost(&mut self, now_ms: u64) -> Vec<String> {
            lost(&mut self.tracker, &self.state, now_ms)
        }
    }

    #[test]
    fn a_new_leader_gives_every_node_the_whole_time() {
        let mut bench = Bench::new(2, 50_000);
        bench.registers("node-2", 50_100);
        bench.beats_on("node-2", 51_000, 60_000);
        assert!(bench.lost(59_999).is_empty());
        assert_eq!(bench.lost(60_000), ["node-1"]);
    }

    #[test]
    fn a_leader_that_hears_less_than_half_declares_nobody_lost() {
        let mut bench = Bench::new(3, 0);
        bench.registers("node-1", 0);
        bench.beats_on("node-1", 0, 60_000);
        assert!(bench.lost(60_000).is_empty(), "one of three");
        bench.registers("node-2", 60_000);
        bench.beats_on("node-1", 61_000, 68_000);
        bench.beats_on("node-2", 61_000, 68_000);
        assert!(bench.lost(68_000).is_empty(), "two, but not for long enough");
        bench.beats("node-1", 69_000);
        bench.beats("node-2", 69_000);
        assert_eq!(bench.lost(69_000), ["node-3"]);
    }

    #[test]
    fn a_deleted_node_needs_no_majority_and_is_none() {
        let mut bench = Bench::new(4, 0);
        bench.registers("node-1", 0);
        bench.beats_on("node-1", 0, 60_000);
        assert!(bench.lost(60_000).is_empty(), "one of four");
        for deleted in ["node-2", "node-3"] {
            let op = Op::DeleteNode { node: deleted.parse().unwrap(), force: true };
            testing::run(&mut bench.state, op).unwrap();
        }
        assert_eq!(bench.lost(60_000), ["node-2", "node-3", "node-4"], "one of two");
    }

    #[test]
    fn nodes_outside_the_council_do_not_count() {
        let mut bench = Bench::new(2, 0);
        for number in [3, 4] {
            let (name, about) =
                (format!("node-{number}").parse().unwrap(), Box::new(testing::about(number, 1024)));
            testing::run(&mut bench.state, Op::RegisterNode { name, about }).unwrap();
        }
        for node in ["node-3", "node-4"] {
            bench.registers(node, 0);
            bench.beats_on(node, 1_000, 30_000);
        }
        assert!(bench.lost(30_000).is_empty(), "the first two may know only each other");
        bench.registers("node-2", 30_000);
        bench.beats_on("node-2", 31_000, 60_000);
        assert_eq!(bench.lost(60_000), ["node-1"], "a node outside the council needs more than half of it");
    }

    #[test]
    fn a_lost_session_never_counts_again() {
        let mut bench = Bench::new(2, 0);
        let node: NodeName = "node-1".parse().unwrap();
        let session = bench.state.session(&node).unwrap();
        bench.registers("node-1", 0);
        bench.registers("node-2", 0);
        bench.beats_on("node-2", 1_000, 20_000);
        assert_eq!(bench.lost(20_000), ["node-1"]);
        assert_eq!(bench.beats("node-1", 20_001), Beat::Close);
        assert_eq!(bench.lost(20_002), ["node-1"], "until the state says so");
        bench.tracker.registered(&node, session + 9, 20_003);
        assert_eq!(bench.tracker.heartbeat(&node, session, 0, 20_004), Beat::Close);
        assert_eq!(bench.tracker.heartbeat(&node, session + 9, 0, 20_004), Beat::Acknowledge);
        assert!(bench.lost(20_005).is_empty(), "the verdict was on another session");
    }

    #[test]
    fn the_default_timing_is_safe() {
        assert!(Timing::default().is_safe());
        assert!(!Timing { lease_ms: 10_000, ..Timing::default() }.is_safe());
    }
}
