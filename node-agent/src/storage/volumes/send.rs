//! Sends snapshots of this node's volumes to the nodes that store their replicas, and reports
//! failures. All volumes of a task (a consistency group) are snapshotted together.
//!
//! ```text
//! connect -> replica's baseline -> snapshot -> committed -> wait -> snapshot -> ...
//! ```
//!
//! When the task stops, its replication assignment changes, and a new connection sends one final
//! snapshot.
//!
//! A group's *members* are its volumes. A group is *idle* while no task can write to it. A
//! replica's *baseline* describes the blocks that it already has.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use dray_model::assignment::{Assignment, ReplicationOutcome, VolumeAction};
use dray_model::{Backoff, MigrationPhase, NodeName, VolumeDir};
use dray_proto::internal::replicate_volume_request::Message;
use dray_proto::internal::replicate_volume_response::Message as ResponseMessage;
use dray_proto::internal::{
    ReplicaGroup, ReplicaMember, ReplicateVolumeRequest, ReplicateVolumeResponse,
};
use dray_proto::rpc::Streaming;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::snapshot::{SnapshotInput, Snapshotter};
use super::{VolumeService, is_volume_in_transfer, snapshot_input};
use crate::instance::{local_volume, volume_dir};
use crate::machine::Machine;
use crate::rpc;

/// The shortest delay before a new connection to a replica's node. Well below the shortest
/// replication interval, yet the loop doesn't spin.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// The delays after consecutive failures to replicate. They stay short, because the replica falls
/// behind meanwhile.
const FAILURE_BACKOFF: Backoff = Backoff::linear(RECONNECT_DELAY, Duration::from_secs(5));
/// Number of consecutive volume replication failures before the error is reported to users. The
/// first ones may only mean that the scheduler hasn't yet told the other node to store the replica.
const FAILURES_TO_REPORT: u32 = 3;
/// How often to check, while waiting for the next volume snapshot, that replication is still
/// assigned and the volume is still available. Balances how soon a change takes effect against the
/// work of an idle node.
const VOLUME_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Where and how often to replicate one consistency group (all volumes of a task).
#[derive(Debug, Clone, PartialEq, Eq)]
struct ReplicationSpec {
    node: NodeName,
    peer_address: SocketAddr,
    interval: Duration,
    /// Whether no task can write to the volumes, so that one snapshot is enough.
    idle: bool,
    members: Vec<ReplicatedVolume>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct ReplicatedVolume {
    dir: VolumeDir,
    replica: VolumeDir,
    generation: u64,
    unused_size_bytes: Option<u64>,
}

/// A handle of a [`Replicator`]. Dropping it cancels the replicator.
struct RunningReplicator {
    spec: ReplicationSpec,
    _cancel: DropGuard,
}

/// Keeps the remote replicas of this node's volumes up to date, as assigned.
pub(super) async fn run(volumes: &VolumeService) {
    let mut assignment = volumes.node.watch_assignment();
    let mut running: BTreeMap<VolumeDir, RunningReplicator> = BTreeMap::new();
    let mut tasks = JoinSet::new();
    loop {
        let assigned = assignment.borrow_and_update().clone();
        let wanted = replication_specs(&assigned);
        forget_unassigned_links(&volumes.machine, &assigned);

        // Cancel the replicators whose spec has changed or is gone, and start the missing ones.
        running.retain(|group, replicator| wanted.get(group) == Some(&replicator.spec));
        forget_stale_outcomes(volumes, &assigned, &running);
        for (group, spec) in wanted {
            if let Entry::Vacant(entry) = running.entry(group) {
                entry.insert(spawn_replicator(volumes, spec, &mut tasks));
            }
        }

        tokio::select! {
            changed = assignment.changed() => if changed.is_err() { return },
            // Reap finished replicators. One exits only after it was canceled, so there is no
            // result to handle.
            Some(_) = tasks.join_next() => {}
        }
    }
}

/// Forgets the write tracking of the volumes that are no longer assigned to this node.
fn forget_unassigned_links(machine: &Machine, assigned: &Assignment) {
    machine
        .volume_links
        .retain(|path| volume_dir(path).is_some_and(|dir| assigned.volumes.contains_key(&dir)));
}

/// Forgets the status of the replicas that this node neither updates nor stores any more.
fn forget_stale_outcomes(
    volumes: &VolumeService,
    assigned: &Assignment,
    running: &BTreeMap<VolumeDir, RunningReplicator>,
) {
    let is_updated = |dir: &VolumeDir| {
        let mut members = running.values().flat_map(|replicator| &replicator.spec.members);
        members.any(|member| member.replica == *dir)
    };
    let is_stored =
        |dir: &VolumeDir| assigned.volumes.get(dir).is_some_and(VolumeAction::is_replica);

    volumes
        .replicated
        .send_modify(|outcomes| outcomes.retain(|dir, _| is_updated(dir) || is_stored(dir)));
}

fn spawn_replicator(
    volumes: &VolumeService,
    spec: ReplicationSpec,
    tasks: &mut JoinSet<()>,
) -> RunningReplicator {
    let cancel = CancellationToken::new();
    let replicator = Replicator {
        volumes: volumes.clone(),
        spec: spec.clone(),
        cancel: cancel.clone(),
        failures: Arc::default(),
    };
    tasks.spawn(replicator.run());
    RunningReplicator { spec, _cancel: cancel.drop_guard() }
}

/// Collects the volume replications that the scheduler has assigned to this node, by consistency
/// group (all volumes of a task).
fn replication_specs(assignment: &Assignment) -> BTreeMap<VolumeDir, ReplicationSpec> {
    let mut specs = BTreeMap::new();
    for (dir, action) in &assignment.volumes {
        let VolumeAction::Send {
            node,
            to,
            replica_dir,
            interval_ms,
            group,
            generation,
            idle,
            unused_size_bytes,
        } = action
        else {
            continue;
        };

        // While the task migrates to the replica's node, the migration updates the replica itself.
        if assignment.migrates_into(replica_dir) {
            continue;
        }

        let interval = Duration::from_millis(*interval_ms);
        let spec = ReplicationSpec {
            node: node.clone(),
            peer_address: *to,
            interval,
            idle: *idle,
            members: Vec::new(),
        };

        let member = ReplicatedVolume {
            dir: dir.clone(),
            replica: replica_dir.clone(),
            generation: *generation,
            unused_size_bytes: *unused_size_bytes,
        };
        // The group's first volume supplies the destination and the schedule for all members.
        specs.entry(group.clone()).or_insert(spec).members.push(member);
    }

    specs
}

/// Replicates one consistency group (all volumes of a task) to another node until canceled.
#[derive(Clone)]
struct Replicator {
    volumes: VolumeService,
    spec: ReplicationSpec,
    cancel: CancellationToken,
    /// Number of failed replication attempts since the other node last committed a volume snapshot.
    failures: Arc<AtomicU32>,
}

impl Replicator {
    async fn run(self) {
        while !self.cancel.is_cancelled() {
            let pause = match self.connect_and_send().await {
                Ok(pause) => pause,
                Err(_) if self.cancel.is_cancelled() => return,
                Err(error) => FAILURE_BACKOFF.delay(self.record_failure(&error) - 1),
            };
            self.cancel.run_until_cancelled(tokio::time::sleep(pause)).await;
        }
    }

    /// Records a failed volume replication attempt and returns the number of consecutive failures.
    fn record_failure(&self, error: &anyhow::Error) -> u32 {
        let failures = self.failures.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        let volume = &self.spec.members[0].dir;
        let reason = format!("failed to replicate to {}: {error:#}", self.spec.node);
        match failures {
            FAILURES_TO_REPORT => tracing::warn!(%volume, "{reason}"),
            _ => tracing::debug!(%volume, "{reason}"),
        }

        if failures >= FAILURES_TO_REPORT {
            let failed = |one: &ReplicatedVolume| {
                (one.replica.clone(), ReplicationOutcome::Failed { reason: reason.clone() })
            };
            self.volumes
                .replicated
                .send_modify(|outcomes| outcomes.extend(self.spec.members.iter().map(failed)));
        }

        failures
    }

    fn record_success(&self) {
        if self.failures.swap(0, Ordering::Relaxed) >= FAILURES_TO_REPORT {
            let is_mine = |dir: &VolumeDir| self.spec.members.iter().any(|one| one.replica == *dir);
            self.volumes.replicated.send_modify(|outcomes| outcomes.retain(|dir, _| !is_mine(dir)));
        }
    }

    /// Returns whether a volume snapshot has to wait because the volume's task is starting,
    /// stopping, finishing a migration or being checkpointed.
    fn must_wait(&self, machine: &Machine) -> bool {
        // A volume that stays unmounted beside the others is damaged, and its replica may not be.
        let is_mounted =
            self.spec.members.iter().all(|one| local_volume(machine, &one.dir).is_mounted());
        let is_busy = is_volume_in_transfer(&self.volumes, &self.spec.members[0].dir)
            && !self.is_in_precopy();
        !self.spec.idle && (!is_mounted || is_busy)
    }

    /// Whether the task is being copied to a third node, which may take hours.
    fn is_in_precopy(&self) -> bool {
        let lineage = self.spec.members[0].dir.lineage();
        self.volumes.node.assignment().migrations.values().any(|migration| {
            migration.phase <= MigrationPhase::PreCopy
                && migration.task.volumes.iter().any(|volume| volume.dir.lineage() == lineage)
        })
    }

    fn open_volumes(&self, machine: &Machine) -> Result<(Vec<SnapshotInput>, ReplicaGroup)> {
        let mut inputs = Vec::new();
        let mut members = Vec::new();
        for member in &self.spec.members {
            let mut input = snapshot_input(&self.volumes, &member.dir, |local| {
                local.replica_sender(machine, &self.volumes.node, &self.cancel)
            })?;
            members.push(ReplicaMember {
                dir: member.replica.to_string(),
                idle_generation: self.spec.idle.then_some(member.generation),
                link: input.source.as_mut().and_then(|source| source.link()).map(|link| link.0),
            });
            inputs.push(input);
        }

        Ok((inputs, ReplicaGroup { members }))
    }

    /// Connects to the volume replica's node and sends it volume snapshots for as long as possible.
    /// Returns the delay before the next connection.
    async fn connect_and_send(&self) -> Result<Duration> {
        let machine = &self.volumes.machine;
        let spec = &self.spec;

        // No snapshot is taken while the task is starting, stopping or finishing a transfer.
        let this = self.clone();
        if machine.blocking(move |machine| Ok(this.must_wait(machine))).await? {
            return Ok(VOLUME_POLL_INTERVAL);
        }

        let mut peer = rpc::bulk_peer_client(machine, &spec.node, spec.peer_address)?;
        let this = self.clone();
        let (inputs, group) = machine.blocking(move |machine| this.open_volumes(machine)).await?;

        // The stream's first message tells the other node which replicas it updates.
        let (requests, request_queue) = mpsc::channel(4);
        requests
            .send(request(Message::Group(group)))
            .await
            .context("failed to start the replication stream")?;

        let responses = self
            .cancel
            .run_until_cancelled(peer.replicate_volume(ReceiverStream::new(request_queue)))
            .await
            .context("replication canceled")?;
        let mut responses = responses.map_err(rpc::remote_error)?.into_inner();

        let this = self.clone();
        machine
            .blocking(move |machine| {
                let snapshotter = this.resync(machine, inputs, &mut responses)?;
                this.send_all(machine, snapshotter, &requests, &mut responses)
            })
            .await?;

        // No task can write to idle volumes, so there is no hurry to send another snapshot.
        Ok(if spec.idle { spec.interval } else { RECONNECT_DELAY })
    }

    /// Reads what the replicas already have from `responses`. Returns a snapshotter that sends only
    /// what they lack.
    fn resync(
        &self,
        machine: &Machine,
        inputs: Vec<SnapshotInput>,
        responses: &mut Streaming<ReplicateVolumeResponse>,
    ) -> Result<Snapshotter> {
        // The other node first says for each member, in order, whether its replica has a snapshot.
        for member in &self.spec.members {
            // `unused_size_bytes` is set for a volume that no task has started with. Such a volume
            // may have no image yet, so create an empty file system to send. The assignment may be
            // outdated, though, so do that only if the replica has no snapshot that the empty one
            // would replace.
            let is_replica_empty =
                self.next_response(responses)? == ResponseMessage::HasSnapshot(false);
            if is_replica_empty && let Some(size_bytes) = member.unused_size_bytes {
                local_volume(machine, &member.dir).ensure_image(size_bytes)?;
            }
        }

        // The baselines follow. All members belong to one task, so any of them identifies the task
        // whose I/O limits are lifted during a snapshot.
        let mut snapshotter = Snapshotter::open(inputs, &machine.limits.reserve)?
            .lifting_io_limits(machine, self.spec.members.first().map(|member| &member.dir));
        snapshotter.resync(&mut rpc::chunk_reader(|| match self.next_response(responses)? {
            ResponseMessage::Baseline(chunk) => Ok(chunk),
            _ => bail!("unexpected response from the replica's node"),
        }))?;
        Ok(snapshotter)
    }

    /// Sends a volume snapshot at each replication interval over an open gRPC stream. Blocks, so it
    /// must run on a worker thread.
    fn send_all(
        &self,
        machine: &Machine,
        mut snapshotter: Snapshotter,
        to: &mpsc::Sender<ReplicateVolumeRequest>,
        responses: &mut Streaming<ReplicateVolumeResponse>,
    ) -> Result<()> {
        let mut out = rpc::cancelable_chunk_writer(
            to,
            |chunk| request(Message::Chunk(chunk)),
            self.cancel.clone(),
        );

        loop {
            let started = Instant::now();
            let sent = snapshotter.send(&mut out, &|| !self.cancel.is_cancelled());
            // Wait until the replicas have committed the snapshot. If sending failed because the
            // other node closed the stream, its response has the reason.
            if sent.is_ok() || to.is_closed() {
                let ResponseMessage::Stored(_) = self.next_response(responses)? else {
                    bail!("unexpected response from the replica's node")
                };
            }

            sent?;
            snapshotter.confirm();
            self.record_success();

            // Idle volumes need only one snapshot.
            if self.spec.idle {
                return Ok(());
            }

            let is_canceled_or_paused = !self.wait_for_next(machine, started);
            if is_canceled_or_paused {
                return Ok(());
            }

            // Writes to a volume that is unmounted or was resized may not have been tracked. The
            // next snapshot then needs a new connection, which starts from the replica's baseline.
            if !snapshotter.is_incremental() {
                return Ok(());
            }
        }
    }

    /// Waits until the next volume snapshot is due. Returns `false` if replication is canceled
    /// meanwhile, or has to pause and reconnect later.
    fn wait_for_next(&self, machine: &Machine, started: Instant) -> bool {
        loop {
            if self.cancel.is_cancelled() || self.must_wait(machine) {
                return false;
            }

            // A snapshot shouldn't prolong the freeze of a short migration.
            let intervals = if self.is_in_precopy() { 2 } else { 1 };
            if started.elapsed() >= self.spec.interval * intervals {
                return true;
            }

            Handle::current().block_on(
                self.cancel.run_until_cancelled(tokio::time::sleep(VOLUME_POLL_INTERVAL)),
            );
        }
    }

    fn next_response(
        &self,
        responses: &mut Streaming<ReplicateVolumeResponse>,
    ) -> Result<ResponseMessage> {
        // Cancel-safe: no further response is read after a cancellation.
        let answer =
            Handle::current().block_on(self.cancel.run_until_cancelled(responses.message()));
        let answer = answer.context("replication canceled")?.map_err(rpc::remote_error)?;
        answer
            .and_then(|answer| answer.message)
            .context("connection closed by the volume replica's node")
    }
}

fn request(message: Message) -> ReplicateVolumeRequest {
    ReplicateVolumeRequest { message: Some(message) }
}
