//! `WorkloadService`.

use std::collections::BTreeSet;
use std::sync::Arc;

use dray_api::manifest::Definition;
use dray_api::summary;
use dray_api::wait::{READY, judge_revision, last_release};
use dray_model::ids::WorkloadName;
use dray_model::image::PullPolicy;
use dray_model::job::JobRun;
use dray_model::spec::Labels;
use dray_model::update::{Revision, RevisionOrigin, TaskFailure};
use dray_model::{TaskPhase, Workload};
use dray_proto::time::from_ms;
use dray_proto::v1 as wire;
use dray_scheduler_core::{Change, Op, Refusal, Reply, State, conditions};
use imbl::OrdMap;
use tonic::{Request, Response, Status};
use wire::workload_service_server::WorkloadService;

use super::apply::ApplyOptions;
use super::error::{refusal_status, required};
use super::kind::{
    Field, Kind, NO_LABELS, View, created, if_match, reads, render_conditions, spelled, text,
};
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;

impl WorkloadService for Api {
    reads! {
        get_workload(GetWorkloadRequest) -> Workload,
        list_workloads(ListWorkloadsRequest) -> ListWorkloadsResponse,
        watch_workloads(WatchWorkloadsRequest) -> WatchWorkloadsResponse in WatchWorkloadsStream
    }

    async fn wait_workload(
        &self,
        request: Request<wire::WaitWorkloadRequest>,
    ) -> RpcResult<wire::Workload> {
        let wire::WaitWorkloadRequest { name, condition, timeout, revision } = request.into_inner();
        if !condition.is_empty() && !condition.eq_ignore_ascii_case(READY) {
            return self.wait(&name, &condition, timeout, |_, condition| condition.into()).await;
        }
        let revision =
            if revision == 0 { last_release(self.get(&name).await?.get_ref()) } else { revision };
        self.wait(&name, READY, timeout, |workload, _| judge_revision(workload, revision)).await
    }

    async fn put_workload(
        &self,
        request: Request<wire::PutWorkloadRequest>,
    ) -> RpcResult<wire::PutWorkloadResponse> {
        let wire::PutWorkloadRequest { workload, request_id, validate_only } = request.into_inner();
        let definition = Definition::Workload(required(workload, "workload")?);
        let options = ApplyOptions {
            write: WriteOptions { request_id, validate_only },
            ..Default::default()
        };
        match self.apply_one(definition, options).await?.1 {
            wire::apply_result::Result::Workload(response) => Ok(Response::new(response)),
            _ => Err(Status::internal("a workload was applied as another kind")),
        }
    }

    async fn delete_workload(
        &self,
        request: Request<wire::DeleteWorkloadRequest>,
    ) -> RpcResult<wire::Workload> {
        let wire::DeleteWorkloadRequest { name, volumes, etag, request_id, validate_only } =
            request.into_inner();
        let op = |name| Op::DeleteWorkload { name, volumes };
        let deleted = self.delete::<wire::Workload>(
            &name,
            &etag,
            WriteOptions { request_id, validate_only },
            op,
        );
        let mut deleted = deleted.await?;
        let workload = deleted.get_mut();
        workload.status.get_or_insert_default().deleting = true;
        let summary = summary::workload::of(workload);
        workload.status.get_or_insert_default().summary = Some(summary);

        Ok(deleted)
    }

    async fn scale_workload(
        &self,
        request: Request<wire::ScaleWorkloadRequest>,
    ) -> RpcResult<wire::ScaleWorkloadResponse> {
        let wire::ScaleWorkloadRequest { name, replicas, etag, request_id, validate_only } =
            request.into_inner();
        let name = wire::Workload::id(&name)?;
        let op =
            Op::ScaleWorkload { name: name.clone(), replicas: required(replicas, "replicas")? };
        let op = if_match(wire::Workload::change(&name), &etag, op);
        let (state, reply) = self.write(op, WriteOptions { request_id, validate_only }).await?;
        let warnings =
            if let Reply::Workload { warnings, .. } = reply { warnings } else { Vec::new() };
        Ok(Response::new(wire::ScaleWorkloadResponse {
            workload: Some(self.written(&state, &name)?),
            warnings,
        }))
    }

    async fn restart_workload(
        &self,
        request: Request<wire::RestartWorkloadRequest>,
    ) -> RpcResult<wire::Workload> {
        let wire::RestartWorkloadRequest { name, etag, request_id, validate_only } =
            request.into_inner();
        let state = self.snapshot().await?;
        let id = wire::Workload::id(&name)?;
        let options = WriteOptions { request_id, validate_only };
        self.authorize(&[format!("workload/{id}")], options.audit_detail()).await?;

        // The restart creates a revision that is pinned to the current images, so those with the
        // pull policy `Always` are pulled first.
        let containers =
            &state.require_workload(&id).map_err(refusal_status)?.spec.template.containers;
        for container in containers {
            if container.image_pull_policy == PullPolicy::Always && !validate_only {
                let progress = None;
                self.ensure_image(id.namespace(), container, progress).await?;
            }
        }

        self.update(&name, &etag, options, |name| Op::RestartWorkload { name }).await
    }

    async fn undo_workload(
        &self,
        request: Request<wire::UndoWorkloadRequest>,
    ) -> RpcResult<wire::Workload> {
        let wire::UndoWorkloadRequest { name, revision, etag, request_id, validate_only } =
            request.into_inner();
        let op = |name| Op::UndoWorkload { name, to: (revision > 0).then_some(revision) };
        self.update(&name, &etag, WriteOptions { request_id, validate_only }, op).await
    }

    async fn pause_rollout(
        &self,
        request: Request<wire::PauseRolloutRequest>,
    ) -> RpcResult<wire::Workload> {
        let wire::PauseRolloutRequest { name, paused, etag, request_id, validate_only } =
            request.into_inner();
        let paused = required(paused, "paused")?;
        self.update(&name, &etag, WriteOptions { request_id, validate_only }, |name| {
            Op::PauseUpdate { name, paused }
        })
        .await
    }
}

impl Kind for wire::Workload {
    type Id = WorkloadName;
    type Record = Arc<Workload>;

    const FIELDS: &[Field<Self>] =
        &[("type", |workload| spelled!(WorkloadType, workload.spec.kind))];

    fn table(state: &State) -> &OrdMap<WorkloadName, Arc<Workload>> {
        state.workloads()
    }

    fn change(name: &WorkloadName) -> Change {
        Change::Workload(name.clone())
    }

    fn affected(state: &State, changes: &BTreeSet<&Change>) -> BTreeSet<WorkloadName> {
        let mut touched = BTreeSet::new();
        for change in changes {
            match change {
                Change::Workload(name) => drop(touched.insert(name.clone())),
                Change::Task(task) => drop(touched.insert(task.workload.clone())),
                // A task is ready only while its node responds.
                Change::Node(node) => {
                    touched.extend(state.tasks_on(node).map(|task| task.id.workload.clone()))
                }
                _ => {}
            }
        }
        touched
    }

    fn render(view: &mut View<'_>, workload: &Arc<Workload>) -> wire::Workload {
        let Workload { name, labels, spec, .. } = &**workload;
        let mut rendered = wire::Workload {
            metadata: created(workload.created_ms),
            spec: Some(view.api.visible_spec(name.namespace(), labels, spec.clone())),
            status: Some(render_status(view, workload)),
        };

        let summary = summary::workload::of(&rendered);
        let tasks = summary::workload::tasks(&rendered);
        let status = rendered.status.get_or_insert_default();
        status.summary = Some(summary);
        status.tasks = Some(tasks);
        rendered
    }

    fn not_found(name: WorkloadName) -> Status {
        refusal_status(Refusal::UnknownWorkload { name })
    }

    fn labels<'a>(_: &'a State, workload: &'a Arc<Workload>) -> &'a Labels {
        &workload.labels
    }

    /// Until a workload is ready, its conditions depend on the time and on why its tasks are
    /// pending.
    fn is_volatile(state: &State, workload: &Arc<Workload>, since_ms: u64) -> bool {
        // The condition `OptionsAccepted` depends on other objects than the workload and its tasks.
        if workload.name.as_str() == dray_model::ingress::WORKLOAD {
            return true;
        }

        conditions::of_workload(state, workload, since_ms)
            .iter()
            .any(|one| one.kind == READY && !one.status)
    }
}

fn render_status(
    View { state, now_ms, .. }: &View<'_>,
    workload: &Workload,
) -> wire::WorkloadStatus {
    let counts = TaskCounts::of(state, workload);
    wire::WorkloadStatus {
        conditions: render_conditions(conditions::of_workload(state, workload, *now_ms)),
        revision: workload.revision,
        wanted: workload.wanted(),
        running: counts.running,
        ready: counts.ready,
        updated: counts.updated,
        succeeded: counts.succeeded,
        service_ip: text(workload.service_ip.as_ref()),
        deleting: workload.deleting,
        rollout: workload.rollout.map(|rollout| wire::Rollout {
            previous_revision: rollout.from.unwrap_or_default(),
            paused: rollout.paused,
        }),
        revisions: workload.revisions.iter().map(render_revision).collect(),
        runs: workload.runs.iter().map(render_run).collect(),
        next_run_at: from_ms(conditions::next_run_ms(workload).unwrap_or_default()),
        summary: None,
        tasks: None,
    }
}

#[derive(Default)]
struct TaskCounts {
    running: u32,
    ready: u32,
    updated: u32,
    succeeded: u32,
}

impl TaskCounts {
    fn of(state: &State, workload: &Workload) -> TaskCounts {
        let mut counts = TaskCounts::default();
        for task in state.tasks_of(&workload.name) {
            let is_ready = state.is_task_ready(task);
            counts.running += u32::from(task.observed.phase == TaskPhase::Running);
            counts.ready += u32::from(is_ready);
            counts.updated += u32::from(is_ready && task.revision == workload.revision);
            counts.succeeded += u32::from(state.is_done(task) && conditions::has_succeeded(task));
        }
        counts
    }
}

fn render_revision((number, revision): (&u64, &Revision)) -> wire::Revision {
    let (origin, copy_of) = match revision.origin {
        RevisionOrigin::Apply => (wire::RevisionOrigin::Apply, 0),
        RevisionOrigin::Restart => (wire::RevisionOrigin::Restart, 0),
        RevisionOrigin::Undo { to } => (wire::RevisionOrigin::Undo, to),
        RevisionOrigin::Rollback { to } => (wire::RevisionOrigin::Rollback, to),
    };

    wire::Revision {
        number: *number,
        created_at: from_ms(revision.created_ms),
        origin: origin.into(),
        copy_of,
        image: revision.image.clone(),
        failure: revision.failure.clone().map(render_failure),
    }
}

fn render_run((number, run): (&u64, &JobRun)) -> wire::JobRun {
    wire::JobRun {
        number: *number,
        started_at: from_ms(run.started_ms),
        ended_at: from_ms(run.ended_ms.unwrap_or_default()),
        failure: run.failure.clone().map(render_failure),
    }
}

fn render_failure(TaskFailure { task, reason, last_logs }: TaskFailure) -> wire::TaskFailure {
    wire::TaskFailure { task: task.into(), reason, last_logs }
}

/// Returns a workload's labels, or no labels if the workload doesn't exist.
pub(super) fn labels_of<'a>(state: &'a State, workload: &WorkloadName) -> &'a Labels {
    state.workload(workload).map_or(&NO_LABELS, |workload| &workload.labels)
}
