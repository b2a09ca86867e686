//! The agent's session with the leading scheduler, a bidirectional gRPC stream.
//!
//! The agent connects to any scheduler, and a follower redirects it to the leader. The agent then
//! sends its hello, receives the full assignment followed by diffs, and sends heartbeats and
//! reports until the stream breaks. Each new session reports the full state again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use dray_agent_core::StatusReports;
use dray_agent_core::report::checkpoint_file_reports;
use dray_discovery::{DiscoveryError, LeaderDiscovery, LeaderSession};
use dray_host::clock::unix_ms;
use dray_linux::clock::boot_ms;
use dray_model::VolumeDir;
use dray_model::assignment::{Assignment, ImageReport, ReplicaReport, ReplicationOutcome};
use dray_model::ids::CheckpointName;
use dray_model::node_probe::{NodeProbe, ProbeFailures};
use dray_model::volume::StoredVolume;
use dray_proto::internal::Renewal;
use dray_proto::messages::{
    AgentMessage, CatalogApplied, Heartbeat, Hello, Report, SchedulerMessage, TransferProgress,
    UsageReport,
};
use dray_proto::rpc::Streaming;
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::{ReportSources, SessionContext};
use crate::handle::{NodeMessage, publish};
use crate::instance::stored_volumes;
use crate::machine::NodeAddressing;
use crate::monitoring::usage;

/// Timeout for a scheduler to accept the connection and to send its welcome message. Longer than
/// the scheduler's `ELECTION_WAIT` or `ADMISSION_WAIT`, yet several attempts fit into a lease.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between migration progress reports to the leader, and the longest that a status report
/// waits. Balances how current the user's view is against the leader's load.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Maintains a session with the leader for the lifetime of the agent, reconnecting as needed.
pub(crate) async fn run_sessions(agent: SessionContext, sources: ReportSources) {
    let machine = &agent.machine;
    let first_scheduler = 0;
    let default_connection_settings = std::convert::identity;
    let mut discovery = LeaderDiscovery::new(
        machine.credentials.clone(),
        &machine.config.schedulers,
        first_scheduler,
        default_connection_settings,
    );

    let mut logged_refusals = BTreeSet::new();
    let mut hello_includes_assignment = false;
    loop {
        discovery.set_schedulers(agent.node.schedulers(&machine.config.schedulers));
        match open_session(&agent, &mut discovery, sources.clone(), hello_includes_assignment).await
        {
            Ok(session) => {
                logged_refusals.clear();
                hello_includes_assignment = false;
                run_until_disconnected(session).await;
                // A node whose disk has failed stays disconnected, so that its tasks fail over.
                wait_for_healthy_disk(sources.failures.clone()).await;
            }
            Err(error) => {
                // A cluster whose Raft log has lost entries is *on hold*, and wants the node's
                // assignment in the next hello. The leader accepts so large a hello only during the
                // hold, so once a hello is refused for its size, leave the assignment out again.
                let refusal = error.downcast_ref::<DiscoveryError>();
                if refusal.is_some_and(DiscoveryError::is_too_large) {
                    hello_includes_assignment = false;
                } else if refusal.is_some_and(DiscoveryError::is_on_hold) {
                    hello_includes_assignment = true;
                }
                log_failure_to_connect(&error, &mut logged_refusals);
            }
        }

        discovery.back_off().await;
    }
}

async fn run_until_disconnected(mut session: Session) {
    let reason = match session.run().await {
        Ok(()) => anyhow::anyhow!("the scheduler closed the session"),
        Err(error) => error,
    };
    tracing::warn!("disconnected from the leader: {reason:#}");
}

async fn wait_for_healthy_disk(mut failures: watch::Receiver<Option<ProbeFailures>>) {
    let is_disk_healthy = |failures: &Option<ProbeFailures>| {
        failures.as_ref().is_none_or(|failures| !failures.contains_key(&NodeProbe::Disk))
    };
    // The wait can't fail, because the probes run as long as the agent.
    let _ = failures.wait_for(is_disk_healthy).await;
}

/// Logs a permanent refusal as an error, but only once. Other failures are routine.
fn log_failure_to_connect(error: &anyhow::Error, logged_refusals: &mut BTreeSet<String>) {
    if let Some(message) = error.downcast_ref().and_then(DiscoveryError::permanent_refusal)
        && !logged_refusals.contains(&message)
    {
        tracing::error!(
            "a scheduler rejected this agent; leaving containers, images and volumes untouched: \
             {message}"
        );
        logged_refusals.insert(message);
    } else {
        tracing::debug!("failed to connect to the leader: {error:#}");
    }
}

/// Sends the node's hello to the leader, and starts a session. With `hello_includes_assignment`,
/// the hello carries the node's last assignment.
async fn open_session(
    agent: &SessionContext,
    discovery: &mut LeaderDiscovery,
    mut sources: ReportSources,
    hello_includes_assignment: bool,
) -> Result<Session> {
    // The hello lists the shared paths that are mounted now, and `Session::run` ends the session
    // when they change. Mark earlier changes as seen, so that they don't end this session.
    sources.shares.mark_unchanged();
    sources.host.mark_unchanged();
    let info = agent.machine.registration_info();
    let volumes = list_volumes(agent).await;
    let assignment =
        if hello_includes_assignment { Some(last_assignment(agent).await) } else { None };
    let hello = Hello {
        seen: agent.node.assignment().position,
        volumes,
        assignment,
        ..Hello::new(agent.machine.config.name.clone(), info)
    };

    let LeaderSession { scheduler, sender, receiver } =
        discovery.attach(hello, WELCOME_TIMEOUT).await?;
    let session = Session::start(agent.clone(), sender, receiver, sources).await?;
    tracing::info!(scheduler, "connected to the leader");

    Ok(session)
}

/// Lists the volumes on this node's disk, or none if that fails. The list only adds volumes to the
/// Raft log, so omitting it is safe, and a node with a bad disk can still connect and be drained.
async fn list_volumes(agent: &SessionContext) -> BTreeMap<VolumeDir, StoredVolume> {
    match agent.machine.blocking(stored_volumes).await {
        Ok(images) => {
            images.into_iter().map(|(dir, image)| (dir, describe_volume(&image))).collect()
        }
        Err(error) => {
            let message = format!("failed to list this node's volumes: {error:#}");
            agent.node.warn(None, "VolumesUnreadable", message);
            BTreeMap::new()
        }
    }
}

fn describe_volume(image: &Metadata) -> StoredVolume {
    let modified_ms =
        image.mtime().saturating_mul(1000).saturating_add(image.mtime_nsec() / 1_000_000);
    StoredVolume { size_bytes: image.len(), modified_ms: u64::try_from(modified_ms).unwrap_or(0) }
}

/// Returns the last assignment that the node has accepted, also if it has rebooted since.
async fn last_assignment(agent: &SessionContext) -> Assignment {
    let current = Assignment::clone(&agent.node.assignment());
    let store = agent.store.clone();
    if current.node.is_some() {
        return current;
    }
    let synced = agent.machine.blocking(move |_| store.read_synced()).await;
    synced.inspect_err(|error| tracing::warn!("{error:#}")).ok().flatten().unwrap_or(current)
}

struct Session {
    agent: SessionContext,
    outgoing: mpsc::Sender<AgentMessage>,
    incoming: Streaming<SchedulerMessage>,
    sources: ReportSources,
    heartbeat_interval: Duration,
    lease: Duration,
    assignment: Assignment,
    sent: Sent,
    /// Send times of unacknowledged heartbeats, by sequence number.
    pending_heartbeats: BTreeMap<u64, u64>,
    sequence: u64,
}

/// What a session has reported to the leader so far.
#[derive(Default)]
struct Sent {
    reports: Arc<StatusReports>,
    images: BTreeMap<String, ImageReport>,
    /// `None` until the initial full list has been sent.
    checkpoints: Option<BTreeMap<CheckpointName, String>>,
    discarded_volumes: BTreeSet<VolumeDir>,
    replicas: BTreeMap<VolumeDir, ReplicationOutcome>,
    has_usage_histories: bool,
}

/// Whether the leader should confirm a report of the catalog that this node has applied.
#[derive(PartialEq, Eq)]
enum Confirmation {
    Wanted,
    Unneeded,
}

impl Session {
    /// Waits for the leader's welcome message, checks it, and applies the node's addresses and
    /// lease duration from it.
    async fn start(
        agent: SessionContext,
        outgoing: mpsc::Sender<AgentMessage>,
        mut incoming: Streaming<SchedulerMessage>,
        sources: ReportSources,
    ) -> Result<Session> {
        let first = timeout(WELCOME_TIMEOUT, incoming.message())
            .await
            .context("timed out waiting for the scheduler's welcome message")??;
        let Some(SchedulerMessage::Welcome(welcome)) = first else {
            bail!("scheduler did not send a welcome message");
        };

        // The leader's Raft log must continue the one that this node has seen. The scheduler has
        // already checked that, but this node's containers are at stake.
        let position =
            welcome.position.context("scheduler's welcome message has no Raft log position")?;
        if let Some(seen) = agent.node.assignment().position {
            position.check_follows(&seen)?;
        }

        let place = NodeAddressing { cidr: welcome.cluster_cidr, overlay_ip: welcome.overlay_ip };
        agent.contact.record_welcome(welcome.lease_ms);
        agent.node.send(NodeMessage::Joined { place }).await;
        Ok(Session {
            heartbeat_interval: Duration::from_millis(welcome.heartbeat_ms.clamp(10, 60_000)),
            lease: Duration::from_millis(welcome.lease_ms),
            agent,
            outgoing,
            incoming,
            sources,
            assignment: Assignment::default(),
            sent: Sent::default(),
            pending_heartbeats: BTreeMap::new(),
            sequence: 0,
        })
    }

    /// Handles the leader's messages, and sends heartbeats and reports. Returns `Ok` if the leader
    /// closes the stream, and an error if the session must end for any other reason.
    async fn run(&mut self) -> Result<()> {
        let mut heartbeat_tick = interval(self.heartbeat_interval);
        let mut progress_tick = interval(PROGRESS_INTERVAL);
        progress_tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut usage = self.sources.usage.subscribe();
        let mut applied_catalog = self.agent.deregistration.applied.subscribe();
        let mut confirmation_requests = self.agent.deregistration.requests.subscribe();

        // The leader may be new, so everything is reported once at the start.
        self.mark_sources_changed();
        usage.mark_changed();
        applied_catalog.mark_changed();

        loop {
            tokio::select! {
                // All arms are cancel-safe: pending messages and changes are kept until polled
                // again, and a missed tick fires immediately.
                received = self.incoming.message() => match received? {
                    Some(message) => self.handle_message(message).await?,
                    None => return Ok(()),
                },
                _ = heartbeat_tick.tick() => self.send_heartbeat().await?,
                _ = progress_tick.tick() => self.send_periodic_reports().await?,
                value = changed(&mut self.sources.reports) =>
                    self.report_status_if_urgent(value?).await?,
                value = changed(&mut self.sources.images) => self.report_images(value?).await?,
                value = changed(&mut self.sources.checkpoints) =>
                    self.report_checkpoints(value?).await?,
                value = changed(&mut self.sources.discarded_volumes) =>
                    self.report_discarded_volumes(value?).await?,
                value = changed(&mut self.sources.replicated_volumes) =>
                    self.report_replicas(value?).await?,
                value = changed(&mut self.sources.failures) => self.report_failures(value?).await?,
                value = changed(&mut self.sources.disk_pressure) =>
                    self.report(Report { disk_pressure: value?, ..Report::default() }).await?,
                _ = usage.changed() => self.report_usage().await?,
                _ = applied_catalog.changed() => self.report_catalog(Confirmation::Unneeded).await?,
                _ = confirmation_requests.changed() =>
                    self.report_catalog(Confirmation::Wanted).await?,
                // The leader learns of the node's shared paths only from a hello, so a change needs
                // a new session.
                _ = self.sources.shares.changed() =>
                    bail!("a shared path was mounted or unmounted"),
                _ = self.sources.host.changed() => bail!("the node's description has changed"),
            }
        }
    }

    fn mark_sources_changed(&mut self) {
        self.sources.reports.mark_changed();
        self.sources.images.mark_changed();
        self.sources.checkpoints.mark_changed();
        self.sources.discarded_volumes.mark_changed();
        self.sources.replicated_volumes.mark_changed();
        self.sources.disk_pressure.mark_changed();
        self.sources.failures.mark_changed();
    }

    /// Reports the status changes that have waited, the transfers' progress, and new warnings.
    async fn send_periodic_reports(&mut self) -> Result<()> {
        let reports = self.sources.reports.borrow().clone();
        self.report_status(reports).await?;
        self.report_progress().await?;

        let warnings = self.agent.node.take_warnings();
        self.report(Report { warnings, ..Report::default() }).await
    }

    /// Minor changes wait for the next periodic report, to share a Raft log entry.
    async fn report_status_if_urgent(&mut self, reports: Arc<StatusReports>) -> Result<()> {
        if reports.since(&self.sent.reports).can_wait(&self.sent.reports, &self.assignment) {
            return Ok(());
        }
        self.report_status(reports).await
    }

    /// Applies one message from the leader. An error ends the session.
    async fn handle_message(&mut self, message: SchedulerMessage) -> Result<()> {
        match message {
            SchedulerMessage::Welcome(_) => bail!("scheduler sent a duplicate welcome message"),
            SchedulerMessage::Full(full) => {
                // The leader needs to know which peers this node would query to extend its lease,
                // so an assignment that may change the peers is acknowledged at once.
                self.assignment = full;
                self.forward_assignment().await;
                self.acknowledge_peers().await?;
            }
            SchedulerMessage::Diff(diff) => {
                let changes_peers = !diff.peers.is_empty();
                self.assignment.apply(diff)?;
                self.forward_assignment().await;
                if changes_peers {
                    self.acknowledge_peers().await?;
                }
            }
            SchedulerMessage::Histories(histories) => {
                usage::adopt_histories(&self.sources.usage, histories.import(unix_ms()))
            }
            SchedulerMessage::Renewal(renewal) => self.renew_certificate(&renewal)?,
            SchedulerMessage::CatalogConfirmed(index) => {
                publish(&self.agent.deregistration.confirmed, index)
            }
            // Generation zero means that this session's full assignment hasn't arrived yet. Ignore
            // the acknowledgment until then: renewing the lease would thaw the containers that were
            // frozen when it expired, although the new assignment may no longer list them.
            SchedulerMessage::HeartbeatAck(_) if self.assignment.generation == 0 => {}
            SchedulerMessage::HeartbeatAck(ack) => self.renew_lease(ack.sequence).await,
        }

        Ok(())
    }

    /// Handles the acknowledgment of heartbeat `sequence`, which also settles all earlier ones. The
    /// lease counts from when the acknowledged one was sent.
    async fn renew_lease(&mut self, sequence: u64) {
        let sent_ms = self.pending_heartbeats.get(&sequence).copied();
        self.pending_heartbeats.retain(|pending, _| *pending > sequence);

        if let Some(sent_ms) = sent_ms {
            self.agent.contact.acknowledge(sent_ms);
            self.agent.node.send(NodeMessage::LeaseRenewed).await;
        }
    }

    /// Applies a renewal at once, and saves it in the background, so that a slow disk delays no
    /// heartbeat.
    fn renew_certificate(&self, renewal: &Renewal) -> Result<()> {
        let SessionContext { machine, node, .. } = self.agent.clone();
        machine.credentials.renew(renewal).context("failed to renew the node's certificate")?;
        tokio::task::spawn_blocking(move || {
            if let Err(error) = machine.credentials.save(&machine.config.tls) {
                let error = anyhow::Error::from(error);
                node.warn(
                    None,
                    "CertificateNotSaved",
                    format!("failed to save the renewed certificate: {error:#}"),
                );
            }
        });

        Ok(())
    }

    /// Passes a new assignment (this node's desired state) to the node actor.
    async fn forward_assignment(&mut self) {
        self.agent.node.send(NodeMessage::Assigned(Arc::new(self.assignment.clone()))).await;
        self.sources.checkpoints.mark_changed();
    }

    /// Acknowledges an assignment that may add peer nodes with a heartbeat, as soon as the node
    /// actor has accepted it. A node extends its own lease by querying its peers, so the leader
    /// must know which peers it has to tell when the lease would expire in a partition.
    async fn acknowledge_peers(&mut self) -> Result<()> {
        let generation = self.assignment.generation;
        let mut accepted = self.agent.node.watch_assignment();
        accepted.wait_for(|accepted| accepted.generation >= generation).await?;
        self.send_heartbeat().await
    }

    /// Sends a heartbeat to the leader. Fails if an earlier heartbeat has gone unacknowledged for a
    /// third of the lease (but at least two heartbeat intervals), so that the agent reconnects
    /// early: the leader may have been replaced, and a migrating task stays frozen until the agent
    /// reaches the new one.
    async fn send_heartbeat(&mut self) -> Result<()> {
        let now_ms = boot_ms();
        let oldest_wait_ms = self
            .pending_heartbeats
            .values()
            .next()
            .map_or(0, |sent_ms| now_ms.saturating_sub(*sent_ms));
        let wait_limit = (self.lease / 3).max(self.heartbeat_interval * 2);
        if Duration::from_millis(oldest_wait_ms) > wait_limit {
            bail!("scheduler has not acknowledged a heartbeat for {oldest_wait_ms} ms");
        }

        let is_unanswered = !self.pending_heartbeats.is_empty();
        self.sequence += 1;
        self.pending_heartbeats.insert(self.sequence, now_ms);

        let generation = self.agent.node.assignment().generation;
        self.send(AgentMessage::Heartbeat(Heartbeat {
            sequence: self.sequence,
            generation,
            is_unanswered,
        }))
        .await
    }

    async fn report_catalog(&self, confirmation: Confirmation) -> Result<()> {
        let wants_confirmation = confirmation == Confirmation::Wanted;
        let index = *self.agent.deregistration.applied.borrow();
        self.send(AgentMessage::CatalogApplied(CatalogApplied { index, wants_confirmation })).await
    }

    async fn report_status(&mut self, now: Arc<StatusReports>) -> Result<()> {
        let update = now.since(&self.sent.reports);
        self.sent.reports = now;
        let tasks = update.tasks.into_values().collect();
        let migrations = update.migrations.into_values().collect();
        let checkpoints = update.checkpoints.into_values().collect();
        self.report(Report { tasks, migrations, checkpoints, ..Report::default() }).await
    }

    /// A node without a disk can't be relied on to stop or migrate its tasks. So it ends its
    /// session once it has said why, and they fail over when their leases have expired.
    async fn report_failures(&self, now: Option<ProbeFailures>) -> Result<()> {
        let Some(now) = now else { return Ok(()) };
        let messages =
            now.iter().map(|(probe, message)| (probe.to_string(), message.clone())).collect();
        self.report(Report { failures: Some(messages), ..Report::default() }).await?;

        if now.contains_key(&NodeProbe::Disk) {
            tokio::time::sleep(self.heartbeat_interval).await;
            bail!("the node's disk has failed");
        }
        Ok(())
    }

    async fn report_images(&mut self, now: BTreeMap<String, ImageReport>) -> Result<()> {
        let new = now.iter().filter(|(name, image)| self.sent.images.get(*name) != Some(image));
        let gone = self.sent.images.iter().filter(|(name, _)| !now.contains_key(*name));
        let gone = gone.map(|(_, image)| ImageReport { removed: true, ..image.clone() });
        let images = new.map(|(_, image)| image.clone()).chain(gone).collect();
        self.sent.images = now;
        self.report(Report { images, ..Report::default() }).await
    }

    async fn report_checkpoints(&mut self, now: BTreeMap<CheckpointName, String>) -> Result<()> {
        let all_checkpoints = self.sent.checkpoints.is_none();
        let sent = self.sent.checkpoints.take().unwrap_or_default();
        let checkpoints = checkpoint_file_reports(
            &now,
            &sent,
            &self.assignment,
            self.agent.machine.config.listen,
        );
        self.sent.checkpoints = Some(now);
        self.report(Report { checkpoints, all_checkpoints, ..Report::default() }).await
    }

    async fn report_discarded_volumes(&mut self, now: BTreeSet<VolumeDir>) -> Result<()> {
        let discarded_volumes = now.difference(&self.sent.discarded_volumes).cloned().collect();
        self.sent.discarded_volumes = now;
        self.report(Report { discarded_volumes, ..Report::default() }).await
    }

    async fn report_replicas(
        &mut self,
        now: BTreeMap<VolumeDir, ReplicationOutcome>,
    ) -> Result<()> {
        let new = now.iter().filter(|(dir, outcome)| {
            **outcome == ReplicationOutcome::Missing
                || self.sent.replicas.get(*dir) != Some(outcome)
        });
        let new =
            new.map(|(dir, outcome)| ReplicaReport { dir: dir.clone(), outcome: outcome.clone() });
        let replicas = new.collect();
        self.sent.replicas = now;
        self.report(Report { replicas, ..Report::default() }).await
    }

    /// Reports resource usage, once there is any. A session's first report includes the full
    /// histories, because the leader may be new.
    async fn report_usage(&mut self) -> Result<()> {
        let report = match &*self.sources.usage.borrow() {
            histories if histories.other.is_none() => return Ok(()),
            histories if self.sent.has_usage_histories => {
                UsageReport::without_histories(histories.last())
            }
            histories => UsageReport::with_histories(histories),
        };
        self.send(AgentMessage::Usage(report)).await?;
        self.sent.has_usage_histories = true;
        Ok(())
    }

    /// Reports the transfer progress of ongoing migrations, if any.
    async fn report_progress(&self) -> Result<()> {
        let migrations: TransferProgress = self
            .sources
            .transfers
            .borrow()
            .iter()
            .map(|(id, live)| (*id, live.current()))
            .collect();
        if migrations.is_empty() {
            return Ok(());
        }
        self.send(AgentMessage::Progress(migrations)).await
    }

    /// Sends a report unless it is empty.
    async fn report(&self, report: Report) -> Result<()> {
        if report == Report::default() {
            Ok(())
        } else {
            self.send(AgentMessage::Report(report)).await
        }
    }

    async fn send(&self, message: AgentMessage) -> Result<()> {
        self.outgoing.send(message).await.context("the connection to the leader is closed")
    }
}

/// Waits until a value changes, and returns the new one. Cancel-safe.
async fn changed<T: Clone>(source: &mut watch::Receiver<T>) -> Result<T> {
    source.changed().await?;
    Ok(source.borrow_and_update().clone())
}
