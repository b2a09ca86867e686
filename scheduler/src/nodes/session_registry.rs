//! The leader's registry of agent sessions and heartbeats, shared by the sessions and the leader
//! loop.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use dray_model::{Node, NodeName};
use dray_scheduler_core::admission::Admission;
use dray_scheduler_core::assignment::CheckpointAssignments;
use dray_scheduler_core::liveness::{Heartbeat, HeartbeatAction, HeartbeatTiming, LivenessTracker};
use dray_scheduler_core::{AffectedNodes, Op, State};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};

use crate::cluster::Cluster;

/// The leader acknowledges a node's heartbeat only after a Raft quorum has confirmed its
/// leadership. Heartbeats that arrive within this interval share one confirmation, because one per
/// heartbeat would take most of the leader's time in a large cluster. Batching doesn't extend
/// leases, which count from when the heartbeat was sent. A twentieth of the default heartbeat
/// interval, so the delay hardly matters.
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(50);

/// Tracks the sessions and heartbeats of node agents while this scheduler is the leader.
#[derive(Debug, Clone)]
pub struct SessionRegistry {
    timing: HeartbeatTiming,
    started: Instant,
    term: Arc<Mutex<Term>>,
    admission: Arc<Mutex<Admission>>,
    /// Whether this scheduler serves agents: true from [`SessionRegistry::begin_term`] to
    /// [`SessionRegistry::end_term`].
    is_serving: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct Term {
    /// The node liveness tracker. `None` unless this scheduler is serving agents as the leader.
    tracker: Option<LivenessTracker>,
    /// The current session of each node. Dropping an entry ends the session.
    sessions: BTreeMap<NodeName, OpenSession>,
    /// The checkpoints that each node must take and keep.
    checkpoint_assignments: Arc<CheckpointAssignments>,
}

/// The leader's record of an open session with a node agent.
#[derive(Debug)]
struct OpenSession {
    /// Dropping this sender tells the node agent's session to end.
    end_on_drop: oneshot::Sender<()>,
    /// Notified when the node's assignment (everything that it must run and know) may have changed.
    changed: Arc<Notify>,
    /// The agent's protocol version.
    protocol: u32,
    /// The Raft log index up to which the node has applied the catalog.
    catalog_index: u64,
}

/// The result of evaluating node heartbeats.
#[derive(Debug, Default)]
pub struct LivenessReport {
    /// Raft commands that declare nodes silent (missing heartbeats) or lost, or choose the witness
    /// nodes that agents query when there is no leader.
    pub verdicts: Vec<Op>,
    /// The nodes whose heartbeats are overdue.
    pub silent: BTreeSet<NodeName>,
}

/// The notifications that the leader's session with a node agent waits for: end the session, or
/// send a new assignment.
#[derive(Debug)]
pub struct SessionSignals {
    /// Fires to end a node agent's session when the agent opens a newer one, or when this scheduler
    /// loses Raft leadership.
    pub ended: oneshot::Receiver<()>,
    /// Notified when the node's assignment (everything that it must run and know) may have changed.
    pub changed: Arc<Notify>,
}

impl SessionRegistry {
    /// Creates an empty registry of node agent sessions, which is not serving agents yet.
    pub fn new(timing: HeartbeatTiming) -> SessionRegistry {
        let admission = Arc::new(Mutex::new(Admission::new(timing.lease_ms)));
        let is_serving = watch::Sender::new(false);
        SessionRegistry {
            timing,
            started: Instant::now(),
            term: Arc::default(),
            admission,
            is_serving,
        }
    }

    /// Locks the admission gate, which after an outage keeps a new leader from serving agents until
    /// the nodes have reported their Raft log positions. Lock order: the cluster state first, then
    /// this lock.
    pub fn admission(&self) -> parking_lot::MutexGuard<'_, Admission> {
        self.admission.lock()
    }

    /// Periodically tells the admission gate, which delays serving agents after an outage, whether
    /// the cluster has a Raft leader. Never returns.
    pub async fn observe_leaders(self, cluster: Cluster) {
        loop {
            let has_leader = cluster.handle().status().leader.is_some();
            cluster
                .handle()
                .view(|state| self.admission().observe(state, has_leader, self.now_ms()));
            tokio::time::sleep(Duration::from_millis(self.timing.lease_ms / 10)).await;
        }
    }

    /// Waits until this scheduler is the Raft leader and accepts sessions from node agents.
    pub async fn until_serving(&self) {
        // This can't fail, because `self` owns the sender.
        let _ = self.is_serving.subscribe().wait_for(|is_serving| *is_serving).await;
    }

    /// Returns milliseconds on a monotonic clock.
    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns when the leader next confirms its leadership with a Raft quorum, in order to
    /// acknowledge a batch of node heartbeats.
    pub fn next_confirmation(&self) -> Instant {
        let passed = self.started.elapsed().as_millis() / CONFIRMATION_INTERVAL.as_millis();
        self.started + CONFIRMATION_INTERVAL * u32::try_from(passed + 1).unwrap_or(u32::MAX)
    }

    /// Returns the heartbeat, lease and node loss timing.
    pub fn timing(&self) -> HeartbeatTiming {
        self.timing
    }

    /// Starts serving agents after this scheduler was elected leader.
    pub fn begin_term(&self, checkpoint_assignments: CheckpointAssignments) {
        let tracker = Some(LivenessTracker::new(self.timing, self.now_ms()));
        let checkpoint_assignments = Arc::new(checkpoint_assignments);
        *self.term.lock() = Term { tracker, sessions: BTreeMap::new(), checkpoint_assignments };
        self.is_serving.send_replace(true);
    }

    /// Ends all node agent sessions, because this scheduler lost Raft leadership or the cluster is
    /// on hold after losing log entries.
    pub fn end_term(&self) {
        self.is_serving.send_replace(false);
        *self.term.lock() = Term::default();
    }

    /// Registers a node's new session and ends its previous one. `protocol` is the agent's protocol
    /// version. Returns `None` if this scheduler is not the leader.
    pub fn register(&self, node: &NodeName, session: u64, protocol: u32) -> Option<SessionSignals> {
        let now_ms = self.now_ms();
        let mut term = self.term.lock();
        term.tracker.as_mut()?.registered(node, session, now_ms);

        let (ends, ended) = oneshot::channel();
        let changed = Arc::new(Notify::new());
        term.sessions.insert(
            node.clone(),
            OpenSession { end_on_drop: ends, changed: changed.clone(), protocol, catalog_index: 0 },
        );

        Some(SessionSignals { ended, changed })
    }

    /// Returns the wakeup handles of the agent sessions whose nodes a cluster state change affects.
    /// If given, also stores the new list of checkpoints that each node must take and keep.
    pub fn affected_sessions(
        &self,
        affected: &AffectedNodes,
        checkpoint_assignments: Option<CheckpointAssignments>,
    ) -> Vec<Arc<Notify>> {
        let mut term = self.term.lock();
        let mut nodes = affected.nodes.clone();
        if let Some(checkpoint_assignments) = checkpoint_assignments {
            nodes.extend(
                checkpoint_assignments.changed_since(&term.checkpoint_assignments).cloned(),
            );
            term.checkpoint_assignments = Arc::new(checkpoint_assignments);
        }

        if affected.all {
            term.sessions.values().map(|open| open.changed.clone()).collect()
        } else {
            nodes.iter().filter_map(|n| Some(term.sessions.get(n)?.changed.clone())).collect()
        }
    }

    /// Returns the checkpoints that each node must take and keep.
    pub fn checkpoint_assignments(&self) -> Arc<CheckpointAssignments> {
        self.term.lock().checkpoint_assignments.clone()
    }

    /// Returns whether every ready node has an open session with at least protocol version
    /// `protocol`.
    pub fn all_support(&self, state: &State, protocol: u32) -> bool {
        let term = self.term.lock();
        let knows = |node: &Node| {
            term.sessions.get(&node.name).is_some_and(|open| open.protocol >= protocol)
        };
        state.ready_nodes().all(knows)
    }

    /// Records up to which Raft log index a node has applied the catalog.
    pub fn record_catalog_index(&self, node: &NodeName, index: u64) {
        if let Some(open) = self.term.lock().sessions.get_mut(node) {
            open.catalog_index = index;
        }
    }

    /// Returns the Raft log index up to which all responsive nodes have applied the catalog.
    pub fn confirmed_catalog_index(&self, state: &State) -> u64 {
        let term = self.term.lock();
        let index =
            |node: &Node| term.sessions.get(&node.name).map_or(0, |open| open.catalog_index);
        state.ready_nodes().filter(|node| !node.silent).map(index).min().unwrap_or(0)
    }

    /// Whether a node has an open session, in which heartbeats arrive.
    pub fn is_connected(&self, node: &NodeName) -> bool {
        let term = self.term.lock();
        term.sessions.get(node).is_some_and(|open| !open.end_on_drop.is_closed())
            && term.tracker.as_ref().is_some_and(|tracker| tracker.is_beating(node, self.now_ms()))
    }

    /// Records a node's heartbeat.
    pub fn heartbeat(
        &self,
        node: &NodeName,
        session: u64,
        heartbeat: Heartbeat,
    ) -> HeartbeatAction {
        let now_ms = self.now_ms();
        let mut term = self.term.lock();
        term.tracker.as_mut().map_or(HeartbeatAction::Close, |tracker| {
            tracker.heartbeat(node, session, heartbeat, now_ms)
        })
    }

    /// Evaluates the received and missed heartbeats of all nodes.
    pub fn check_liveness(&self, state: &State) -> LivenessReport {
        let now_ms = self.now_ms();
        let mut term = self.term.lock();
        let Some(tracker) = term.tracker.as_mut() else { return LivenessReport::default() };
        let verdicts =
            [tracker.verdicts(state, now_ms), tracker.silence_changes(state, now_ms)].concat();
        LivenessReport { verdicts, silent: tracker.silent(state, now_ms) }
    }
}
