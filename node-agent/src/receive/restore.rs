//! Restores a task from the received data and leaves it frozen.

use super::Target;
use super::fetch::fetch;
use super::inbox::Received;
use crate::clock::Clock;
use crate::failpoint;
use crate::instance::{FreezePriority, Member, active, live, members, runtime_id};
use crate::life::{Packets, connect, give_back, init_of, let_ping, watch_companion, watch_when};
use crate::machine::Machine;
use crate::probe::{remember, standing};
use crate::transfer::Note;
use agent_core::Event;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use container_checkpoint::criu::QuickMoves;
use container_checkpoint::sockets::wake_local_senders;
use container_checkpoint::{Freezer, SealedStore, loopback};
use container_network::{Incoming, NetNs, Outgoing, add_own_address};
use container_runtime::{Adopted, Container, Event as ShimEvent, Hook, Process};
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use futures::future::try_join_all;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{broadcast, oneshot};
use tokio::time::timeout;

/// Timeout for CRIU to get from one hook to the next.
const HOOK_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for a shim to report why a restore failed.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);

/// A restore that is prepared while the task still runs on the source, to keep the freeze time short.
pub(crate) struct Ready {
    target: Target,
    id: InstanceId,
    ip: Ipv4Addr,
    /// A secondary IP address, reachable only from within the task. Needed to restore another task's
    /// checkpoint, whose sockets may be bound to that task's address.
    pub(super) also: Option<Ipv4Addr>,
    container: Container,
    events: broadcast::Receiver<Arc<ShimEvent>>,
    /// The task's sidecars, filled in once the source reports which of them are running.
    companions: Vec<Companion>,
    /// Whether the containers share a PID namespace.
    share_processes: bool,
    incoming: Option<Incoming>,
    /// Whether buffering of the task's incoming packets may have started.
    holding: bool,
    /// Lets the restored processes join their cgroup without delay.
    moves: Option<QuickMoves>,
    priority: Option<FreezePriority>,
}

/// A sidecar container to restore.
struct Companion {
    member: Member,
    container: Container,
    events: broadcast::Receiver<Arc<ShimEvent>>,
}

impl Ready {
    /// Connects to the shim that is waiting for the task. The container's exit is not reported until `told`
    /// fires.
    pub(crate) async fn make(
        target: &Target,
        id: &InstanceId,
        task: &TaskAssignment,
        told: oneshot::Receiver<()>,
    ) -> Result<Ready> {
        let ip = task.ip;
        let name = id.clone();
        let container = target
            .machine
            .blocking(move |machine| match machine.runtime.adopt(&runtime_id(&name))? {
                Adopted::Live(container, _) => Ok(container),
                Adopted::Dead(_) => bail!("the shim prepared for the restore has exited"),
            })
            .await?;
        let events = watch_when(told, target.life.clone(), id.clone(), &container)?;
        let incoming = Some(target.machine.network()?.prepare_incoming(ip)?);
        Ok(Ready {
            target: target.clone(),
            id: id.clone(),
            ip,
            also: None,
            container,
            events,
            incoming,
            companions: Vec::new(),
            share_processes: task.template.share_process_namespace,
            holding: false,
            moves: None,
            priority: None,
        })
    }

    /// Gives the instance CPU priority and speeds up cgroup attachment. Called just before the freeze,
    /// because the setup is slow but must not stay in effect for long.
    pub(crate) async fn poise(&mut self) {
        if self.moves.is_some() {
            return;
        }
        let cgroup = self.target.machine.cgroups.instance(&runtime_id(&self.id));
        let Some(dir) = cgroup.dirs().next().map(Path::to_owned) else { return };
        let (target, id) = (self.target.clone(), self.id.clone());
        let poised = tokio::task::spawn_blocking(move || {
            (FreezePriority::new(&target.machine, &target.node, &id), QuickMoves::begin(&[dir]).once_quick())
        });
        // A failure only slows down the restore.
        (self.priority, self.moves) = poised.await.ok().unzip();
    }

    /// Starts buffering the packets that this node sends to the task, once the source has frozen it. Starting
    /// earlier would keep packets from the running task.
    pub(crate) async fn frozen(&mut self) -> Result<()> {
        if let Some(incoming) = self.incoming.as_ref().filter(|_| !self.holding) {
            // Set the flag first: if the migration is canceled during the kernel call, the packets must still
            // be released.
            self.holding = true;
            self.target.machine.network()?.begin_incoming(incoming).await?;
            failpoint::reach(&self.target.machine.config.name, "target-holding").await?;
        }
        Ok(())
    }

    /// Restores the task. On return the task is frozen and has not executed any code.
    pub(crate) async fn restore(&mut self, mut received: Received, clock: &mut Clock) -> Result<()> {
        self.frozen().await?;
        self.find_companions(&received.note)?;
        let (target, id) = (&self.target.clone(), &self.id.clone());
        if !received.memory.is_empty() {
            target.node.happened(id, Event::Filling).await;
        }
        begin(&target.machine, &self.container, received.memory.remove(&0)).await?;
        fetch(target, id);
        let pid = held(&mut self.events, Hook::SetupNamespaces).await?;
        failpoint::reach(&target.machine.config.name, "target-joining").await?;
        let init = match init_of(&target.machine, &self.container).await {
            Ok(init) => init,
            Err(error) => return Err(reason(&mut self.events).await.unwrap_or(error)),
        };
        clock.lap("restore namespaces");
        let joined = join(&target.machine, id, (self.ip, self.also), &init).await;
        clock.lap("connect");
        let answered = match joined {
            Ok(outgoing) => {
                answer(&target.machine, &self.container, Hook::SetupNamespaces).await.map(|()| outgoing)
            }
            Err(error) => Err(error),
        };
        let outgoing = match answered {
            Ok(outgoing) => outgoing,
            Err(error) => return Err(reason(&mut self.events).await.unwrap_or(error)),
        };
        if !self.share_processes {
            for Companion { member, container, .. } in &self.companions {
                begin(&target.machine, container, received.memory.remove(&member.number)).await?;
            }
        }
        // Runs while CRIU creates the processes, none of which has executed yet.
        let network = target.machine.network()?;
        network.lead_back(&received.note.flows).await.context("failed to route the task's external connections through their original node")?;
        let moves = self.moves.take();
        // The drop joins a thread, so it blocks.
        tokio::task::spawn_blocking(move || drop(moves));
        self.await_processes(received.memory).await?;
        failpoint::reach(&target.machine.config.name, "target-restoring").await?;
        let namespace = init.network().context("failed to open the container's network namespace")?;
        target.machine.blocking(move |_| loopback::open(namespace).context("failed to unblock the container's loopback interface")).await?;
        clock.lap("restore processes");
        find_peers(&target.machine, pid);
        wake_senders(&target.machine, id);
        tokio::spawn({
            let machine = target.machine.clone();
            async move { let_ping(&machine, init).await }
        });
        if let Some(health) = received.note.health {
            remember(&target.machine, id, &health);
            let all =
                if self.companions.is_empty() { health.standing } else { standing(&target.machine, id) };
            target.node.happened(id, Event::Examined(all)).await;
        }
        let incoming = self.incoming.take().context("the task was already restored")?;
        target.life.packets.put(id, Packets { incoming, outgoing, frozen_us: received.note.frozen_us });
        Ok(())
    }

    /// Applies the source's metadata about the secondary containers, and starts watching those that will be
    /// restored.
    fn find_companions(&mut self, note: &Note) -> Result<()> {
        let machine = &self.target.machine;
        for member in members(machine, &self.id)?.into_iter().skip(1) {
            let said = note
                .companions
                .get(&member.name)
                .with_context(|| format!("the source has no container {}", member.name))?;
            if let Some(finished) = &said.finished {
                member.note_finished(machine, finished)?;
                // Release the waiting CRIU. An init container has neither a shim nor a CRIU process on the
                // target.
                let _none = live(machine, &member).map(|(container, _)| container.release());
                continue;
            }
            said.health.iter().for_each(|health| remember(machine, &member, health));
            let (container, _) = live(machine, &member).map_err(|error| member.blame(error))?;
            let events = watch_companion(&self.target.life, member.clone(), &container)?;
            self.companions.push(Companion { member, container, events });
        }
        Ok(())
    }

    /// Waits until the processes of all containers are restored. In a shared PID namespace the sidecars are
    /// restored only now, one at a time, because a helper process of one CRIU could take a PID that another
    /// CRIU needs.
    async fn await_processes(&mut self, mut memory: BTreeMap<u32, SealedStore>) -> Result<()> {
        let main = held(&mut self.events, Hook::PostRestore);
        if !self.share_processes {
            let others = try_join_all(self.companions.iter_mut().map(Companion::restored));
            return futures::try_join!(others, main).map(drop);
        }
        main.await?;
        for companion in &mut self.companions {
            begin(&self.target.machine, &companion.container, memory.remove(&companion.member.number))
                .await?;
            companion.restored().await?;
        }
        Ok(())
    }

    /// Checks that the restored task is still held by CRIU. This is the last check before the commit, so it
    /// queries the shim, whose events may not have arrived yet. Returns the verification time in
    /// microseconds.
    pub(crate) async fn ensure_held(&mut self) -> Result<u64> {
        for Companion { member, container, .. } in &self.companions {
            let container = container.clone();
            let state = self.target.machine.blocking(move |_| Ok(container.status()?)).await?;
            ensure!(
                state.held == Some(Hook::PostRestore),
                "the restore of container {} exited before the commit",
                member.name
            );
        }
        let container = self.container.clone();
        let state = self.target.machine.blocking(move |_| Ok(container.status()?)).await?;
        if state.held == Some(Hook::PostRestore) {
            return Ok(state.verified_us);
        }
        Err(reason(&mut self.events)
            .await
            .unwrap_or_else(|| anyhow!("the restore exited before the commit")))
    }

    /// Abandons the restore and forwards the buffered packets to the node that still runs the task.
    pub(crate) async fn give_up(mut self) {
        let Some(incoming) = self.incoming.take().filter(|_| self.holding) else { return };
        if let Err(error) = give_back(&self.target.machine, incoming).await {
            tracing::warn!(instance = %self.id, "failed to forward buffered packets: {error:#}");
        }
    }
}

impl Companion {
    async fn restored(&mut self) -> Result<i32> {
        held(&mut self.events, Hook::PostRestore).await.map_err(|error| self.member.blame(error))
    }
}

async fn begin(machine: &Machine, container: &Container, memory: Option<SealedStore>) -> Result<()> {
    let container = container.clone();
    machine
        .blocking(move |_| {
            match memory {
                Some(memory) => container.restore_with(memory)?,
                None => container.restore()?,
            };
            Ok(())
        })
        .await
}

/// Connects the restored network namespace, with external traffic and the loopback interface still blocked.
async fn join(
    machine: &Machine,
    id: &InstanceId,
    (ip, also): (Ipv4Addr, Option<Ipv4Addr>),
    init: &Process,
) -> Result<Outgoing> {
    let namespace = init.network().context("failed to open the container's network namespace")?;
    machine.blocking(move |_| loopback::close(namespace).context("failed to block the container's loopback interface")).await?;
    connect(machine, id, ip, init).await?;
    if let Some(also) = also {
        let namespace = NetNs::from(init.network().context("failed to open the container's network namespace")?);
        add_own_address(&namespace, also)
            .await
            .with_context(|| format!("failed to add secondary address {also} to the container"))?;
    }
    Ok(machine.network()?.hold_outgoing(&id.to_string()).await?)
}

/// Resolves the locations of the restored processes' connection peers in the background while the migration
/// commits.
fn find_peers(machine: &Machine, pid: i32) {
    let machine = machine.clone();
    tokio::task::spawn_blocking(move || {
        let asked = machine.network().and_then(|network| Ok(network.ask_for_peers_of(pid)?));
        if let Err(error) = asked {
            tracing::debug!(
                pid,
                "failed to resolve the peers of a restored task; its first packets will be delayed: {error:#}"
            );
        }
    });
}

/// Restarts the flow of queued data on TCP connections within the task. Runs in the background, since TCP
/// timers would eventually do the same.
fn wake_senders(machine: &Machine, id: &InstanceId) {
    let (machine, id) = (machine.clone(), id.clone());
    tokio::task::spawn_blocking(move || {
        let wake = |member: &Member| {
            let cgroup = machine.cgroups.instance(&runtime_id(member));
            let freezer =
                Freezer::at(cgroup.freezer_dir().context("the container's cgroup has no freezer")?)?;
            Ok(wake_local_senders(&freezer)?)
        };
        if let Err(error) = active(&machine, &id).and_then(|members| members.iter().try_for_each(wake)) {
            tracing::debug!(instance = %id, "failed to wake local connections of a restored task: {error:#}");
        }
    });
}

async fn answer(machine: &Machine, container: &Container, hook: Hook) -> Result<()> {
    let container = container.clone();
    machine
        .blocking(move |_| {
            container.answer(hook, true)?;
            Ok(())
        })
        .await
}

/// Waits briefly for a shim event that explains why the restore failed.
async fn reason(events: &mut broadcast::Receiver<Arc<ShimEvent>>) -> Option<anyhow::Error> {
    timeout(REASON_TIMEOUT, held(events, Hook::PostRestore)).await.ok()?.err()
}

/// Waits until CRIU stops in the given hook. Returns the PID that CRIU reports.
async fn held(events: &mut broadcast::Receiver<Arc<ShimEvent>>, wanted: Hook) -> Result<i32> {
    let wait = async {
        loop {
            let event = events.recv().await?;
            match &*event {
                ShimEvent::Held { hook, pid } if *hook == wanted => return anyhow::Ok(*pid),
                other => check(other)?,
            }
        }
    };
    timeout(HOOK_TIMEOUT, wait).await.map_err(|_| anyhow!("timed out waiting for CRIU to restore the container"))?
}

/// Fails if the shim event means that the restore cannot continue.
fn check(event: &ShimEvent) -> Result<()> {
    match event {
        ShimEvent::RestoreFailed { message } => bail!("restore failed: {message}"),
        ShimEvent::Exited { exit } => bail!("the restored container exited with code {}", exit.code),
        ShimEvent::State { .. }
        | ShimEvent::Fenced
        | ShimEvent::Unfenced
        | ShimEvent::Held { .. }
        | ShimEvent::Restored { .. }
        | ShimEvent::Filled { .. } => Ok(()),
    }
}
