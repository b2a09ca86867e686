//! Whom this scheduler hears from while it leads; shared by the sessions and
//! the leader's loop.

use crate::cluster::Cluster;
use dray_model::{Liveness, Node, NodeName};
use parking_lot::Mutex;
use scheduler_core::admission::Admission;
use scheduler_core::assignment::Duties;
use scheduler_core::liveness::{Beat, Timing, Tracker};
use scheduler_core::{Concerned, Op, State};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, oneshot, watch};

/// Heartbeats that arrive within this time are confirmed together. To ask the other schedulers for each one would take most
/// of the leader's time in a large cluster. Leases count from the sending of a heartbeat, so no lease gets longer by it.
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(50);

/// Contacts with the nodes' agents.
#[derive(Debug, Clone)]
pub struct Contacts {
    timing: Timing,
    started: Instant,
    term: Arc<Mutex<Term>>,
    admission: Arc<Mutex<Admission>>,
    /// Whether this scheduler serves agents: true from [`Contacts::begin_term`] to [`Contacts::end_term`].
    is_serving: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct Term {
    /// `None` while another scheduler leads.
    tracker: Option<Tracker>,
    /// The one session of each node. Dropping it ends the session.
    sessions: BTreeMap<NodeName, Open>,
    /// What all nodes take and keep of checkpoints.
    duties: Arc<Duties>,
}

/// An open session.
#[derive(Debug)]
struct Open {
    /// Dropped with the session: its other end hears of that.
    _ends: oneshot::Sender<()>,
    /// Told when the node may have to be told something.
    news: Arc<Notify>,
    /// What its agent knows.
    protocol: u32,
}

/// What follows from whom this scheduler hears from.
#[derive(Debug, Default)]
pub struct Heard {
    /// The commands that declare nodes silent or lost, or choose who is asked without a leader.
    pub verdicts: Vec<Op>,
    /// The nodes that should be heard from, and aren't.
    pub silent: BTreeSet<NodeName>,
}

/// What a session listens to.
#[derive(Debug)]
pub struct Calls {
    /// The session is over: the node has begun another one, or this scheduler no longer leads.
    pub ended: oneshot::Receiver<()>,
    /// The node may have to be told something.
    pub news: Arc<Notify>,
}

impl Contacts {
    /// Nobody was heard from yet.
    pub fn new(timing: Timing) -> Contacts {
        let admission = Arc::new(Mutex::new(Admission::new(timing.lease_ms)));
        let is_serving = watch::Sender::new(false);
        Contacts { timing, started: Instant::now(), term: Arc::default(), admission, is_serving }
    }

    /// Decides when a leader may serve agents. Lock the state before this, never after.
    pub fn admission(&self) -> parking_lot::MutexGuard<'_, Admission> {
        self.admission.lock()
    }

    /// Tells the admission whether there is a leader, for ever.
    pub async fn observe_leaders(self, cluster: Cluster) {
        loop {
            let has_leader = cluster.handle().standing().leader.is_some();
            cluster.handle().view(|state| self.admission().observe(state, has_leader, self.now_ms()));
            tokio::time::sleep(Duration::from_millis(self.timing.lease_ms / 10)).await;
        }
    }

    /// Returns when this scheduler serves agents.
    pub async fn until_serving(&self) {
        // The sender is right here.
        let _ = self.is_serving.subscribe().wait_for(|is_serving| *is_serving).await;
    }

    /// Milliseconds on a clock that is never set.
    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// When to ask for the confirmation of the heartbeats that have arrived by then.
    pub fn next_confirmation(&self) -> Instant {
        let passed = self.started.elapsed().as_millis() / CONFIRMATION_INTERVAL.as_millis();
        self.started + CONFIRMATION_INTERVAL * u32::try_from(passed + 1).unwrap_or(u32::MAX)
    }

    /// The timing that all of this goes by.
    pub fn timing(&self) -> Timing {
        self.timing
    }

    /// This scheduler was elected, and may serve agents.
    pub fn begin_term(&self, duties: Duties) {
        let tracker = Some(Tracker::new(self.timing, self.now_ms()));
        *self.term.lock() = Term { tracker, sessions: BTreeMap::new(), duties: Arc::new(duties) };
        self.is_serving.send_replace(true);
    }

    /// It no longer leads, or the cluster is on hold. Ends all sessions.
    pub fn end_term(&self) {
        self.is_serving.send_replace(false);
        *self.term.lock() = Term::default();
    }

    /// A node has begun a session; its agent knows so much. Ends its earlier session, if there is one. `None`: this
    /// scheduler doesn't lead.
    pub fn registered(&self, node: &NodeName, session: u64, protocol: u32) -> Option<Calls> {
        let now_ms = self.now_ms();
        let mut term = self.term.lock();
        term.tracker.as_mut()?.registered(node, session, now_ms);
        let (ends, ended) = oneshot::channel();
        let news = Arc::new(Notify::new());
        term.sessions.insert(node.clone(), Open { _ends: ends, news: news.clone(), protocol });
        Some(Calls { ended, news })
    }

    /// Those whom changes concern, to be notified.
    pub fn concerned(&self, concerned: &Concerned, duties: Option<Duties>) -> Vec<Arc<Notify>> {
        let mut term = self.term.lock();
        let mut nodes = concerned.nodes.clone();
        if let Some(duties) = duties {
            nodes.extend(duties.changed_since(&term.duties).cloned());
            term.duties = Arc::new(duties);
        }
        match concerned.everyone {
            true => term.sessions.values().map(|open| open.news.clone()).collect(),
            false => nodes.iter().filter_map(|n| Some(term.sessions.get(n)?.news.clone())).collect(),
        }
    }

    /// What all nodes take and keep of checkpoints.
    pub fn duties(&self) -> Arc<Duties> {
        self.term.lock().duties.clone()
    }

    /// Whether the agents of all nodes that are there have attached, and know so much of their protocol.
    pub fn all_know(&self, state: &State, protocol: u32) -> bool {
        let term = self.term.lock();
        let knows = |node: &Node| term.sessions.get(&node.name).is_some_and(|open| open.protocol >= protocol);
        state.nodes().values().filter(|node| node.liveness == Liveness::Ready).all(knows)
    }

    /// A heartbeat has arrived in a session, from a node that goes by an assignment of this generation.
    pub fn heartbeat(&self, node: &NodeName, session: u64, told: u64) -> Beat {
        let now_ms = self.now_ms();
        let mut term = self.term.lock();
        term.tracker.as_mut().map_or(Beat::Close, |tracker| tracker.heartbeat(node, session, told, now_ms))
    }

    /// What follows from what is heard, and what isn't.
    pub fn look(&self, state: &State) -> Heard {
        let now_ms = self.now_ms();
        let mut term = self.term.lock();
        let Some(tracker) = term.tracker.as_mut() else { return Heard::default() };
        let verdicts = [tracker.verdicts(state, now_ms), tracker.silences(state, now_ms)].concat();
        Heard { verdicts, silent: tracker.silent(state, now_ms) }
    }
}
