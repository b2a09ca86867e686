//! Restores a task from what has arrived, and keeps it still.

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

/// How long CRIU may take from one hook to the next.
const HOOK_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a shim may take to say why a restore has failed.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);

/// Everything that is made ready while the task still runs on the source, so that little is left to do once it is
/// frozen.
pub(crate) struct Ready {
    target: Target,
    id: InstanceId,
    ip: Ipv4Addr,
    /// A second address, which only the task itself can use. A checkpoint of another task needs it: sockets may be
    /// bound to that task's address.
    pub(super) also: Option<Ipv4Addr>,
    container: Container,
    events: broadcast::Receiver<Arc<ShimEvent>>,
    /// The task's other containers, once it is known which of them run.
    companions: Vec<Companion>,
    /// Whether the containers share a pid namespace.
    share_processes: bool,
    incoming: Option<Incoming>,
    /// Whether packets for the task may be kept back by now.
    holding: bool,
    /// Lets the restored processes get into their cgroup without a wait.
    moves: Option<QuickMoves>,
    priority: Option<FreezePriority>,
}

/// A container beside the main one that is to be restored.
struct Companion {
    member: Member,
    container: Container,
    events: broadcast::Receiver<Arc<ShimEvent>>,
}

impl Ready {
    /// Finds the shim that waits for the task. The container's end is told only after `told` has come.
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
                Adopted::Dead(_) => bail!("the waiting shim is gone"),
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

    /// Does what must be done shortly before the freeze: it takes time, and must not last for long.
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
        // If this fails, the restore only takes longer.
        (self.priority, self.moves) = poised.await.ok().unzip();
    }

    /// Keeps back what this node sends to the task, because the source has frozen it. This must not begin earlier:
    /// the task would miss those packets.
    pub(crate) async fn frozen(&mut self) -> Result<()> {
        if let Some(incoming) = self.incoming.as_ref().filter(|_| !self.holding) {
            // Noted first: the move may be called off while the kernel is being told, and the packets must be given
            // back then, too.
            self.holding = true;
            self.target.machine.network()?.begin_incoming(incoming).await?;
            failpoint::reach(&self.target.machine.config.name, "target-holding").await?;
        }
        Ok(())
    }

    /// Restores the task. When this returns, it is frozen, and nothing of it has run.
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
        // While CRIU makes the processes. Nothing of them has run.
        let network = target.machine.network()?;
        network.lead_back(&received.note.flows).await.context("lead its connections to the outside back")?;
        let moves = self.moves.take();
        // Dropping this waits for a thread.
        tokio::task::spawn_blocking(move || drop(moves));
        self.await_processes(received.memory).await?;
        failpoint::reach(&target.machine.config.name, "target-restoring").await?;
        let namespace = init.network().context("open its network namespace")?;
        target.machine.blocking(move |_| loopback::open(namespace).context("open its loopback link")).await?;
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
        let incoming = self.incoming.take().context("the task was restored already")?;
        target.life.packets.put(id, Packets { incoming, outgoing, frozen_us: received.note.frozen_us });
        Ok(())
    }

    /// Takes in what the source says of the other containers, and begins to watch those that are to be restored.
    fn find_companions(&mut self, note: &Note) -> Result<()> {
        let machine = &self.target.machine;
        for member in members(machine, &self.id)?.into_iter().skip(1) {
            let said = note
                .companions
                .get(&member.name)
                .with_context(|| format!("the source has no container {}", member.name))?;
            if let Some(finished) = &said.finished {
                member.note_finished(machine, finished)?;
                // Its CRIU needn't wait any longer. An init container has neither a shim nor a CRIU here.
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

    /// Waits until the processes of all containers are there. In a shared pid namespace the companions are only now restored, one
    /// after the other: a helper of one CRIU could take a pid that another CRIU needs.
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

    /// An error if the restored task isn't held any more. This is the last check before the migration can commit,
    /// so the shim is asked: its word may not have arrived here yet. Returns how many microseconds the verification took.
    pub(crate) async fn ensure_held(&mut self) -> Result<u64> {
        for Companion { member, container, .. } in &self.companions {
            let container = container.clone();
            let state = self.target.machine.blocking(move |_| Ok(container.status()?)).await?;
            ensure!(
                state.held == Some(Hook::PostRestore),
                "the restore of container {} has ended",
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
            .unwrap_or_else(|| anyhow!("the restore has ended before the commit")))
    }

    /// Gives up, because the task doesn't come. The packets that were kept back go to the node that has it.
    pub(crate) async fn give_up(mut self) {
        let Some(incoming) = self.incoming.take().filter(|_| self.holding) else { return };
        if let Err(error) = give_back(&self.target.machine, incoming).await {
            tracing::warn!(instance = %self.id, "send on the packets that were kept back: {error:#}");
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

/// Connects the restored network namespace. A shield lets no packet through yet, and the loopback link is closed.
async fn join(
    machine: &Machine,
    id: &InstanceId,
    (ip, also): (Ipv4Addr, Option<Ipv4Addr>),
    init: &Process,
) -> Result<Outgoing> {
    let namespace = init.network().context("open its network namespace")?;
    machine.blocking(move |_| loopback::close(namespace).context("close its loopback link")).await?;
    connect(machine, id, ip, init).await?;
    if let Some(also) = also {
        let namespace = NetNs::from(init.network().context("open its network namespace")?);
        add_own_address(&namespace, also)
            .await
            .with_context(|| format!("give the container {also} as a second address"))?;
    }
    Ok(machine.network()?.hold_outgoing(&id.to_string()).await?)
}

/// Finds out where those are to whom the restored processes have connections. Nobody waits for it: meanwhile the migration commits.
fn find_peers(machine: &Machine, pid: i32) {
    let machine = machine.clone();
    tokio::task::spawn_blocking(move || {
        let asked = machine.network().and_then(|network| Ok(network.ask_for_peers_of(pid)?));
        if let Err(error) = asked {
            tracing::debug!(
                pid,
                "look for the peers of a restored task, whose first packets to them will wait: {error:#}"
            );
        }
    });
}

/// Lets the data flow that waits in connections within the task. Nobody waits for this: TCP's timers would do it, too.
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
            tracing::debug!(instance = %id, "wake the connections within a restored task: {error:#}");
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

/// Asks the shim's events why the restore has failed.
async fn reason(events: &mut broadcast::Receiver<Arc<ShimEvent>>) -> Option<anyhow::Error> {
    timeout(REASON_TIMEOUT, held(events, Hook::PostRestore)).await.ok()?.err()
}

/// Waits until CRIU stops in a hook. Returns the process that CRIU names.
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
    timeout(HOOK_TIMEOUT, wait).await.map_err(|_| anyhow!("CRIU takes too long to restore the container"))?
}

/// An error if a restore can't go on after an event of the shim.
fn check(event: &ShimEvent) -> Result<()> {
    match event {
        ShimEvent::RestoreFailed { message } => bail!("restore: {message}"),
        ShimEvent::Exited { exit } => bail!("the restored container ended with code {}", exit.code),
        ShimEvent::State { .. }
        | ShimEvent::Fenced
        | ShimEvent::Unfenced
        | ShimEvent::Held { .. }
        | ShimEvent::Restored { .. }
        | ShimEvent::Filled { .. } => Ok(()),
    }
}
