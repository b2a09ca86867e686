//! Adopts the containers left by a previous agent process.
//!
//! Adoption only inspects containers, with two exceptions: it kills sidecars that outlived their main
//! container, and freezes those that an interrupted pause missed. Half-created instances count as failed, and
//! are removed or recreated once a leader has sent an assignment.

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

/// Failure message for operations that an agent restart interrupted.
const AGENT_RESTARTED: &str = "interrupted by a restart of the node agent";

/// How long a restarted agent waits for a shim to respond.
const SHIM_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before inspecting an instance again when its state could not be determined.
const SILENT_PAUSE: Duration = Duration::from_secs(1);

/// Inspects every instance on this node and returns the observed state.
pub(crate) async fn adopt(parts: &Parts, assignment: &Assignment) -> Result<Observed> {
    // Include sidecars: the previous agent may have died while replacing their main container.
    let mut ids = BTreeSet::new();
    for name in parts.life.machine.runtime.list().context("failed to list containers")? {
        match instance_of(name.as_str()) {
            Some(id) => ids.extend([id]),
            None => tracing::warn!("ignoring container {name}: its name is not a valid instance ID"),
        }
    }
    let instances = join_all(ids.iter().map(|id| look(parts, id, assignment))).await;
    let observed = Observed { instances: ids.into_iter().zip(instances).collect() };
    sweep_links(&parts.life.machine, &observed).await;
    Ok(observed)
}

/// Determines one instance's state from its shims. If that is inconclusive, the node actor is notified later
/// to inspect it again.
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

/// The states of the secondary containers that haven't finished. An entry is `None` if its shim has exited.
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

/// Merges the states of a task's containers into one. The task counts as restored only when all its
/// containers are.
fn as_one(mut main: State, companions: &[Option<State>]) -> State {
    for companion in companions {
        main.filling |= main.exit.is_none() && companion.as_ref().is_some_and(|state| state.filling);
        if main.held == Some(Hook::PostRestore) {
            main.held = match companion {
                Some(state) if state.started_at_ms.is_some() => main.held,
                Some(state) if state.phase == Phase::Restoring => state.held,
                // Treat this as an interrupted restore.
                Some(_) | None => Some(Hook::SetupNamespaces),
            };
        }
    }
    main
}

/// Marks an instance's state as unknown and schedules another inspection. No action may be taken on the
/// instance until then.
fn silent(parts: &Parts, id: &InstanceId) -> Instance {
    let (life, id) = (parts.life.clone(), id.clone());
    tokio::spawn(async move {
        tokio::time::sleep(SILENT_PAUSE).await;
        // Ignore the result: the node actor inspects the instance itself.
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
        // CRIU continues without the agent. Soon it will either wait in its last hook, or the container will
        // be running.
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
        // The container was frozen for a migration or checkpoint. The leader's next assignment decides
        // whether it is thawed.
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

/// The observed state of an instance that was migrating to this node.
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

/// The observed state of an instance whose shim or container has exited.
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

/// Deletes the veth links of instances that no longer exist.
async fn sweep_links(machine: &Machine, observed: &Observed) {
    let Ok(network) = machine.network() else { return };
    let known: BTreeSet<String> = observed.instances.keys().map(|id| runtime_id(id).to_string()).collect();
    let ends = network.host_ends().await.unwrap_or_default();
    for end in ends.iter().filter(|end| end.instance.as_ref().is_none_or(|name| !known.contains(name))) {
        if let Err(error) = network.delete_host_end(end).await {
            tracing::warn!(link = end.link, "failed to delete stale veth link: {:#}", anyhow::Error::from(error));
        }
    }
}
