//! Sends a container: copies it while it runs, freezes it, has CRIU dump it, and sends what is left to the target.
//!
//! ```text
//! preflight -> stream open -> pre-copy -> CRIU started -> [ frozen, shielded, held ] -> dumped -> sent -> (the log decides)
//!     '------------ runs -------------------------------'   '-------------- frozen ---------------------> kill or thaw
//! ```
//!
//! Before the freeze nothing has happened to the container, and whatever fails leaves it as it was. After the freeze
//! only [`thaw::thaw`] lets the container run again, and only [`super::kill`] ends it. Both follow the log.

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

/// How often the freeze is tried again if a connection was half made at that moment.
const BUSY_TRIES: u32 = 24;
/// During so many of these tries a datagram that the container hasn't read counts, too. After that CRIU may lose it,
/// as networks do.
const STRICT_TRIES: u32 = 6;
/// How long before a repeated freeze new packets are kept back, so that the container has accepted all connections by
/// then.
const SETTLE: Duration = Duration::from_millis(3);
/// The pause before the first repeated freeze. Each of the next three is twice as long as the one before.
const BUSY_PAUSE: Duration = Duration::from_millis(5);

/// What is asked of a transfer, be it a move or a checkpoint.
#[derive(Debug, Clone)]
pub(super) struct Order {
    pub(super) terms: Terms,
    /// The task's address.
    pub(super) ip: Ipv4Addr,
    pub(super) deadline_ms: Option<u64>,
    /// Where the container goes: another node, or this one if a checkpoint is taken.
    pub(super) to: NodeName,
    /// What was agreed with the target. There is none if a checkpoint is taken.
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

/// Why a container could not be sent, and how it was left.
pub(super) struct Failure {
    pub(super) cause: anyhow::Error,
    pub(super) frozen: bool,
    /// What was measured before the failure.
    pub(super) figures: Figures,
}

impl Failure {
    pub(super) fn new(cause: anyhow::Error, frozen: bool) -> Failure {
        Failure { cause, frozen, figures: Figures::default() }
    }

    /// Adds the figures of the copying.
    fn after(self, copied: &Copied) -> Failure {
        Failure { figures: copied.figures(Figures::default()), ..self }
    }
}

/// A failure that leaves the container running.
pub(super) fn runs(cause: anyhow::Error) -> Failure {
    Failure::new(cause, false)
}

/// Sends a container to the target of a migration. If all goes well, the container is left frozen.
pub(crate) async fn send(
    source: &Source,
    id: &InstanceId,
    migration: &MigrationAssignment,
    cancel: &CancellationToken,
) -> Event {
    match try_send(source, id, migration, cancel).await {
        Ok(figures) => Event::Sent { figures },
        Err(Failure { cause, frozen, figures }) => {
            tracing::warn!(instance = %id, frozen, "send the container: {cause:#}");
            if !frozen {
                unthrottle(source, id).await;
            }
            Event::SendFailed { message: format!("{cause:#}"), frozen, figures }
        }
    }
}

/// Gives a container that runs on all of its processor time back, if it was slowed down.
pub(super) async fn unthrottle(source: &Source, id: &InstanceId) {
    let name = id.clone();
    if let Err(error) = source.machine.blocking(move |machine| lift_throttle(machine, &name)).await {
        tracing::error!(instance = %id, "give the container its processor time back: {error:#}");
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

/// Looks whether a container can be moved, and makes room for its dump.
pub(super) async fn find(source: &Source, id: &InstanceId, terms: Terms) -> Result<Subject> {
    let id = id.clone();
    source
        .machine
        .blocking(move |machine| {
            let mut subject = Subject::find(machine, &id)?;
            if terms.verify == Verification::Contents {
                subject.require_checksums();
            }
            // Before the free room is measured: an earlier dump may have left files there.
            subject.clear_dumps()?;
            subject.check(machine, terms)?;
            lift_throttle(machine, &id)?;
            // Each round flushes the volumes, which would go at the limited rate and can't be cancelled.
            lift_io_limits(machine, &id);
            Ok(subject)
        })
        .await
}

/// The figures of the copying while the container runs.
struct Copied {
    rounds: Vec<Round>,
    throttle_percent: u32,
}

impl Copied {
    /// Adds these figures to others.
    fn figures(&self, figures: Figures) -> Figures {
        Figures { rounds: self.rounds.clone(), throttle_percent: self.throttle_percent, ..figures }
    }
}

/// A transfer under way: the container, and the stream that takes it.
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

    /// Copies the container while it runs. This can be cancelled at any moment. The figures are returned also if it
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

    /// A checkpoint keeps no connections, and a node may be told to accept losses.
    fn delivers(&self) -> bool {
        self.order.migration.is_some() && self.source.machine.config.migration.verify != Verify::Security
    }

    /// Decides how many connections the transfer may open.
    fn connections(&self) -> Connections {
        let config = self.source.machine.config.migration;
        let is_limited = config.bandwidth.is_some()
            || self.order.terms.bandwidth_bytes_per_s.is_some()
            || self.order.migration.is_none();
        Connections::new(self.source.machine.about.capabilities.cpus, config.connections, is_limited)
    }

    /// Freezes the container and has CRIU dump it. This isn't interrupted when the transfer is cancelled, because
    /// CRIU must let go by itself. CRIU can't dump a connection that is half made. That lasts only a moment: the
    /// container runs on for a little, and is frozen again.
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
            tracing::info!(instance = %self.id, tries, "freeze the container again, because the moment was bad: {cause:#}");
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

    /// Sends what is left after the dump.
    async fn carry(&self, dumped: Dumped) -> Result<Figures> {
        let node = &self.source.machine.config.name;
        let carry = async {
            failpoint::reach(node, "source-frozen").await?;
            let figures = carry::carry(self.source, &self.subject, &self.stream, dumped).await?;
            failpoint::reach(node, "source-sent").await?;
            anyhow::Ok(figures)
        };
        tokio::select! {
            // The stream is dropped with this transfer, and that ends the target's part, too.
            carried = carry => carried.context("send what is left"),
            () = self.cancel.cancelled() => Err(anyhow!("no longer wanted")),
        }
    }
}

/// Chooses how this node finds changed memory. `None` means that CRIU's images have all memory. The terms only say
/// whether the target takes memory page by page. How the source finds the pages is its own business.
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
