//! Resolves the container that a user's request refers to.

use dray_model::assignment::{Assignment, TaskAssignment};
use dray_model::ids::TaskId;
use dray_model::spec;
use dray_runtime::{Adopted, Container, ContainerPhase, ShimState};
use tonic::Status;

use super::AgentService;
use crate::instance::{InstanceContainer, runtime_id};
use crate::rpc;

/// The container selected by a request, in a task assigned to this node.
#[derive(Debug, Clone)]
pub(super) struct SelectedContainer {
    /// The task's assignment, listing only the container that the `exec`, `logs` or similar request
    /// names.
    pub(super) task: TaskAssignment,
    pub(super) spec: spec::Container,
    /// The container's name in the runtime.
    pub(super) name: dray_runtime::InstanceId,
}

impl SelectedContainer {
    /// Finds a task's container by name. An empty name selects the main container.
    pub(super) fn find(
        agent: &AgentService,
        task: &str,
        container: &str,
    ) -> Result<SelectedContainer, Status> {
        let id: TaskId = task.parse().map_err(rpc::invalid_argument)?;
        let task = agent.node.assignment().tasks.get(&id).cloned();
        let task =
            task.ok_or_else(|| Status::not_found(format!("task {id} not found on this node")))?;
        let named = InstanceContainer::named(&task.instance(), &task, container);
        let (member, task) = named.map_err(|error| Status::not_found(format!("{error:#}")))?;

        Ok(SelectedContainer {
            spec: task.template.containers[0].clone(),
            name: runtime_id(&member),
            task,
        })
    }

    /// Returns the container's handle, or an error if it is not running. A frozen container counts
    /// as running.
    pub(super) async fn running(&self, agent: &AgentService) -> Result<Container, Status> {
        match self.adopt(agent).await? {
            Adopted::Live(container, state) if state.phase == ContainerPhase::Running => {
                Ok(container)
            }
            Adopted::Live(..) | Adopted::Dead(_) => Err(self.precondition_error("is not running")),
        }
    }

    /// Returns the state of a running or exited container. Fails if it has never started on this
    /// node.
    pub(super) async fn require_started(&self, agent: &AgentService) -> Result<ShimState, Status> {
        match self.adopt(agent).await? {
            Adopted::Live(_, state) | Adopted::Dead(Some(state))
                if state.started_at_ms.is_some() =>
            {
                Ok(*state)
            }
            Adopted::Live(..) | Adopted::Dead(_) => {
                Err(self.precondition_error("has not started this container on its current node"))
            }
        }
    }

    /// Whether, since the container was selected, its task has been migrated away, reassigned with
    /// a new fencing epoch, or removed.
    pub(super) fn has_left(&self, assignment: &Assignment) -> bool {
        assignment.tasks.get(&self.task.task).is_none_or(|now| now.epoch != self.task.epoch)
    }

    /// Builds a `FailedPrecondition` error from the task's name followed by text such as "is not
    /// running".
    pub(super) fn precondition_error(&self, predicate: &str) -> Status {
        Status::failed_precondition(format!("{} {predicate}", self.task.task))
    }

    async fn adopt(&self, agent: &AgentService) -> Result<Adopted, Status> {
        let name = self.name.clone();
        let adopted =
            agent.machine.blocking(move |machine| Ok(machine.runtime.adopt(&name)?)).await;
        adopted.map_err(rpc::internal)
    }
}
