//! Finds the container that a user's request means.

use super::{Agent, failed};
use crate::instance::{Member, runtime_id};
use container_runtime::{Adopted, Container, Phase, State};
use dray_model::assignment::{Assignment, TaskAssignment};
use dray_model::ids::{InstanceId, TaskId};
use dray_model::spec;
use dray_proto::v1::ContainerRef;
use tonic::Status;

/// One container of a task that this node owns.
#[derive(Debug, Clone)]
pub(super) struct Chosen {
    /// The task as if it had no other container.
    pub(super) task: TaskAssignment,
    pub(super) spec: spec::Container,
    /// The container's name in the runtime.
    pub(super) name: container_runtime::InstanceId,
}

impl Chosen {
    pub(super) fn find(agent: &Agent, wanted: &ContainerRef) -> Result<Chosen, Status> {
        let id: TaskId = wanted.task.parse().map_err(|e| Status::invalid_argument(format!("{e}")))?;
        let task = agent.node.assignment().tasks.get(&id).cloned();
        let task = task.ok_or_else(|| Status::not_found(format!("{id} isn't on this node")))?;
        let named = Member::named(&InstanceId { task: id, epoch: task.epoch }, &task, &wanted.container);
        let (member, task) = named.map_err(|error| Status::not_found(format!("{error:#}")))?;
        Ok(Chosen { spec: task.template.containers[0].clone(), name: runtime_id(&member), task })
    }

    /// The container, if it runs. It may be frozen.
    pub(super) async fn running(&self, agent: &Agent) -> Result<Container, Status> {
        match self.adopt(agent).await? {
            Adopted::Live(container, state) if state.phase == Phase::Running => Ok(container),
            Adopted::Live(..) | Adopted::Dead(_) => Err(self.refusal("isn't running")),
        }
    }

    /// The state of the container, if it runs or has ended.
    pub(super) async fn started(&self, agent: &Agent) -> Result<State, Status> {
        match self.adopt(agent).await? {
            Adopted::Live(_, state) | Adopted::Dead(Some(state)) if state.started_at_ms.is_some() => {
                Ok(*state)
            }
            Adopted::Live(..) | Adopted::Dead(_) => {
                Err(self.refusal("hasn't run this container on its present node"))
            }
        }
    }

    /// Whether the task has moved away, or was started anew or removed.
    pub(super) fn has_left(&self, assignment: &Assignment) -> bool {
        assignment.tasks.get(&self.task.task).is_none_or(|now| now.epoch != self.task.epoch)
    }

    /// An error that says something about the task: "isn't running".
    pub(super) fn refusal(&self, predicate: &str) -> Status {
        Status::failed_precondition(format!("{} {predicate}", self.task.task))
    }

    async fn adopt(&self, agent: &Agent) -> Result<Adopted, Status> {
        let name = self.name.clone();
        let adopted = agent.machine.blocking(move |machine| Ok(machine.runtime.adopt(&name)?)).await;
        adopted.map_err(|error| failed(&error))
    }
}
