//! The source side of a simulated migration: pre-copy rounds of dirty pages, then the final
//! transfer of the frozen task. `dray-agent-core` decides when to freeze.

use std::time::Duration;

use dray_agent_core::InstanceEvent;
use dray_agent_core::converge::{
    ASSUMED_FREEZE_OVERHEAD, PrecopyAction, PrecopyController, PrecopyPolicy, RoundMeasurement,
};
use dray_model::ids::{InstanceId, MigrationId};
use dray_model::migration::{DirtyTracking, FreezeTrigger, MigrationParams, MigrationStats};
use dray_model::spec::{MigrationMode, OnTimeout};

use super::{Job, JobKind, Node};
use crate::events::{Host, JobStep, NodeTimer};
use crate::fabric::Fabric;
use crate::failpoints::Failpoint;
use crate::kernel::{ContainerState, Memory};
use crate::messages::{FrozenTask, Packet, PeerMessage, TransferRound};
use crate::names::number_of;

/// Bytes of real memory that one simulated page represents.
const PAGE_BYTES: u64 = 2 << 20;
/// How long one side of a transfer waits for the other.
pub(super) const TRANSFER_TIMEOUT_MS: u64 = 5_000;

/// The source's state of a migration transfer.
#[derive(Debug, Clone)]
pub(super) struct OutgoingTransfer {
    stream: u64,
    converge: PrecopyController,
    /// The memory contents that the target has acknowledged.
    acknowledged: Option<Memory>,
    /// The memory contents that the target will have once it acknowledges the last round.
    sent: Option<Memory>,
    /// Memory at the last scan, and the pages of it that the target lacks.
    found: Option<(Memory, Vec<(usize, u64)>)>,
    round: u32,
    /// Whether the last round still awaits the target's acknowledgment.
    awaiting_ack: bool,
    pub(super) phase: TransferPhase,
    /// Number of freezes that hit a transient blocker.
    pub(super) busy: u32,
    /// Whether cancellation was requested while the freeze couldn't be interrupted.
    pub(super) cancelled: bool,
    started_ms: u64,
    scanned_ms: Option<u64>,
    reported_converged: bool,
    last: Sample,
}

/// The phase of a transfer on the source node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TransferPhase {
    /// Pre-copy: the task runs while its memory is copied.
    Copying,
    /// The task is being frozen and dumped, which can't be interrupted.
    Freezing,
    /// The dump is done, and the remaining state is being sent.
    FinalTransfer,
}

/// Size and duration of the last pre-copy round.
#[derive(Debug, Clone, Copy, Default)]
struct Sample {
    bytes: u64,
    began_ms: u64,
    took_ms: u64,
}

impl PeerMessage {
    /// Returns the bytes of task memory that the message carries.
    fn bytes(&self) -> u64 {
        match self {
            PeerMessage::Pages(round) | PeerMessage::Checkpoint { round, .. } => {
                round.pages.len() as u64 * PAGE_BYTES
            }
            PeerMessage::LeaderQuery { .. }
            | PeerMessage::LeaderAge { .. }
            | PeerMessage::PageRequest { .. }
            | PeerMessage::PageResponse { .. }
            | PeerMessage::FileRequest { .. }
            | PeerMessage::File { .. }
            | PeerMessage::VolumeSnapshot { .. }
            | PeerMessage::Received { .. } => 0,
        }
    }
}

impl OutgoingTransfer {
    pub(super) fn new(stream: u64, params: &MigrationParams, now_ms: u64) -> OutgoingTransfer {
        let rules = PrecopyPolicy {
            precopy: params.dirty_tracking != DirtyTracking::None,
            budget: Duration::from_millis(params.downtime_budget_ms),
            timeout: Duration::from_millis(params.timeout_ms),
            single_round: params.mode == MigrationMode::PostCopy,
            force: params.on_timeout != OnTimeout::Cancel,
            limit: params.bandwidth_bytes_per_s,
        };

        OutgoingTransfer {
            stream,
            converge: PrecopyController::new(rules, None),
            acknowledged: None,
            sent: None,
            found: None,
            round: 0,
            awaiting_ack: false,
            phase: TransferPhase::Copying,
            busy: 0,
            cancelled: false,
            started_ms: now_ms,
            scanned_ms: None,
            reported_converged: false,
            last: Sample::default(),
        }
    }

    /// Whether `round` still awaits the target's acknowledgment.
    pub(super) fn waits_for(&self, round: u32) -> bool {
        self.awaiting_ack && self.round == round
    }

    fn next_round(&mut self, migration: MigrationId, pages: Vec<(usize, u64)>) -> TransferRound {
        self.round += 1;
        TransferRound { migration, stream: self.stream, number: self.round, pages }
    }

    fn on_ack(&mut self, now_ms: u64) {
        self.awaiting_ack = false;
        self.acknowledged = self.sent.take().or(self.acknowledged);
        self.last.took_ms = now_ms.saturating_sub(self.last.began_ms);
    }

    /// Returns the pages whose current contents the target doesn't have.
    fn pending(&self, memory: &Memory) -> Vec<(usize, u64)> {
        let there = |page: usize| self.acknowledged.and_then(|there| there.get(page).copied());
        let pages = memory.iter().copied().enumerate();
        pages.filter(|(page, count)| there(*page) != Some(*count)).collect()
    }

    fn measure(&mut self, pending: usize, now_ms: u64) -> RoundMeasurement {
        let since = |ms: u64| Duration::from_millis(now_ms.saturating_sub(ms));
        // Without pre-copy, dirty pages don't influence when to freeze.
        let pages = if self.converge.is_precopy() { pending as u64 } else { 0 };
        RoundMeasurement {
            elapsed: since(self.started_ms),
            memory_bytes: pages * PAGE_BYTES,
            dirtied_in: self.scanned_ms.replace(now_ms).map(since).unwrap_or_default(),
            sent_bytes: self.last.bytes,
            link_bytes: self.last.bytes,
            sent_in: Duration::from_millis(self.last.took_ms),
            fixed: ASSUMED_FREEZE_OVERHEAD,
            ..RoundMeasurement::default()
        }
    }
}

impl Node {
    /// Scans for dirty pages and follows `dray-agent-core`'s verdict: send, throttle, wait, freeze
    /// or cancel.
    pub(super) fn scan(
        &mut self,
        id: &InstanceId,
        mut job: Job,
        fabric: &mut Fabric,
    ) -> Option<InstanceEvent> {
        let JobKind::Send(migration, copy) = &mut job.task else { return None };
        let memory = self
            .kernel
            .containers
            .get(id)
            .filter(|c| c.state == ContainerState::Running)
            .map(|c| c.memory);
        let Some(memory) = memory else {
            return self.failed_to_send(id, copy.phase, "container is not running");
        };

        let pending = copy.pending(&memory);
        let measured = copy.measure(pending.len(), fabric.now_ms);
        let decision = copy.converge.next(&measured, self.freeze_permission(migration.migration));
        let newly_converged =
            decision.converged && !std::mem::replace(&mut copy.reported_converged, true);

        let next = match decision.action {
            PrecopyAction::Send { .. } => {
                copy.found = Some((memory, pending));
                (1, JobStep::Past(Failpoint::SourceThrottled))
            }
            PrecopyAction::Throttle { permille } => {
                copy.found = Some((memory, pending));
                self.throttle(id, u64::from(permille));
                (1, JobStep::At(Failpoint::SourceThrottled))
            }
            PrecopyAction::Idle { pause } => {
                (u64::try_from(pause.as_millis()).unwrap_or(u64::MAX).max(1), JobStep::Scan)
            }
            PrecopyAction::Freeze | PrecopyAction::Force => {
                (1, JobStep::At(Failpoint::SourceConverged))
            }
            PrecopyAction::Cancel => return self.failed_to_send(id, copy.phase, &decision.reason),
        };
        self.after(next.0, NodeTimer::Work(id.clone(), job.number, next.1), fabric);
        self.agent.jobs.insert(id.clone(), job);

        newly_converged.then_some(InstanceEvent::Converged)
    }

    fn freeze_permission(&self, migration: MigrationId) -> FreezeTrigger {
        self.assignment
            .migrations
            .get(&migration)
            .map_or(FreezeTrigger::Wait, |assigned| assigned.freeze)
    }

    /// Sends the dirty pages found by the last scan as a pre-copy round.
    pub(super) fn send_round(
        &mut self,
        id: &InstanceId,
        mut job: Job,
        fabric: &mut Fabric,
    ) -> Option<InstanceEvent> {
        let JobKind::Send(migration, copy) = &mut job.task else { return None };
        let (memory, pages) = copy.found.take()?;
        copy.sent = Some(memory);
        let pages = PeerMessage::Pages(copy.next_round(migration.migration, pages));
        copy.last = Sample { bytes: pages.bytes(), began_ms: fabric.now_ms, took_ms: 0 };
        self.send_and_wait(id, job, pages, fabric);
        None
    }

    /// Sends the remaining pages and the frozen task. The target's acknowledgment, or a timeout,
    /// finishes the job.
    pub(super) fn send_final(
        &mut self,
        id: &InstanceId,
        mut job: Job,
        fabric: &mut Fabric,
    ) -> Option<InstanceEvent> {
        let JobKind::Send(migration, copy) = &mut job.task else { return None };
        let container = self.kernel.containers.get(id)?;
        let mut pages = copy.pending(&container.memory);
        let mut missing = 0;
        let budget_bytes = copy.converge.budget_bytes(ASSUMED_FREEZE_OVERHEAD);
        if migration.params.is_postcopy() && pages.len() as u64 * PAGE_BYTES > budget_bytes {
            missing = pages.drain(..).fold(0, |mask, (page, _)| mask | 1 << page);
        }

        let frozen = FrozenTask {
            execution_id: container.execution_id,
            counter: container.counter,
            missing,
            written: self.volume_contents(id),
        };

        let round = copy.next_round(migration.migration, pages);
        self.send_and_wait(id, job, PeerMessage::Checkpoint { round, frozen }, fabric);
        None
    }

    fn send_and_wait(
        &mut self,
        id: &InstanceId,
        mut job: Job,
        message: PeerMessage,
        fabric: &mut Fabric,
    ) {
        let JobKind::Send(migration, copy) = &mut job.task else { return };
        copy.awaiting_ack = true;
        if let Some(target) = number_of(&migration.peer) {
            let bytes = message.bytes();
            fabric.send_bulk(
                bytes,
                self.host(),
                Host::Node(target),
                Packet::Peer(Box::new(message)),
            );
        }

        let late = NodeTimer::Work(id.clone(), job.number, JobStep::Timeout(copy.round));
        self.after(TRANSFER_TIMEOUT_MS, late, fabric);
        self.agent.jobs.insert(id.clone(), job);
    }

    /// Handles the target's acknowledgment or rejection of a round.
    pub(super) fn on_round_ack(
        &mut self,
        stream: u64,
        round: u32,
        taken: bool,
        fabric: &mut Fabric,
    ) {
        let jobs = self.agent.jobs.iter_mut();
        let mut sends = jobs.filter_map(|(id, job)| match &mut job.task {
            JobKind::Send(_, copy) if copy.stream == stream => Some((id.clone(), job.number, copy)),
            JobKind::Start(_)
            | JobKind::Stop
            | JobKind::Remove
            | JobKind::Prepare
            | JobKind::Send(..)
            | JobKind::Take(_)
            | JobKind::Receive(_)
            | JobKind::Release
            | JobKind::Thaw => None,
        });

        let Some((id, number, copy)) =
            sends.find(|(_, _, copy)| copy.awaiting_ack && copy.round == round)
        else {
            return;
        };

        let phase = copy.phase;
        if taken {
            copy.on_ack(fabric.now_ms);
            match phase {
                TransferPhase::Copying => {
                    self.after(2, NodeTimer::Work(id, number, JobStep::Scan), fabric)
                }
                TransferPhase::Freezing | TransferPhase::FinalTransfer => {
                    self.schedule_failpoint(&id, number, Failpoint::SourceSent, 1, fabric)
                }
            }
        } else if let Some(event) = self.failed_to_send(&id, phase, "target rejected the round") {
            self.agent.jobs.remove(&id);
            self.observe(&id, event, fabric);
        }
    }

    /// Builds the event for a failed transfer. During pre-copy this also restores the CPU quota; in
    /// later phases the freeze or the thaw restores it.
    pub(super) fn failed_to_send(
        &mut self,
        id: &InstanceId,
        phase: TransferPhase,
        message: &str,
    ) -> Option<InstanceEvent> {
        if phase == TransferPhase::Copying {
            self.unthrottle(id);
        }

        let frozen = self.state(id) == Some(ContainerState::Frozen);
        Some(InstanceEvent::SendFailed {
            message: message.into(),
            frozen,
            stats: MigrationStats::default(),
        })
    }

    fn throttle(&mut self, id: &InstanceId, permille: u64) {
        if let Some(container) = self.kernel.containers.get_mut(id) {
            container.throttle(permille);
        }
    }

    pub(super) fn unthrottle(&mut self, id: &InstanceId) {
        if let Some(container) = self.kernel.containers.get_mut(id) {
            container.unthrottle();
        }
    }
}
