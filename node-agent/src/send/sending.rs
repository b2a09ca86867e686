//! Drives an outgoing transfer: pre-copies a running container, freezes it, dumps it with CRIU, and sends the
//! remaining state.
//!
//! ```text
//! preflight -> stream open -> pre-copy -> CRIU started -> [ frozen, isolated, held ] -> dumped -> sent
//!     '------------ running ----------------------------'   '--- frozen until commit (kill) or abort (thaw) --->
//! ```
//!
//! A failure before the freeze leaves the container unchanged. After the freeze, only [`thaw::thaw`] resumes
//! the container and only [`super::kill`] terminates it, each as decided in the Raft log.

use super::freeze::{Attempt, Dumped, Dumping, Left, NotDumped};
use super::memory::Memory;
use super::precopy::Precopy;
use super::progress::Reporter;
use super::stream::Stream;
use super::subject::Subject;
use super::throttle::{Throttle, lift_throttle};
use super::trees::Trees;
use super::{Source, carry, thaw};
use crate::failpoint;
use crate::instance::lift_io_limits;
use crate::transfer::CHUNK_BYTES;
use agent_core::Event;
use agent_core::connections::Connections;
use agent_core::converge::{Converge, Rules};
use anyhow::{Context as _, Result, anyhow};
use container_checkpoint::dirty::{Engine, Tracker};
use container_checkpoint::preflight::deferred::DeferringPorts;
use container_checkpoint::verify::Verify;
use dray_linux::clock::unix_us;
use dray_model::NodeName;
use dray_model::assignment::MigrationAssignment;
use dray_model::ids::InstanceId;
use dray_model::migration::{Figures, Round, Terms};
use dray_model::spec::{MigrationMode, OnTimeout, Verification};
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Maximum number of freeze retries after a transient blocker, such as a TCP handshake in progress.
const BUSY_TRIES: u32 = 24;
/// Number of freeze attempts that are also retried for an unread UDP datagram. Later attempts let CRIU drop
/// it, as a network might.
const STRICT_TRIES: u32 = 6;
/// How long before a retried freeze to start buffering incoming packets, so that the container can accept all
/// pending connections.
const SETTLE: Duration = Duration::from_millis(3);
/// Delay before the first freeze retry. Doubles for each of the next three retries.
const BUSY_PAUSE: Duration = Duration::from_millis(5);

/// The parameters of a transfer, for either a migration or a checkpoint.
#[derive(Debug, Clone)]
pub(super) struct Order {
    pub(super) terms: Terms,
    pub(super) ip: Ipv4Addr,
    pub(super) deadline_ms: Option<u64>,
    /// The destination node: the migration target, or this node for a checkpoint.
    pub(super) to: NodeName,
    /// The migration, or `None` when taking a checkpoint.
    pub(super) migration: Option<MigrationAssignment>,
}

impl Order {
    fn of(migration: &MigrationAssignment) -> Order {
        Order {
            terms: migration.terms,
            ip: migration.task.ip,
            deadline_ms: migration.deadline_ms,
            to: migration.peer.clone(),
            migration: Some(migration.clone()),
        }
    }
}

/// Why a transfer failed, and whether the container was left frozen.
pub(super) struct Failure {
    pub(super) cause: anyhow::Error,
    pub(super) frozen: bool,
    /// Statistics collected before the failure.
    pub(super) figures: Figures,
}

impl Failure {
    pub(super) fn new(cause: anyhow::Error, frozen: bool) -> Failure {
        Failure { cause, frozen, figures: Figures::default() }
    }

    /// Adds the pre-copy statistics to the failure.
    fn after(self, copied: &Copied) -> Failure {
        Failure { figures: copied.figures(Figures::default()), ..self }
    }
}

/// Wraps an error that leaves the container running.
pub(super) fn runs(cause: anyhow::Error) -> Failure {
    Failure::new(cause, false)
}

/// Sends a container to a migration's target. On success, the container is left frozen.
pub(crate) async fn send(
    source: &Source,
    id: &InstanceId,
    migration: &MigrationAssignment,
    cancel: &CancellationToken,
) -> Event {
    match try_send(source, id, migration, cancel).await {
        Ok(figures) => Event::Sent { figures },
        Err(Failure { cause, frozen, figures }) => {
            tracing::warn!(instance = %id, frozen, "failed to send container: {cause:#}");
            if !frozen {
                unthrottle(source, id).await;
            }
            Event::SendFailed { message: format!("{cause:#}"), frozen, figures }
        }
    }
}

/// Restores the CPU quota of a container that keeps running, if it was throttled.
pub(super) async fn unthrottle(source: &Source, id: &InstanceId) {
    let name = id.clone();
    if let Err(error) = source.machine.blocking(move |machine| lift_throttle(machine, &name)).await {
        tracing::error!(instance = %id, "failed to restore the container's CPU quota: {error:#}");
    }
}

async fn try_send(
    source: &Source,
    id: &InstanceId,
    migration: &MigrationAssignment,
    cancel: &CancellationToken,
) -> Result<Figures, Failure> {
    let subject = find(source, id, migration.terms).await.map_err(runs)?;
    let stream = Stream::open(source, migration, (id, &subject), cancel).await.map_err(runs)?;
    let sending = Sending { source, id, order: Order::of(migration), cancel, subject, stream };
    let mut sent = sending.all().await;
    if let Err(Failure { cause, .. }) = &mut sent
        && !cancel.is_cancelled()
        && let Some(reason) = sending.stream.fail(format!("{cause:#}")).await
    {
        *cause = anyhow!("{}: {reason}", migration.peer);
    }
    sent
}

/// Checks that a container can be migrated, and prepares its dump directories.
pub(super) async fn find(source: &Source, id: &InstanceId, terms: Terms) -> Result<Subject> {
    let id = id.clone();
    source
        .machine
        .blocking(move |machine| {
            let mut subject = Subject::find(machine, &id)?;
            if terms.verify == Verification::Contents {
                subject.require_checksums();
            }
            // Clear leftovers of an earlier dump before the free space is measured.
            subject.clear_dumps()?;
            subject.check(machine, terms)?;
            lift_throttle(machine, &id)?;
            // Each round flushes the volumes. Under I/O limits that would be slow, and a flush can't be
            // canceled.
            lift_io_limits(machine, &id);
            Ok(subject)
        })
        .await
}

/// Statistics of the pre-copy phase.
struct Copied {
    rounds: Vec<Round>,
    throttle_percent: u32,
}

impl Copied {
    /// Returns `figures` with the pre-copy statistics filled in.
    fn figures(&self, figures: Figures) -> Figures {
        Figures { rounds: self.rounds.clone(), throttle_percent: self.throttle_percent, ..figures }
    }
}

/// An outgoing transfer in progress: the task and the stream that it is sent to.
pub(super) struct Sending<'a> {
    pub(super) source: &'a Source,
    pub(super) id: &'a InstanceId,
    pub(super) order: Order,
    pub(super) cancel: &'a CancellationToken,
    pub(super) subject: Subject,
    pub(super) stream: Stream,
}

impl Sending<'_> {
    pub(super) async fn all(&self) -> Result<Figures, Failure> {
        let throttle = Throttle::new(&self.source.machine, self.id).map_err(runs)?;
        let (left, copied) = self.copy(&throttle).await.map_err(runs)?;
        let left = left.map_err(|cause| runs(cause).after(&copied))?;
        let dumped = self.freeze(left, &throttle).await.map_err(|failure| failure.after(&copied))?;
        let carried = self.carry(dumped).await;
        let figures = carried.map_err(|cause| Failure::new(cause, true).after(&copied))?;
        Ok(copied.figures(figures))
    }

    /// Runs the pre-copy phase, which can be canceled at any time. Returns the statistics even if pre-copy
    /// fails.
    async fn copy(&self, throttle: &Throttle) -> Result<(Result<Left>, Copied)> {
        let outbox = &self.stream.outbox;
        let known = self.source.learnt.of(&self.id.task, &self.order.to);
        let tracker = |engine, one: &Subject| {
            let tracker = Tracker::new(engine, one.spec.freezer.clone());
            if self.order.migration.is_some() { tracker.with_files() } else { tracker }
        };
        let track =
            |engine| self.subject.all().map(|one| (one.member.number, tracker(engine, one))).collect();
        let rules =
            rules(self.order.terms).end_before(self.order.deadline_ms, unix_us() / 1000, CHUNK_BYTES as u64);
        let mut precopy = Precopy {
            source: self.source.clone(),
            id: self.id.clone(),
            migration: self.order.migration.clone(),
            connections: self.connections(),
            stream: self.stream.clone(),
            memory: engine(self.order.terms).map(|engine| Memory::new(track(engine), outbox.clone())),
            trees: Trees::open(self.source, self.id, &self.subject, outbox)?,
            throttle: throttle.clone(),
            converge: Converge::new(rules, known.bandwidth),
            reporter: Reporter::new(
                &self.source.transfers,
                self.order.migration.as_ref().map(|m| m.migration),
                outbox,
            ),
            cancel: self.cancel.clone(),
            deferring: DeferringPorts {
                init: self.subject.spec.init,
                ports: self.subject.report.deferring.clone(),
            },
            delivers: self.delivers(),
            fixed: known.fixed,
            rounds: Vec::new(),
            said_converged: false,
            throttle_percent: 0,
        };
        let to = self.order.to.clone();
        let is_postcopy = self.order.migration.is_some() && self.order.terms.is_postcopy();
        let learnt = self.source.learnt.clone();
        let copied = self.source.machine.blocking(move |_| {
            let result = precopy.run();
            if result.is_ok() && !precopy.rounds.is_empty() {
                learnt.went(&to, precopy.converge.bandwidth());
            }
            let most_bytes = is_postcopy.then(|| precopy.converge.room_bytes(precopy.fixed));
            let Precopy { memory, trees, rounds, throttle_percent, .. } = precopy;
            let left = result.map(|()| Left { memory, most_bytes, trees });
            Ok((left, Copied { rounds, throttle_percent }))
        });
        copied.await
    }

    /// Returns whether the freeze must wait for closed sockets to finish sending. Not for checkpoints, which
    /// keep no connections, nor on nodes configured to accept such losses.
    fn delivers(&self) -> bool {
        self.order.migration.is_some() && self.source.machine.config.migration.verify != Verify::Security
    }

    /// Determines how many parallel connections the transfer may open.
    fn connections(&self) -> Connections {
        let config = self.source.machine.config.migration;
        let is_limited = config.bandwidth.is_some()
            || self.order.terms.bandwidth_bytes_per_s.is_some()
            || self.order.migration.is_none();
        Connections::new(self.source.machine.about.capabilities.cpus, config.connections, is_limited)
    }

    /// Freezes the container and dumps it with CRIU. Cancellation doesn't interrupt this call, because CRIU
    /// must release the task itself. CRIU can't dump a connection in mid-handshake, so in that case the
    /// container is briefly resumed and frozen again.
    async fn freeze(&self, mut left: Left, throttle: &Throttle) -> Result<Dumped, Failure> {
        let (source, ip) = (self.source, self.order.ip);
        let mut tries = 0;
        loop {
            let settle = if tries == 0 { Duration::ZERO } else { SETTLE };
            let attempt = Attempt {
                ip,
                settle,
                strict: tries < STRICT_TRIES,
                delivers: self.delivers(),
                cancel: self.cancel.clone(),
            };
            let dumping = Dumping::begin(source, &self.subject, attempt, left, throttle, &self.stream);
            let dumping = dumping.map_err(runs)?;
            let NotDumped { cause, frozen, again } = match dumping.wait(source, self.id).await {
                Ok(dumped) => return Ok(dumped),
                Err(not_dumped) => not_dumped,
            };
            let Some((packets, kept)) = again else { return Err(Failure::new(cause, frozen)) };
            tracing::info!(instance = %self.id, tries, "retrying freeze after a transient blocker: {cause:#}");
            let let_go = thaw::let_go(source, self.id, ip, packets).await;
            let_go.map_err(|cause| Failure::new(cause, frozen))?;
            if tries == BUSY_TRIES || self.cancel.is_cancelled() {
                return Err(runs(cause));
            }
            tokio::time::sleep(BUSY_PAUSE * 2_u32.pow(tries.min(3))).await;
            self.subject.clear_dumps().map_err(runs)?;
            (left, tries) = (kept, tries + 1);
        }
    }

    /// Sends the state that remains after the dump.
    async fn carry(&self, dumped: Dumped) -> Result<Figures> {
        let node = &self.source.machine.config.name;
        let carry = async {
            failpoint::reach(node, "source-frozen").await?;
            let figures = carry::carry(self.source, &self.subject, &self.stream, dumped).await?;
            failpoint::reach(node, "source-sent").await?;
            anyhow::Ok(figures)
        };
        tokio::select! {
            // The stream is dropped with this transfer, which also ends the target's side.
            carried = carry => carried.context("failed to send the final state"),
            () = self.cancel.cancelled() => Err(anyhow!("transfer canceled")),
        }
    }
}

/// Selects the dirty page tracking engine, or `None` if the CRIU images contain all memory. The migration
/// parameters only determine whether memory is sent as pages; the source picks the tracking method itself.
fn engine(terms: Terms) -> Option<Engine> {
    use dray_model::migration::Engine as Agreed;
    match terms.engine {
        Agreed::WriteProtect | Agreed::SoftDirty => Some(Engine::detect()),
        Agreed::None => None,
    }
}

fn rules(terms: Terms) -> Rules {
    Rules {
        rounds: terms.mode.has_rounds(),
        once: terms.mode == MigrationMode::PostCopy,
        budget: Duration::from_millis(terms.downtime_budget_ms),
        within: Duration::from_millis(terms.timeout_ms),
        force: match terms.on_timeout {
            OnTimeout::Cancel => false,
            OnTimeout::Force | OnTimeout::PostCopy => true,
        },
        limit: terms.bandwidth_bytes_per_s,
    }
}
