//! Lets a restored container run, once this node owns the task.

use super::Target;
use crate::failpoint;
use crate::instance::{active, find, forget_dump, live, restore_io_limits, trees};
use crate::life::{self, Packets, model_exit};
use crate::machine::Machine;
use agent_core::Event;
use anyhow::{Context as _, Result, anyhow};
use container_checkpoint::files::sync;
use container_checkpoint::loopback;
use container_runtime::{Adopted, Container, Event as ShimEvent, Hook, Phase, Process};
use dray_linux::clock::unix_us;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use dray_model::migration::{Side, Step};
use dray_model::task::Exit;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// How long a released container may take until it runs.
const RUN_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause before a container is connected again after that has failed.
const CONNECT_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The pause before a release that has failed is tried again. It is short, because clients are waiting.
pub(crate) const RELEASE_RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How often connecting a container is tried before the whole release counts as failed, and is tried again.
const CONNECT_TRIES: u32 = 5;

/// Lets a restored container run, and tells what came of it.
pub(crate) async fn release(target: &Target, id: &InstanceId) -> Event {
    let began_us = unix_us();
    let began = Instant::now();
    let released = async {
        let (task, lease) = leased(target, id).await?;
        try_release(target, id, &task, lease).await
    };
    match released.await {
        Ok(frozen_us) => {
            let took_us = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
            let step = Step { side: Side::Target, name: "resume".into(), began_us, took_us };
            let freeze_us = frozen_us.map_or(0, |frozen_us| (began_us + took_us).saturating_sub(frozen_us));
            tokio::join!(settle(&target.machine, id), forget_dump(&target.machine, id));
            Event::Released { steps: vec![step], freeze_us }
        }
        Err(error) => {
            tracing::warn!(instance = %id, "let the container run: {error:#}");
            tokio::time::sleep(RELEASE_RETRY_PAUSE).await;
            match ended(&target.machine, id).await {
                Some((exit, reason)) => Event::Exited { exit, stable: false, reason },
                // The container is all that there is of the task, so it is kept, and this is tried again.
                None => Event::Restored { steps: Vec::new() },
            }
        }
    }
}

/// How a restored container has ended, and why. `None` if it hasn't, or if nobody knows.
pub(super) async fn ended(machine: &Machine, id: &InstanceId) -> Option<(Exit, Option<String>)> {
    let state = match timeout(RUN_TIMEOUT, find(machine, id)).await {
        // A shim that doesn't answer may still have the container.
        Err(_) => return None,
        Ok(Ok(Adopted::Live(_, state))) if state.phase != Phase::Exited => return None,
        Ok(Ok(Adopted::Live(_, state) | Adopted::Dead(Some(state)))) => state.exit,
        Ok(Ok(Adopted::Dead(None)) | Err(_)) => None,
    };
    Some(state.map_or((life::lost(), None), |exit| (model_exit(&exit), exit.error)))
}

/// The assigned task, and until when it may run. If the task needs a lease, this waits for one.
async fn leased(target: &Target, id: &InstanceId) -> Result<(TaskAssignment, Option<u64>)> {
    failpoint::reach(&target.machine.config.name, "target-committed").await?;
    let task = target.node.task(id)?;
    let lease = life::lease(&target.life, &task).await?;
    Ok((task, lease))
}

/// Lets a restored container run. Returns when the source has frozen it, in Unix µs. This may be repeated until the
/// container ends.
pub(super) async fn try_release(
    target: &Target,
    id: &InstanceId,
    task: &TaskAssignment,
    lease: Option<u64>,
) -> Result<Option<u64>> {
    let packets = target.life.packets.take(id);
    let frozen_us = packets.as_ref().map(|packets| packets.frozen_us);
    let resume = async {
        failpoint::reach(&target.machine.config.name, "target-resuming").await?;
        let instance = id.clone();
        let resume = move |machine: &Machine| {
            restore_io_limits(machine, &instance);
            // All containers go on at the same time. The main container is told last: as long as it waits, the next agent releases all.
            let mut released = Vec::new();
            for member in active(machine, &instance)?.iter().rev() {
                let (container, _) = live(machine, member)?;
                if container.lease(lease)?.held == Some(Hook::PostRestore) && !member.is_main() {
                    container.answer(Hook::PostRestore, true)?;
                }
                released.push(container);
            }
            released.iter().rev().try_for_each(run)
        };
        target.machine.blocking(resume).await
    };
    // The container's sockets are restored, so no packet will be answered with a reset.
    match packets {
        // Both at once, because both take time. What the container sends before it is connected is kept.
        Some(packets) => {
            let (resumed, connected) =
                tokio::join!(resume, connect(&target.machine, id, task.ip, Some(packets)));
            resumed.and(connected)?;
        }
        None => {
            open_loopback(&target.machine, id).await?;
            connect(&target.machine, id, task.ip, None).await?;
            resume.await?;
        }
    }
    if let Err(error) = failpoint::reach(&target.machine.config.name, "target-filling").await {
        tracing::warn!(instance = %id, "the container runs in spite of this: {error:#}");
    }
    Ok(frozen_us)
}

/// Opens the container's loopback link. An agent that was killed during the restore has left the link closed.
async fn open_loopback(machine: &Machine, id: &InstanceId) -> Result<()> {
    let id = id.clone();
    let open = move |machine: &Machine| {
        let init = live(machine, &id)?.1.init.context("the container has no init")?;
        let init = Process::open(init)?.context("the container has ended")?;
        loopback::open(init.network()?).context("open its loopback link")
    };
    machine.blocking(open).await
}

/// Brings the container's files to the disk. What the container had synced on the source must be synced here before
/// the migration counts as over.
async fn settle(machine: &Machine, id: &InstanceId) {
    let name = id.clone();
    let synced = machine
        .blocking(move |machine| trees(machine, &name)?.iter().try_for_each(|(_, dir)| Ok(sync(dir)?)));
    if let Err(error) = synced.await {
        tracing::error!(instance = %id, "bring the container's files to the disk: {error:#}");
    }
}

/// Connects a container to the network, and delivers the packets that were kept for it and from it.
async fn connect(machine: &Machine, id: &InstanceId, ip: Ipv4Addr, packets: Option<Packets>) -> Result<()> {
    let network = machine.network()?;
    let name = id.to_string();
    lower_shield(machine, &name, ip).await?;
    if let Some(Packets { incoming, outgoing, .. }) = packets {
        let released = network.release_to_instance(incoming, &name).await.map(drop);
        if let Err(error) = released.and_then(|()| network.release_outgoing(outgoing).map(drop)) {
            // The packets will be sent again, and the task runs without them.
            tracing::warn!(instance = %id, "deliver the packets that were kept: {error}");
        }
    }
    if let Err(error) = network.announce(ip) {
        tracing::warn!(instance = %id, "announce the task's address: {error}");
    }
    Ok(())
}

/// Lets packets through to a container and from it. This is tried several times, because a container that runs must
/// be reachable.
async fn lower_shield(machine: &Machine, name: &str, ip: Ipv4Addr) -> Result<()> {
    let network = machine.network()?;
    for tried in 1.. {
        match network.lower_shield(name, ip).await {
            Err(error) if tried < CONNECT_TRIES => {
                tracing::warn!(instance = name, tried, "connect the container: {error}");
                tokio::time::sleep(CONNECT_RETRY_PAUSE).await;
            }
            lowered => return Ok(lowered?),
        }
    }
    Ok(())
}

/// Tells CRIU to let the container run, and waits until it runs. If an earlier try has done that already, the shim
/// says so.
fn run(container: &Container) -> Result<()> {
    let mut events = container.events()?;
    let deadline = Instant::now() + RUN_TIMEOUT;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        match events.next_within(left)?.context("the shim ended")? {
            ShimEvent::State { state } => match state.phase {
                Phase::Running => return Ok(()),
                Phase::Exited => return Err(anyhow!("it has ended")),
                _ if state.held == Some(Hook::PostRestore) => {
                    container.answer(Hook::PostRestore, true)?;
                }
                _ => {}
            },
            ShimEvent::Restored { .. } => return Ok(()),
            ShimEvent::RestoreFailed { message } => return Err(anyhow!(message)),
            ShimEvent::Exited { exit } => return Err(anyhow!("it ended with code {}", exit.code)),
            ShimEvent::Fenced | ShimEvent::Unfenced | ShimEvent::Held { .. } | ShimEvent::Filled { .. } => {}
        }
    }
}
