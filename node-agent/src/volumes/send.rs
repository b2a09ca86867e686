//! Sends snapshots of this node's consistency groups to the nodes that store their replicas, and reports
//! failures.
//!
//! ```text
//! connect -> replica's checksums -> snapshot -> committed -> wait -> snapshot -> ...
//! ```
//!
//! When the task stops, its replication assignment changes, and a new connection sends one final snapshot.

use super::chunks::chunk_writer;
use super::snapshot::Snapshotter;
use super::{Volumes, is_moving, snapshot_input};
use crate::instance::volume_home;
use crate::machine::Machine;
use anyhow::{Context as _, Result, anyhow, bail};
use dray_model::assignment::{Assignment, ReplicationOutcome, VolumeDuty};
use dray_model::{NodeName, VolumeDir};
use dray_proto::connect::Whom;
use dray_proto::tls::Peer;
use dray_proto::v1::copy_volume_request::Message;
use dray_proto::v1::copy_volume_response::Message as Answer;
use dray_proto::v1::peer_client::PeerClient;
use dray_proto::v1::{CopyVolumeRequest, CopyVolumeResponse, ReplicaGroup, ReplicaMember};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;

/// Linear backoff step: the retry delay is this times the number of consecutive failures, up to
/// [`RETRY_STEPS_MAX`] steps.
const RETRY_STEP: Duration = Duration::from_secs(1);
const RETRY_STEPS_MAX: u32 = 5;
/// Number of consecutive failures before the error is reported to users. The other node may not have received
/// its replica assignment yet.
const FAILURES_TO_REPORT: u32 = 3;
/// Interval between snapshots at which to check that replication is still assigned and the volume is still
/// available.
const LOOK_PAUSE: Duration = Duration::from_millis(500);

/// Where and how often to replicate one consistency group.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Order {
    node: NodeName,
    to: SocketAddr,
    every: Duration,
    /// Whether no task can write to the volumes, so that one snapshot is enough.
    idle: bool,
    members: Vec<OrderMember>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct OrderMember {
    dir: VolumeDir,
    replica: VolumeDir,
    generation: u64,
}

/// Keeps the remote replicas of this node's volumes up to date, as assigned.
pub(super) async fn keep(volumes: &Volumes) {
    let mut assignment = volumes.node.watch_assignment();
    let mut sending: BTreeMap<VolumeDir, (Order, CancellationToken)> = BTreeMap::new();
    let mut tasks = JoinSet::new();
    loop {
        let assigned = assignment.borrow_and_update().clone();
        let wanted = orders(&assigned);
        sending.retain(|group, (order, cancel)| {
            let stays = wanted.get(group) == Some(order);
            if !stays {
                cancel.cancel();
            }
            stays
        });
        let is_sent = |dir: &VolumeDir| {
            sending.values().flat_map(|(order, _)| &order.members).any(|one| one.replica == *dir)
        };
        volumes.copied.send_modify(|outcomes| {
            outcomes.retain(|dir, _| {
                is_sent(dir) || matches!(assigned.volumes.get(dir), Some(VolumeDuty::Keep { .. }))
            });
        });
        for (group, order) in wanted {
            sending.entry(group).or_insert_with(|| {
                let cancel = CancellationToken::new();
                let failures = Arc::default();
                tasks.spawn(
                    Replicator {
                        volumes: volumes.clone(),
                        order: order.clone(),
                        cancel: cancel.clone(),
                        failures,
                    }
                    .run(),
                );
                (order, cancel)
            });
        }
        tokio::select! {
            // A replicator exits only after it was canceled, so there is nothing to handle.
            changed = assignment.changed() => if changed.is_err() { return },
            Some(_) = tasks.join_next() => {}
        }
    }
}

/// Collects the replication specs in an assignment, by consistency group.
fn orders(assignment: &Assignment) -> BTreeMap<VolumeDir, Order> {
    let mut orders = BTreeMap::new();
    for (dir, duty) in &assignment.volumes {
        let VolumeDuty::Send { node, to, copy, every_ms, group, generation, idle } = duty else { continue };
        let every = Duration::from_millis(*every_ms);
        let order = Order { node: node.clone(), to: *to, every, idle: *idle, members: Vec::new() };
        let member = OrderMember { dir: dir.clone(), replica: copy.clone(), generation: *generation };
        orders.entry(group.clone()).or_insert(order).members.push(member);
    }
    orders
}

/// Replicates one consistency group until canceled.
#[derive(Clone)]
struct Replicator {
    volumes: Volumes,
    order: Order,
    cancel: CancellationToken,
    /// Number of failed attempts since the last committed snapshot.
    failures: Arc<AtomicU32>,
}

impl Replicator {
    async fn run(self) {
        while !self.cancel.is_cancelled() {
            let pause = match self.connect().await {
                Ok(pause) => pause,
                Err(_) if self.cancel.is_cancelled() => return,
                Err(error) => RETRY_STEP * self.note_failure(&error).min(RETRY_STEPS_MAX),
            };
            self.cancel.run_until_cancelled(tokio::time::sleep(pause)).await;
        }
    }

    /// Records a failed attempt and returns the number of consecutive failures.
    fn note_failure(&self, error: &anyhow::Error) -> u32 {
        let failures = self.failures.fetch_add(1, Ordering::Relaxed).saturating_add(1);
        let (volume, reason) =
            (&self.order.members[0].dir, format!("failed to replicate to {}: {error:#}", self.order.node));
        match failures {
            FAILURES_TO_REPORT => tracing::warn!(%volume, "{reason}"),
            _ => tracing::debug!(%volume, "{reason}"),
        }
        if failures >= FAILURES_TO_REPORT {
            let failed = |one: &OrderMember| {
                (one.replica.clone(), ReplicationOutcome::Failed { reason: reason.clone() })
            };
            self.volumes
                .copied
                .send_modify(|outcomes| outcomes.extend(self.order.members.iter().map(failed)));
        }
        failures
    }

    fn note_success(&self) {
        if self.failures.swap(0, Ordering::Relaxed) >= FAILURES_TO_REPORT {
            let is_mine = |dir: &VolumeDir| self.order.members.iter().any(|one| one.replica == *dir);
            self.volumes.copied.send_modify(|outcomes| outcomes.retain(|dir, _| !is_mine(dir)));
        }
    }

    /// Returns whether a snapshot has to wait because the task is starting, stopping, migrating or being
    /// checkpointed.
    fn must_wait(&self, machine: &Machine) -> bool {
        let is_mounted = self.order.members.iter().any(|one| volume_home(machine, &one.dir).is_mounted());
        !self.order.idle && (!is_mounted || is_moving(&self.volumes, &self.order.members[0].dir))
    }

    /// Sends snapshots over one connection for as long as possible. Returns the delay before the next
    /// connection.
    async fn connect(&self) -> Result<Duration> {
        let (machine, order, this) = (&self.volumes.machine, &self.order, self.clone());
        if machine.blocking(move |machine| Ok(this.must_wait(machine))).await? {
            return Ok(LOOK_PAUSE);
        }
        let whom = Whom::Exactly(Peer::Node(order.node.clone()));
        let mut peer = PeerClient::new(machine.credentials.channel_to(&order.to.to_string(), whom)?);
        let member = |one: &OrderMember| ReplicaMember {
            dir: one.replica.to_string(),
            idle_generation: order.idle.then_some(one.generation),
        };
        let (to, messages) = mpsc::channel(4);
        let group = ReplicaGroup { members: order.members.iter().map(member).collect() };
        to.send(request(Message::Group(group))).await.context("failed to start the replication stream")?;
        let answers = peer.copy_volume(ReceiverStream::new(messages)).await;
        let mut answers = answers.map_err(|status| anyhow!("{}", status.message()))?.into_inner();
        let this = self.clone();
        machine.blocking(move |machine| this.send_all(machine, &to, &mut answers)).await?;
        Ok(if order.idle { order.every } else { RETRY_STEP })
    }

    /// Sends a snapshot at each interval over an open stream. Blocks, so it must run on a worker thread.
    fn send_all(
        &self,
        machine: &Machine,
        to: &mpsc::Sender<CopyVolumeRequest>,
        answers: &mut Streaming<CopyVolumeResponse>,
    ) -> Result<()> {
        let input = |member: &OrderMember| {
            let Answer::Sums(replica) = self.hear(answers)? else {
                bail!("the replica's node did not send its checksums")
            };
            snapshot_input(&self.volumes, &member.dir, replica.sums)
        };
        let inputs = self.order.members.iter().map(input).collect::<Result<_>>()?;
        let mut snapshotter = Snapshotter::open(inputs, &machine.bounds.reserve)?
            .lifting_io_limits(machine, self.order.members.first().map(|member| &member.dir));
        let mut out = chunk_writer(to.clone(), |chunk| request(Message::Chunk(chunk)));
        loop {
            let began = Instant::now();
            let sent = snapshotter.send(&mut out, &|| !self.cancel.is_cancelled());
            // If the other node closed the stream, its response has the reason.
            if sent.is_ok() || to.is_closed() {
                let Answer::Stored(_) = self.hear(answers)? else {
                    bail!("unexpected response from the replica's node")
                };
            }
            sent?;
            self.note_success();
            if self.order.idle || !self.wait_for_next(machine, began) || !snapshotter.is_incremental() {
                return Ok(());
            }
        }
    }

    /// Waits until the next snapshot is due. Returns `false` if it can't be sent on this connection.
    fn wait_for_next(&self, machine: &Machine, began: Instant) -> bool {
        loop {
            if self.cancel.is_cancelled() || self.must_wait(machine) {
                return false;
            }
            if began.elapsed() >= self.order.every {
                return true;
            }
            std::thread::sleep(LOOK_PAUSE);
        }
    }

    fn hear(&self, answers: &mut Streaming<CopyVolumeResponse>) -> Result<Answer> {
        // Cancel-safe: no further response is read after a cancellation.
        let answer = Handle::current().block_on(self.cancel.run_until_cancelled(answers.message()));
        let answer = answer.context("replication canceled")?.map_err(|status| anyhow!("{}", status.message()))?;
        answer.and_then(|answer| answer.message).context("connection closed")
    }
}

fn request(message: Message) -> CopyVolumeRequest {
    CopyVolumeRequest { message: Some(message) }
}
