//! The `Tasks` gRPC service. `Logs` and `Exec` are proxied to the agent on the task's node. When the client
//! or the agent disconnects, the other one's stream is dropped.

use super::error::{missing, parse_field, refusal_status};
use super::stream::{ResponseStream, prepend};
use super::watch::WatchSource;
use super::workloads::{labels_of, watched_workloads};
use super::{Api, WriteOptions, concurrently_deleted};
use crate::cluster::RpcResult;
use dray_linux::clock::unix_ms;
use dray_model::ids::{TaskId, WorkloadName};
use dray_model::selector::Selector;
use dray_model::spec::{Container, Labels};
use dray_model::task::TransferPhase;
use dray_model::{MigrationPhase, Task, TaskPhase, Workload};
use dray_proto::v1 as wire;
use scheduler_core::place::waiting::PendingReasons;
use scheduler_core::{Change, Op, Refusal, State};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use tonic::{Request, Response, Status, Streaming};
use wire::exec_request::Message::Start;
use wire::tasks_server::Tasks;
use wire::watch_response::Object;

#[tonic::async_trait]
impl Tasks for Api {
    type WatchStream = ResponseStream<wire::WatchResponse>;
    type LogsStream = ResponseStream<wire::LogsResponse>;
    type ExecStream = ResponseStream<wire::ExecResponse>;
    type ForwardStream = ResponseStream<wire::ForwardResponse>;

    async fn get(&self, request: Request<wire::GetRequest>) -> RpcResult<wire::Task> {
        let task: TaskId = parse_field(&request.into_inner().name, "name")?;
        let mut found = self.read(|state| task_named(state, &task)).await?;
        self.add_image_progress(found.as_mut_slice()).await;
        Ok(Response::new(found.ok_or_else(|| refusal_status(Refusal::UnknownTask { task }))?))
    }

    async fn list(&self, request: Request<wire::ListRequest>) -> RpcResult<wire::ListTasksResponse> {
        let selector = parse_field::<Selector>(&request.get_ref().label_selector, "label_selector")?;
        let list = self.read_list(request.get_ref(), |state| {
            let labels = |task: &Task| labels_of(state, &task.id.workload);
            let selected = state.tasks().values().filter(|task| selector.selects(&labels(task)));
            let mut reasons = PendingReasons::new(state);
            let tasks = selected.map(|task| render_task(state, task, &mut reasons)).collect();
            wire::ListTasksResponse { tasks, index: state.applied() }
        });
        let mut list = list.await?;
        self.add_image_progress(&mut list.tasks).await;
        Ok(Response::new(list))
    }

    async fn watch(&self, request: Request<wire::WatchRequest>) -> RpcResult<Self::WatchStream> {
        let request = request.into_inner();
        self.watch_objects(WatchedTasks { workloads: watched_workloads(&request)? }, request).await
    }

    async fn logs(&self, request: Request<wire::LogsRequest>) -> RpcResult<Self::LogsStream> {
        let request = request.into_inner();
        let agent = self.connect_to_task(&request.task).await?;
        agent.relay(agent.peer().logs(request).await)
    }

    async fn exec(&self, request: Request<Streaming<wire::ExecRequest>>) -> RpcResult<Self::ExecStream> {
        let mut input = request.into_inner();
        let first = input.message().await?.ok_or_else(|| missing("start"))?;
        let Some(Start(start)) = &first.message else { return Err(missing("start")) };
        // Keep the arguments out of the audit event: they may contain passwords.
        let program = start.command.first().cloned().unwrap_or_default();
        let agent = self.connect_audited(&start.task, "Exec", program).await?;
        agent.relay(agent.peer().exec(prepend(first, input)).await)
    }

    async fn forward(
        &self,
        request: Request<Streaming<wire::ForwardRequest>>,
    ) -> RpcResult<Self::ForwardStream> {
        let mut input = request.into_inner();
        let first = input.message().await?.and_then(|first| first.message);
        let Some(wire::forward_request::Message::Start(start)) = first else { return Err(missing("start")) };
        let task = self.read(|state| resolve_task(state, &start.to)).await??.to_string();
        let agent = self.connect_audited(&task, "Forward", format!("port {}", start.port)).await?;
        let start = wire::ForwardStart { to: task, ..start };
        let first = wire::ForwardRequest { message: Some(wire::forward_request::Message::Start(start)) };
        agent.relay(agent.peer().forward(prepend(first, input)).await)
    }

    async fn pause(&self, request: Request<wire::PauseTaskRequest>) -> RpcResult<wire::Task> {
        let wire::PauseTaskRequest { name, paused, request_id, validate_only } = request.into_inner();
        let task: TaskId = parse_field(&name, "name")?;
        let op = Op::PauseTask { task: task.clone(), paused };
        let options = WriteOptions { request_id, validate_only };
        let written = self.write(op, options, |state, _| task_named(state, &task));
        written.await?.map(Response::new).ok_or_else(|| concurrently_deleted(&name))
    }
}

/// Resolves a name or IP address to a task. For a workload name or service IP, picks one of the ready tasks.
fn resolve_task(state: &State, to: &str) -> Result<TaskId, Status> {
    let ip = to.parse::<Ipv4Addr>().ok();
    let is_meant =
        |workload: &&Workload| workload.name.as_str() == to || ip.is_some() && workload.service_ip == ip;
    if let Some(workload) = state.workloads().values().find(is_meant) {
        let ready: Vec<&Task> =
            state.tasks_of(&workload.name).filter(|task| task.observed.is_ready()).collect();
        // Approximate round robin.
        let turn = usize::try_from(unix_ms()).unwrap_or_default().checked_rem(ready.len());
        let none = || Status::failed_precondition(format!("workload {} has no ready tasks", workload.name));
        return turn.map(|turn| ready[turn].id.clone()).ok_or_else(none);
    }
    let Some(ip) = ip else {
        return to.parse().map_err(|_| Status::not_found(format!("workload or task {to} not found")));
    };
    let task = state.tasks().values().find(|task| task.ip == ip).map(|task| task.id.clone());
    task.ok_or_else(|| Status::not_found(format!("no task has the IP address {ip}")))
}

/// Supplies tasks to the API's watch streams, including their workload's labels and the reason why they are
/// pending.
struct WatchedTasks {
    /// Restricts the watch to these workloads. Empty means all tasks.
    workloads: BTreeSet<WorkloadName>,
}

impl WatchSource for WatchedTasks {
    type Id = TaskId;

    fn all(&self, state: &State) -> Vec<TaskId> {
        if self.workloads.is_empty() {
            return state.tasks().keys().cloned().collect();
        }
        let tasks = self.workloads.iter().flat_map(|workload| state.tasks_of(workload));
        tasks.map(|task| task.id.clone()).collect()
    }

    fn affected(&self, state: &State, changes: &BTreeSet<&Change>) -> BTreeSet<TaskId> {
        let mut touched = BTreeSet::new();
        for change in changes {
            match change {
                Change::Task(id) => drop(touched.insert(id.clone())),
                Change::Workload(name) => touched.extend(state.tasks_of(name).map(|task| task.id.clone())),
                Change::Node(name) => touched.extend(state.tasks_on(name).map(|task| task.id.clone())),
                Change::Migration(id) => touched.extend(state.migration(*id).map(|m| m.task.clone())),
                _ => {}
            }
        }
        // Any change can alter the reason why a task is pending.
        if !changes.is_empty() {
            touched.extend(state.waiting().map(|task| task.id.clone()));
        }
        touched.retain(|task| self.workloads.is_empty() || self.workloads.contains(&task.workload));
        touched
    }

    fn find<'a>(
        &self,
        state: &'a State,
        id: &TaskId,
        reasons: &mut PendingReasons<'a>,
    ) -> Option<(Object, Labels)> {
        let found = render_task(state, state.task(id)?, reasons);
        let labels = found.labels.clone();
        Some((Object::Task(found), labels))
    }

    fn tombstone(&self, id: &TaskId) -> Object {
        Object::Task(wire::Task { id: id.to_string(), ..Default::default() })
    }
}

/// Looks up a task by name and converts it to its API message.
pub(super) fn task_named(state: &State, id: &TaskId) -> Option<wire::Task> {
    state.task(id).map(|task| render_task(state, task, &mut PendingReasons::new(state)))
}

/// Converts a task to its API message, adding its workload's labels, its container image and the reason why
/// it isn't running.
pub(super) fn render_task<'a>(state: &State, task: &'a Task, reasons: &mut PendingReasons<'a>) -> wire::Task {
    let image = state.template_of(task).map(|t| t.container().image.clone());
    let awaited = super::image_progress::missing_image(state, task);
    let message = match (reasons.of(task), awaited) {
        (none, Some(image)) if none.is_empty() => format!("waiting for image {}", image.reference),
        (message, _) => message,
    };
    wire::Task {
        labels: labels_of(state, &task.id.workload),
        image: image.unwrap_or_default(),
        message,
        image_progress: awaited.map(|_| wire::ImageProgress::default()),
        pinned: state.is_daemon_task(task),
        transfer_phase: wire::TransferPhase::from(migration_activity(state, task)).into(),
        silent: state.node_of(task).is_some_and(|node| node.silent),
        containers: render_containers(state, task),
        ..task.clone().into()
    }
}

/// Returns whether a task is frozen or migrating. The migration record may show the freeze before the task's
/// node reports it.
fn migration_activity(state: &State, task: &Task) -> TransferPhase {
    match task.migration.and_then(|id| state.migration(id)).map(|migration| migration.phase) {
        _ if task.observed.phase != TaskPhase::Running => TransferPhase::Idle,
        Some(MigrationPhase::Frozen | MigrationPhase::Restored | MigrationPhase::Committed) => {
            TransferPhase::Frozen
        }
        _ => task.observed.transfer_phase,
    }
}

/// Returns the API status of each container of a multi-container task, in template order. Empty for a
/// single-container task.
fn render_containers(state: &State, task: &Task) -> Vec<wire::ContainerStatus> {
    let template = state.template_of(task).filter(|t| t.containers.len() > 1);
    let render = |container: &Container| {
        let reported = task.observed.containers.iter().find(|reported| reported.name == container.name);
        wire::ContainerStatus {
            name: container.name.clone(),
            image: container.image.clone(),
            init: container.is_init,
            ..reported.cloned().map(Into::into).unwrap_or_default()
        }
    };
    template.into_iter().flat_map(|template| &template.containers).map(render).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workload_watch_ignores_other_workloads() {
        let state = State::new("10.88.0.0/16".parse().unwrap());
        let changes = ["redis-0", "nginx-0"].map(|task| Change::Task(task.parse().unwrap()));
        let touched = |workloads: &[&str]| {
            let workloads = workloads.iter().map(|name| name.parse().unwrap()).collect();
            let touched = WatchedTasks { workloads }.affected(&state, &changes.iter().collect());
            touched.iter().map(TaskId::to_string).collect::<Vec<_>>()
        };
        assert_eq!(touched(&["redis"]), ["redis-0"]);
        assert_eq!(touched(&[]), ["nginx-0", "redis-0"]);
    }
}
