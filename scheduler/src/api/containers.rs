//! `ContainerService`. Every call is forwarded to the agent on the task's node. When the client or
//! the agent disconnects, the other one's stream is dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use dray_api::Object;
use dray_api::manifest::DOCUMENTS_MAX;
use dray_host::clock::unix_ms;
use dray_model::image::normalized;
use dray_model::object::user::Role;
use dray_model::signal::signal_number;
use dray_model::{Task, TaskId, TaskPhase, Workload, namespace};
use dray_proto::rpc::Streaming;
use dray_proto::status::Reason;
use dray_proto::v1 as wire;
use dray_scheduler_core::State;
use dray_scheduler_core::signal::check_signal;
use futures::{StreamExt, stream};
use tonic::{Request, Response, Status};
use wire::container_service_server::ContainerService;
use wire::exec_request::Message::Start;

use super::error::{invalid, missing, parse_field, refusal_status};
use super::stream::{ResponseStream, forward_until_error, prepend};
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;

/// Timeout for fetching container statistics from one node. Well below the ten seconds after which
/// a client tries another scheduler.
const STATS_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of nodes queried for container statistics concurrently. Fewer would add up the
/// timeouts of dead nodes, and more would hold more responses in memory.
const STATS_NODES_MAX: usize = 256;

impl ContainerService for Api {
    type LogsStream = ResponseStream<wire::LogsResponse>;
    type ExecStream = ResponseStream<wire::ExecResponse>;
    type ForwardStream = ResponseStream<wire::ForwardResponse>;
    type AttachStream = ResponseStream<wire::AttachResponse>;
    type CopyOutStream = ResponseStream<wire::CopyOutResponse>;
    type ListFileChangesStream = ResponseStream<wire::ListFileChangesResponse>;

    async fn logs(&self, request: Request<wire::LogsRequest>) -> RpcResult<Self::LogsStream> {
        self.stream_logs(request.into_inner()).await
    }

    async fn exec(
        &self,
        request: Request<Streaming<wire::ExecRequest>>,
    ) -> RpcResult<Self::ExecStream> {
        let mut input = request.into_inner();
        let first = input.message().await?.ok_or_else(|| missing("start"))?;
        let Some(Start(start)) = &first.message else { return Err(missing("start")) };
        // Keep the arguments out of the audit event: they may contain passwords. So may a first
        // word such as `PGPASSWORD=x`, or a whole command in quotes.
        let first_word =
            start.command.first().and_then(|word| word.split([' ', '\t', '\n', '=']).next());
        let program = first_word.unwrap_or_default().to_owned();
        let agent = self.connect_audited(&start.task, "Exec", program).await?;
        agent.relay(agent.peer().exec(prepend(first, input)).await)
    }

    async fn forward(
        &self,
        request: Request<Streaming<wire::ForwardRequest>>,
    ) -> RpcResult<Self::ForwardStream> {
        let mut input = request.into_inner();
        let first = input.message().await?.and_then(|first| first.message);
        let Some(wire::forward_request::Message::Start(start)) = first else {
            return Err(missing("start"));
        };
        if start.to.parse::<Ipv4Addr>().is_err() {
            self.require_access_to(&format!("task/{}", start.to))?;
        }

        let task = self.read(|state| resolve_task(state, &start.to)).await??.to_string();
        let agent = self.connect_audited(&task, "Forward", format!("port {}", start.port)).await?;
        let start = wire::ForwardStart { to: task, ..start };
        let first =
            wire::ForwardRequest { message: Some(wire::forward_request::Message::Start(start)) };
        agent.relay(agent.peer().forward(prepend(first, input)).await)
    }

    async fn attach(
        &self,
        request: Request<Streaming<wire::AttachRequest>>,
    ) -> RpcResult<Self::AttachStream> {
        let mut input = request.into_inner();
        let first = input.message().await?.unwrap_or_default();
        let Some(wire::attach_request::Message::Start(start)) = &first.message else {
            return Err(missing("start"));
        };
        let agent =
            self.connect_audited(&start.task, "Attach", "to stdin and stdout".into()).await?;
        agent.relay(agent.containers().attach(prepend(first, input)).await)
    }

    async fn copy_out(
        &self,
        request: Request<wire::CopyOutRequest>,
    ) -> RpcResult<Self::CopyOutStream> {
        let wire::CopyOutRequest { task, path, .. } = request.get_ref();
        let agent = self.connect_audited(task, "CopyOut", path.clone()).await?;
        agent.relay(agent.containers().copy_out(request.into_inner()).await)
    }

    async fn copy_in(
        &self,
        request: Request<Streaming<wire::CopyInRequest>>,
    ) -> RpcResult<wire::CopyInResponse> {
        let mut input = request.into_inner();
        let first = input.message().await?.unwrap_or_default();
        let Some(wire::copy_in_request::Message::Start(start)) = &first.message else {
            return Err(missing("start"));
        };
        let agent = self.connect_audited(&start.task, "CopyIn", start.path.clone()).await?;
        let (messages, broken) = forward_until_error(first, input, |_| Ok(()));
        broken.finish(agent.containers().copy_in(messages).await, &agent.node).map(Response::new)
    }

    async fn signal(
        &self,
        request: Request<wire::SignalRequest>,
    ) -> RpcResult<wire::SignalResponse> {
        let mut request = request.into_inner();
        let object = format!("task/{}", request.task);
        self.require_access_to(&object)?;

        let task: TaskId = parse_field(&request.task, "task")?;
        let number =
            signal_number(&request.signal).map_err(|error| invalid("signal", error.to_string()))?;
        let options =
            WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        options.check()?;

        // The agent remembers the request's ID to recognize a retry. `check` has limited its
        // length, and scoping keeps different users' IDs apart.
        request.request_id = self.scoped_request_id(&options);
        request.signal = number.to_string();

        self.read(|state| check_signal(state, &task)).await?.map_err(refusal_status)?;
        let agent = self.share_connection_to_task(&request.task).await?;

        // Both branches authorize the caller, but only a real signal is recorded as an event. A dry
        // run is forwarded too, with `validate_only` set.
        if options.validate_only {
            self.authorize(&[object], options.audit_detail()).await?;
        } else {
            self.audit_access(object, "Signal", describe_signal(number, &request.container))
                .await?;
        }

        agent.unwrap_response(agent.containers().signal(request).await).map(Response::new)
    }

    async fn list_processes(
        &self,
        request: Request<wire::ListProcessesRequest>,
    ) -> RpcResult<wire::ListProcessesResponse> {
        let task = &request.get_ref().task;
        let may_see_secrets = self.has_role(Role::Operator, namespace::of(task));
        let agent = self.share_connection_to_task(task).await?;

        let mut response =
            agent.unwrap_response(agent.containers().list_processes(request.into_inner()).await)?;
        if !may_see_secrets {
            for process in &mut response.items {
                process.command.clone_from(&process.program);
            }
        }
        Ok(Response::new(response))
    }

    async fn list_container_stats(
        &self,
        request: Request<wire::ListContainerStatsRequest>,
    ) -> RpcResult<wire::ListContainerStatsResponse> {
        let names = &request.get_ref().names;
        let visible = self.visible_namespaces();
        if names.len() > DOCUMENTS_MAX {
            return Err(invalid("names", format!("must have at most {DOCUMENTS_MAX} names")));
        }

        for name in names.iter() {
            self.require_access_to(&format!("task/{name}"))?;
        }

        let by_node = self.read(|state| running_by_node(state, names, visible.as_ref())).await??;
        let mut responses = stream::iter(by_node)
            .map(|tasks| self.stats_of_node(tasks))
            .buffer_unordered(STATS_NODES_MAX);
        let mut merged = wire::ListContainerStatsResponse::default();

        // A node that fails only causes a warning, so that the other nodes' statistics still
        // arrive.
        while let Some(response) = responses.next().await {
            match response {
                Ok(response) => merged.items.extend(response.items),
                Err(status) => merged.warnings.push(status.message().to_owned()),
            }
        }

        merged.items.sort_by_cached_key(|stats| stats.task.parse::<TaskId>().ok());
        Ok(Response::new(merged))
    }

    async fn list_file_changes(
        &self,
        request: Request<wire::ListFileChangesRequest>,
    ) -> RpcResult<Self::ListFileChangesStream> {
        let agent = self.connect_to_task(&request.get_ref().task).await?;
        agent.relay(agent.containers().list_file_changes(request.into_inner()).await)
    }

    async fn commit_image(
        &self,
        request: Request<wire::CommitImageRequest>,
    ) -> RpcResult<wire::Image> {
        let request = request.into_inner();
        let task = &request.task;
        let reference = request.reference.clone();
        if request.validate_only {
            self.authorize(&[format!("task/{task}")], "dry run").await?;
            self.connect_to_task(task).await?;
            return Ok(Response::new(wire::Image::named(normalized(&reference))));
        }

        let agent = self.connect_audited(task, "Commit", format!("to image {reference}")).await?;
        let image = agent.unwrap_response(agent.containers().commit_image(request).await)?;
        self.record_image_as(&reference, agent.node, image, None).await.map(Response::new)
    }
}

impl Api {
    /// Fetches statistics for the named tasks, which must all run on one node.
    async fn stats_of_node(
        &self,
        names: Vec<String>,
    ) -> Result<wire::ListContainerStatsResponse, Status> {
        let agent =
            self.share_connection_to_task(names.first().ok_or_else(|| missing("names"))?).await?;
        let response = tokio::time::timeout(
            STATS_TIMEOUT,
            agent.containers().list_container_stats(wire::ListContainerStatsRequest { names }),
        )
        .await;

        let timed_out =
            |_| Err(Status::deadline_exceeded("timed out fetching container statistics"));
        agent.unwrap_response(response.unwrap_or_else(timed_out))
    }
}

fn describe_signal(number: i32, container: &str) -> String {
    match container {
        "" => format!("signal {number}"),
        name => format!("signal {number} to container {name}"),
    }
}

/// Resolves a name or IP address to a task. For a workload name or service IP, picks one of the
/// ready tasks.
fn resolve_task(state: &State, to: &str) -> Result<TaskId, Status> {
    let ip = to.parse::<Ipv4Addr>().ok();
    for workload in state.workloads().values() {
        if workload.name.as_str() == to || (ip.is_some() && workload.service_ip == ip) {
            return pick_ready_task(state, workload);
        }
    }

    let Some(ip) = ip else {
        return to
            .parse()
            .map_err(|_| Reason::NotFound.status(format!("workload or task {to} not found")));
    };
    let task = state.tasks().values().find(|task| task.ip == ip).map(|task| task.id.clone());
    task.ok_or_else(|| Reason::NotFound.status(format!("no task has the IP address {ip}")))
}

fn pick_ready_task(state: &State, workload: &Workload) -> Result<TaskId, Status> {
    let ready: Vec<&Task> =
        state.tasks_of(&workload.name).filter(|task| task.observed.is_ready()).collect();
    if ready.is_empty() {
        let message = format!("workload {} has no ready tasks", workload.name);
        return Err(Reason::TaskNotRunning.status(message));
    }

    // Approximate round robin.
    let turn = usize::try_from(unix_ms()).unwrap_or_default() % ready.len();
    Ok(ready[turn].id.clone())
}

/// Resolves task and workload names to running tasks, grouped by node. Without names, returns all
/// in the `visible` namespaces, where `None` means every namespace.
fn running_by_node(
    state: &State,
    names: &[String],
    visible: Option<&BTreeSet<String>>,
) -> Result<Vec<Vec<String>>, Status> {
    for name in names {
        let is_workload = name.parse().is_ok_and(|name| state.workload(&name).is_some());
        let is_task = name.parse().is_ok_and(|id| state.task(&id).is_some());
        if !is_workload && !is_task {
            return Err(Reason::NotFound.status(format!("workload or task {name} not found")));
        }
    }

    let named: BTreeSet<&str> = names.iter().map(String::as_str).collect();
    let mut by_node = BTreeMap::<_, Vec<String>>::new();
    for task in state.tasks().values().filter(|task| task.observed.phase == TaskPhase::Running) {
        let id = task.id.to_string();
        let is_selected = if named.is_empty() {
            visible.is_none_or(|namespaces| namespaces.contains(task.id.namespace()))
        } else {
            named.contains(task.id.workload.as_str()) || named.contains(id.as_str())
        };
        if is_selected {
            by_node.entry(&task.node).or_default().push(id);
        }
    }

    Ok(by_node.into_values().collect())
}
