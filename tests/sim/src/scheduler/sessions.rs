//! The simulated leader's side of the agent sessions.

use dray_model::assignment::Assignment;
use dray_model::{LogMismatch, LogPosition, NodeName};
use dray_scheduler_core::apply::plan_record_held_node;
use dray_scheduler_core::assignment::{CheckpointAssignments, assignment_with};
use dray_scheduler_core::command::NodeReport;
use dray_scheduler_core::consensus::{AppliedProposal, LeadershipLost};
use dray_scheduler_core::liveness::{Heartbeat, HeartbeatAction};
use dray_scheduler_core::{
    AffectedNodes, Command, Op, RaftReplica, Reply, assignment, diff_to_send,
};

use super::{Proposer, Reader, Scheduler};
use crate::events::Host;
use crate::fabric::Fabric;
use crate::messages::{FromNode, Packet, ToNode};
use crate::names::name;

/// With at most this many sessions, each change also verifies that the assignments of supposedly
/// unaffected nodes are unchanged.
const FULL_CHECK_SESSIONS_MAX: usize = 8;

/// Clears the lists of image holders. They are only sent along with other changes, so they may be
/// stale.
fn without_holders(mut assignment: Assignment) -> Assignment {
    let migrating = assignment.migrations.values_mut().map(|migration| &mut migration.task);
    let tasks = assignment.tasks.values_mut().chain(migrating);
    let images = tasks.filter_map(|task| task.image.as_mut()).chain(assignment.images.values_mut());
    for image in images {
        image.holders.clear();
    }
    assignment
}

/// The leader's state of one agent session.
#[derive(Debug)]
pub(super) struct Session {
    node: u64,
    /// The session number assigned by the Raft log, once the node is registered.
    number: Option<u64>,
    /// The assignment last sent to the agent.
    sent: Assignment,
}

impl Scheduler {
    pub(super) fn on_agent_message(
        &mut self,
        id: u64,
        node: u64,
        message: FromNode,
        fabric: &mut Fabric,
    ) {
        match message {
            FromNode::Hello { node: name, about: info, seen, report } => {
                let held = self
                    .state()
                    .zip(report)
                    .and_then(|(state, report)| plan_record_held_node(state, &name, *report));
                if let Some(op) = held {
                    self.propose(op, Proposer::Nobody, fabric);
                }

                let op = Op::RegisterNode { name, info };
                let is_admitted = self.admits(node, seen, fabric);
                if self.state().is_some_and(|state| state.identity().is_on_hold()) {
                    self.send_to_agent(id, node, ToNode::OnHold, fabric);
                } else if is_admitted
                    && self.leads()
                    && self.propose(op, Proposer::Hello(id), fabric)
                {
                    self.sessions
                        .insert(id, Session { node, number: None, sent: Assignment::default() });
                } else if !is_admitted
                    && self.replica.as_ref().is_some_and(RaftReplica::is_active_leader)
                {
                    // As in `SessionService::admit`, a log mismatch names no leader, so the agent
                    // tries the next scheduler.
                    self.send_to_agent(id, node, ToNode::Closed, fabric);
                } else {
                    let leader = self
                        .replica
                        .as_ref()
                        .and_then(|replica| replica.leader())
                        .map(super::machine_of);
                    self.send_to_agent(id, node, ToNode::Redirect { leader }, fabric);
                }
            }
            FromNode::Heartbeat { sequence, generation, is_unanswered } => self.on_heartbeat(
                (id, node),
                sequence,
                Heartbeat { generation, is_unanswered },
                fabric,
            ),
            FromNode::Report {
                tasks,
                migrations,
                checkpoints,
                all_checkpoints,
                discarded_volumes,
                copies: replicas,
            } => {
                let images = Vec::new();
                let report = |node, session| {
                    Op::Report(NodeReport {
                        node,
                        session,
                        tasks,
                        migrations,
                        images,
                        checkpoints,
                        all_checkpoints,
                        discarded_volumes,
                        replicas,
                        disk_pressure: None,
                        failures: Some(Default::default()),
                    })
                };

                self.report((id, node), report, fabric);
            }
        }
    }

    /// Whether the Raft log contains the position that a node has seen. If the log is behind, the
    /// leader puts the cluster on hold.
    fn admits(&mut self, node: u64, seen: Option<LogPosition>, fabric: &mut Fabric) -> bool {
        let Some(replica) = self.replica.as_ref().filter(|replica| replica.is_active_leader())
        else {
            return false;
        };

        let term = replica.term();
        let contains = replica.state().identity().check_contains(seen.as_ref());
        match contains {
            Ok(()) => self.admission.record_response(term, &name(node)),
            Err(LogMismatch::Behind { seen })
                if self.admission.may_hold(replica.state(), term, &name(node), &seen) =>
            {
                self.propose(
                    Op::HoldCluster { node: name(node), seen },
                    Proposer::Hold(node, term),
                    fabric,
                );
            }
            Err(LogMismatch::OtherCluster { .. }) => fabric.safeguards.foreign_calls += 1,
            Err(LogMismatch::Behind { .. } | LogMismatch::EmptyScheduler { .. }) => {}
        }

        contains.is_ok()
    }

    pub(super) fn propose(&mut self, op: Op, proposer: Proposer, fabric: &mut Fabric) -> bool {
        let command = Command::new(self.now_ms(fabric), op);
        let Some(Ok(ticket)) = self.replica.as_mut().map(|replica| replica.propose(&command))
        else {
            return false;
        };
        self.proposers.insert(ticket, proposer);
        true
    }

    pub(super) fn send_to_agent(
        &self,
        session: u64,
        node: u64,
        message: ToNode,
        fabric: &mut Fabric,
    ) {
        let packet = Packet::Down(session, Box::new(message));
        fabric.stream(session, self.host(), Host::Node(node), packet);
    }

    fn close(&mut self, id: u64, fabric: &mut Fabric) {
        if let Some(session) = self.sessions.remove(&id) {
            self.send_to_agent(id, session.node, ToNode::Closed, fabric);
        }
    }

    pub(super) fn close_all(&mut self, fabric: &mut Fabric) {
        let ids: Vec<u64> = self.sessions.keys().copied().collect();
        for id in ids {
            self.close(id, fabric);
        }
    }

    /// Handles an applied node registration: starts the session, closes the node's older sessions,
    /// and sends the full assignment.
    pub(super) fn registered(
        &mut self,
        id: u64,
        result: Result<AppliedProposal, LeadershipLost>,
        fabric: &mut Fabric,
    ) {
        let Ok(AppliedProposal { result: Ok(Reply::Session { session: number }), .. }) = result
        else {
            return self.close(id, fabric);
        };
        let Some(node) = self.sessions.get(&id).map(|session| session.node) else { return };

        let earlier = self.sessions.iter().filter(|(other, s)| **other != id && s.node == node);
        let earlier: Vec<u64> = earlier
            .filter(|(_, s)| s.number.is_some_and(|n| n < number))
            .map(|(id, _)| *id)
            .collect();
        for id in earlier {
            self.close(id, fabric);
        }

        let local_ms = self.clock.local(fabric.now_ms);
        let tracker = self.leading.as_mut().and_then(|leading| leading.tracker.as_mut());
        let Some(tracker) = tracker else { return self.close(id, fabric) };

        tracker.registered(&name(node), number, local_ms);
        let heartbeat_ms = self.timing.heartbeat_ms;
        let lease_ms = self.timing.lease_ms;
        self.send_to_agent(id, node, ToNode::Welcome { heartbeat_ms, lease_ms }, fabric);

        if let (Some(session), Some(replica)) = (self.sessions.get_mut(&id), &self.replica) {
            session.number = Some(number);
            session.sent = assignment(replica.state(), &name(node));
            let full = ToNode::Full(Box::new(session.sent.clone()));
            self.send_to_agent(id, node, full, fabric);
        }
    }

    /// Handles a heartbeat. It counts for liveness at once, but is acknowledged only after a quorum
    /// confirms that this scheduler was still the leader when it arrived.
    fn on_heartbeat(
        &mut self,
        (id, node): (u64, u64),
        sequence: u64,
        heartbeat: Heartbeat,
        fabric: &mut Fabric,
    ) {
        let local_ms = self.clock.local(fabric.now_ms);
        let Some(number) = self.sessions.get(&id).and_then(|session| session.number) else {
            return;
        };

        let tracker = self.leading.as_mut().and_then(|leading| leading.tracker.as_mut());
        let beat = tracker.map_or(HeartbeatAction::Close, |tracker| {
            tracker.heartbeat(&name(node), number, heartbeat, local_ms)
        });
        let ticket = self.replica.as_mut().map(|replica| replica.read_index());

        match (beat, ticket) {
            (HeartbeatAction::Acknowledge, Some(Ok(ticket))) => {
                self.readers.insert(ticket, Reader::Heartbeat(id, sequence));
            }
            (HeartbeatAction::Acknowledge | HeartbeatAction::Close, _) => self.close(id, fabric),
        }
    }

    pub(super) fn acknowledge(&mut self, id: u64, sequence: u64, fabric: &mut Fabric) {
        if let Some(session) = self.sessions.get(&id) {
            self.send_to_agent(id, session.node, ToNode::Ack { sequence }, fabric);
        }
    }

    fn report(
        &mut self,
        (id, node): (u64, u64),
        report: impl FnOnce(NodeName, u64) -> Op,
        fabric: &mut Fabric,
    ) {
        let Some(number) = self.sessions.get(&id).and_then(|session| session.number) else {
            return;
        };

        let op = report(name(node), number);
        // A report that can't be proposed would be lost. Close the session, so that the next one
        // reports everything again.
        if !self.propose(op, Proposer::Report(id), fabric) {
            self.close(id, fabric);
        }
    }

    pub(super) fn reported(
        &mut self,
        id: u64,
        result: &Result<AppliedProposal, LeadershipLost>,
        fabric: &mut Fabric,
    ) {
        if !matches!(result, Ok(AppliedProposal { result: Ok(_), .. })) {
            self.close(id, fabric);
        }
    }

    /// Sends assignment diffs to the agents of all affected nodes.
    pub(super) fn assign(&mut self, concerned: &AffectedNodes, fabric: &mut Fabric) {
        let Some(state) = self.replica.as_ref().map(RaftReplica::state) else { return };
        let mut nodes = concerned.nodes.clone();
        if concerned.checkpoints {
            let assignments = CheckpointAssignments::of(state);
            nodes.extend(assignments.changed_since(&self.assignments).cloned());
            self.assignments = assignments;
        }

        // Checking every node is too slow in a large cluster.
        let checks_all = concerned.all || self.sessions.len() <= FULL_CHECK_SESSIONS_MAX;
        let mut diffs = Vec::new();
        for (id, session) in
            self.sessions.iter_mut().filter(|(_, session)| session.number.is_some())
        {
            let name = name(session.node);
            let is_concerned = concerned.all || nodes.contains(&name);
            if !is_concerned && !checks_all {
                continue;
            }

            let next = assignment_with(state, &name, &self.assignments);
            if !is_concerned {
                let sent = without_holders(session.sent.clone()).into();
                let next = without_holders(next);
                let update = diff_to_send(state, &sent, &next);
                self.missed_update = self.missed_update.take().or_else(|| {
                    update.map(|diff| format!("assignment change was not sent to {name}: {diff:?}"))
                });
            } else if let Some(diff) = diff_to_send(state, &session.sent.clone().into(), &next) {
                session.sent = next;
                diffs.push((*id, session.node, diff));
            }
        }

        for (id, node, diff) in diffs {
            self.send_to_agent(id, node, ToNode::Diff(Box::new(diff)), fabric);
        }
    }
}
