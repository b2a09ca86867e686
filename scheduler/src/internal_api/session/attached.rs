//! The leader's event loop for one node agent's session, which runs until the agent or the
//! scheduler disconnects.

use std::time::Duration;

use dray_model::NodeName;
use dray_model::assignment::SentAssignment;
use dray_proto::messages::{self as wire, ExportedHistories, SchedulerMessage as Message};
use dray_proto::rpc::Streaming;
use dray_scheduler_core::apply::{drop_foreign, is_redundant};
use dray_scheduler_core::assignment::{assignment_with, diff_to_send, lacks_images};
use dray_scheduler_core::liveness::HeartbeatAction;
use dray_scheduler_core::{ClusterVersion, Reply, State};
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, sleep_until};
use tonic::{Code, Status};
use wire::AgentMessage::{CatalogApplied, Heartbeat, Hello, Progress, Report, Usage};

use super::SessionService;
use super::reports::PendingReports;
use crate::api::error::invalid;
use crate::cluster::Cluster;
use crate::cluster::trust::Renewer;
use crate::nodes::session_registry::{SessionRegistry, SessionSignals};
use crate::nodes::transfers::ProgressTracker;
use crate::raft::error::ProposeError;

/// The messages are boxed, because even an empty channel has room for 32 of them.
type ResponseSender = mpsc::Sender<Result<Box<Message>, Status>>;

/// Interval for recomputing a node's assignment while the node lacks a container image. This polls
/// because a change in which nodes hold the image, and can supply it, triggers no notification.
const IMAGE_SOURCE_REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of in-flight Raft proposals that carry one node's status reports, including
/// urgent ones. Enough that an urgent report needn't wait for others, yet one node can't fill
/// Raft's queue.
const PROPOSALS_MAX: usize = 16;

/// The node and the session that the Raft log has registered.
pub(super) struct Registration {
    pub(super) name: NodeName,
    pub(super) session: u64,
    pub(super) cluster_version: ClusterVersion,
}

/// The state of one agent session.
pub(super) struct ActiveSession {
    name: NodeName,
    session: u64,
    /// The cluster version when the node agent opened this session. The agent must reconnect when
    /// the version rises, because under an older version parts of its `Hello` message may have been
    /// ignored.
    cluster_version: ClusterVersion,
    cluster: Cluster,
    sessions: SessionRegistry,
    transfers: ProgressTracker,
    queue: ResponseSender,
    /// The assignment (everything that the node must run and know) last sent to the agent. `None`
    /// until the first full assignment is sent.
    sent: Option<SentAssignment>,
    /// Whether the node agent has yet to fetch a container image that it needs.
    lacks_images: bool,
    pending_reports: PendingReports,
    /// In-flight Raft proposals that carry this node's status reports.
    report_proposals: FuturesUnordered<BoxFuture<'static, Result<Reply, ProposeError>>>,
    /// The node's heartbeat that can't be acknowledged until a Raft quorum has confirmed that this
    /// scheduler is still the leader.
    leader_checks: FuturesUnordered<BoxFuture<'static, Option<u64>>>,
    /// Sequence number of the node's latest heartbeat, if the Raft leadership check that must
    /// precede its acknowledgment hasn't started.
    unacknowledged_heartbeat: Option<u64>,
    renewer: Renewer,
}

/// The error to send to the agent when its session ends, or `None` if the agent disconnected.
type SessionEnd = Option<Status>;

impl ActiveSession {
    pub(super) fn new(
        registration: Registration,
        service: SessionService,
        queue: ResponseSender,
        renewer: Renewer,
    ) -> ActiveSession {
        let Registration { name, session, cluster_version } = registration;
        let SessionService { cluster, sessions, transfers, .. } = service;

        ActiveSession {
            pending_reports: PendingReports::new(name.clone(), session),
            name,
            session,
            cluster_version,
            cluster,
            sessions,
            transfers,
            queue,
            sent: None,
            lacks_images: false,
            report_proposals: FuturesUnordered::new(),
            leader_checks: FuturesUnordered::new(),
            unacknowledged_heartbeat: None,
            renewer,
        }
    }

    /// Borrows its arguments, because a future has room for each owned argument twice.
    pub(super) async fn run(
        &mut self,
        messages: &mut Streaming<wire::AgentMessage>,
        signals: SessionSignals,
    ) {
        let ended = self.serve(messages, signals).await;
        tracing::info!(
            node = %self.name,
            reason = ended.as_ref().map(Status::message),
            "agent detached"
        );

        if let Some(status) = ended {
            // Sending fails only if the agent has disconnected.
            let _ = self.queue.send(Err(status)).await;
        }
    }

    /// Handles the agent's messages and sends it assignments, until the session ends. Returns the
    /// error to send to the agent, or `None` if it has disconnected.
    async fn serve(
        &mut self,
        messages: &mut Streaming<wire::AgentMessage>,
        mut signals: SessionSignals,
    ) -> SessionEnd {
        // The first assignment is due at once. Each is built only when the queue has space, so
        // changes for a slow agent are coalesced.
        let mut assignment_due = true;
        // A change in which nodes hold an image causes no notification, so the assignment of a node
        // that lacks one is rebuilt periodically.
        let mut refresh = interval(IMAGE_SOURCE_REFRESH_INTERVAL);
        refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            let queue = self.queue.clone();
            // Cancel safe: only the first arm could lose data, and tonic buffers a partially read
            // message.
            tokio::select! {
                message = messages.message() => match message {
                    Ok(Some(message)) => if let Err(status) = self.handle_message(message) {
                        return Some(status)
                    },
                    // The agent is told about a malformed message.
                    Err(status) if status.code() == Code::InvalidArgument => return Some(status),
                    Ok(None) | Err(_) => return None,
                },
                // A failed proposal may have lost a report, so end the session: the agent reports
                // everything when it reconnects.
                Some(result) = self.report_proposals.next() => if let Err(error) = result {
                    return Some(error.into())
                },
                Some(confirmed) = self.leader_checks.next() =>
                    self.acknowledge_heartbeat(confirmed),
                () = signals.changed.notified(), if !assignment_due => assignment_due = true,
                _ = refresh.tick(), if self.lacks_images && !assignment_due =>
                    assignment_due = true,
                permit = queue.reserve(), if assignment_due => {
                    let Ok(permit) = permit else { return None };
                    assignment_due = false;
                    if let Some(message) = self.next_assignment() {
                        permit.send(Ok(message.into()))
                    }
                }
                _ = &mut signals.ended => return Some(self.reconnect_error()),
                () = queue.closed() => return None,
            }

            self.propose_reports();
            self.start_confirming_leadership();
        }
    }

    /// Handles one message from the agent. An error ends the session.
    fn handle_message(&mut self, message: wire::AgentMessage) -> Result<(), Status> {
        match message {
            Report(report) => self.pending_reports.add(report)?,
            Heartbeat(heartbeat) => self.handle_heartbeat(heartbeat)?,
            Progress(progress) => self.record_progress(progress),
            Usage(report) => self.record_usage(report),
            CatalogApplied(applied) => self.record_catalog_index(applied),
            Hello(_) => return Err(invalid("hello", "must be sent only once")),
        }

        Ok(())
    }

    fn handle_heartbeat(&mut self, heartbeat: wire::Heartbeat) -> Result<(), Status> {
        // The agent must reconnect when the cluster version rises, because parts of its `Hello` may
        // have been ignored under the older one.
        if self.cluster.handle().view(State::cluster_version) > self.cluster_version {
            return Err(self.reconnect_error());
        }

        let wire::Heartbeat { sequence, generation, is_unanswered } = heartbeat;
        let heartbeat = dray_scheduler_core::liveness::Heartbeat { generation, is_unanswered };
        match self.sessions.heartbeat(&self.name, self.session, heartbeat) {
            // The acknowledgment waits until a quorum has confirmed the leadership.
            HeartbeatAction::Acknowledge => self.unacknowledged_heartbeat = Some(sequence),
            HeartbeatAction::Close => return Err(self.reconnect_error()),
        }

        self.send_renewal_if_due()
    }

    fn record_catalog_index(&self, applied: wire::CatalogApplied) {
        self.sessions.record_catalog_index(&self.name, applied.index);
        if applied.wants_confirmation {
            let index =
                self.cluster.handle().view(|state| self.sessions.confirmed_catalog_index(state));
            // If the queue is full, the node asks again.
            self.try_send(Message::CatalogConfirmed(index));
        }
    }

    /// Sends the node a new certificate or a change of trust, if one is due and the queue has room.
    fn send_renewal_if_due(&mut self) -> Result<(), Status> {
        if let Ok(permit) = self.queue.try_reserve()
            && let Some(renewal) = self.renewer.next(&self.cluster)?
        {
            permit.send(Ok(Message::Renewal(renewal).into()));
        }
        Ok(())
    }

    /// Records the node's resource usage, and sends the node the usage histories of tasks that
    /// migrated to it.
    fn record_usage(&self, report: wire::UsageReport) {
        let handle = self.cluster.handle();
        let (assigned_tasks, now_ms) =
            handle.view(|state| (state.usage(&self.name).tasks.len(), handle.now_ms(state)));

        // Ignore a report with far more entries than the node has tasks, to bound memory and CPU
        // use.
        if report.task_count() > 2 * assigned_tasks + 1000 {
            return;
        }

        let report = report.into_parts(now_ms);
        let migrated_in = self.cluster.with_metrics(|state, metrics, now_ms| {
            state.node(&self.name).map(|node| metrics.record(state, node, report, now_ms))
        });
        if let Some(migrated_in) = migrated_in.filter(|histories| !histories.tasks.is_empty()) {
            // Best effort: if the histories are dropped, the next leader just has less history for
            // these tasks.
            self.try_send(Message::Histories(ExportedHistories::new(&migrated_in)));
        }
    }

    /// Records a migration's transfer progress, if the reporting node is responsible for it: the
    /// migration's source, or its target during post-copy.
    fn record_progress(&self, progress: wire::TransferProgress) {
        for (id, progress) in progress {
            let sends = self.cluster.handle().view(|state| {
                state.migration(id).is_some_and(|m| {
                    let reporter = if m.is_postcopy_pending() { &m.target } else { &m.source };
                    *reporter == self.name && m.has_progress()
                })
            });
            if sends {
                self.transfers.record(id, progress);
            }
        }
    }

    /// Returns the error that makes the agent reattach: the leader changed, the node was declared
    /// lost, the agent opened a newer session, or the cluster version rose.
    fn reconnect_error(&self) -> Status {
        if self.cluster.handle().status().is_leader {
            Status::aborted(
                "the node agent's session with the leader has ended; the agent must reconnect",
            )
        } else {
            self.cluster.not_leader()
        }
    }

    fn propose_reports(&mut self) {
        if self.report_proposals.len() >= PROPOSALS_MAX {
            return;
        }

        let in_flight = !self.report_proposals.is_empty();
        let Some(mut op) = self.pending_reports.take(in_flight) else { return };
        self.cluster.handle().view(|state| drop_foreign(state, &mut op));

        // Skip a redundant report only if no proposal is in flight, since that proposal may still
        // change the state.
        if !in_flight && self.cluster.handle().view(|state| is_redundant(state, &op)) {
            return;
        }

        let cluster = self.cluster.clone();
        self.report_proposals.push(Box::pin(async move { cluster.propose_as_leader(op).await }));
    }

    /// Asks a Raft quorum to confirm that this scheduler is still the leader, so that the node's
    /// latest heartbeat can be acknowledged. The check starts after that heartbeat's arrival, and
    /// only one is in flight at a time.
    fn start_confirming_leadership(&mut self) {
        if !self.leader_checks.is_empty() {
            return;
        }

        if let Some(sequence) = self.unacknowledged_heartbeat.take() {
            let handle = self.cluster.handle().clone();
            let at = self.sessions.next_confirmation();
            self.leader_checks.push(Box::pin(async move {
                sleep_until(at.into()).await;
                handle.read_index().await.map(|_| sequence)
            }));
        }
    }

    /// Acknowledges a node's heartbeat once a Raft quorum has confirmed this scheduler's
    /// leadership. If that failed or the send queue is full, sends nothing. That is always safe:
    /// the node's lease just isn't renewed.
    fn acknowledge_heartbeat(&self, confirmed: Option<u64>) {
        if let Some(sequence) = confirmed {
            self.try_send(Message::HeartbeatAck(wire::HeartbeatAck { sequence }));
        }
    }

    /// Sends a message, unless the queue is full or the agent has disconnected.
    fn try_send(&self, message: Message) {
        let _ = self.queue.try_send(Ok(message.into()));
    }

    /// Returns the next message with the node's assignment (everything that it must run and know):
    /// the full assignment first, then diffs. `None` if nothing changed.
    fn next_assignment(&mut self) -> Option<Message> {
        let checkpoint_assignments = self.sessions.checkpoint_assignments();
        let (next, diff, lacks_images) = self.cluster.handle().view(|state| {
            let next = assignment_with(state, &self.name, &checkpoint_assignments);
            let diff = self.sent.as_ref().map(|sent| diff_to_send(state, sent, &next));
            let lacks_images = lacks_images(state, &self.name, &next);
            (next, diff, lacks_images)
        });
        self.lacks_images = lacks_images;

        let message = match diff {
            None => Message::Full(next.clone()),
            Some(diff) => Message::Diff(diff?),
        };
        self.sent = Some(next.into());

        Some(message)
    }
}
