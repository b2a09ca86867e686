//! Handles frozen source containers once their migration has committed or aborted. After a
//! post-copy, they are kept until the target has all memory.
//!
//! The state held for frozen containers is lost if the agent exits. That is safe: packets are
//! retransmitted, and a container stays frozen even without the CRIU process that dumped it.

use std::any::Any;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use dray_linux::background::drop_in_background;
use dray_migration::preflight::ObjectCounts;
use dray_migration::{HeldDump, PostDumpAction};
use dray_model::assignment::MigrationAssignment;
use dray_model::ids::InstanceId;
use dray_model::migration::{DirtyTracking, Side};
use dray_model::spec::MigrationEngine;
use dray_network::IncomingBuffer;
use tracing::Instrument as _;

use super::{MigrationSource, handover};
use crate::instance::{FreezePriority, InstanceMap};
use crate::machine::spawn_blocking;

/// The resources held for a frozen container.
#[derive(Debug, Default)]
pub(super) struct FrozenContainer {
    /// Packets buffered for the container since the freeze.
    pub(super) packets: Option<IncomingBuffer>,
    /// When the container was frozen, and how long it has since waited for data to be sent.
    pub(super) cost: Option<FreezeCost>,
    /// The container's frozen volumes. Dropping them thaws the filesystems; until then the
    /// container can neither run nor exit.
    pub(super) volumes: Vec<dray_volume::VolumeFreezeGuard>,
    /// Dropped after the volumes, because CRIU's rollback may write to them.
    pub(super) dump: Option<HeldTask>,
}

/// Timing of a container's freeze during a migration, used to estimate the next one's freeze time.
#[derive(Debug, Clone, Copy)]
pub(super) struct FreezeCost {
    pub(super) engine: MigrationEngine,
    pub(super) since: Instant,
    /// The part of the freeze time spent only waiting for memory and files to be sent.
    pub(super) waited: Duration,
    pub(super) counts: ObjectCounts,
}

impl FrozenContainer {
    /// Leaves only the dump, which keeps the processes frozen.
    fn take_all_but_dump(&mut self) -> FrozenContainer {
        FrozenContainer {
            packets: self.packets.take(),
            cost: self.cost.take(),
            volumes: std::mem::take(&mut self.volumes),
            dump: None,
        }
    }
}

impl InstanceMap<FrozenContainer> {
    /// Adds to the time that a freeze has spent waiting for memory and files to be sent.
    pub(super) fn record_wait(&self, id: &InstanceId, waited: Duration) {
        if let Some(cost) = self.lock().get_mut(id).and_then(|frozen| frozen.cost.as_mut()) {
            cost.waited += waited;
        }
    }
}

/// A dumped task, and what has to last until it is killed or thawed.
#[derive(Debug)]
pub(super) struct HeldTask {
    pub(super) processes: HeldProcesses,
    pub(super) _priority: FreezePriority,
}

/// What an engine keeps of a dumped task.
#[derive(Debug)]
pub(super) struct HeldProcesses {
    pub(super) criu: Option<HeldDump>,
    trackers: Option<Arc<dyn Any + Send + Sync>>,
}

impl HeldProcesses {
    pub(super) fn new(trackers: Arc<dyn Any + Send + Sync>) -> Self {
        Self { criu: None, trackers: Some(trackers) }
    }
}

impl Drop for HeldProcesses {
    /// The trackers remove the write protection page by page, which must not delay anything.
    fn drop(&mut self) {
        drop_in_background(self.trackers.take());
    }
}

impl HeldTask {
    /// Makes CRIU kill or release the task, if it holds it, and waits for it to exit.
    pub(super) async fn finish(mut self, action: PostDumpAction) -> Result<()> {
        let Some(dump) = self.processes.criu.take() else { return Ok(()) };
        let finished = spawn_blocking(move || dump.finish(action)).await;

        // Both the thaw and the removal of a container cope with whatever CRIU has left.
        if let Err(error) = finished.context("dump thread panicked")? {
            tracing::warn!(?action, "failed to finish the dump: {:#}", anyhow::Error::from(error));
        }
        Ok(())
    }
}

/// Ends the freeze of a container that is being removed: forwards its buffered packets to the
/// target, and has CRIU kill the processes if CRIU holds them. The caller's removal of the
/// container kills any others. For an instance that is not frozen, only cleans up a handover.
pub(crate) async fn kill(source: &MigrationSource, id: &InstanceId) -> Result<()> {
    // A target on the same kernel may have taken over the container's mounts. This goes first,
    // because a restarted agent has such a handover to clean up, but nothing in `source.frozen`.
    clean_up_after_handover(source, id).await;

    let Some(FrozenContainer { packets, dump, cost, volumes }) = source.frozen.take(id) else {
        return Ok(());
    };
    if let Some(cost) = cost {
        record_freeze_cost(source, id, cost);
    }

    source.machine.failpoint("source-committed").await?;
    if let Some(packets) = packets {
        // Forward the packets first, because clients are waiting.
        forward_packets(source, packets);
    }

    // A process can't exit while it waits for a frozen volume.
    thaw_volumes(volumes).await;
    match dump {
        Some(dump) => dump.finish(PostDumpAction::Kill).await,
        None => Ok(()),
    }
}

/// Keeps a container frozen after its task has been committed to the target, and forwards its
/// buffered packets. After a post-copy the container may stay for a long time, as it has the only
/// copy of some memory, so it is also disconnected from the network.
pub(crate) async fn retain_frozen(source: &MigrationSource, id: &InstanceId) {
    let FrozenContainer { packets, cost, volumes, .. } =
        source.frozen.edit(id, FrozenContainer::take_all_but_dump).unwrap_or_default();
    if let Some(packets) = packets {
        forward_packets(source, packets);
    }

    // Only the volumes are thawed. The processes stay frozen.
    thaw_volumes(volumes).await;
    if let Some(cost) = cost {
        record_freeze_cost(source, id, cost);
    }

    // A target on the same kernel may have taken over the container's mounts. The restored
    // container there can't resume until this one has released its file locks.
    let was_handed_over = clean_up_after_handover(source, id).await;
    if was_handed_over && let Err(error) = release_locks(source, id).await {
        tracing::error!("failed to release the container's file locks: {error:#}");
    }

    let is_postcopy =
        outgoing_migration(source, id).is_some_and(|migration| migration.params.is_postcopy());
    if is_postcopy && let Err(error) = disconnect(source, id).await {
        tracing::warn!("failed to delete the container's veth: {error:#}");
    }
}

async fn disconnect(source: &MigrationSource, id: &InstanceId) -> Result<()> {
    source.machine.network()?.delete_veth(&id.to_string()).await?;
    Ok(())
}

/// Cleans up after a container whose mounts were handed over, and returns whether they may have
/// been.
async fn clean_up_after_handover(source: &MigrationSource, id: &InstanceId) -> bool {
    if !source.machine.config.hand_over_mounts {
        return false;
    }

    let abandoned = source.machine.blocking_for(id, handover::abandon).await;
    abandoned.unwrap_or_else(|error| {
        tracing::warn!("failed to remove the container's socket files: {error:#}");
        true
    })
}

/// Kills a container early if its copy, on the same mounts, is waiting for its file locks.
async fn release_locks(source: &MigrationSource, id: &InstanceId) -> Result<()> {
    if !source.machine.blocking_for(id, handover::holds_locks).await? {
        return Ok(());
    }

    if let Some(dump) = source.frozen.edit(id, |frozen| frozen.dump.take()).flatten() {
        dump.finish(PostDumpAction::Kill).await?;
    }
    source.machine.blocking_for(id, handover::release_locks).await
}

/// Thaws frozen volumes on a worker thread, because thawing waits for the disk.
pub(super) async fn thaw_volumes(volumes: Vec<dray_volume::VolumeFreezeGuard>) {
    if !volumes.is_empty() {
        // A panic is ignored: a restarted agent thaws the volumes.
        let _ = spawn_blocking(move || drop(volumes)).await;
    }
}

/// Records how long a migration kept a task frozen, to estimate future freeze times. Freezes in
/// which CRIU dumped all memory are not representative and are skipped.
fn record_freeze_cost(source: &MigrationSource, id: &InstanceId, cost: FreezeCost) {
    if outgoing_migration(source, id)
        .is_some_and(|migration| migration.params.dirty_tracking != DirtyTracking::None)
    {
        let took = cost.since.elapsed().saturating_sub(cost.waited);
        source.history.record_freeze(&id.task, cost.engine, &cost.counts, took);
    }
}

/// Finds the migration that moves an instance's task off this node.
fn outgoing_migration(source: &MigrationSource, id: &InstanceId) -> Option<MigrationAssignment> {
    let assignment = source.node.assignment();
    assignment
        .migrations
        .values()
        .find(|m| m.side == Side::Source && m.task.task == id.task)
        .cloned()
}

/// How long other nodes may take to learn of a migration. Until then, their packets for the task
/// still arrive at the source. Generous: they normally need a fraction of a second.
const RELAY_TIME: Duration = Duration::from_secs(2);

/// Forwards a task's buffered packets to the node that now owns the task. If no other node owns it,
/// releases them to the overlay network.
fn forward_packets(source: &MigrationSource, packets: IncomingBuffer) {
    let owner = source.node.assignment().routes.get(&packets.address()).copied();
    let source = source.clone();
    let forward = async move {
        match relay_packets(&source, packets, owner).await {
            Ok(frames) => tracing::debug!(frames, "forwarded buffered packets"),
            Err(error) => tracing::warn!("failed to forward buffered packets: {error:#}"),
        }
    };
    tokio::spawn(forward.in_current_span());
}

/// Returns the number of frames that were sent.
async fn relay_packets(
    source: &MigrationSource,
    packets: IncomingBuffer,
    owner: Option<Ipv4Addr>,
) -> Result<u32> {
    let network = source.machine.network()?;
    let released = match owner.filter(|&node| node != network.spec().underlay) {
        Some(node) => network.relay_to_node(packets, node, RELAY_TIME).await?,
        None => network.release_to_tunnel(packets).await?,
    };
    Ok(released.frames)
}
