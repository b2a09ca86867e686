//! Finds the containers that an earlier agent has left.
//!
//! This only looks: no container is touched, except companions that have outlived their main container, or that a pause has missed.
//! What was half made counts as failed. Once a leader has said what this
//! node may run, it is removed or made again.

use super::Parts;
use crate::handle::Message;
use crate::instance::{active, cause, find, instance_of, runtime_id};
use crate::life::{kill_companions, lost, model_exit, recall_pause, see_containers, watch, watch_companions};
use crate::machine::Machine;
use crate::probe::standing;
use crate::receive::fetch;
use crate::send::lift_throttle;
use agent_core::observed::Part;
use agent_core::{Instance, Observed, Pause, Stage};
use anyhow::{Context as _, Result};
use container_runtime::{Adopted, Container, Hook, Phase, State};
use dray_linux::clock::unix_ms;
use dray_model::assignment::Assignment;
use dray_model::ids::InstanceId;
use dray_model::migration::{Figures, Side};
use futures::future::join_all;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::timeout;

/// Why something failed that an earlier agent had begun.
const AGENT_RESTARTED: &str = "the node's agent was restarted meanwhile";

/// How long a new agent waits for the answer of a shim.
const SHIM_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before an instance is looked at again whose shim didn't say enough.
const SILENT_PAUSE: Duration = Duration::from_secs(1);

/// Looks at every instance on this node.
pub(crate) async fn adopt(parts: &Parts, assignment: &Assignment) -> Result<Observed> {
    // Sidecars count too: an agent may have died while it replaced their main container.
    let mut ids = BTreeSet::new();
    for name in parts.life.machine.runtime.list().context("list the containers")? {
        match instance_of(name.as_str()) {
            Some(id) => ids.extend([id]),
            None => tracing::warn!("leave the container {name} alone: its name is not that of an instance"),
        }
    }
    let instances = join_all(ids.iter().map(|id| look(parts, id, assignment))).await;
    let observed = Observed { instances: ids.into_iter().zip(instances).collect() };
    sweep_links(&parts.life.machine, &observed).await;
    Ok(observed)
}

/// Looks at one instance. If its shim doesn't say enough, the node task is told later to look again.
pub(crate) async fn look(parts: &Parts, id: &InstanceId, assignment: &Assignment) -> Instance {
    let machine = &parts.life.machine;
    let found = async { anyhow::Ok((find(machine, id).await?, companions(machine, id).await?)) };
    let mut instance = match timeout(SHIM_ANSWER_TIMEOUT, found).await {
        Ok(Ok((Adopted::Live(container, state), others))) => {
            live(parts, id, &container, &as_one(*state, &others), assignment)
        }
        Ok(Ok((Adopted::Dead(state), _))) => dead(state.as_deref()),
        Ok(Err(error)) => failed(format!("{error:#}")),
        Err(_) => silent(parts, id),
    };
    if matches!(instance.stage, Stage::Exited | Stage::Failed) {
        kill_companions(machine, id);
        if let Some(cause) = cause(machine, id) {
            instance = Instance {
                stage: Stage::Exited,
                last_exit: Some(cause.exit),
                message: cause.to_string(),
                has_run: true,
                ..instance
            };
        }
    }
    see_containers(machine, id, &mut instance);
    tracing::info!(instance = %id, stage = ?instance.stage, "adopted");
    instance
}

/// The states of the companions that haven't finished. `None` for one whose shim is gone.
async fn companions(machine: &Machine, id: &InstanceId) -> Result<Vec<Option<State>>> {
    let mut states = Vec::new();
    for member in active(machine, id)?.iter().skip(1) {
        states.push(match find(machine, member).await? {
            Adopted::Live(_, state) => Some(*state),
            Adopted::Dead(_) => None,
        });
    }
    Ok(states)
}

/// The state of a task as if it had one container. It is restored only when all of its containers are.
fn as_one(mut main: State, companions: &[Option<State>]) -> State {
    for companion in companions {
        main.filling |= main.exit.is_none() && companion.as_ref().is_some_and(|state| state.filling);
        if main.held == Some(Hook::PostRestore) {
            main.held = match companion {
                Some(state) if state.started_at_ms.is_some() => main.held,
                Some(state) if state.phase == Phase::Restoring => state.held,
                // As a restore that was cut short.
                Some(_) | None => Some(Hook::SetupNamespaces),
            };
        }
    }
    main
}

/// The state of an instance of which nobody knows whether it runs. Nothing may be done to it until that is known.
fn silent(parts: &Parts, id: &InstanceId) -> Instance {
    let (life, id) = (parts.life.clone(), id.clone());
    tokio::spawn(async move {
        tokio::time::sleep(SILENT_PAUSE).await;
        // Whatever the answer is, the node task looks itself.
        let _ = find(&life.machine, &id).await;
        life.node.tell(Message::Found(id)).await;
    });
    Instance::new(Stage::Silent, unix_ms())
}

fn live(
    parts: &Parts,
    id: &InstanceId,
    container: &Container,
    state: &State,
    assignment: &Assignment,
) -> Instance {
    if state.phase == Phase::Restoring && state.held.is_none() {
        // CRIU works on without the agent. In a moment it either waits in its last hook, or the container runs.
        return silent(parts, id);
    }
    if (state.phase == Phase::Running || state.held == Some(Hook::PostRestore))
        && let Err(error) = watch_companions(&parts.life, id)
    {
        tracing::warn!(instance = %id, "{error:#}");
        return silent(parts, id);
    }
    if state.phase != Phase::Exited
        && let Err(error) = watch(parts.life.clone(), id.clone(), container)
    {
        tracing::warn!(instance = %id, "{error:#}");
        return silent(parts, id);
    }
    if let Err(error) = lift_throttle(&parts.life.machine, id) {
        tracing::warn!(instance = %id, "{error:#}");
    }
    let mut instance = match state.phase {
        Phase::Running if recall_pause(&parts.life.machine, id, state.paused) => {
            Instance { pause: Pause::On, ..Instance::new(Stage::Running, unix_ms()) }
        }
        // A move or a checkpoint has frozen the container. The leader's word decides what becomes of it.
        Phase::Running if state.paused => Instance::new(Stage::Frozen, unix_ms()),
        Phase::Running => Instance::new(Stage::Running, state.started_at_ms.unwrap_or_else(unix_ms)),
        Phase::Restoring if state.held == Some(Hook::PostRestore) => {
            target(Stage::Held, id, assignment, None)
        }
        Phase::Restoring | Phase::Prepared | Phase::Empty => {
            target(Stage::Broken, id, assignment, Some(AGENT_RESTARTED))
        }
        Phase::Created => failed(AGENT_RESTARTED.into()),
        Phase::Exited => dead(Some(state)),
    };
    instance.health = standing(&parts.life.machine, id);
    instance.filling = state.filling;
    instance.has_run |= state.phase == Phase::Running;
    if state.filling {
        fetch(&parts.target, id);
    }
    instance
}

/// The state of an instance that was to come here by a migration.
fn target(stage: Stage, id: &InstanceId, assignment: &Assignment, failure: Option<&str>) -> Instance {
    let mut instance = Instance::new(stage, unix_ms());
    let migration = assignment.migrations.values().find(|m| m.side == Side::Target && m.task.task == id.task);
    instance.part = migration.map(|m| Part {
        migration: m.migration,
        failure: failure.map(Into::into),
        converged: false,
        figures: Figures::default(),
    });
    instance
}

/// The state of an instance whose shim or container is gone.
fn dead(state: Option<&State>) -> Instance {
    let Some(state) = state else { return failed(AGENT_RESTARTED.into()) };
    let exit = state.exit.as_ref().map_or_else(lost, model_exit);
    let mut instance = Instance::new(Stage::Exited, exit.at_ms);
    instance.last_exit = Some(exit);
    instance.message = state.exit.as_ref().and_then(|exit| exit.error.clone()).unwrap_or_default();
    instance.ends_in_a_row = 1;
    instance.has_run = state.started_at_ms.is_some();
    instance
}

fn failed(message: String) -> Instance {
    let mut instance = Instance::new(Stage::Failed, unix_ms());
    instance.message = message;
    instance
}

/// Deletes the network links of instances that are gone.
async fn sweep_links(machine: &Machine, observed: &Observed) {
    let Ok(network) = machine.network() else { return };
    let known: BTreeSet<String> = observed.instances.keys().map(|id| runtime_id(id).to_string()).collect();
    let ends = network.host_ends().await.unwrap_or_default();
    for end in ends.iter().filter(|end| end.instance.as_ref().is_none_or(|name| !known.contains(name))) {
        if let Err(error) = network.delete_host_end(end).await {
            tracing::warn!(link = end.link, "delete the link: {:#}", anyhow::Error::from(error));
        }
    }
}
