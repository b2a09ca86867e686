//! Restores a task from the received data and leaves it frozen.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use dray_agent_core::InstanceEvent;
use dray_agent_core::counters::Totals;
use dray_agent_core::health::HealthRecord;
use dray_migration::sockets::wake_local_senders;
use dray_migration::{SealedStore, loopback};
use dray_model::assignment::TaskAssignment;
use dray_model::floating_ip::FloatingIp;
use dray_model::ids::InstanceId;
use dray_model::migration::Side;
use dray_network::{IncomingBuffer, NetNs, OutgoingBuffer, add_loopback_address};
use dray_runtime::{Adopted, Container, ProcessHandle, RestoreHook, ShimEvent};
use futures::future::try_join_all;
use tokio::sync::{broadcast, oneshot};
use tokio::time::timeout;

use super::MigrationTarget;
use super::fetch::spawn_postcopy_fetch;
use super::inbox::ReceivedTask;
use crate::instance::{
    FreezePriority, InstanceContainer, active_containers, continue_totals, list_containers,
    live_container, record_oom_score,
};
use crate::lifecycle::{
    PacketBuffers, connect, init_of, is_trial, netns_of, return_packets, watch_after, watch_sidecar,
};
use crate::machine::{Machine, blocking, spawn_blocking};
use crate::probe::{save_health, task_health};
use crate::transfer::TaskMetadata;
use crate::transfer::clock::Stopwatch;

/// Timeout for the restore of a task, unless its `maxDowntime` is longer. Generous: the slowest
/// freezes in docs/measured.md take seconds.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(240);
/// Timeout for a container's shim (parent process) to report why a CRIU restore failed. Short,
/// because the task stays frozen on the source until the failure is reported.
const FAILURE_REASON_TIMEOUT: Duration = Duration::from_secs(1);
/// Short beside a trial restore, during which the original is frozen.
const PAGER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A CRIU restore that is prepared while the task still runs on the migration's source node, to
/// keep the freeze time short.
pub(crate) struct PreparedRestore {
    target: MigrationTarget,
    id: InstanceId,
    ip: Ipv4Addr,
    /// A secondary IP address, reachable only from within the task. Needed to restore another
    /// task's checkpoint, whose sockets may be bound to that task's address.
    pub(super) secondary_ip: Option<Ipv4Addr>,
    floating_ip: Option<FloatingIp>,
    container: Container,
    events: broadcast::Receiver<Arc<ShimEvent>>,
    /// The task's sidecars, filled in once the migration's source reports which of them are
    /// running.
    sidecars: Vec<Sidecar>,
    /// Whether the containers share a PID namespace.
    share_processes: bool,
    incoming: Option<IncomingBuffer>,
    /// Whether buffering of the task's incoming packets may have started.
    buffering: bool,
    priority: Option<FreezePriority>,
}

/// A sidecar container to restore.
struct Sidecar {
    member: InstanceContainer,
    container: Container,
    events: broadcast::Receiver<Arc<ShimEvent>>,
}

impl PreparedRestore {
    /// Connects to the main container's shim, which is waiting to restore the task.
    ///
    /// The caller fires `registered` once the node actor knows of this run of the task. The
    /// container's exit is not reported before that, or it would be attributed to an earlier run.
    pub(crate) async fn new(
        target: &MigrationTarget,
        id: &InstanceId,
        task: &TaskAssignment,
        registered: oneshot::Receiver<()>,
    ) -> Result<PreparedRestore> {
        let ip = task.ip;
        let adopt = |machine: &Machine, id: &InstanceId| match machine.adopt(id)? {
            Adopted::Live(container, _) => Ok(container),
            Adopted::Dead(_) => bail!("the container's shim exited while waiting to restore it"),
        };
        let container = target.machine.blocking_for(id, adopt).await?;
        let events = watch_after(registered, target.lifecycle.clone(), id.clone(), &container)?;

        // During a trial, the packets for this address are the original's.
        let incoming =
            if is_trial(id) { None } else { Some(target.machine.network()?.prepare_incoming(ip)?) };
        Ok(PreparedRestore {
            target: target.clone(),
            id: id.clone(),
            ip,
            secondary_ip: None,
            floating_ip: task.floating_ip,
            container,
            events,
            incoming,
            sidecars: Vec::new(),
            share_processes: task.template.share_process_namespace,
            buffering: false,
            priority: None,
        })
    }

    /// Starts a CRIU for each container but the init containers, which have no shim.
    pub(crate) async fn start_criu(&self) -> Result<()> {
        self.target.machine.blocking_for(&self.id, start_criu_for_each).await
    }

    /// Gives the incoming task CPU priority. Called just before the source node freezes the task:
    /// the setup is too slow to do during the freeze, but must not stay in effect for long.
    pub(crate) async fn prepare_for_freeze(&mut self) {
        if self.priority.is_some() {
            return;
        }

        let target = self.target.clone();
        let id = self.id.clone();
        let prioritize = move || FreezePriority::new(&target.machine, &target.node, &id);
        // A failure only slows down the restore.
        self.priority = spawn_blocking(prioritize).await.ok();
    }

    /// Undoes [`PreparedRestore::prepare_for_freeze`], in case the source has postponed its freeze.
    pub(crate) fn on_precopy_round(&mut self) {
        self.priority = None;
    }

    /// Starts buffering the packets that this node sends to the task, once the migration's source
    /// has frozen it. Starting earlier would hold back packets from the task while it still runs.
    pub(crate) async fn on_source_frozen(&mut self) -> Result<()> {
        if !self.buffering
            && let Some(incoming) = &self.incoming
        {
            // Set the flag first: if the migration is canceled during the kernel call, the packets
            // must still be released.
            self.buffering = true;
            self.target.machine.network()?.start_buffering_incoming(incoming).await?;
            self.target.machine.failpoint("target-holding").await?;
        }
        Ok(())
    }

    /// Restores the task. On return the task is frozen and has not executed any code.
    #[tracing::instrument(level = "debug", skip_all)]
    pub(crate) async fn restore(
        &mut self,
        mut received: ReceivedTask,
        clock: &mut Stopwatch,
    ) -> Result<()> {
        // Packets for the task must be buffered from now on. Usually a message of the migration
        // stream has already started the buffering, and this call does nothing.
        self.on_source_frozen().await?;
        self.register_sidecars(&received.metadata)?;

        let time_limit = self.max_downtime().max(RESTORE_TIMEOUT);
        let restored = if received.pre_restore.is_used() {
            timeout(time_limit, self.complete_pre_restore(&mut received)).await
        } else {
            timeout(time_limit, self.restore_with_criu(&mut received, clock)).await
        };
        let (pid, outgoing_packets) =
            restored.ok().context("timed out waiting for the container to be restored")??;
        clock.lap("restore processes");

        // Look up the nodes of the task's TCP peers now, so that its first packets need not wait.
        resolve_peers(&self.target.machine, pid);

        // The task's usage counters and its health continue from their values on the source.
        self.continue_totals(received.metadata.totals);
        self.record_oom_scores(received.metadata.oom_scores);
        if let Some(health) = received.metadata.health {
            self.continue_health(health).await;
        }

        // The packets stay buffered until the task is resumed.
        let incoming = self.incoming.take().context("the task was already restored")?;
        let packets = PacketBuffers {
            incoming,
            outgoing: outgoing_packets,
            frozen_us: received.metadata.frozen_us,
        };
        self.target.lifecycle.packets.put(&self.id, packets);
        Ok(())
    }

    /// Restores a trial instance, and waits until it has all its memory. It stays frozen.
    pub(super) async fn restore_for_trial(&mut self, mut received: ReceivedTask) -> Result<()> {
        // The node's routes for these connections are the original's.
        received.metadata.flows.clear();
        self.register_sidecars(&received.metadata)?;
        self.restore_with_criu(&mut received, &mut Stopwatch::start(Side::Target)).await?;

        // A pager that fails aborts the restore.
        while self.target.machine.blocking_for(&self.id, is_loading_pages).await? {
            self.ensure_still_frozen().await?;
            tokio::time::sleep(PAGER_POLL_INTERVAL).await;
        }
        self.ensure_still_frozen().await.map(drop)
    }

    /// Saves the main container's probe results from the source, and reports the task's health,
    /// which also depends on its sidecars.
    async fn continue_health(&self, main: HealthRecord) {
        let Self { target, id, .. } = self;
        save_health(&target.machine, id, &main);

        let status =
            if self.sidecars.is_empty() { main.status } else { task_health(&target.machine, id) };
        target.node.send_event(id, InstanceEvent::HealthChanged(status)).await;
    }

    fn max_downtime(&self) -> Duration {
        let assignment = self.target.node.assignment();
        let migration =
            assignment.migrations.values().find(|migration| migration.task.instance() == self.id);
        Duration::from_millis(
            migration.and_then(|migration| migration.params.max_downtime_ms).unwrap_or(0),
        )
    }

    /// Returns the PID of the task's init, and the packets that the task has sent.
    async fn complete_pre_restore(
        &mut self,
        received: &mut ReceivedTask,
    ) -> Result<(i32, OutgoingBuffer)> {
        self.target.machine.failpoint("target-joining").await?;
        let (outgoing, ()) = tokio::try_join!(
            received.pre_restore.complete(),
            route_flows(&self.target.machine, &received.metadata)
        )?;
        let pid = wait_for_hook(&mut self.events, RestoreHook::PostRestore).await?;
        try_join_all(self.sidecars.iter_mut().map(Sidecar::restored)).await?;
        self.target.machine.failpoint("target-restoring").await?;
        Ok((pid, outgoing))
    }

    /// Has CRIU restore all containers, up to its last hook. Returns the PID of the task's init,
    /// and the buffer of the packets that the task sends.
    async fn restore_with_criu(
        &mut self,
        received: &mut ReceivedTask,
        clock: &mut Stopwatch,
    ) -> Result<(i32, OutgoingBuffer)> {
        // Cloned, because `self` is borrowed mutably while these are in use.
        let target = &self.target.clone();
        let id = &self.id.clone();

        // A pager copies the received pages into the processes, and may still be at work after the
        // restore. Tell the node actor, so that the task isn't migrated again before that ends.
        if !received.memory.is_empty() {
            target.node.send_event(id, InstanceEvent::Filling).await;
        }

        // The node reserves device numbers for tasks' file systems. While this guard lives, the
        // kernel can't give those numbers to the mounts that CRIU creates.
        let _setup_guard = target.machine.runtime.device_numbers().guard_setup();
        // The main container goes first, because the sidecars join its namespaces.
        start_restore(&self.container, received.memory.remove(&InstanceContainer::MAIN_NUMBER))
            .await?;
        spawn_postcopy_fetch(target, id);

        // CRIU waits once it has created the namespaces, so that the agent can connect the network.
        let pid = wait_for_hook(&mut self.events, RestoreHook::SetupNamespaces).await?;
        target.machine.failpoint("target-joining").await?;
        let init = match init_of(&self.container).await {
            Ok(init) => init,
            Err(error) => return Err(self.prefer_criu_error(error).await),
        };
        clock.lap("restore namespaces");

        let outgoing = match self.connect_and_let_criu_continue(&init, clock).await {
            Ok(outgoing) => outgoing,
            Err(error) => return Err(self.prefer_criu_error(error).await),
        };

        self.restore_processes(received).await?;
        target.machine.failpoint("target-restoring").await?;

        // The loopback interface was blocked, because a packet for a socket that CRIU had yet to
        // restore would reset its connection. All sockets exist now, so unblock the interface, and
        // have the task's connections to itself send their queued data.
        let namespace = netns_of(&init)?;
        let unblocked = blocking(move || Ok(loopback::unblock(namespace)?)).await;
        unblocked.context("failed to unblock the container's loopback interface")?;
        wake_senders(&target.machine, id);

        Ok((pid, outgoing))
    }

    /// Returns why CRIU has failed, if the shim reports that, and otherwise `error`. A step that
    /// fails while CRIU should be waiting in a hook has probably failed because CRIU died.
    async fn prefer_criu_error(&mut self, error: anyhow::Error) -> anyhow::Error {
        failure_reason(&mut self.events).await.unwrap_or(error)
    }

    /// Connects the task's network while CRIU waits in its `SetupNamespaces` hook, and ends that
    /// wait. Returns the buffer of the packets that the task sends.
    async fn connect_and_let_criu_continue(
        &self,
        init: &ProcessHandle,
        clock: &mut Stopwatch,
    ) -> Result<OutgoingBuffer> {
        let connected = self.connect_namespace(init).await;
        clock.lap("connect");
        let outgoing = connected?;

        continue_hook(&self.container, RestoreHook::SetupNamespaces).await?;
        Ok(outgoing)
    }

    /// Connects the restored network namespace, with external traffic and the loopback interface
    /// still blocked.
    async fn connect_namespace(&self, init: &ProcessHandle) -> Result<OutgoingBuffer> {
        let machine = &self.target.machine;
        let namespace = netns_of(init)?;
        let blocked = blocking(move || Ok(loopback::block(namespace)?)).await;
        blocked.context("failed to block the container's loopback interface")?;
        connect(machine, &self.id, (self.ip, self.floating_ip), init).await?;

        if let Some(secondary_ip) = self.secondary_ip {
            let added = add_loopback_address(&NetNs::from(netns_of(init)?), secondary_ip).await;
            added.with_context(|| {
                format!("failed to add secondary address {secondary_ip} to the container")
            })?;
        }

        Ok(machine.network()?.buffer_outgoing(&self.id.to_string()).await?)
    }

    /// Restores the sidecars beside the main container, whose restore is under way, and waits until
    /// the processes of all containers exist.
    async fn restore_processes(&mut self, received: &mut ReceivedTask) -> Result<()> {
        // In a shared PID namespace, `await_processes` restores the sidecars one at a time instead.
        if !self.share_processes {
            for Sidecar { member, container, .. } in &self.sidecars {
                start_restore(container, received.memory.remove(&member.number)).await?;
            }
        }

        // Runs while CRIU creates the processes, none of which has executed yet.
        route_flows(&self.target.machine, &received.metadata).await?;
        self.await_processes(std::mem::take(&mut received.memory)).await
    }

    /// Runs before the commit, so that no scrape sees the counters start from zero.
    fn continue_totals(&self, mut totals: BTreeMap<u32, Totals>) {
        let main = InstanceContainer::main(&self.id);
        for member in self.sidecars.iter().map(|sidecar| &sidecar.member).chain([&main]) {
            let carried = totals.remove(&member.number);
            if let Some(Err(error)) =
                carried.map(|carried| continue_totals(&self.target.machine, member, carried))
            {
                tracing::warn!(
                    instance = %member,
                    "the container's metrics start from zero: {error:#}"
                );
            }
        }
    }

    /// Records the scores that the restored processes have brought along, so that the resize after
    /// the migration can replace them. The freeze doesn't wait for that.
    fn record_oom_scores(&self, scores: BTreeMap<u32, i32>) {
        let machine = self.target.machine.clone();
        let mut members = vec![InstanceContainer::main(&self.id)];
        members.extend(self.sidecars.iter().map(|sidecar| sidecar.member.clone()));

        spawn_blocking(move || {
            for member in members {
                if let Some(score) = scores.get(&member.number)
                    && let Err(error) = record_oom_score(&machine, &member, *score)
                {
                    tracing::warn!(instance = %member, "failed to record the OOM score: {error:#}");
                }
            }
        });
    }

    /// Applies the migration source's metadata about the task's sidecars and init containers, and
    /// starts watching those that will be restored.
    fn register_sidecars(&mut self, metadata: &TaskMetadata) -> Result<()> {
        let machine = &self.target.machine;
        // The first container is the main container.
        for member in list_containers(machine, &self.id)?.into_iter().skip(1) {
            let reported = metadata.secondary_containers.get(&member.name).with_context(|| {
                format!("the migration source has no container {}", member.name)
            })?;
            if let Some(finished) = &reported.finished {
                member.record_finished(machine, finished)?;
                // Nothing is restored, so shut down the shim and its waiting CRIU. An init
                // container has neither on the target.
                if let Ok((container, _)) = live_container(machine, &member) {
                    let _ = container.shut_down_shim();
                }
                continue;
            }

            if let Some(health) = &reported.health {
                save_health(machine, &member, health);
            }

            let (container, _) =
                live_container(machine, &member).map_err(|error| member.error_context(error))?;
            let events = watch_sidecar(&self.target.lifecycle, member.clone(), &container)?;
            self.sidecars.push(Sidecar { member, container, events });
        }

        Ok(())
    }

    /// Waits until the processes of all containers are restored. In a shared PID namespace the
    /// sidecars are restored only now, one at a time, because a helper process of one CRIU could
    /// take a PID that another CRIU needs.
    async fn await_processes(&mut self, mut memory: BTreeMap<u32, SealedStore>) -> Result<()> {
        let main = wait_for_hook(&mut self.events, RestoreHook::PostRestore);
        if !self.share_processes {
            let others = try_join_all(self.sidecars.iter_mut().map(Sidecar::restored));
            return futures::try_join!(others, main).map(drop);
        }

        main.await?;
        for sidecar in &mut self.sidecars {
            start_restore(&sidecar.container, memory.remove(&sidecar.member.number)).await?;
            sidecar.restored().await?;
        }

        Ok(())
    }

    /// Checks that CRIU is still waiting in its last hook with the restored task frozen. This is
    /// the last check before the migration commits, so it queries the container's shim directly
    /// instead of relying on events that may not have arrived yet. Returns how long verifying the
    /// restored processes took, in microseconds.
    pub(crate) async fn ensure_still_frozen(&mut self) -> Result<u64> {
        for Sidecar { member, container, .. } in &self.sidecars {
            let container = container.clone();
            let state = blocking(move || Ok(container.status()?)).await?;
            ensure!(
                state.held == Some(RestoreHook::PostRestore),
                "CRIU's restore of container {} ended before the migration was committed",
                member.name
            );
        }

        let container = self.container.clone();
        let state = blocking(move || Ok(container.status()?)).await?;
        if state.held == Some(RestoreHook::PostRestore) {
            return Ok(state.verified_us);
        }

        let error = anyhow!("CRIU's restore ended before the migration was committed");
        Err(self.prefer_criu_error(error).await)
    }

    /// Abandons the restore and forwards the buffered packets to the node that still runs the task.
    pub(crate) async fn return_buffered_packets(mut self) {
        let Some(incoming) = self.incoming.take() else { return };
        if !self.buffering {
            return;
        }

        if let Err(error) = return_packets(&self.target.machine, incoming).await {
            tracing::warn!("failed to forward buffered packets: {error:#}");
        }
    }
}

fn start_criu_for_each(machine: &Machine, id: &InstanceId) -> Result<()> {
    for member in &list_containers(machine, id)? {
        if let Ok((container, _)) = live_container(machine, member) {
            container.start_criu()?;
        }
    }
    Ok(())
}

fn is_loading_pages(machine: &Machine, id: &InstanceId) -> Result<bool> {
    for member in &active_containers(machine, id)? {
        if live_container(machine, member)?.1.loading_pages {
            return Ok(true);
        }
    }
    Ok(false)
}

impl Sidecar {
    async fn restored(&mut self) -> Result<i32> {
        wait_for_hook(&mut self.events, RestoreHook::PostRestore)
            .await
            .map_err(|error| self.member.error_context(error))
    }
}

async fn route_flows(machine: &Machine, metadata: &TaskMetadata) -> Result<()> {
    let routed = machine.network()?.route_via_gateways(&metadata.flows).await;
    routed.context("failed to route the task's external connections through their original node")
}

async fn start_restore(container: &Container, memory: Option<SealedStore>) -> Result<()> {
    let container = container.clone();
    let restore = move || match memory {
        Some(memory) => Ok(container.restore_with(memory)?),
        None => Ok(container.restore()?),
    };
    blocking(restore).await.map(drop)
}

/// Looks up which nodes host the TCP peers of a restored task, so that its first packets need not
/// wait for that. Runs in the background while the migration commits.
fn resolve_peers(machine: &Machine, pid: i32) {
    let machine = machine.clone();
    spawn_blocking(move || {
        let asked = machine.network().and_then(|network| Ok(network.prefetch_peers(pid)?));
        if let Err(error) = asked {
            tracing::debug!(
                pid,
                "failed to resolve the peers of a restored task; its first packets will be \
                 delayed: {error:#}"
            );
        }
    });
}

/// Makes a restored task resume sending queued data on the TCP connections between its own
/// processes. Runs in the background, since TCP timers would eventually do the same.
fn wake_senders(machine: &Machine, id: &InstanceId) {
    let machine = machine.clone();
    let id = id.clone();
    spawn_blocking(move || {
        if let Err(error) = try_wake_senders(&machine, &id) {
            tracing::debug!("failed to wake local connections of a restored task: {error:#}");
        }
    });
}

fn try_wake_senders(machine: &Machine, id: &InstanceId) -> Result<()> {
    for member in &active_containers(machine, id)? {
        wake_local_senders(&machine.freezer(member)?)?;
    }
    Ok(())
}

async fn continue_hook(container: &Container, hook: RestoreHook) -> Result<()> {
    let container = container.clone();
    blocking(move || Ok(container.reply_to_hook(hook, true)?)).await.map(drop)
}

/// Waits briefly for an event from the container's shim that explains why the CRIU restore failed.
async fn failure_reason(events: &mut broadcast::Receiver<Arc<ShimEvent>>) -> Option<anyhow::Error> {
    timeout(FAILURE_REASON_TIMEOUT, wait_for_hook(events, RestoreHook::PostRestore))
        .await
        .ok()?
        .err()
}

/// Waits until CRIU stops in the given hook. Returns the PID that CRIU reports. Fails if the
/// restore has ended.
async fn wait_for_hook(
    events: &mut broadcast::Receiver<Arc<ShimEvent>>,
    wanted: RestoreHook,
) -> Result<i32> {
    loop {
        match &*events.recv().await? {
            ShimEvent::Held { hook, pid } if *hook == wanted => return Ok(*pid),
            ShimEvent::RestoreFailed { message } => bail!("restore failed: {message}"),
            ShimEvent::Exited { exit } => {
                bail!("the restored container exited with code {}", exit.code)
            }
            ShimEvent::State { .. }
            | ShimEvent::Fenced
            | ShimEvent::Unfenced
            | ShimEvent::Held { .. }
            | ShimEvent::Restored { .. }
            | ShimEvent::PagesLoaded { .. } => {}
        }
    }
}
