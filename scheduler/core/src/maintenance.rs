//! Decides the course of a rolling maintenance ([`dray_model::maintenance`]): the order of the
//! machines, whether one may go down, and when its next step begins.
//!
//! The emptiest machine goes first, and drains prefer machines that are done, so only the first
//! machine's tasks migrate twice.
//!
//! In its *turn*, a node goes through the steps of [`MaintenanceStep`]. The leader puts a
//! [`question`] to the node's agent for the steps that the agent performs, and [`decide`] then
//! proposes the next change. A node is *cordoned* while `draining` is set.

use std::collections::BTreeSet;
use std::time::Duration;

use dray_model::ids::NodeName;
use dray_model::maintenance::{MachineCommand, Maintenance, MaintenanceSpec, MaintenanceStep};
use dray_model::node::PlannedOutage;
use dray_model::{Node, Task, TaskId};
use humantime::format_duration;

use crate::command::{Command, MaintenanceChange, Op};
use crate::conditions::{DRAINED, of_node};
use crate::liveness::witnesses;
use crate::load::ClusterLoad;
use crate::outcome::BlockedTask;
use crate::place::{
    ClusterSnapshot, DrainMethod, DrainPlan, is_crashing, plan_drain, to_drain, waits_for_budget,
};
use crate::state::State;
use crate::volume_replication::VolumeGroup;

/// How long a blocker must last to fail a step. Many pass by themselves. Twice the default time
/// after which a silent node is lost.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(30);

/// What the leader has found out beside the replicated state.
#[derive(Debug, Clone, Default)]
pub struct Observation {
    pub leader: u64,
    /// The schedulers that respond and have caught up.
    pub healthy: BTreeSet<u64>,
    /// The answer of the current node's agent to [`question`]. `None` if it has given none.
    pub answer: Option<AgentAnswer>,
    pub loads: ClusterLoad,
}

/// What the leader asks the current node's agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AgentQuestion {
    Connections,
    /// Starts the command unless this attempt has, and asks how it is doing.
    Run(MachineCommand),
}

/// An agent's answer to an [`AgentQuestion`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AgentAnswer {
    /// Connections remain, or the command runs. Has a description.
    Busy(String),
    /// New connections to this task's floating IP still arrive at the node.
    HookPending(TaskId),
    Done,
    Failed(String),
}

/// What the leader does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MaintenanceAction {
    Propose(MaintenanceChange),
    TransferLeadership(u64),
}

/// How the current step is doing.
enum StepStatus {
    Done,
    Waiting(String),
    /// The step won't end unless something changes.
    Blocked(String),
    Failed(String),
}

/// Orders the machines by their turns.
pub fn order<'a>(state: &State, nodes: impl Iterator<Item = &'a Node>) -> Vec<NodeName> {
    let mut names: Vec<_> = nodes.map(|node| node.name.clone()).collect();
    names.sort_by_cached_key(|name| (to_drain(state, name).len(), name.clone()));
    names
}

/// Returns the scheduler on a node's machine.
pub fn scheduler_on(state: &State, node: &Node) -> Option<u64> {
    let own: Vec<_> =
        node.info.addresses().map(Into::into).chain([node.info.peer_address.ip()]).collect();
    state
        .members()
        .current()
        .iter()
        .find(|(_, member)| own.contains(&member.address.ip()))
        .map(|(id, _)| *id)
}

/// Returns why a node's turn can't begin now, if it can't.
pub fn blocker(
    state: &State,
    spec: &MaintenanceSpec,
    node: &Node,
    observed: &Observation,
) -> Option<String> {
    let name = &node.name;
    if !node.is_responsive() {
        return Some(format!("{name} doesn't respond"));
    }

    if matches!(spec.command, Some(MachineCommand::Shell(_)))
        && !node.info.capabilities.allows_commands
    {
        return Some(format!(
            "{name} runs no commands of users; set `maintenance.allow_commands = true` in its \
             node-agent.toml"
        ));
    }

    quorum_blocker(state, spec, node, observed)
        .or_else(|| broken_machine(state))
        .or_else(|| stuck_tasks(state, spec, name, observed))
}

/// Returns why Dray can't be installed on a node now, if it can't. That restarts the machine's
/// scheduler, but leaves its tasks where they are.
fn install_blocker(
    state: &State,
    spec: &MaintenanceSpec,
    node: &Node,
    observed: &Observation,
) -> Option<String> {
    if !node.is_responsive() {
        return Some(format!("{} doesn't respond", node.name));
    }
    quorum_blocker(state, spec, node, observed).or_else(|| broken_machine(state))
}

/// Describes the tasks that couldn't leave a node if its turn began now.
fn stuck_tasks(
    state: &State,
    spec: &MaintenanceSpec,
    name: &NodeName,
    observed: &Observation,
) -> Option<String> {
    let blocked = plan_turn(state, spec, name, observed).blocked;
    let (BlockedTask { task, reason }, others) = blocked.split_first()?;
    let remedy = if spec.allow_stop {
        ""
    } else {
        "; to stop such tasks during their machine's turn, use --allow-stop"
    };

    Some(match others.len() {
        0 => format!("{task} can't leave {name}: {reason}{remedy}"),
        more => format!("{task} and {more} more can't leave {name}: {reason}{remedy}"),
    })
}

/// Returns the tasks that would lose their memory if a node's turn began now.
pub fn stopped_tasks(
    state: &State,
    spec: &MaintenanceSpec,
    name: &NodeName,
    observed: &Observation,
) -> Vec<TaskId> {
    let mut fallbacks = plan_turn(state, spec, name, observed).fallbacks;
    fallbacks.retain(|_, (method, _)| matches!(method, DrainMethod::Restart | DrainMethod::Stop));
    // A crashing task has no memory to lose.
    fallbacks.retain(|task, _| !state.task(task).is_some_and(is_crashing));
    fallbacks.into_keys().collect()
}

fn plan_turn(
    state: &State,
    spec: &MaintenanceSpec,
    name: &NodeName,
    observed: &Observation,
) -> DrainPlan {
    let mut draft = state.clone();
    crate::apply(
        &mut draft,
        state.applied() + 1,
        &Command::new(state.clock_ms(), Op::Drain { node: name.clone() }),
    );
    draft.edit_node(name, |node| node.outage = Some(PlannedOutage { allow_stop: spec.allow_stop }));

    plan_drain(ClusterSnapshot::with_loads(&draft, &observed.loads), name)
}

fn quorum_blocker(
    state: &State,
    spec: &MaintenanceSpec,
    node: &Node,
    observed: &Observation,
) -> Option<String> {
    if spec.allow_outage {
        return None;
    }

    let own = scheduler_on(state, node)?;
    let all = state.members().voters().count();
    let left = substitutes(state, own, observed).count();
    (2 * left <= all).then(|| {
        format!(
            "without {}, only {left} of {all} schedulers would be up, which is no quorum; fix or \
             add schedulers, or use --allow-outage",
            node.name
        )
    })
}

fn substitutes<'a>(
    state: &'a State,
    own: u64,
    observed: &'a Observation,
) -> impl Iterator<Item = u64> + 'a {
    state.members().voters().filter(move |id| *id != own && observed.healthy.contains(id))
}

/// Returns why a command or a reboot must not begin now. Much can change before a user resumes.
fn reason_not_to_go_down(
    state: &State,
    spec: &MaintenanceSpec,
    node: &Node,
    observed: &Observation,
) -> Option<String> {
    let left = to_drain(state, &node.name)
        .first()
        .map(|task| format!("{} is on {} again", task.id, node.name));
    left.or_else(|| quorum_blocker(state, spec, node, observed))
}

/// Returns what to ask the agent of the node whose turn it is. Asking to `Run` a command also
/// starts it. Returns `None` if the step needs nothing from the agent, or if a user has uncordoned
/// the node.
pub fn question(
    state: &State,
    running: &Maintenance,
    observed: &Observation,
) -> Option<AgentQuestion> {
    let node = state.node(running.current()?)?;
    match running.step {
        MaintenanceStep::Installing => match quorum_blocker(state, &running.spec, node, observed) {
            Some(_) => None,
            None => Some(AgentQuestion::Run(MachineCommand::Install)),
        },
        MaintenanceStep::Connections | MaintenanceStep::Command | MaintenanceStep::Rebooting
            if !node.draining =>
        {
            None
        }
        // Don't start a command or a reboot if a task is back on the node, or the quorum is at
        // risk.
        MaintenanceStep::Command | MaintenanceStep::Rebooting
            if reason_not_to_go_down(state, &running.spec, node, observed).is_some() =>
        {
            None
        }
        MaintenanceStep::Waiting
        | MaintenanceStep::Draining
        | MaintenanceStep::Recovering
        | MaintenanceStep::Returning => None,
        MaintenanceStep::Connections => Some(AgentQuestion::Connections),
        MaintenanceStep::Command => running.spec.command.clone().map(AgentQuestion::Run),
        // A new boot ID shows that the node has rebooted already.
        MaintenanceStep::Rebooting if node.info.boot_id != running.boot_id => None,
        MaintenanceStep::Rebooting => Some(AgentQuestion::Run(MachineCommand::Reboot)),
    }
}

/// Decides what to do about a running maintenance, if anything.
pub fn decide(
    state: &State,
    running: &Maintenance,
    observed: &Observation,
    now_ms: u64,
) -> Option<MaintenanceAction> {
    let attempt = running.attempt;
    // A node that has been removed needs no maintenance.
    let Some(node) = state.node(running.current()?) else {
        return Some(MaintenanceAction::Propose(MaintenanceChange::Advance { attempt }));
    };

    let change = match step_status(state, running, node, observed, now_ms) {
        StepStatus::Done => {
            // The leader hands over before its own machine goes down.
            if let Some(new_leader) = leader_to_hand_over_to(state, running, node, observed) {
                return Some(MaintenanceAction::TransferLeadership(new_leader));
            }
            MaintenanceChange::Advance { attempt }
        }
        StepStatus::Failed(message) => MaintenanceChange::Fail { attempt, message },
        StepStatus::Blocked(message) if has_blocked_too_long(running, &message, now_ms) => {
            MaintenanceChange::Fail { attempt, message }
        }
        StepStatus::Waiting(message) | StepStatus::Blocked(message) => {
            if has_step_timed_out(running, now_ms) {
                let timeout = format_duration(running.spec.step_timeout);
                let message = format!("timed out after {timeout}: {message}");
                MaintenanceChange::Fail { attempt, message }
            } else if message != running.message {
                MaintenanceChange::Note { attempt, message }
            } else {
                return None;
            }
        }
    };

    Some(MaintenanceAction::Propose(change))
}

/// A new message is recorded with its time. So a blocker that equals the recorded message has
/// lasted since `message_ms`.
fn has_blocked_too_long(running: &Maintenance, blocker: &str, now_ms: u64) -> bool {
    let elapsed = Duration::from_millis(now_ms.saturating_sub(running.message_ms));
    blocker == running.message && elapsed >= BLOCKED_TIMEOUT
}

/// The wait for connections is exempt, because it has a timeout of its own.
fn has_step_timed_out(running: &Maintenance, now_ms: u64) -> bool {
    let elapsed = Duration::from_millis(now_ms.saturating_sub(running.since_ms));
    elapsed >= running.spec.step_timeout && running.step != MaintenanceStep::Connections
}

/// Returns the scheduler that must take over before the next step, preferring one whose machine is
/// done.
fn leader_to_hand_over_to(
    state: &State,
    running: &Maintenance,
    node: &Node,
    observed: &Observation,
) -> Option<u64> {
    let is_back = matches!(
        running.step,
        MaintenanceStep::Rebooting | MaintenanceStep::Recovering | MaintenanceStep::Returning
    );
    let own = scheduler_on(state, node).filter(|own| *own == observed.leader && !is_back)?;
    let pending: BTreeSet<u64> = running
        .remaining()
        .iter()
        .filter_map(|name| scheduler_on(state, state.node(name)?))
        .collect();
    substitutes(state, own, observed).min_by_key(|id| pending.contains(id))
}

/// Returns how the current step of `node`'s turn is doing.
fn step_status(
    state: &State,
    running: &Maintenance,
    node: &Node,
    observed: &Observation,
    now_ms: u64,
) -> StepStatus {
    let name = &node.name;
    let spec = &running.spec;

    match running.step {
        MaintenanceStep::Waiting if running.is_installing() => {
            install_blocker(state, spec, node, observed)
                .map_or(StepStatus::Done, StepStatus::Blocked)
        }
        MaintenanceStep::Installing => install_status(state, spec, node, observed),
        // The node still has its tasks, which the new agent must have taken over.
        MaintenanceStep::Recovering if running.is_installing() => {
            reason_node_not_recovered(state, node, observed, now_ms)
                .or_else(|| reason_workloads_not_recovered(state, running, now_ms))
                .map_or(StepStatus::Done, StepStatus::Waiting)
        }

        MaintenanceStep::Waiting => match blocker(state, spec, node, observed) {
            Some(why) => blocked_unless_awaiting_budget(state, node, why),
            None => StepStatus::Done,
        },
        MaintenanceStep::Recovering => reason_node_not_recovered(state, node, observed, now_ms)
            .map_or(StepStatus::Done, StepStatus::Waiting),
        MaintenanceStep::Returning => reason_workloads_not_recovered(state, running, now_ms)
            .map_or(StepStatus::Done, StepStatus::Waiting),
        // The boot ID changes with each boot.
        MaintenanceStep::Rebooting if node.info.boot_id != running.boot_id => StepStatus::Done,

        // The remaining steps need a drained node.
        MaintenanceStep::Draining
        | MaintenanceStep::Rebooting
        | MaintenanceStep::Connections
        | MaintenanceStep::Command
            if !node.draining =>
        {
            StepStatus::Failed(format!("{name} was uncordoned"))
        }
        MaintenanceStep::Draining => drain_status(state, node),
        MaintenanceStep::Rebooting => {
            if let Some(AgentAnswer::Failed(why)) = &observed.answer {
                return StepStatus::Failed(format!("on {name}: {why}"));
            }
            // The reboot isn't requested while it is unsafe to go down. If so, report that reason.
            let hazard = reason_not_to_go_down(state, spec, node, observed);
            StepStatus::Waiting(hazard.unwrap_or_else(|| format!("waiting for {name} to boot")))
        }
        MaintenanceStep::Connections | MaintenanceStep::Command => {
            status_from_answer(state, running, node, observed, now_ms)
        }
    }
}

/// Returns the status of the installation of Dray, during which the node's agent restarts.
fn install_status(
    state: &State,
    spec: &MaintenanceSpec,
    node: &Node,
    observed: &Observation,
) -> StepStatus {
    let name = &node.name;
    match &observed.answer {
        Some(AgentAnswer::Done) => StepStatus::Done,
        Some(AgentAnswer::Failed(why)) => StepStatus::Failed(format!("on {name}: {why}")),
        Some(AgentAnswer::Busy(activity)) => StepStatus::Waiting(activity.clone()),
        Some(AgentAnswer::HookPending(_)) | None => {
            let hazard = quorum_blocker(state, spec, node, observed);
            StepStatus::Waiting(hazard.unwrap_or_else(|| format!("{name} doesn't respond")))
        }
    }
}

/// Returns the status of a step that the node's agent performs: the wait for connections to close,
/// or the command.
fn status_from_answer(
    state: &State,
    running: &Maintenance,
    node: &Node,
    observed: &Observation,
    now_ms: u64,
) -> StepStatus {
    let name = &node.name;
    let spec = &running.spec;
    let awaits_connections = running.step == MaintenanceStep::Connections;
    let elapsed = Duration::from_millis(now_ms.saturating_sub(running.since_ms));
    let is_past_connections_timeout = elapsed >= spec.connections_timeout;

    let Some(answer) = &observed.answer else {
        // While waiting for connections, a silent agent blocks the step, which then soon fails. But
        // a command may well interrupt the agent, so that step waits until its timeout.
        if awaits_connections {
            return StepStatus::Blocked(format!(
                "{name} doesn't respond, or can't update its firewall"
            ));
        }

        // The agent isn't even asked while it is unsafe to go down. If so, report that reason.
        let hazard = reason_not_to_go_down(state, spec, node, observed);
        return StepStatus::Waiting(hazard.unwrap_or_else(|| format!("{name} doesn't respond")));
    };

    match answer {
        AgentAnswer::Failed(why) => StepStatus::Failed(format!("on {name}: {why}")),
        AgentAnswer::HookPending(task) => {
            let message = format!("the hook hasn't moved the floating IP of {task} yet");
            if is_past_connections_timeout {
                StepStatus::Failed(format!("{message}; see `clusterctl get events`, and resume"))
            } else {
                StepStatus::Waiting(message)
            }
        }
        // The command is still running, or the connections have time left to close.
        AgentAnswer::Busy(activity) if !awaits_connections || !is_past_connections_timeout => {
            StepStatus::Waiting(activity.clone())
        }
        // Connections are still open after their timeout, and the user hasn't allowed cutting them.
        AgentAnswer::Busy(remaining) if !spec.cut_connections => StepStatus::Failed(format!(
            "{remaining}; resume to wait longer, or cancel and start again with --cut-connections \
             (docs/maintenance.md)"
        )),
        // The step is over, or the remaining connections may be cut. The next step may take the
        // machine down, so check the quorum and the drain once more.
        AgentAnswer::Busy(_) | AgentAnswer::Done => {
            match quorum_blocker(state, spec, node, observed) {
                Some(why) => StepStatus::Blocked(why),
                None => drain_status(state, node),
            }
        }
    }
}

/// A step isn't blocked, only waiting, while one of the node's tasks waits for its disruption
/// budget.
fn blocked_unless_awaiting_budget(state: &State, node: &Node, why: String) -> StepStatus {
    if waits_for_budget(state, &node.name) {
        StepStatus::Waiting(why)
    } else {
        StepStatus::Blocked(why)
    }
}

/// Returns whether a node that shuts down has nothing left to wait for, and how far its drain is.
pub fn shutdown_progress(state: &State, node: &Node) -> (bool, String) {
    match drain_status(state, node) {
        StepStatus::Done => (true, format!("{} is drained", node.name)),
        StepStatus::Waiting(message) => (false, message),
        StepStatus::Blocked(message) | StepStatus::Failed(message) => (true, message),
    }
}

fn drain_status(state: &State, node: &Node) -> StepStatus {
    match of_node(state, node).into_iter().find(|condition| condition.kind == DRAINED) {
        Some(condition) if condition.failed => {
            blocked_unless_awaiting_budget(state, node, condition.message)
        }
        Some(condition) if !condition.status => StepStatus::Waiting(condition.message),
        Some(_) | None if is_needed_as_witness(state, node) => StepStatus::Waiting(format!(
            "waiting for the other node to stop relying on {}",
            node.name
        )),
        Some(_) | None => StepStatus::Done,
    }
}

/// Names a machine that has failed since its turn, perhaps because of it.
fn broken_machine(state: &State) -> Option<String> {
    let open = state.open_maintenance()?;
    let mut done = open
        .nodes
        .iter()
        .filter(|name| !open.remaining().contains(*name))
        .filter_map(|name| state.node(name));
    let name =
        &done.find(|node| !node.is_responsive() || state.blocking_fault(node).is_some())?.name;

    Some(format!("{name} has failed since its turn; see `clusterctl describe node {name}`"))
}

fn is_needed_as_witness(state: &State, node: &Node) -> bool {
    let mut in_use = state.witnesses().known_at(0);
    witnesses::excused(state) == Some(&node.name)
        && in_use.any(|members| members.len() > 1 && members.contains(&node.name))
}

/// Returns a message about the first thing on a node's machine that doesn't work again yet, if any.
/// Missing CRIU counts only if another node has it, since a cluster may do without.
fn reason_node_not_recovered(
    state: &State,
    node: &Node,
    observed: &Observation,
    now_ms: u64,
) -> Option<String> {
    let name = &node.name;
    if !node.is_responsive() {
        Some(format!("waiting for the agent of {name}"))
    } else if node.info.capabilities.criu.is_empty()
        && state.ready_nodes().any(|other| !other.info.capabilities.criu.is_empty())
    {
        Some(format!(
            "{name} has no working CRIU, so no task can migrate there; see `clusterctl doctor`"
        ))
    } else if node.unprobed {
        Some(format!("waiting for the probes of {name}"))
    } else if let Some((probe, fault)) = state.blocking_fault(node) {
        Some(format!("the probe `{probe}` fails on {name}: {}", fault.message))
    } else if let Some(path) = node.info.capabilities.unmounted_paths().next() {
        Some(format!("waiting for shared path {path} to be mounted on {name}"))
    } else if let Some(id) = scheduler_on(state, node).filter(|id| !observed.healthy.contains(id)) {
        Some(format!("waiting for scheduler {id} to catch up"))
    } else {
        let daemon_tasks = state.tasks_on(name).filter(|task| state.is_daemon_task(task));
        first_unsteady_task(state, daemon_tasks, now_ms)
    }
}

/// Returns what a machine's turn has weakened, so that the next must wait.
fn reason_workloads_not_recovered(
    state: &State,
    running: &Maintenance,
    now_ms: u64,
) -> Option<String> {
    for group in VolumeGroup::all(state) {
        let volume = group.first();
        if volume.retired_replica.is_some() && state.is_ready(&volume.node) {
            return Some(format!("waiting for the new replica of volume {}", volume.id));
        }
    }

    first_unsteady_task(state, running.drained.iter().filter_map(|id| state.task(id)), now_ms)
}

/// Returns a waiting message for the first of `tasks` that should be serving, but isn't ready, or
/// has been ready for less than its workload's `minReady`.
fn first_unsteady_task<'a>(
    state: &State,
    tasks: impl Iterator<Item = &'a Task>,
    now_ms: u64,
) -> Option<String> {
    let started_ms = state.maintenance()?.started_ms;
    let should_serve = |task: &&Task| {
        state.is_wanted(&task.id)
            && !task.paused
            && task.suspended.is_none()
            && !state.has_exited(task)
    };

    for task in tasks.filter(should_serve) {
        let ready_ms = task.observed.last_transition_ms;
        // The workload exists, because the task is wanted.
        let min_ready = state.workload(&task.id.workload)?.spec.update.min_ready;
        // A task that has been ready since before the maintenance needn't prove itself.
        let became_ready_recently = ready_ms > started_ms
            && Duration::from_millis(now_ms.saturating_sub(ready_ms)) < min_ready;
        if became_ready_recently || !state.is_task_ready(task) {
            return Some(format!(
                "waiting for task {0} to be ready; see `clusterctl describe task {0:#}`",
                task.id
            ));
        }
    }

    None
}
