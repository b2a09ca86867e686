//! The source side of a simulated migration: pre-copy rounds of dirty pages, then the final transfer of the
//! frozen task. `agent-core` decides when to freeze.

use super::receive::Frozen;
use super::work::{Job, Step, Task};
use super::{Node, Peer, Timer, number_of};
use crate::fabric::{Fabric, Host, Packet};
use crate::kernel::{Memory, State};
use crate::points::Point;
use agent_core::Event;
use agent_core::converge::{Converge, FIXED_ASSUMED, Leave, Measured, Rules, Verdict};
use dray_model::ids::{InstanceId, MigrationId};
use dray_model::migration::{Engine, Figures, Freeze, Terms};
use dray_model::spec::{MigrationMode, OnTimeout};
use std::time::Duration;

/// Bytes of real memory that one simulated page represents.
const PAGE_BYTES: u64 = 2 << 20;
/// How long one side of a transfer waits for the other.
pub(super) const PATIENCE_MS: u64 = 5_000;

/// The memory pages sent in one round of a migration.
#[derive(Debug, Clone)]
pub struct Round {
    pub migration: MigrationId,
    /// Identifies the sending job. A different stream ID means that the transfer started over.
    pub stream: u64,
    /// Round number, starting at 1.
    pub number: u32,
    /// Page indexes with their contents.
    pub pages: Vec<(usize, u64)>,
}

/// The source's state of a migration transfer.
#[derive(Debug, Clone)]
pub(super) struct Copy {
    stream: u64,
    converge: Converge,
    /// The memory contents that the target has acknowledged.
    there: Option<Memory>,
    /// The memory contents that the target will have once it acknowledges the last round.
    sent: Option<Memory>,
    /// Memory at the last scan, and the pages of it that the target lacks.
    found: Option<(Memory, Vec<(usize, u64)>)>,
    round: u32,
    /// Whether the last round still awaits the target's acknowledgment.
    waits: bool,
    pub(super) phase: Phase,
    /// Number of freezes that hit a transient blocker.
    pub(super) busy: u32,
    /// Whether cancellation was requested while the freeze couldn't be interrupted.
    pub(super) cancelled: bool,
    began_ms: u64,
    scanned_ms: Option<u64>,
    said_converged: bool,
    last: Sample,
}

/// The phase of a transfer on the source node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Pre-copy: the task runs while its memory is copied.
    Copying,
    /// The task is being frozen and dumped, which can't be interrupted.
    Freezing,
    /// The dump is done, and the remaining state is being sent.
    Carrying,
}

/// Size and duration of the last pre-copy round.
#[derive(Debug, Clone, Copy, Default)]
struct Sample {
    bytes: u64,
    began_ms: u64,
    took_ms: u64,
}

impl Peer {
    /// Returns the bytes of task memory that the message carries.
    fn bytes(&self) -> u64 {
        match self {
            Peer::Pages(round) | Peer::Checkpoint { round, .. } => round.pages.len() as u64 * PAGE_BYTES,
            Peer::Ask { .. }
            | Peer::Tell { .. }
            | Peer::Want { .. }
            | Peer::Have { .. }
            | Peer::AskFile { .. }
            | Peer::File { .. }
            | Peer::Copy { .. }
            | Peer::Received { .. } => 0,
        }
    }
}

impl Copy {
    pub(super) fn new(stream: u64, terms: &Terms, now_ms: u64) -> Copy {
        let rules = Rules {
            rounds: terms.engine != Engine::None,
            budget: Duration::from_millis(terms.downtime_budget_ms),
            within: Duration::from_millis(terms.timeout_ms),
            once: terms.mode == MigrationMode::PostCopy,
            force: terms.on_timeout != OnTimeout::Cancel,
            limit: terms.bandwidth_bytes_per_s,
        };
        Copy {
            stream,
            converge: Converge::new(rules, None),
            there: None,
            sent: None,
            found: None,
            round: 0,
            waits: false,
            phase: Phase::Copying,
            busy: 0,
            cancelled: false,
            began_ms: now_ms,
            scanned_ms: None,
            said_converged: false,
            last: Sample::default(),
        }
    }

    /// Whether `round` still awaits the target's acknowledgment.
    pub(super) fn waits_for(&self, round: u32) -> bool {
        self.waits && self.round == round
    }

    fn next_round(&mut self, migration: MigrationId, pages: Vec<(usize, u64)>) -> Round {
        self.round += 1;
        Round { migration, stream: self.stream, number: self.round, pages }
    }

    fn went_over(&mut self, now_ms: u64) {
        self.waits = false;
        self.there = self.sent.take().or(self.there);
        self.last.took_ms = now_ms.saturating_sub(self.last.began_ms);
    }

    /// Returns the pages whose current contents the target doesn't have.
    fn pending(&self, memory: &Memory) -> Vec<(usize, u64)> {
        let there = |page: usize| self.there.and_then(|there| there.get(page).copied());
        let pages = memory.iter().copied().enumerate();
        pages.filter(|(page, count)| there(*page) != Some(*count)).collect()
    }

    fn measure(&mut self, pending: usize, now_ms: u64) -> Measured {
        let since = |ms: u64| Duration::from_millis(now_ms.saturating_sub(ms));
        // Without pre-copy, dirty pages don't influence when to freeze.
        let pages = if self.converge.has_rounds() { pending as u64 } else { 0 };
        Measured {
            elapsed: since(self.began_ms),
            memory_bytes: pages * PAGE_BYTES,
            dirtied_in: self.scanned_ms.replace(now_ms).map(since).unwrap_or_default(),
            sent_bytes: self.last.bytes,
            link_bytes: self.last.bytes,
            sent_in: Duration::from_millis(self.last.took_ms),
            fixed: FIXED_ASSUMED,
            ..Measured::default()
        }
    }
}

impl Node {
    /// Scans for dirty pages and follows `agent-core`'s verdict: send, throttle, wait, freeze or cancel.
    pub(super) fn scan(&mut self, id: &InstanceId, mut job: Job, fabric: &mut Fabric) -> Option<Event> {
        let Task::Send(migration, copy) = &mut job.task else { return None };
        let memory = self.kernel.containers.get(id).filter(|c| c.state == State::Running).map(|c| c.memory);
        let Some(memory) = memory else { return self.failed_to_send(id, copy.phase, "container is not running") };
        let pending = copy.pending(&memory);
        let measured = copy.measure(pending.len(), fabric.now_ms);
        let decision = copy.converge.next(&measured, self.leave(migration.migration));
        let news = decision.converged && !std::mem::replace(&mut copy.said_converged, true);
        let next = match decision.verdict {
            Verdict::Send { .. } => {
                copy.found = Some((memory, pending));
                (1, Step::Past(Point::SourceThrottled))
            }
            Verdict::Throttle { permille } => {
                copy.found = Some((memory, pending));
                self.slow_down(id, u64::from(permille));
                (1, Step::At(Point::SourceThrottled))
            }
            Verdict::Rest { pause } => {
                (u64::try_from(pause.as_millis()).unwrap_or(u64::MAX).max(1), Step::Scan)
            }
            Verdict::Freeze | Verdict::Force => (1, Step::At(Point::SourceConverged)),
            Verdict::Cancel => return self.failed_to_send(id, copy.phase, &decision.reason),
        };
        self.after(next.0, Timer::Work(id.clone(), job.number, next.1), fabric);
        self.agent.jobs.insert(id.clone(), job);
        news.then_some(Event::Converged)
    }

    fn leave(&self, migration: MigrationId) -> Leave {
        match self.page.migrations.get(&migration).map(|assigned| assigned.freeze) {
            Some(Freeze::WhenReady) => Leave::WhenReady,
            Some(Freeze::Now) => Leave::Now,
            Some(Freeze::Wait) | None => Leave::Wait,
        }
    }

    /// Sends the dirty pages found by the last scan as a pre-copy round.
    pub(super) fn send_round(&mut self, id: &InstanceId, mut job: Job, fabric: &mut Fabric) -> Option<Event> {
        let Task::Send(migration, copy) = &mut job.task else { return None };
        let (memory, pages) = copy.found.take()?;
        copy.sent = Some(memory);
        let pages = Peer::Pages(copy.next_round(migration.migration, pages));
        copy.last = Sample { bytes: pages.bytes(), began_ms: fabric.now_ms, took_ms: 0 };
        self.send_and_wait(id, job, pages, fabric);
        None
    }

    /// Sends the remaining pages and the frozen task. The target's acknowledgment, or a timeout, finishes the
    /// job.
    pub(super) fn carry(&mut self, id: &InstanceId, mut job: Job, fabric: &mut Fabric) -> Option<Event> {
        let Task::Send(migration, copy) = &mut job.task else { return None };
        let container = self.kernel.containers.get(id)?;
        let mut pages = copy.pending(&container.memory);
        let mut missing = 0;
        let room = copy.converge.room_bytes(FIXED_ASSUMED);
        if migration.terms.is_postcopy() && pages.len() as u64 * PAGE_BYTES > room {
            missing = pages.drain(..).fold(0, |mask, (page, _)| mask | 1 << page);
        }
        let frozen =
            Frozen { life: container.life, counter: container.counter, missing, written: self.written(id) };
        let round = copy.next_round(migration.migration, pages);
        self.send_and_wait(id, job, Peer::Checkpoint { round, frozen }, fabric);
        None
    }

    fn send_and_wait(&mut self, id: &InstanceId, mut job: Job, message: Peer, fabric: &mut Fabric) {
        let Task::Send(migration, copy) = &mut job.task else { return };
        copy.waits = true;
        if let Some(target) = number_of(&migration.peer) {
            let bytes = message.bytes();
            fabric.send_much(bytes, self.host(), Host::Node(target), Packet::Peer(Box::new(message)));
        }
        let late = Timer::Work(id.clone(), job.number, Step::Late(copy.round));
        self.after(PATIENCE_MS, late, fabric);
        self.agent.jobs.insert(id.clone(), job);
    }

    /// Handles the target's acknowledgment or rejection of a round.
    pub(super) fn was_sent(&mut self, stream: u64, round: u32, taken: bool, fabric: &mut Fabric) {
        let jobs = self.agent.jobs.iter_mut();
        let mut sends = jobs.filter_map(|(id, job)| match &mut job.task {
            Task::Send(_, copy) if copy.stream == stream => Some((id.clone(), job.number, copy)),
            Task::Start(_)
            | Task::Stop
            | Task::Remove
            | Task::Prepare
            | Task::Send(..)
            | Task::Take(_)
            | Task::Receive(_)
            | Task::Release
            | Task::Thaw => None,
        });
        let Some((id, number, copy)) = sends.find(|(_, _, copy)| copy.waits && copy.round == round) else {
            return;
        };
        let phase = copy.phase;
        if taken {
            copy.went_over(fabric.now_ms);
            match phase {
                Phase::Copying => self.after(2, Timer::Work(id, number, Step::Scan), fabric),
                Phase::Freezing | Phase::Carrying => self.come_to(&id, number, Point::SourceSent, 1, fabric),
            }
        } else if let Some(event) = self.failed_to_send(&id, phase, "target rejected the round") {
            self.agent.jobs.remove(&id);
            self.happened(&id, event, fabric);
        }
    }

    /// Builds the event for a failed transfer. During pre-copy this also restores the CPU quota; in later
    /// phases the freeze or the thaw restores it.
    pub(super) fn failed_to_send(&mut self, id: &InstanceId, phase: Phase, message: &str) -> Option<Event> {
        if phase == Phase::Copying {
            self.lift(id);
        }
        let frozen = self.state(id) == Some(State::Frozen);
        Some(Event::SendFailed { message: message.into(), frozen, figures: Figures::default() })
    }

    fn slow_down(&mut self, id: &InstanceId, permille: u64) {
        if let Some(container) = self.kernel.containers.get_mut(id) {
            container.slow_down(permille);
        }
    }

    pub(super) fn lift(&mut self, id: &InstanceId) {
        if let Some(container) = self.kernel.containers.get_mut(id) {
            container.lift();
        }
    }
}
