//! One attached agent, until either side goes.

use super::Sessions;
use super::reports::Waiting;
use crate::api::error::of_refusal;
use crate::cluster::{Cluster, ProposeError};
use crate::contacts::{Calls, Contacts};
use crate::raft::host::{Applied, NotServed};
use crate::transfers::Transfers;
use dray_model::NodeName;
use dray_model::assignment::Assignment;
use dray_proto::convert::{Invalid, histories_to_wire, report_from_wire};
use dray_proto::status::not_leader;
use dray_proto::v1 as wire;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use scheduler_core::apply::{drop_foreign, is_known};
use scheduler_core::assignment::{assignment_with, lacks_images, news};
use scheduler_core::liveness::Beat;
use scheduler_core::{Command, Level, State};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, sleep_until};
use tonic::{Status, Streaming};
use wire::agent_message::Message::{Heartbeat, Hello, Progress, Report, Usage};
use wire::scheduler_message::Message;

type Answer = Result<wire::SchedulerMessage, Status>;
type Queue = mpsc::Sender<Answer>;

/// Where an image that the node lacks can be fetched from changes without being news: it is looked up this often.
const LOOK: Duration = Duration::from_secs(2);
/// How many reports of one node may be on their way into the log, however urgent they are.
const PROPOSALS_MAX: usize = 16;

/// One attached agent.
pub(super) struct Attached {
    name: NodeName,
    session: u64,
    /// The cluster's level when the agent attached. What the agent said then, an earlier level may not have taken in.
    level: Level,
    cluster: Cluster,
    contacts: Contacts,
    transfers: Transfers,
    queue: Queue,
    /// What the agent has; `None` until the full set was sent.
    sent: Option<Assignment>,
    /// Whether the agent has yet to fetch an image.
    lacks_images: bool,
    waiting: Waiting,
    /// Reports on their way into the log.
    proposals: FuturesUnordered<BoxFuture<'static, Result<Applied, ProposeError>>>,
    /// The heartbeat whose confirmation is under way.
    confirming: FuturesUnordered<BoxFuture<'static, Result<u64, NotServed>>>,
    /// A later one.
    unconfirmed: Option<u64>,
}

/// Why a session ended, if there is something to be said about it.
type Ended = Option<Status>;

impl Attached {
    pub(super) fn new(
        (name, session, level): (NodeName, u64, Level),
        Sessions { cluster, contacts, transfers }: Sessions,
        queue: Queue,
    ) -> Attached {
        Attached {
            name,
            session,
            level,
            cluster,
            contacts,
            transfers,
            queue,
            sent: None,
            lacks_images: false,
            waiting: Waiting::default(),
            proposals: FuturesUnordered::new(),
            confirming: FuturesUnordered::new(),
            unconfirmed: None,
        }
    }

    pub(super) async fn run(mut self, messages: Streaming<wire::AgentMessage>, calls: Calls) {
        let ended = self.serve(messages, calls).await;
        tracing::info!(node = %self.name, reason = ended.as_ref().map(Status::message), "agent detached");
        if let Some(status) = ended {
            // An agent that is gone needn't hear of it.
            let _ = self.queue.send(Err(status)).await;
        }
    }

    async fn serve(&mut self, mut messages: Streaming<wire::AgentMessage>, mut calls: Calls) -> Ended {
        let mut changed = true;
        let mut looks = interval(LOOK);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let queue = self.queue.clone();
            // Only the first arm could lose something, and tonic keeps a
            // message that is half read.
            tokio::select! {
                message = messages.message() => match message {
                    Ok(Some(message)) => if let Err(status) = self.take(message) { return Some(status) },
                    Ok(None) | Err(_) => return None,
                },
                Some(result) = self.proposals.next() => {
                    if let Err(status) = landed(result) { return Some(status) }
                }
                Some(confirmed) = self.confirming.next() => self.acknowledge(confirmed),
                () = calls.news.notified(), if !changed => changed = true,
                _ = looks.tick(), if self.lacks_images && !changed => changed = true,
                permit = queue.reserve(), if changed => {
                    let Ok(permit) = permit else { return None };
                    changed = false;
                    if let Some(message) = self.next_assignment() { permit.send(Ok(message)) }
                }
                _ = &mut calls.ended => return Some(self.superseded()),
                () = queue.closed() => return None,
            }
            self.propose_reports();
            self.confirm();
        }
    }

    fn take(&mut self, message: wire::AgentMessage) -> Result<(), Status> {
        match message.message {
            Some(Report(report)) => Ok(self.waiting.add(report)?),
            Some(Heartbeat(_)) if self.cluster.handle().view(State::level) > self.level => {
                Err(self.superseded())
            }
            Some(Heartbeat(wire::Heartbeat { sequence, generation })) => {
                match self.contacts.heartbeat(&self.name, self.session, generation) {
                    Beat::Acknowledge => {
                        self.unconfirmed = Some(sequence);
                        Ok(())
                    }
                    Beat::Close => Err(self.superseded()),
                }
            }
            Some(Progress(progress)) => self.note_progress(progress),
            Some(Usage(report)) => {
                self.note_usage(&report);
                Ok(())
            }
            Some(Hello(_)) => Err(Invalid::field("hello", "must come only once").into()),
            None => Err(Invalid::field("message", "is missing").into()),
        }
    }

    /// Records what the node uses, and hands it the histories of tasks that have migrated there.
    fn note_usage(&self, report: &wire::UsageReport) {
        let handle = self.cluster.handle();
        let (own, now_ms) = handle.view(|state| (state.usage(&self.name).tasks.len(), handle.now_ms(state)));
        // Far more entries than the node has tasks would only cost memory and time.
        let entries = report.tasks.len().max(report.histories.as_ref().map_or(0, |all| all.tasks.len()));
        if entries > 2 * own + 1000 {
            return;
        }
        let report = report_from_wire(report, now_ms);
        let arrived = self.cluster.with_metrics(|state, metrics, now_ms| {
            state.node(&self.name).map(|node| metrics.record(state, node, report, now_ms))
        });
        if let Some(arrived) = arrived.filter(|arrived| !arrived.tasks.is_empty()) {
            // Without them, only the next leader would know less of these tasks' past.
            let message = Some(Message::Histories(histories_to_wire(&arrived)));
            let _ = self.queue.try_send(Ok(wire::SchedulerMessage { message }));
        }
    }

    /// Keeps how a transfer goes, if this node is its source.
    fn note_progress(&self, progress: wire::TransferProgress) -> Result<(), Status> {
        for progress in progress.migrations {
            let (id, progress) = progress.try_into()?;
            let sends = self.cluster.handle().view(|state| {
                state.migration(id).is_some_and(|m| {
                    let tells = if m.lends() { &m.target } else { &m.source };
                    *tells == self.name && m.has_progress()
                })
            });
            if sends {
                self.transfers.note(id, progress);
            }
        }
        Ok(())
    }

    /// Another scheduler leads, the node was declared lost, its agent has attached again, or the cluster has a higher level: it has to
    /// begin anew.
    fn superseded(&self) -> Status {
        if self.cluster.handle().standing().leads {
            Status::aborted("this session is over; attach again")
        } else {
            not_leader(self.cluster.leader_address().as_deref())
        }
    }

    fn propose_reports(&mut self) {
        if self.proposals.len() >= PROPOSALS_MAX {
            return;
        }
        let under_way = !self.proposals.is_empty();
        let Some(mut op) = self.waiting.take(&self.name, self.session, under_way) else { return };
        self.cluster.handle().view(|state| drop_foreign(state, &mut op));
        // What is under way may say something else than the state and this report do.
        if !under_way && self.cluster.handle().view(|state| is_known(state, &op)) {
            return;
        }
        let cluster = self.cluster.clone();
        self.proposals.push(Box::pin(async move { cluster.propose_here(Command::new(0, op)).await }));
    }

    /// Asks for a confirmation that is later than the heartbeat's arrival, one
    /// at a time: the next is for the latest heartbeat by then.
    fn confirm(&mut self) {
        if !self.confirming.is_empty() {
            return;
        }
        if let Some(sequence) = self.unconfirmed.take() {
            let (handle, at) = (self.cluster.handle().clone(), self.contacts.next_confirmation());
            self.confirming.push(Box::pin(async move {
                sleep_until(at.into()).await;
                handle.read_index().await.map(|_| sequence)
            }));
        }
    }

    /// A heartbeat that nobody confirmed, or for which there is no room, stays
    /// without an acknowledgement: that is always safe.
    fn acknowledge(&self, confirmed: Result<u64, NotServed>) {
        if let Ok(sequence) = confirmed {
            let message = Message::HeartbeatAck(wire::HeartbeatAck { sequence });
            let _ = self.queue.try_send(Ok(wire::SchedulerMessage { message: Some(message) }));
        }
    }

    /// What the agent has to be told about its assignment.
    fn next_assignment(&mut self) -> Option<wire::SchedulerMessage> {
        let duties = self.contacts.duties();
        let (next, diff, lacks_images) = self.cluster.handle().view(|state| {
            let next = assignment_with(state, &self.name, &duties);
            let diff = self.sent.as_ref().map(|sent| news(state, sent, &next));
            let lacks_images = lacks_images(state, &self.name, &next);
            (next, diff, lacks_images)
        });
        self.lacks_images = lacks_images;
        let message = match diff {
            None => Message::Full(next.clone().into()),
            Some(diff) => Message::Diff(diff?.into()),
        };
        self.sent = Some(next);
        Some(wire::SchedulerMessage { message: Some(message) })
    }
}

/// What became of a report. One that may be lost ends the session: the agent
/// reports everything when it attaches again.
fn landed(result: Result<Applied, ProposeError>) -> Result<(), Status> {
    result?.result.map(|_| ()).map_err(of_refusal)
}
