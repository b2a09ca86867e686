//! Tracks which cluster a Raft log belongs to and which entries it has held, to detect a log that
//! has lost entries.
//!
//! Each assignment has a *log position*: the cluster ID, the generation, the leadership that wrote
//! the entry, and its index. A leader that sees a position missing from its log puts the cluster on
//! hold (`admission.rs`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use dray_model::assignment::Assignment;
use dray_model::node::NodeInfo;
use dray_model::volume::StoredVolume;
use dray_model::{ClusterId, LogMismatch, LogPosition, NodeName, VolumeDir};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

/// Number of Raft leader terms remembered for checking the log positions that nodes report. A
/// position that is older than all of them is accepted without verification. Far more elections
/// than a node is expected to miss.
const LEADERSHIPS_KEPT: usize = 1_000;

/// A cluster's ID and the history of its Raft log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIdentity {
    cluster: Option<ClusterId>,
    generation: u64,
    /// Recent Raft leader terms, each with the last log index that it wrote, oldest first.
    leaderships: VecDeque<Leadership>,
    /// The last Raft log index of the leader terms that have been dropped from the history. Log
    /// positions up to it can't be verified.
    forgotten_index: u64,
    /// The rank of the latest position of an earlier generation that a resume has dealt with. A
    /// node beyond it has followed the former schedulers after it had reported.
    accounted_for: (u64, u64),
    hold: Option<ClusterHold>,
}

/// The range of Raft log entries that one leader wrote in one term.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Leadership {
    id: u64,
    last_index: u64,
}

/// A safety hold, entered by a restore, or when nodes prove that the Raft log has lost entries.
/// Until an operator resumes it, the cluster accepts no changes and agents receive no assignments.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterHold {
    /// When the hold began, in Unix milliseconds.
    pub since_ms: u64,
    /// For each node that reported lost Raft log entries, the log position that it has seen.
    pub nodes: BTreeMap<NodeName, LogPosition>,
    /// What each node that has connected during the hold says about itself.
    pub reports: OrdMap<NodeName, Arc<HeldNode>>,
    /// How many reports each node has made.
    pub report_counts: OrdMap<NodeName, u32>,
    /// The log index of the last report. An admin confirms the differences as of this index.
    pub etag: u64,
}

/// A node's report to a cluster that is on hold.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldNode {
    pub info: NodeInfo,
    /// The last assignment that the node has accepted.
    pub assignment: Assignment,
    /// The volumes and replicas on the node's disk.
    pub volumes: BTreeMap<VolumeDir, StoredVolume>,
}

impl ClusterIdentity {
    /// Creates the identity of a newly bootstrapped cluster.
    pub(crate) fn new(cluster: ClusterId) -> ClusterIdentity {
        ClusterIdentity { cluster: Some(cluster), generation: 1, ..ClusterIdentity::default() }
    }

    /// Returns the cluster ID, or `None` on a scheduler whose data directory is empty.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    /// Returns the Raft log's generation, which increases whenever an operator resumes the cluster
    /// after log entries were lost. See [`LogPosition::generation`].
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the safety hold, if changes to the cluster are blocked because the Raft log has lost
    /// entries.
    pub fn hold(&self) -> Option<&ClusterHold> {
        self.hold.as_ref()
    }

    pub fn is_on_hold(&self) -> bool {
        self.hold.is_some()
    }

    /// Returns the Raft log position of the last applied command.
    pub fn position(&self) -> Option<LogPosition> {
        let Leadership { id, last_index } = self.leaderships.back().copied().unwrap_or_default();
        let cluster = self.cluster?;
        Some(LogPosition {
            cluster,
            generation: self.generation,
            leadership: id,
            index: last_index,
        })
    }

    /// Checks that this Raft log contains the position that a node has seen, or that an operator
    /// has accepted the loss of those entries.
    ///
    /// # Errors
    /// The log doesn't match the node's position. The node must not be sent any state from this
    /// log.
    pub fn check_contains(&self, seen: Option<&LogPosition>) -> Result<(), LogMismatch> {
        let Some(seen) = seen else { return Ok(()) };
        let position = self.position().ok_or(LogMismatch::EmptyScheduler { node: seen.cluster })?;
        position.check_follows(seen)?;

        let wrote_it = |one: &Leadership| one.id == seen.leadership && seen.index <= one.last_index;
        let is_contained = seen.rank() <= self.accounted_for
            || seen.index <= self.forgotten_index
            || self.leaderships.iter().rev().any(wrote_it);
        if is_contained { Ok(()) } else { Err(LogMismatch::Behind { seen: *seen }) }
    }

    /// Records which Raft leader term wrote the log entry at `index`.
    pub(crate) fn record(&mut self, leadership: u64, index: u64) {
        self.leaderships.pop_back_if(|last| last.id == leadership);
        self.leaderships.push_back(Leadership { id: leadership, last_index: index });
        if self.leaderships.len() > LEADERSHIPS_KEPT
            && let Some(oldest) = self.leaderships.pop_front()
        {
            self.forgotten_index = oldest.last_index;
        }
    }

    /// Blocks changes to the cluster because `node` has seen Raft log entries that are now lost. If
    /// the cluster is already on hold, adds the node to those that reported it.
    pub(crate) fn put_on_hold(&mut self, node: NodeName, seen: LogPosition, now_ms: u64) {
        self.hold.get_or_insert_with(|| ClusterHold::new(now_ms)).nodes.insert(node, seen);
    }

    /// Starts a new hold, because the log was restored from a backup or from a single scheduler.
    pub(crate) fn restart_hold(&mut self, now_ms: u64) {
        self.hold = Some(ClusterHold::new(now_ms));
    }

    pub(crate) fn hold_mut(&mut self) -> Option<&mut ClusterHold> {
        self.hold.as_mut()
    }

    /// Lifts the hold that blocked changes after Raft log entries were lost, and raises the log's
    /// generation number above any that a node has seen. With `ignore_missing`, a node that turns
    /// up later with newer entries loses them; otherwise it starts another hold.
    pub(crate) fn resume(&mut self, ignore_missing: bool) {
        let seen = self.hold.take().into_iter().flat_map(|hold| hold.nodes.into_values());
        // Reported positions are untrusted. A malicious node must not be able to exhaust the
        // generation counter.
        let plausible = seen.filter(|seen| seen.generation <= u64::from(u32::MAX));
        let latest = plausible.map(|seen| seen.rank()).fold(self.accounted_for, Ord::max);
        let last = self.generation.max(latest.0);
        self.accounted_for = if ignore_missing { (last, u64::MAX) } else { latest };

        self.generation = last + 1;
    }
}

impl ClusterHold {
    fn new(since_ms: u64) -> ClusterHold {
        ClusterHold {
            since_ms,
            nodes: BTreeMap::new(),
            reports: OrdMap::new(),
            report_counts: OrdMap::new(),
            etag: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extended(mut log: ClusterIdentity, leadership: u64, index: u64) -> ClusterIdentity {
        log.record(leadership, index);
        log
    }

    fn contains(log: &ClusterIdentity, other: &ClusterIdentity) -> bool {
        log.check_contains(other.position().as_ref()).is_ok()
    }

    #[test]
    fn restored_log_never_contains_lost_entries() {
        let copy = extended(ClusterIdentity::new(ClusterId(1)), 100, 10);
        let same_leader = extended(copy.clone(), 100, 11);
        let next_leader = extended(same_leader.clone(), 200, 20);
        let restored = extended(copy.clone(), 300, 500);
        assert!(contains(&next_leader, &copy) && contains(&next_leader, &same_leader));
        assert!(contains(&restored, &copy));
        assert!(!contains(&copy, &same_leader));
        assert!(!contains(&restored, &same_leader) && !contains(&restored, &next_leader));
    }

    #[test]
    fn resume_supersedes_all_seen_generations() {
        let copy = extended(ClusterIdentity::new(ClusterId(1)), 100, 10);
        let mut lost = extended(copy.clone(), 200, 20);
        lost.resume(false);

        let mut restored = extended(copy, 300, 12);
        let seen = lost.position().unwrap();
        restored.put_on_hold("node-1".parse().unwrap(), seen, 5);
        restored.put_on_hold(
            "liar".parse().unwrap(),
            LogPosition { generation: u64::MAX, ..seen },
            6,
        );

        assert!(!contains(&restored, &lost));
        restored.resume(false);
        assert_eq!((restored.generation(), restored.hold()), (3, None));

        assert!(contains(&restored, &lost) && !contains(&lost, &restored));
    }

    #[test]
    fn node_that_went_on_after_its_report_is_ahead_again() {
        let copy = extended(ClusterIdentity::new(ClusterId(1)), 100, 10);
        let reported = extended(copy.clone(), 200, 20);
        let went_on = extended(reported.clone(), 200, 21);
        for ignore_missing in [false, true] {
            let mut restored = extended(copy.clone(), 300, 12);
            restored.put_on_hold("node-1".parse().unwrap(), reported.position().unwrap(), 5);
            restored.resume(ignore_missing);
            assert!(contains(&restored, &reported));
            assert_eq!(contains(&restored, &went_on), ignore_missing);
        }
    }

    #[test]
    fn position_older_than_history_is_accepted() {
        let old = extended(ClusterIdentity::new(ClusterId(1)), 1, 1);
        let log = (2..2_000).fold(old.clone(), |log, number| extended(log, number, number));
        assert_eq!(log.leaderships.len(), LEADERSHIPS_KEPT);
        assert!(contains(&log, &old));
    }

    #[test]
    fn other_cluster_is_rejected() {
        let one = ClusterIdentity::new(ClusterId(1));
        let other = ClusterIdentity::new(ClusterId(2));
        assert!(!contains(&one, &other) && !contains(&ClusterIdentity::default(), &one));
        assert!(contains(&one, &ClusterIdentity::default()), "a new node joins any cluster");
    }
}
