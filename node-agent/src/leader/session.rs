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

/// Timeout for a scheduler to accept the connection and to send its welcome message.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between migration progress reports to the leader, and the longest that a status report
/// waits.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Maintains a session with the leader for the lifetime of the agent, reconnecting as needed.
pub(crate) async fn run_sessions(agent: SessionContext, sources: ReportSources) {
    let machine = &agent.machine;
    let mut discovery = LeaderDiscovery::new(
        machine.credentials.clone(),
        &machine.config.schedulers,
        0,
        |endpoint| endpoint,
    );

    let mut logged_refusals = BTreeSet::new();
    let mut is_on_hold = false;
    loop {
        discovery.set_schedulers(agent.node.schedulers(&machine.config.schedulers));
        let attached = attach(&agent, &mut discovery, sources.clone(), is_on_hold).await;
        let refusal =
            attached.as_ref().err().and_then(|error| error.downcast_ref::<DiscoveryError>());
        // A cluster whose Raft log has lost entries is *on hold*, and wants the node's assignment
        // in the next hello. Only then may a hello be that large, so a refusal for its size ends
        // the attempts to send it.
        is_on_hold |= refusal.is_some_and(DiscoveryError::is_on_hold);
        is_on_hold &= !refusal.is_some_and(DiscoveryError::is_too_large);

        match attached {
            Ok(mut session) => {
                logged_refusals = BTreeSet::new();
                is_on_hold = false;
                let outcome = session.run().await;
                let reason = outcome
                    .err()
                    .unwrap_or_else(|| anyhow::anyhow!("the scheduler closed the session"));
                tracing::warn!("disconnected from the leader: {reason:#}");
                drop(session);

                let is_disk_healthy = |failures: &Option<ProbeFailures>| {
                    failures
                        .as_ref()
                        .is_none_or(|failures| !failures.contains_key(&NodeProbe::Disk))
                };
                // A node whose disk has failed stays disconnected, so that its tasks fail over. The
                // wait can't fail, because the probes run as long as the agent.
                let _ = sources.failures.clone().wait_for(is_disk_healthy).await;
            }
            Err(error) => match error.downcast_ref().and_then(DiscoveryError::permanent_refusal) {
                Some(message) if logged_refusals.insert(message.clone()) => {
                    tracing::error!(
                        "a scheduler rejected this agent; leaving containers, images and volumes \
                         untouched: {message}"
                    );
                }
                Some(_) | None => tracing::debug!("failed to connect to the leader: {error:#}"),
            },
        }

        discovery.back_off().await;
    }
}

/// Sends the node's hello to the leader, and starts a session. If the cluster `is_on_hold`, the
/// hello includes the node's last assignment.
async fn attach(
    agent: &SessionContext,
    discovery: &mut LeaderDiscovery,
    mut sources: ReportSources,
    is_on_hold: bool,
) -> Result<Session> {
    // The hello lists the shared paths that are mounted now. Any later change ends the session.
    sources.shares.mark_unchanged();
    let hello = Hello::new(agent.machine.config.name.clone(), agent.machine.current_info());
    let volumes = agent.machine.blocking(stored_volumes).await;
    // The list only adds volumes to the Raft log, so omitting it is safe. A node with a bad disk
    // can still connect and be drained.
    let volumes = volumes.unwrap_or_else(|error| {
        agent.node.warn(
            None,
            "VolumesUnreadable",
            format!("failed to list this node's volumes: {error:#}"),
        );
        BTreeMap::new()
    });

    let describe_volume = |image: &Metadata| {
        let modified_ms =
            image.mtime().saturating_mul(1000).saturating_add(image.mtime_nsec() / 1_000_000);
        StoredVolume {
            size_bytes: image.len(),
            modified_ms: u64::try_from(modified_ms).unwrap_or(0),
        }
    };
    let volumes = volumes.into_iter().map(|(dir, image)| (dir, describe_volume(&image))).collect();

    let assignment = if is_on_hold { Some(last_assignment(agent).await) } else { None };
    let hello = Hello { seen: agent.node.assignment().position, volumes, assignment, ..hello };
    let LeaderSession { scheduler, sender, receiver } =
        discovery.attach(hello, WELCOME_TIMEOUT).await?;
    let session = Session::start(agent.clone(), sender, receiver, sources).await?;
    tracing::info!(scheduler, "connected to the leader");

    Ok(session)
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
    heartbeat: Duration,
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
        agent.node.assignment().position.map_or(Ok(()), |seen| position.check_follows(&seen))?;

        let place = NodeAddressing { cidr: welcome.cluster_cidr, overlay_ip: welcome.overlay_ip };
        agent.contact.welcome(welcome.lease_ms);
        agent.node.send(NodeMessage::Joined { place }).await;
        Ok(Session {
            heartbeat: Duration::from_millis(welcome.heartbeat_ms.clamp(10, 60_000)),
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
        let mut heartbeat_tick = interval(self.heartbeat);
        let mut progress_tick = interval(PROGRESS_INTERVAL);
        progress_tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The leader may be new, so everything is reported once at the start.
        self.sources.reports.mark_changed();
        self.sources.images.mark_changed();
        self.sources.checkpoints.mark_changed();
        self.sources.discarded_volumes.mark_changed();
        self.sources.replicated_volumes.mark_changed();
        self.sources.disk_pressure.mark_changed();
        self.sources.failures.mark_changed();

        let mut usage = self.sources.usage.subscribe();
        let mut has_sent_histories = false;
        usage.mark_changed();

        let mut applied_catalog = self.agent.deregistration.applied.subscribe();
        let mut confirmation_requests = self.agent.deregistration.requests.subscribe();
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
                _ = progress_tick.tick() => {
                    let reports = self.sources.reports.borrow().clone();
                    self.report_status(reports).await?;
                    self.report_progress().await?;
                    self.report(Report {
                        warnings: self.agent.node.take_warnings(),
                        ..Report::default()
                    })
                    .await?;
                }
                reports = changed(&mut self.sources.reports) => {
                    let reports = reports?;
                    // Minor changes wait for the next progress tick, to share a Raft log entry.
                    if !reports
                        .since(&self.sent.reports)
                        .can_wait(&self.sent.reports, &self.assignment)
                    {
                        self.report_status(reports).await?;
                    }
                }
                value = changed(&mut self.sources.images) => self.report_images(value?).await?,
                value = changed(&mut self.sources.checkpoints) =>
                    self.report_checkpoints(value?).await?,
                value = changed(&mut self.sources.discarded_volumes) =>
                    self.report_volumes(value?).await?,
                value = changed(&mut self.sources.replicated_volumes) =>
                    self.report_replicas(value?).await?,
                value = changed(&mut self.sources.failures) => self.report_failures(value?).await?,
                // Only a new session's hello can tell the leader of this.
                _ = self.sources.shares.changed() =>
                    bail!("a shared path was mounted or unmounted"),
                _ = applied_catalog.changed() => self.report_catalog(false).await?,
                _ = confirmation_requests.changed() => self.report_catalog(true).await?,
                _ = usage.changed() =>
                    has_sent_histories |= self.report_usage(has_sent_histories).await?,
                value = changed(&mut self.sources.disk_pressure) => {
                    self.send(AgentMessage::Report(Report {
                        disk_pressure: value?,
                        ..Report::default()
                    }))
                    .await?;
                }
            }
        }
    }

    async fn handle_message(&mut self, message: SchedulerMessage) -> Result<()> {
        match message {
            SchedulerMessage::Welcome(_) => bail!("scheduler sent a duplicate welcome message"),
            SchedulerMessage::Full(full) => {
                self.assignment = full;
                self.forward_assignment(true).await?;
            }
            SchedulerMessage::Diff(diff) => {
                let changes_peers = !diff.peers.is_empty();
                self.assignment.apply(diff)?;
                self.forward_assignment(changes_peers).await?;
            }
            SchedulerMessage::Histories(histories) => {
                usage::adopt(&self.sources.usage, histories.import(unix_ms()))
            }
            SchedulerMessage::Renewal(renewal) => self.renew(&renewal)?,
            SchedulerMessage::CatalogConfirmed(index) => {
                publish(&self.agent.deregistration.confirmed, index)
            }
            // Generation zero means that this session's full assignment hasn't arrived yet.
            // Renewing the lease would thaw fenced containers that it may no longer list.
            SchedulerMessage::HeartbeatAck(_) if self.assignment.generation == 0 => {}
            SchedulerMessage::HeartbeatAck(ack) => {
                // An acknowledgment also settles all earlier heartbeats. The lease counts from when
                // the acknowledged one was sent.
                let still_pending = self.pending_heartbeats.split_off(&(ack.sequence + 1));
                let answered = std::mem::replace(&mut self.pending_heartbeats, still_pending);
                if let Some(sent_ms) = answered.get(&ack.sequence) {
                    self.agent.contact.acknowledge(*sent_ms);
                    self.agent.node.send(NodeMessage::LeaseRenewed).await;
                }
            }
        }

        Ok(())
    }

    /// Applies a renewal at once, and saves it in the background, so that a slow disk delays no
    /// heartbeat.
    fn renew(&self, renewal: &Renewal) -> Result<()> {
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

    /// Passes a new assignment (this node's desired state) to the node actor. If it adds peer
    /// nodes, acknowledges it with an immediate heartbeat. A node extends its own lease by querying
    /// its peers, so the leader must know which peers it has to tell when the lease would expire in
    /// a partition.
    async fn forward_assignment(&mut self, meets_peers: bool) -> Result<()> {
        let generation = self.assignment.generation;
        self.agent.node.send(NodeMessage::Assigned(Arc::new(self.assignment.clone()))).await;
        self.sources.checkpoints.mark_changed();

        if meets_peers {
            let mut accepted = self.agent.node.watch_assignment();
            accepted.wait_for(|accepted| accepted.generation >= generation).await?;
            self.send_heartbeat().await?;
        }

        Ok(())
    }

    /// Sends a heartbeat to the leader. Fails if an earlier heartbeat has gone unacknowledged for a
    /// third of the lease, so that the agent reconnects early: the leader may have been replaced,
    /// and a migrating task stays frozen until the agent reaches the new one.
    async fn send_heartbeat(&mut self) -> Result<()> {
        let now_ms = boot_ms();
        let oldest_wait_ms = self
            .pending_heartbeats
            .values()
            .next()
            .map_or(0, |sent_ms| now_ms.saturating_sub(*sent_ms));
        if Duration::from_millis(oldest_wait_ms) > (self.lease / 3).max(self.heartbeat * 2) {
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

    async fn report_catalog(&self, wants_confirmation: bool) -> Result<()> {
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
            tokio::time::sleep(self.heartbeat).await;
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

    async fn report_volumes(&mut self, now: BTreeSet<VolumeDir>) -> Result<()> {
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

    /// Reports resource usage and returns whether anything was sent. A session's first report
    /// includes the full histories, because the leader may be new.
    async fn report_usage(&self, has_sent_histories: bool) -> Result<bool> {
        let report = match &*self.sources.usage.borrow() {
            histories if histories.other.is_none() => return Ok(false),
            histories if has_sent_histories => UsageReport::without_histories(histories.last()),
            histories => UsageReport::with_histories(histories),
        };
        self.send(AgentMessage::Usage(report)).await.map(|()| true)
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
