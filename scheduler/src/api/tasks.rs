//! `TaskService`.

use std::collections::BTreeSet;
use std::sync::Arc;

use dray_api::summary;
use dray_api::wait::READY;
use dray_model::ids::TaskId;
use dray_model::spec::{Container, Labels};
use dray_model::task::TransferPhase;
use dray_model::{MigrationPhase, Task, TaskPhase};
use dray_proto::time::from_ms;
use dray_proto::v1 as wire;
use dray_scheduler_core::{Change, Op, Refusal, State, conditions};
use imbl::OrdMap;
use tonic::{Request, Status};
use wire::task_service_server::TaskService;

use super::error::{refusal_status, required};
use super::image_progress::missing_image;
use super::kind::{Field, Kind, View, created, reads, render_conditions, spelled, text};
use super::workloads::labels_of;
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;

impl TaskService for Api {
    reads! {
        get_task(GetTaskRequest) -> Task,
        list_tasks(ListTasksRequest) -> ListTasksResponse,
        watch_tasks(WatchTasksRequest) -> WatchTasksResponse in WatchTasksStream,
        wait_task(WaitTaskRequest) = "Ready"
    }

    async fn pause_task(&self, request: Request<wire::PauseTaskRequest>) -> RpcResult<wire::Task> {
        let wire::PauseTaskRequest { name, paused, etag, request_id, validate_only } =
            request.into_inner();
        let paused = required(paused, "paused")?;
        self.update(&name, &etag, WriteOptions { request_id, validate_only }, |task| {
            Op::PauseTask { task, paused }
        })
        .await
    }

    async fn restart_task(
        &self,
        request: Request<wire::RestartTaskRequest>,
    ) -> RpcResult<wire::Task> {
        let wire::RestartTaskRequest { name, etag, request_id, validate_only } =
            request.into_inner();
        let options = WriteOptions { request_id, validate_only };
        self.update(&name, &etag, options, |task| Op::RestartTask { task }).await
    }
}

impl Kind for wire::Task {
    type Id = TaskId;
    type Record = Arc<Task>;

    const FIELDS: &[Field<Self>] = &[
        ("workload", |task| task.id.workload.to_string()),
        ("node", |task| text(task.node.as_ref())),
        ("phase", |task| spelled!(TaskPhase, task.observed.phase)),
    ];

    fn table(state: &State) -> &OrdMap<TaskId, Arc<Task>> {
        state.tasks()
    }

    fn change(id: &TaskId) -> Change {
        Change::Task(id.clone())
    }

    fn affected(state: &State, changes: &BTreeSet<&Change>) -> BTreeSet<TaskId> {
        let mut touched = BTreeSet::new();
        for change in changes {
            match change {
                Change::Task(id) => drop(touched.insert(id.clone())),
                Change::Workload(name) => {
                    touched.extend(state.tasks_of(name).map(|task| task.id.clone()))
                }
                Change::Node(name) => {
                    touched.extend(state.tasks_on(name).map(|task| task.id.clone()))
                }
                Change::Migration(id) => {
                    touched.extend(state.migration(*id).map(|m| m.task.clone()))
                }
                _ => {}
            }
        }

        touched
    }

    fn render<'a>(View { state, reasons, .. }: &mut View<'a>, task: &'a Arc<Task>) -> wire::Task {
        let observed = &task.observed;
        let awaited_image = missing_image(state, task);
        let mut message = reasons.of(task);
        if message.is_empty()
            && let Some(image) = awaited_image
        {
            message = format!("waiting for image {}", image.reference);
        }

        let mut rendered = wire::Task {
            metadata: created(task.created_ms),
            workload: task.id.workload.to_string(),
            slot: task.id.slot,
            image: text(state.template_of(task).map(|template| &template.container().image)),
            // `enrich` fills in the progress.
            pulling: awaited_image.map(|_| wire::ImageProgress::default()),
            revision: task.revision,
            epoch: task.epoch.0,
            ip: task.ip.to_string(),
            floating_ip: text(task.floating_ip.map(|ip| ip.address).as_ref()),
            node: text(task.node.as_ref()),
            desired: wire::DesiredState::from(task.desired).into(),
            phase: wire::TaskPhase::from(observed.phase).into(),
            ready: state.is_task_ready(task),
            conditions: render_task_conditions(state, task, &message),
            message,
            since: from_ms(observed.since_ms),
            restarts: observed.restarts,
            last_exit: observed.last_exit.map(Into::into),
            retry_at: from_ms(observed.retry_ms),
            containers: render_containers(state, task),
            pause_requested: task.paused,
            paused: observed.paused,
            pinned: state.is_daemon_task(task),
            node_silent: state
                .node_of(task)
                .is_some_and(|node| node.silent || state.identity().is_on_hold()),
            migration: text(task.migration.as_ref()),
            transfer_phase: wire::TransferPhase::from(migration_activity(state, task)).into(),
            restoring_from: text(task.restore.as_ref()),
            suspended_by: text(task.suspended.as_ref()),
            preempted_by: text(task.preempted_by.as_ref()),
            summary: None,
        };

        rendered.summary = Some(summary::task::of(&rendered));
        rendered
    }

    fn not_found(task: TaskId) -> Status {
        refusal_status(Refusal::UnknownTask { task })
    }

    fn labels<'a>(state: &'a State, task: &'a Arc<Task>) -> &'a Labels {
        labels_of(state, &task.id.workload)
    }

    /// Any change can alter the reason why a task is pending.
    fn is_volatile(state: &State, task: &Arc<Task>, _: u64) -> bool {
        state.is_waiting(task)
    }

    async fn enrich(api: &Api, tasks: &mut [wire::Task]) {
        api.add_image_progress(tasks).await;
    }
}

/// Renders a task's conditions. While the task is neither ready nor failed, its `Ready` condition
/// repeats the task's own `message`.
fn render_task_conditions(state: &State, task: &Task, message: &str) -> Vec<wire::Condition> {
    let mut conditions = conditions::of_task(state, task);
    for condition in &mut conditions {
        if condition.kind == READY && !condition.status && !condition.failed {
            message.clone_into(&mut condition.message);
        }
    }

    render_conditions(conditions)
}

/// Returns whether a task is frozen or migrating. The migration record may show the freeze before
/// the task's node reports it.
fn migration_activity(state: &State, task: &Task) -> TransferPhase {
    match task.migration.and_then(|id| state.migration(id)).map(|migration| migration.phase) {
        _ if task.observed.phase != TaskPhase::Running => TransferPhase::Idle,
        Some(MigrationPhase::Frozen | MigrationPhase::Restored | MigrationPhase::Committed) => {
            TransferPhase::Frozen
        }
        _ => task.observed.transfer_phase,
    }
}

/// Returns the API status of each container of a multi-container task, in template order. Empty for
/// a single-container task.
fn render_containers(state: &State, task: &Task) -> Vec<wire::ContainerStatus> {
    let Some(template) = state.template_of(task) else { return Vec::new() };
    if template.containers.len() <= 1 {
        return Vec::new();
    }

    template.containers.iter().map(|container| render_container(task, container)).collect()
}

fn render_container(task: &Task, container: &Container) -> wire::ContainerStatus {
    let reported = task.observed.containers.iter().find(|one| one.name == container.name);

    wire::ContainerStatus {
        name: container.name.clone(),
        image: container.image.clone(),
        init: container.is_init,
        ..reported.cloned().map(Into::into).unwrap_or_default()
    }
}
