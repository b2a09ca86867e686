//! The simulated agent's session with a scheduler.

use std::collections::{BTreeMap, BTreeSet};

use dray_agent_core::StatusReports;
use dray_agent_core::report::checkpoint_file_reports;
use dray_model::VolumeDir;
use dray_model::assignment::Assignment;
use dray_model::ids::CheckpointName;
use dray_model::volume::StoredVolume;
use dray_scheduler_core::state::HeldNode;

use super::{Node, next_assignment};
use crate::events::{Host, NodeTimer};
use crate::fabric::Fabric;
use crate::messages::{FromNode, Packet, ToNode};

/// Interval at which the agent checks its session and sends due heartbeats.
const SESSION_POLL_INTERVAL_MS: u64 = 250;
/// How long a session may be silent before the agent abandons it.
const SESSION_TIMEOUT_MS: u64 = 3_000;

/// The agent's side of a scheduler session.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) number: u64,
    scheduler: u64,
    /// Whether the scheduler has accepted the session.
    joined: bool,
    heartbeat_ms: u64,
    assignment: Assignment,
    sent: StatusReports,
    /// Digests of the checkpoint files reported in this session; `None` until the first full
    /// report.
    sent_files: Option<BTreeMap<CheckpointName, String>>,
    /// Removed volumes already reported in this session.
    sent_volumes: BTreeSet<VolumeDir>,
    /// Local send time of each unacknowledged heartbeat, by sequence number.
    beats: BTreeMap<u64, u64>,
    sequence: u64,
    last_beat_ms: u64,
    last_heard_ms: u64,
}

impl Node {
    pub(super) fn maintain_session(&mut self, fabric: &mut Fabric) {
        self.after(SESSION_POLL_INTERVAL_MS, NodeTimer::Session, fabric);
        let now_ms = fabric.now_ms;
        match &self.agent.session {
            None => self.open_session(fabric),
            Some(session) if now_ms - session.last_heard_ms > SESSION_TIMEOUT_MS => {
                fabric.note(|| format!("node-{} session timed out", self.id));
                self.agent.session = None;
                self.open_session(fabric);
            }
            Some(session)
                if session.joined && now_ms - session.last_beat_ms >= session.heartbeat_ms =>
            {
                self.send_heartbeat(fabric);
            }
            Some(_) => {}
        }
    }

    fn open_session(&mut self, fabric: &mut Fabric) {
        self.sessions += 1;
        let scheduler = self.agent.next % 3 + 1;
        self.agent.next += 1;

        let number = self.id * 1_000_000 + self.sessions;
        self.agent.session = Some(Session {
            number,
            scheduler,
            joined: false,
            heartbeat_ms: 0,
            assignment: Assignment::default(),
            sent: StatusReports::default(),
            sent_files: None,
            sent_volumes: BTreeSet::new(),
            beats: BTreeMap::new(),
            sequence: 0,
            last_beat_ms: 0,
            last_heard_ms: fabric.now_ms,
        });

        let report = self.agent.is_on_hold.then(|| self.held_report());
        let hello = FromNode::Hello {
            node: self.name(),
            about: Box::new(self.about()),
            seen: self.seen(),
            report,
        };
        self.send_to_scheduler(hello, fabric);
    }

    fn held_report(&self) -> Box<HeldNode> {
        let volumes = self
            .volumes
            .keys()
            .map(|dir| (dir.clone(), StoredVolume { size_bytes: 1 << 30, modified_ms: 0 }));

        Box::new(HeldNode {
            info: self.about(),
            assignment: self.assignment.clone(),
            volumes: volumes.collect(),
        })
    }

    pub(super) fn send_to_scheduler(&self, message: FromNode, fabric: &mut Fabric) {
        if let Some(session) = &self.agent.session {
            let to = Host::Scheduler(session.scheduler);
            let packet = Packet::Up(session.number, Box::new(message));
            fabric.stream(session.number, self.host(), to, packet);
        }
    }

    fn send_heartbeat(&mut self, fabric: &mut Fabric) {
        let now_ms = fabric.now_ms;
        let local_ms = self.clock.local(fabric.now_ms);
        if let Some(session) = &mut self.agent.session {
            let is_unanswered = !session.beats.is_empty();
            session.sequence += 1;
            session.last_beat_ms = now_ms;
            session.beats.insert(session.sequence, local_ms);

            let sequence = session.sequence;
            self.send_to_scheduler(
                FromNode::Heartbeat {
                    sequence,
                    generation: self.assignment.generation,
                    is_unanswered,
                },
                fabric,
            );
        }
    }

    /// Handles a session message from a scheduler.
    pub(super) fn receive(&mut self, number: u64, message: ToNode, fabric: &mut Fabric) {
        let Some(session) = self.agent.session.as_mut().filter(|session| session.number == number)
        else {
            return;
        };

        session.last_heard_ms = fabric.now_ms;
        match message {
            ToNode::Redirect { leader } => {
                self.agent.session = None;
                self.agent.next = leader.map_or(self.agent.next, |id| id - 1);
            }
            ToNode::Closed => self.agent.session = None,
            ToNode::OnHold => (self.agent.session, self.agent.is_on_hold) = (None, true),
            ToNode::Welcome { heartbeat_ms, lease_ms } => {
                session.joined = true;
                self.agent.is_on_hold = false;
                session.heartbeat_ms = heartbeat_ms;
                self.lease.duration_ms = lease_ms;
                self.lease.heard_ms = self.clock.local(fabric.now_ms);
                self.report(StatusReports::new(&self.assignment, &self.agent.observed), fabric);
            }
            ToNode::Full(assignment) => {
                session.assignment = *assignment;
                let assignment = session.assignment.clone();
                self.accept(assignment, fabric);
            }
            ToNode::Diff(diff) => {
                if next_assignment(&mut session.assignment, *diff) {
                    let assignment = session.assignment.clone();
                    self.accept(assignment, fabric);
                } else {
                    self.agent.session = None;
                }
            }
            ToNode::Ack { sequence } => self.acknowledged(sequence, fabric),
        }
    }

    /// Renews the lease on a heartbeat acknowledgment, but only once the session has delivered a
    /// full assignment.
    fn acknowledged(&mut self, sequence: u64, fabric: &mut Fabric) {
        let Some(session) = self.agent.session.as_mut().filter(|s| s.assignment.generation > 0)
        else {
            return;
        };

        let later = session.beats.split_off(&(sequence + 1));
        let answered = std::mem::replace(&mut session.beats, later);
        if let Some(sent_ms) = answered.get(&sequence) {
            self.lease.heard_ms = self.clock.local(fabric.now_ms);
            self.lease.renew(*sent_ms);
            self.renew_leases();
        }
    }

    /// Reports to the scheduler what has changed since the last report.
    pub(super) fn report(&mut self, now: StatusReports, fabric: &mut Fabric) {
        let kept = self.digests();
        let here = self.about().peer_address;
        let gone = self.removable_volumes();
        let Some(session) = self.agent.session.as_mut().filter(|session| session.joined) else {
            return;
        };

        let changed = now.since(&session.sent);
        session.sent = now;
        let all_checkpoints = session.sent_files.is_none();
        let sent = session.sent_files.take().unwrap_or_default();
        let files = checkpoint_file_reports(&kept, &sent, &session.assignment, here);
        session.sent_files = Some(kept);

        let tasks: Vec<_> = changed.tasks.into_values().collect();
        let migrations: Vec<_> = changed.migrations.into_values().collect();
        let checkpoints: Vec<_> = changed.checkpoints.into_values().chain(files).collect();
        let discarded_volumes: Vec<_> = gone.difference(&session.sent_volumes).cloned().collect();
        session.sent_volumes = gone;

        let nothing = tasks.is_empty()
            && migrations.is_empty()
            && checkpoints.is_empty()
            && discarded_volumes.is_empty();
        if all_checkpoints || !nothing {
            let report = FromNode::Report {
                tasks,
                migrations,
                checkpoints,
                all_checkpoints,
                discarded_volumes,
                copies: Vec::new(),
            };
            self.send_to_scheduler(report, fabric);
        }
    }
}
