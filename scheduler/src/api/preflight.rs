//! Migration preflight checks. Combines the scheduler's checks with the source agent's inspection
//! of the task, without changing anything.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use dray_api::spec::read_overrides;
use dray_model::ids::{NodeName, TaskId};
use dray_model::node::is_older;
use dray_model::spec::MigrationOverrides;
use dray_proto::internal::PreflightRequest;
use dray_proto::json::to_json;
use dray_proto::v1 as wire;
use dray_scheduler_core::Refusal;
use dray_scheduler_core::place::{
    ClusterSnapshot, FeasibleMigration, TargetSelection, check_migrations, separation_warning,
};
use tonic::Status;
use wire::Severity;

use super::Api;
use super::error::{parse_field, parse_optional, refusal_status};

/// Timeout for the preflight check in which the agent on a migration's source node inspects the
/// task. Thousands of sockets take seconds. It must stay below `clusterctl`'s `INSPECTION_TIMEOUT`.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(25);

/// A parsed request for the preflight checks of one task.
struct PreflightParams {
    task: TaskId,
    /// All tasks that would migrate together, including `task`.
    group: BTreeSet<TaskId>,
    target: Option<NodeName>,
    overrides: MigrationOverrides,
}

/// A request for the agent on a migration's source node to check whether the task can migrate, and
/// that agent's address.
struct SourcePreflight {
    migration: FeasibleMigration,
    source_address: SocketAddr,
    request: PreflightRequest,
    /// The preflight warnings that the scheduler finds without asking the node agent.
    scheduler_findings: Vec<wire::PreflightFinding>,
}

impl Api {
    /// Runs a migration's preflight checks. If the task can't be migrated, the call still succeeds,
    /// and a finding in the response gives the reason.
    pub(super) async fn run_preflight(
        &self,
        request: wire::PreflightMigrationRequest,
    ) -> Result<wire::PreflightMigrationResponse, Status> {
        let task: TaskId = parse_field(&request.task, "task")?;
        let mut group = BTreeSet::from([task.clone()]);
        for member in &request.group {
            group.insert(parse_field(member, "group")?);
        }

        let objects: Vec<String> = group.iter().map(|member| format!("task/{member}")).collect();
        self.authorize(&objects, "").await?;
        let params = PreflightParams {
            task,
            group,
            target: parse_optional(&request.target, "target")?,
            overrides: read_overrides(request.policy.unwrap_or_default())?,
        };

        // As in `migrate`, usage metrics help to choose a target but never override the user's
        // choice.
        let loads = if params.target.is_none() {
            crate::nodes::usage::loads(&self.cluster).await
        } else {
            Default::default()
        };

        let state = self.snapshot().await?;
        let source = state.task(&params.task).and_then(|task| task.node.clone());
        let prepare =
            move || prepare_preflight(ClusterSnapshot::with_loads(&state, &loads), &params);
        match self.compute_on_thread(prepare).await? {
            Ok(preflight) => Ok(self.inspect_on_source(preflight).await),
            // A wrong request is an error. Any other refusal is the answer to the user's question.
            Err(refusal @ (Refusal::UnknownTask { .. } | Refusal::Invalid { .. })) => {
                Err(refusal_status(refusal))
            }
            Err(refusal) => Ok(wire::PreflightMigrationResponse {
                task: request.task,
                source: source.map(String::from).unwrap_or_default(),
                target: request.target,
                findings: vec![finding(Severity::Blocker, "Scheduler", refusal.to_string())],
                ..Default::default()
            }),
        }
    }

    /// Has the source's agent inspect the task, and adds the scheduler's findings to the agent's.
    /// If the inspection fails, that becomes a finding too.
    async fn inspect_on_source(
        &self,
        preflight: SourcePreflight,
    ) -> wire::PreflightMigrationResponse {
        let SourcePreflight { migration, source_address, request, scheduler_findings } = preflight;
        let task = request.task.clone();
        let inspection = async {
            let mut agent = self.agents.peer_client(&migration.source, source_address)?;
            let response = tokio::time::timeout(PREFLIGHT_TIMEOUT, agent.preflight(request)).await;
            response.map_err(|_| Status::deadline_exceeded("timed out"))?
        };

        let (mut findings, estimate) = match inspection.await {
            Ok(response) => {
                let response = response.into_inner();
                (response.findings, response.estimate)
            }
            Err(status) => (vec![inspection_failed(&migration.source, &status)], None),
        };
        findings.extend(scheduler_findings);

        wire::PreflightMigrationResponse {
            task,
            source: migration.source.into(),
            target: migration.target.into(),
            params: Some(migration.params.into()),
            findings,
            estimate,
        }
    }
}

/// Runs the scheduler's checks of the whole group, and builds the request for the agent on the
/// task's source node.
fn prepare_preflight(
    snapshot: ClusterSnapshot<'_>,
    params: &PreflightParams,
) -> Result<SourcePreflight, Refusal> {
    let PreflightParams { task, group, target, overrides } = params;
    let state = snapshot.state();

    let selection = target.as_ref().map_or(TargetSelection::Best, TargetSelection::Node);
    let (_, migration) = check_migrations(snapshot, group, overrides, selection)?
        .into_iter()
        .find(|(member, _)| member == task)
        .ok_or_else(|| Refusal::UnknownTask { task: task.clone() })?;

    let target = &state.require_node(&migration.target)?.info;
    let source = &state.require_node(&migration.source)?.info;
    let epoch = state.task(task).map(|task| task.epoch.0).unwrap_or_default();

    let request = PreflightRequest {
        task: task.to_string(),
        epoch,
        params: to_json(&migration.params),
        target: migration.target.to_string(),
        target_address: target.peer_address.to_string(),
    };
    let kernel = older_kernel_warning(&target.capabilities.kernel, &source.capabilities.kernel);
    let affinity = separation_warning(state, task, group)
        .map(|message| finding(Severity::Warning, "Affinity", message));
    let scheduler_findings = kernel.into_iter().chain(affinity).collect();

    Ok(SourcePreflight {
        source_address: source.peer_address,
        migration,
        request,
        scheduler_findings,
    })
}

/// Warns if the kernel of a migration's target node is older than the source node's. Applications
/// probe kernel features only once and then keep using them, and CRIU can restore only what the
/// target's kernel supports.
fn older_kernel_warning(target: &str, source: &str) -> Option<wire::PreflightFinding> {
    let message = format!(
        "the target's kernel {target} is older than the source's {source}: newer kernel features \
         that the application uses will be missing; if CRIU cannot restore the task, the \
         migration is aborted and the task keeps running"
    );
    is_older(target, source).then(|| finding(Severity::Warning, "Kernel", message))
}

/// Returns the blocking preflight finding for a source node that failed to inspect the task: such a
/// node can't migrate the task either.
fn inspection_failed(source: &NodeName, status: &Status) -> wire::PreflightFinding {
    let why = status.message();
    let message =
        format!("{source} failed to inspect the task, so a migration cannot start: {why}");
    finding(Severity::Blocker, "Source", message)
}

fn finding(severity: Severity, check: &str, message: String) -> wire::PreflightFinding {
    wire::PreflightFinding { severity: severity.into(), check: check.into(), message }
}
