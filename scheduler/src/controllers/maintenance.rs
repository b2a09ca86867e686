//! Drives the rolling maintenance while this scheduler is the Raft leader.
//! [`dray_scheduler_core::maintenance`] decides.
//!
//! All progress is in the log, and an agent runs each attempt's command once, so the next leader
//! just goes on.

use std::time::Duration;

use dray_model::maintenance::{MachineCommand, Maintenance, MaintenancePhase, MaintenanceStep};
use dray_model::{Node, TaskId};
use dray_proto::internal::{
    ConnectionsRequest, HasFloatingIpRequest, RunCommandRequest, run_command_request,
    run_command_response,
};
use dray_scheduler_core::maintenance::{
    AgentAnswer, AgentQuestion, MaintenanceAction, decide, question,
};
use dray_scheduler_core::{Op, State};
use tokio::time::{sleep, timeout};

use crate::api::Api;
use crate::cluster::{Cluster, try_call};

/// A judgment: each step of a maintenance ends up to this late, and each check may call an agent.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Far above a round trip to a busy agent. A node that is rebooting holds up a check for this long.
const AGENT_TIMEOUT: Duration = Duration::from_secs(5);
/// An agent's message is stored in the replicated state. This fits the last lines of a command's
/// output.
const MESSAGE_BYTES_MAX: usize = 2000;

/// What driving a maintenance needs.
#[derive(Debug, Clone)]
pub struct MaintenanceController {
    pub cluster: Cluster,
    pub api: Api,
    pub agents: crate::nodes::agents::AgentChannels,
}

impl MaintenanceController {
    /// Runs until the Raft replica stops.
    pub async fn run(self) {
        self.cluster.while_leading(|| self.lead()).await;
    }

    /// Advances the running maintenance at intervals, whenever there is one.
    async fn lead(&self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if self.cluster.handle().view(|state| running_maintenance(state).is_none()) {
                continue;
            }

            // Confirm the leadership with a quorum, and only then read the state. A deposed leader
            // must not reboot a machine for a step that has been canceled since.
            if self.cluster.local_read_index().await.is_err() {
                continue;
            }

            let state = self.cluster.handle().view(State::clone);
            if let Some(running) = running_maintenance(&state) {
                self.advance(&state, running).await;
            }
        }
    }

    /// Observes the cluster, asks the node's agent what the current step needs to know, and carries
    /// out the decision.
    #[tracing::instrument(
        name = "maintenance",
        level = "debug",
        skip_all,
        fields(node = running.current().map(ToString::to_string), step = ?running.step)
    )]
    async fn advance(&self, state: &State, running: &Maintenance) {
        // The nodes' loads are needed only for the capacity check before a machine's drain starts.
        let with_loads = running.step == MaintenanceStep::Waiting;
        let mut observation = self.api.observe_for_maintenance(with_loads).await;
        if let Some(question) = question(state, running, &observation) {
            let mut answer = self.ask(state, running, question).await;
            if let Some(AgentAnswer::Busy(text) | AgentAnswer::Failed(text)) = &mut answer {
                dray_model::event::shorten(text, MESSAGE_BYTES_MAX);
            }
            observation.answer = answer;
        }

        match decide(state, running, &observation, self.cluster.now_ms()) {
            Some(MaintenanceAction::Propose(change)) => {
                // This is refused if the maintenance has changed meanwhile. After any failure, the
                // next call decides again.
                if let Err(error) = self.cluster.propose_as_leader(Op::Maintain(change)).await {
                    tracing::debug!(%error, "failed to record the progress of a maintenance");
                }
            }
            Some(MaintenanceAction::TransferLeadership(to)) => {
                self.cluster.handle().transfer_leader(to).await;
            }
            None => {}
        }
    }

    async fn ask(
        &self,
        state: &State,
        running: &Maintenance,
        question: AgentQuestion,
    ) -> Option<AgentAnswer> {
        let node = state.node(running.current()?)?;
        match question {
            AgentQuestion::Connections => self.check_connections(state, running, node).await,
            AgentQuestion::Run(command) => self.run_command(running, node, command).await,
        }
    }

    /// Finds out whether external traffic still depends on a drained node: a floating IP that its
    /// new node hasn't acquired yet, or open connections. Returns `None` if the node's agent
    /// doesn't answer.
    async fn check_connections(
        &self,
        state: &State,
        running: &Maintenance,
        node: &Node,
    ) -> Option<AgentAnswer> {
        if let Some(task) = self.task_awaiting_floating_ip(state, running).await {
            return Some(AgentAnswer::HookPending(task.clone()));
        }

        // A count is final only if no connection can start after it. A node without a firewall
        // publishes no ports.
        let request = ConnectionsRequest { wait_for_refusal: node.info.capabilities.firewall };
        let counting = self.api.connections(state, &node.name, request);
        let response = timeout(AGENT_TIMEOUT, counting).await;
        let Ok(Ok(connections)) = response else { return None };
        if connections.items.is_empty() {
            return Some(AgentAnswer::Done);
        }

        // The message names only the first few tasks.
        let tasks: Vec<&str> =
            connections.items.iter().take(5).map(|item| item.task.as_str()).collect();
        Some(AgentAnswer::Busy(format!(
            "external connections of {} still depend on {}",
            tasks.join(", "),
            node.name
        )))
    }

    /// Has a node's agent run a command, and returns how far it is, or `None` if the agent doesn't
    /// answer. The agent runs each attempt's command once, so repeating the call polls it.
    async fn run_command(
        &self,
        running: &Maintenance,
        node: &Node,
        command: MachineCommand,
    ) -> Option<AgentAnswer> {
        let is_install = command == MachineCommand::Install;
        let command = match command {
            MachineCommand::Install => run_command_request::Command::Install(true),
            MachineCommand::Upgrade => run_command_request::Command::Upgrade(true),
            MachineCommand::Reboot => {
                run_command_request::Command::RebootFrom(running.boot_id.clone())
            }
            MachineCommand::Shell(text) => run_command_request::Command::Shell(text),
        };
        let request = RunCommandRequest {
            started_ms: running.started_ms,
            attempt: running.attempt,
            command: Some(command),
        };

        let mut agent = self.agents.peer_client(&node.name, node.info.peer_address).ok()?;
        let response = try_call(AGENT_TIMEOUT, agent.run_command(request)).await?;

        Some(match response.outcome {
            None => AgentAnswer::Busy(format!("the command is still running on {}", node.name)),
            // Until the new agent has registered, the node's record shows the old one's health.
            Some(run_command_response::Outcome::Succeeded(_))
                if is_install && response.agent_version != node.info.capabilities.agent_version =>
            {
                AgentAnswer::Busy(format!("waiting for the new agent of {} to register", node.name))
            }
            Some(run_command_response::Outcome::Succeeded(_)) => AgentAnswer::Done,
            Some(run_command_response::Outcome::Failure(why)) => AgentAnswer::Failed(why),
        })
    }

    /// Returns a drained task whose floating IP its new node hasn't acquired yet.
    async fn task_awaiting_floating_ip<'a>(
        &self,
        state: &'a State,
        running: &Maintenance,
    ) -> Option<&'a TaskId> {
        for id in &running.drained {
            if let Some(task) = state.task(id)
                && task.floating_ip.is_some()
                && task.observed.is_ready()
                && let Some(node) = state.node_of(task)
                && !self.has_floating_ip(node, id).await
            {
                return Some(&task.id);
            }
        }

        None
    }

    /// Whether a node confirms that it has acquired a task's floating IP.
    async fn has_floating_ip(&self, node: &Node, task: &TaskId) -> bool {
        let Ok(mut agent) = self.agents.peer_client(&node.name, node.info.peer_address) else {
            return false;
        };

        let request = HasFloatingIpRequest { task: task.to_string() };
        let response = try_call(AGENT_TIMEOUT, agent.has_floating_ip(request)).await;
        response.is_some_and(|response| response.acquired)
    }
}

/// Returns the maintenance that the leader should drive now.
fn running_maintenance(state: &State) -> Option<&Maintenance> {
    if state.identity().is_on_hold() {
        return None;
    }
    state.open_maintenance().filter(|open| open.phase == MaintenancePhase::Running)
}
