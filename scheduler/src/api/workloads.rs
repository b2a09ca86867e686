//! The `Workloads` gRPC service.

use super::error::{parse_field, refusal_status};
use super::stream::ResponseStream;
use super::watch::WatchSource;
use super::{Api, WriteOptions, concurrently_deleted, dry_run};
use crate::cluster::RpcResult;
use dray_model::ids::WorkloadName;
use dray_model::schedule::Schedule;
use dray_model::secret::SecretId;
use dray_model::selector::Selector;
use dray_model::spec::Labels;
use dray_model::{Task, TaskPhase, Workload};
use dray_proto::convert::checked_workload;
use dray_proto::v1 as wire;
use scheduler_core::place::waiting::PendingReasons;
use scheduler_core::{Change, Op, Refusal, Reply, State, WorkloadChange};
use std::collections::BTreeSet;
use tonic::{Request, Response, Status};
use wire::watch_response::Object;
use wire::workloads_server::Workloads;

#[tonic::async_trait]
impl Workloads for Api {
    type WatchStream = ResponseStream<wire::WatchResponse>;

    async fn apply(
        &self,
        request: Request<wire::ApplyWorkloadRequest>,
    ) -> RpcResult<wire::ApplyWorkloadResponse> {
        let request = request.into_inner();
        let spec = checked_workload(&request.name, &request.labels, request.spec)?;
        let name: WorkloadName = parse_field(&request.name, "metadata.name")?;
        let (image_warnings, port_warning) = tokio::try_join!(
            self.check_startable(&name, &spec.template),
            self.check_ports(&name, &spec.template)
        )?;
        let template = spec.template.clone();
        let op = Op::ApplyWorkload {
            name: name.clone(),
            labels: request.labels,
            spec: Box::new(spec),
            etag: optional_etag(request.etag),
        };
        let respond = |state: &State, reply| {
            let mut response = apply_response(state, &name, reply);
            response.warnings.extend(image_warnings.into_iter().chain(port_warning));
            Response::new(response)
        };
        if !request.validate_only {
            let options = WriteOptions { request_id: request.request_id, validate_only: false };
            return self.write(op, options, respond).await;
        }
        let mut state = self.read(State::clone).await?;
        for secret in request.assumed_secrets {
            let id = SecretId { kind: secret.kind().try_into()?, name: secret.name };
            state.assume_secret(&id, &secret.keys);
        }
        let pulls = super::images::assume_pulled(&mut state, &template);
        let mut response = dry_run(state, op, respond)?;
        response.get_mut().warnings.extend(pulls);
        Ok(response)
    }

    async fn get(&self, request: Request<wire::GetRequest>) -> RpcResult<wire::Workload> {
        let name = parse_field(&request.into_inner().name, "name")?;
        let found = self.read(|state| workload_named(state, &name)).await?;
        Ok(Response::new(found.ok_or_else(|| refusal_status(Refusal::UnknownWorkload { name }))?))
    }

    async fn list(&self, request: Request<wire::ListRequest>) -> RpcResult<wire::ListWorkloadsResponse> {
        let selector = parse_field::<Selector>(&request.get_ref().label_selector, "label_selector")?;
        let list = self.read_list(request.get_ref(), |state| {
            let selected = state.workloads().values().filter(|w| selector.selects(&w.labels));
            let workloads = selected.map(|workload| render_workload(state, workload)).collect();
            wire::ListWorkloadsResponse { workloads, index: state.applied() }
        });
        Ok(Response::new(list.await?))
    }

    async fn delete(&self, request: Request<wire::DeleteWorkloadRequest>) -> RpcResult<wire::Workload> {
        let request = request.into_inner();
        let name: WorkloadName = parse_field(&request.name, "name")?;
        let etag = optional_etag(request.etag);
        let op = Op::DeleteWorkload { name: name.clone(), etag, volumes: request.volumes };
        let options = WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        // Read the workload first: without tasks, the write may remove it immediately.
        let before = self.read(|state| workload_named(state, &name)).await?;
        let after = self.write(op, options, |state, _| workload_named(state, &name)).await?;
        // On a retried request, the workload is already deleted.
        let gone = || wire::Workload { name: name.into(), ..Default::default() };
        let before = || wire::Workload { deleting: true, ..before.unwrap_or_else(gone) };
        Ok(Response::new(after.unwrap_or_else(before)))
    }

    async fn scale(&self, request: Request<wire::ScaleWorkloadRequest>) -> RpcResult<wire::Workload> {
        let request = request.into_inner();
        let name: WorkloadName = parse_field(&request.name, "name")?;
        let etag = optional_etag(request.etag);
        let op = Op::ScaleWorkload { name: name.clone(), replicas: request.replicas, etag };
        let options = WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        let warned = |state: &State, reply| {
            let wire::ApplyWorkloadResponse { workload, warnings, .. } = apply_response(state, &name, reply);
            workload.map(|workload| wire::Workload { warnings, ..workload })
        };
        let scaled = self.write(op, options, warned).await?;
        Ok(Response::new(scaled.ok_or_else(|| concurrently_deleted(name.as_str()))?))
    }

    async fn restart(&self, request: Request<wire::RestartWorkloadRequest>) -> RpcResult<wire::Workload> {
        let wire::RestartWorkloadRequest { name, etag, request_id, validate_only } = request.into_inner();
        let op = |name| Op::RestartWorkload { name, etag: optional_etag(etag) };
        self.write_workload(&name, op, WriteOptions { request_id, validate_only }).await
    }

    async fn undo(&self, request: Request<wire::UndoWorkloadRequest>) -> RpcResult<wire::Workload> {
        let wire::UndoWorkloadRequest { name, to, etag, request_id, validate_only } = request.into_inner();
        let op = |name| Op::UndoWorkload { name, to: (to > 0).then_some(to), etag: optional_etag(etag) };
        self.write_workload(&name, op, WriteOptions { request_id, validate_only }).await
    }

    async fn pause_update(&self, request: Request<wire::PauseUpdateRequest>) -> RpcResult<wire::Workload> {
        let wire::PauseUpdateRequest { name, paused, request_id, validate_only } = request.into_inner();
        let op = |name| Op::PauseUpdate { name, paused };
        self.write_workload(&name, op, WriteOptions { request_id, validate_only }).await
    }

    async fn watch(&self, request: Request<wire::WatchRequest>) -> RpcResult<Self::WatchStream> {
        let request = request.into_inner();
        self.watch_objects(WatchedWorkloads { names: watched_workloads(&request)? }, request).await
    }
}

impl Api {
    async fn write_workload(
        &self,
        name: &str,
        op: impl FnOnce(WorkloadName) -> Op,
        options: WriteOptions,
    ) -> RpcResult<wire::Workload> {
        let name: WorkloadName = parse_field(name, "name")?;
        let written = self.write(op(name.clone()), options, |state, _| workload_named(state, &name)).await?;
        written.map(Response::new).ok_or_else(|| concurrently_deleted(name.as_str()))
    }
}

/// Parses the workloads that a watch is restricted to.
pub(super) fn watched_workloads(request: &wire::WatchRequest) -> Result<BTreeSet<WorkloadName>, Status> {
    request.workloads.iter().map(|name| parse_field(name, "workloads")).collect()
}

/// Supplies workloads to the API's watch streams, including their task counts.
struct WatchedWorkloads {
    /// Restricts the watch to these workloads. Empty means all workloads.
    names: BTreeSet<WorkloadName>,
}

impl WatchedWorkloads {
    fn watches(&self, name: &WorkloadName) -> bool {
        self.names.is_empty() || self.names.contains(name)
    }
}

impl WatchSource for WatchedWorkloads {
    type Id = WorkloadName;

    fn all(&self, state: &State) -> Vec<WorkloadName> {
        state.workloads().keys().filter(|name| self.watches(name)).cloned().collect()
    }

    fn affected(&self, _: &State, changes: &BTreeSet<&Change>) -> BTreeSet<WorkloadName> {
        let touched = changes.iter().filter_map(|change| match change {
            Change::Workload(name) => Some(name.clone()),
            Change::Task(task) => Some(task.workload.clone()),
            _ => None,
        });
        touched.filter(|name| self.watches(name)).collect()
    }

    fn find(
        &self,
        state: &State,
        name: &WorkloadName,
        _: &mut PendingReasons<'_>,
    ) -> Option<(Object, Labels)> {
        let found = state.workload(name)?;
        Some((Object::Workload(render_workload(state, found)), found.labels.clone()))
    }

    fn tombstone(&self, name: &WorkloadName) -> Object {
        Object::Workload(wire::Workload { name: name.to_string(), ..Default::default() })
    }
}

fn optional_etag(etag: String) -> Option<String> {
    Some(etag).filter(|etag| !etag.is_empty())
}

fn apply_response(state: &State, name: &WorkloadName, reply: Reply) -> wire::ApplyWorkloadResponse {
    let workload = workload_named(state, name);
    let Reply::Workload { change, previous, warnings } = reply else {
        return wire::ApplyWorkloadResponse { workload, ..Default::default() };
    };
    let previous = previous.map(|spec| (*spec).into());
    wire::ApplyWorkloadResponse { workload, change: render_change(change).into(), previous, warnings }
}

pub(super) fn render_change(change: WorkloadChange) -> wire::Change {
    match change {
        WorkloadChange::Created => wire::Change::Created,
        WorkloadChange::Updated => wire::Change::Updated,
        WorkloadChange::Unchanged => wire::Change::Unchanged,
    }
}

/// Converts a workload to its API message, adding its task counts.
pub(super) fn render_workload(state: &State, workload: &Workload) -> wire::Workload {
    let tasks = || state.tasks_of(&workload.name);
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    let runs = |task: &&Task| task.observed.phase == TaskPhase::Running;
    let is_ready = |task: &&Task| task.observed.is_ready();
    wire::Workload {
        name: workload.name.to_string(),
        labels: workload.labels.clone(),
        spec: Some(workload.spec.clone().into()),
        revision: workload.revision,
        etag: workload.etag.clone(),
        created_ms: workload.created_ms,
        deleting: workload.deleting,
        running: count(tasks().filter(runs).count()),
        updated: count(tasks().filter(is_ready).filter(|task| task.revision == workload.revision).count()),
        unready: count(tasks().filter(runs).filter(|task| !is_ready(task)).count()),
        rollout: workload.rollout.map(Into::into),
        revisions: workload.revisions.clone().into_iter().map(Into::into).collect(),
        wanted: workload.wanted(),
        runs: workload.runs.clone().into_iter().map(Into::into).collect(),
        succeeded: count(tasks().filter(|task| state.is_done(task) && has_succeeded(task)).count()),
        next_run_ms: next_run_ms(workload),
        warnings: Vec::new(),
        service_ip: workload.service_ip.map(|ip| ip.to_string()).unwrap_or_default(),
    }
}

fn has_succeeded(task: &Task) -> bool {
    task.observed.last_exit.is_none_or(|exit| exit.success())
}

/// Returns the Unix time in milliseconds of a cron workload's next run, or zero if none is scheduled.
fn next_run_ms(workload: &Workload) -> u64 {
    let cron = workload.spec.cron.as_ref().filter(|cron| !cron.suspended && !workload.deleting);
    let schedule = cron.map(Schedule::of);
    let next = schedule.and_then(Result::ok).and_then(|schedule| schedule.next(workload.scheduled_ms));
    next.unwrap_or_default()
}

/// Looks up a workload by name and converts it to its API message.
pub(super) fn workload_named(state: &State, name: &WorkloadName) -> Option<wire::Workload> {
    state.workload(name).map(|found| render_workload(state, found))
}

/// Returns a workload's labels, or no labels if the workload doesn't exist.
pub(super) fn labels_of(state: &State, workload: &WorkloadName) -> Labels {
    state.workload(workload).map(|workload| workload.labels.clone()).unwrap_or_default()
}
