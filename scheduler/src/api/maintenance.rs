//! `MaintenanceService`, and `ShutdownService`, with which a node drains itself.

use std::time::Duration;

use dray_model::maintenance::{MachineCommand, Maintenance, MaintenanceSpec, MaintenanceStep};
use dray_model::selector::Selector;
use dray_model::{NodeName, TaskId};
use dray_proto::internal::shutdown_service_server::ShutdownService;
use dray_proto::internal::{DrainSelfRequest, DrainSelfResponse};
use dray_proto::time::{WireTime, from_ms};
use dray_proto::v1 as wire;
use dray_scheduler_core::command::MaintenanceChange;
use dray_scheduler_core::maintenance::{
    Observation, blocker, order, scheduler_on, shutdown_progress, stopped_tasks,
};
use dray_scheduler_core::upgrade::before_drains;
use dray_scheduler_core::{Op, Refusal, State};
use tonic::{Request, Response, Status};
use wire::maintenance_service_server::MaintenanceService;

use super::error::{invalid, parse_field, refusal_status};
use super::{Api, WriteOptions};
use crate::access::auth;
use crate::cluster::RpcResult;
use crate::nodes::usage;

/// Generous for a drain, or an update and a reboot, because a step that times out needs an
/// operator.
const DEFAULT_STEP_TIMEOUT: Duration = Duration::from_mins(30);
/// How long a node's external connections get to end. Balances cutting long requests against
/// waiting for connections that never end.
const DEFAULT_CONNECTIONS_TIMEOUT: Duration = Duration::from_mins(5);
/// The command is stored in the replicated state. Fits a short script.
const COMMAND_BYTES_MAX: usize = 4096;
/// How many log entries a healthy scheduler may lag behind. The same as for promoting a learner
/// (`PROMOTION_LAG_MAX`).
const LAG_MAX: u64 = 100;

impl MaintenanceService for Api {
    async fn get_maintenance(
        &self,
        _: Request<wire::GetMaintenanceRequest>,
    ) -> RpcResult<wire::Maintenance> {
        render(&self.snapshot().await?).map(Response::new)
    }

    /// Starts a maintenance of the selected nodes. A dry run instead reports what would block each
    /// node, and which of its tasks would be stopped.
    async fn start_maintenance(
        &self,
        request: Request<wire::StartMaintenanceRequest>,
    ) -> RpcResult<wire::Maintenance> {
        let request = request.into_inner();
        let validate_only = request.validate_only;
        let spec = read_spec(&request)?;
        let state = self.snapshot().await?;
        let nodes = select_nodes(&state, &request)?;
        let start =
            Op::Maintain(MaintenanceChange::Start { spec: spec.clone(), nodes: nodes.clone() });

        // Forecast each node's turn. That checks for capacity, and so needs the nodes' loads.
        let with_loads = true;
        let observation = self.observe_for_maintenance(with_loads).await;
        let forecasting = tokio::task::spawn_blocking(move || {
            forecast(&state, &spec, &nodes, &observation, validate_only)
        });
        let forecasts = forecasting.await.map_err(|error| Status::internal(error.to_string()))?;

        // Refuse to start if a node is blocked. While a maintenance is open, this may be a retry of
        // the request that has started it, which would find its first node draining or down.
        let may_be_retry = self.stale_snapshot().open_maintenance().is_some();
        if !validate_only
            && !may_be_retry
            && let Some(problem) = forecasts.iter().find_map(|forecast| forecast.blocker.clone())
        {
            return Err(refusal_status(Refusal::Maintenance { problem }));
        }

        let options = WriteOptions { request_id: request.request_id, validate_only };
        let (state, _) = self.write(start, options).await?;
        let mut started = render(&state)?;
        if validate_only {
            for (machine, forecast) in started.machines.iter_mut().zip(forecasts) {
                machine.blocker = forecast.blocker.unwrap_or_default();
                machine.stopped_tasks = forecast.stopped.iter().map(ToString::to_string).collect();
            }
        }

        Ok(Response::new(started))
    }

    async fn pause_maintenance(
        &self,
        request: Request<wire::PauseMaintenanceRequest>,
    ) -> RpcResult<wire::Maintenance> {
        let wire::PauseMaintenanceRequest { request_id, validate_only } = request.into_inner();
        self.maintain(MaintenanceChange::Pause, WriteOptions { request_id, validate_only }).await
    }

    async fn resume_maintenance(
        &self,
        request: Request<wire::ResumeMaintenanceRequest>,
    ) -> RpcResult<wire::Maintenance> {
        let wire::ResumeMaintenanceRequest { request_id, validate_only } = request.into_inner();
        self.maintain(MaintenanceChange::Resume, WriteOptions { request_id, validate_only }).await
    }

    async fn cancel_maintenance(
        &self,
        request: Request<wire::CancelMaintenanceRequest>,
    ) -> RpcResult<wire::Maintenance> {
        let wire::CancelMaintenanceRequest { request_id, validate_only } = request.into_inner();
        self.maintain(MaintenanceChange::Cancel, WriteOptions { request_id, validate_only }).await
    }
}

impl ShutdownService for Api {
    async fn drain_self(&self, request: Request<DrainSelfRequest>) -> RpcResult<DrainSelfResponse> {
        let node = auth::node(&request)?;
        let mut state = self.snapshot().await?;
        if state
            .require_node(&node)
            .map_err(refusal_status)?
            .drain_deadline
            .is_none_or(|deadline| !deadline.is_shutdown)
        {
            let within = Duration::from_millis(request.get_ref().within_ms);
            let op = Op::DrainWithin { node: node.clone(), within, is_shutdown: true };
            state = self.write(op, WriteOptions::default()).await?.0;
        }

        let (ended, message) =
            shutdown_progress(&state, state.require_node(&node).map_err(refusal_status)?);
        Ok(Response::new(DrainSelfResponse { ended, message }))
    }
}

impl Api {
    /// Asks the schedulers how they are. The loads matter only to the check of a machine's
    /// capacity.
    pub(crate) async fn observe_for_maintenance(&self, with_loads: bool) -> Observation {
        let applied = self.cluster.handle().view(State::applied);
        let statuses = self.cluster.statuses().await;
        let healthy = statuses
            .iter()
            .filter(|status| status.reachable && status.applied + LAG_MAX >= applied);

        Observation {
            leader: self.cluster.handle().status().leader.unwrap_or_default(),
            healthy: healthy.map(|status| status.id).collect(),
            answer: None,
            loads: if with_loads { usage::loads(&self.cluster).await } else { Default::default() },
        }
    }

    async fn maintain(
        &self,
        change: MaintenanceChange,
        options: WriteOptions,
    ) -> RpcResult<wire::Maintenance> {
        render(&self.write(Op::Maintain(change), options).await?.0).map(Response::new)
    }
}

/// Returns the nodes that a request selects, in the order of their turns.
fn select_nodes(
    state: &State,
    request: &wire::StartMaintenanceRequest,
) -> Result<Vec<NodeName>, Status> {
    let selector: Selector = parse_field(&request.label_selector, "label_selector")?;
    let named = &request.nodes;
    for name in named {
        state.require_node(&parse_field(name, "nodes")?).map_err(refusal_status)?;
    }

    let selected = state
        .nodes()
        .values()
        .filter(|node| named.is_empty() || named.iter().any(|name| name == node.name.as_str()))
        .filter(|node| selector.selects(&node.info.labels) && !node.deleting);
    Ok(order(state, selected))
}

/// What would happen if it were a node's turn now.
struct Forecast {
    blocker: Option<String>,
    /// The tasks that would be stopped. Only a dry run computes them.
    stopped: Vec<TaskId>,
}

fn forecast(
    state: &State,
    spec: &MaintenanceSpec,
    nodes: &[NodeName],
    seen: &Observation,
    is_dry_run: bool,
) -> Vec<Forecast> {
    let state = &before_drains(state, spec, nodes);
    let mut forecasts = Vec::new();
    for name in nodes {
        let blocker = state.node(name).and_then(|node| blocker(state, spec, node, seen));
        let stopped = if is_dry_run { stopped_tasks(state, spec, name, seen) } else { Vec::new() };
        forecasts.push(Forecast { blocker, stopped });
    }
    forecasts
}

fn read_spec(request: &wire::StartMaintenanceRequest) -> Result<MaintenanceSpec, Status> {
    let command = read_command(request)?;
    if command.is_none() && !request.reboot {
        return Err(invalid("reboot", "must be set, unless there is `upgrade` or `command`"));
    }

    let step_timeout = duration_or(request.step_timeout, DEFAULT_STEP_TIMEOUT);
    if step_timeout < Duration::from_secs(1) {
        return Err(invalid("step_timeout", "must be at least 1s"));
    }

    Ok(MaintenanceSpec {
        command,
        reboot: request.reboot,
        step_timeout,
        connections_timeout: duration_or(request.connections_timeout, DEFAULT_CONNECTIONS_TIMEOUT),
        cut_connections: request.cut_connections,
        allow_outage: request.allow_outage,
        allow_stop: request.allow_stop,
    })
}

fn read_command(request: &wire::StartMaintenanceRequest) -> Result<Option<MachineCommand>, Status> {
    let text = request.command.as_str();
    if text.is_empty() {
        return Ok(request.upgrade.then_some(MachineCommand::Upgrade));
    }

    if request.upgrade {
        return Err(invalid("command", "can't be combined with `upgrade`"));
    }
    if text.len() > COMMAND_BYTES_MAX || text.contains('\0') {
        return Err(invalid(
            "command",
            format!("must be text of at most {COMMAND_BYTES_MAX} bytes"),
        ));
    }
    Ok(Some(MachineCommand::Shell(text.into())))
}

fn duration_or(given: Option<prost_types::Duration>, default: Duration) -> Duration {
    if given.is_some() { Duration::from_millis(given.ms()) } else { default }
}

/// Renders the latest maintenance. Omits its command, which may contain a password.
fn render(state: &State) -> Result<wire::Maintenance, Status> {
    let maintenance: &Maintenance = state.maintenance().ok_or_else(|| {
        refusal_status(Refusal::UnknownObject { key: "maintenance/latest".into() })
    })?;
    // A maintenance works through node agents, so it skips a scheduler whose machine has none.
    let schedulers_on_nodes: Vec<u64> =
        state.nodes().values().filter_map(|node| scheduler_on(state, node)).collect();
    Ok(wire::Maintenance {
        phase: wire::MaintenancePhase::from(maintenance.phase).into(),
        started_at: from_ms(maintenance.started_ms),
        message: maintenance.message.clone(),
        machines: maintenance
            .nodes
            .iter()
            .map(|name| render_machine(state, maintenance, name))
            .collect(),
        skipped_schedulers: state
            .members()
            .current()
            .keys()
            .copied()
            .filter(|id| !schedulers_on_nodes.contains(id))
            .collect(),
    })
}

/// Describes a maintenance's progress on one node.
fn render_machine(
    state: &State,
    maintenance: &Maintenance,
    name: &NodeName,
) -> wire::MaintenanceMachine {
    let step = if !maintenance.pending.contains(name) {
        wire::MaintenanceStep::Done
    } else if !maintenance.remaining().contains(name) {
        wire::MaintenanceStep::Installed
    } else if maintenance.current() != Some(name) {
        wire::MaintenanceStep::Waiting
    } else if maintenance.is_installing() && maintenance.step == MaintenanceStep::Recovering {
        wire::MaintenanceStep::Installing
    } else {
        render_step(maintenance.step)
    };
    let scheduler = state.node(name).and_then(|node| scheduler_on(state, node));

    wire::MaintenanceMachine {
        node: name.to_string(),
        step: step.into(),
        tasks: u32::try_from(state.tasks_on(name).count()).unwrap_or(u32::MAX),
        scheduler: scheduler.unwrap_or_default(),
        // Only the dry run of a start fills in these two, from its forecast.
        blocker: String::new(),
        stopped_tasks: Vec::new(),
    }
}

fn render_step(step: MaintenanceStep) -> wire::MaintenanceStep {
    match step {
        MaintenanceStep::Waiting => wire::MaintenanceStep::Waiting,
        MaintenanceStep::Installing => wire::MaintenanceStep::Installing,
        MaintenanceStep::Draining => wire::MaintenanceStep::Draining,
        MaintenanceStep::Connections => wire::MaintenanceStep::Connections,
        MaintenanceStep::Command => wire::MaintenanceStep::Command,
        MaintenanceStep::Rebooting => wire::MaintenanceStep::Rebooting,
        MaintenanceStep::Recovering => wire::MaintenanceStep::Recovering,
        MaintenanceStep::Returning => wire::MaintenanceStep::Returning,
    }
}
