//! Migration preflight: reports the blockers and estimated cost of migrating a task from this node,
//! without changing anything.

use anyhow::Result;
use dray_migration::preflight::Blocker;
use dray_model::NodeName;
use dray_model::ids::{Epoch, InstanceId, TaskId};
use dray_model::migration::MigrationParams;
use dray_model::spec::{MigrationEngine, MigrationMode};
use dray_proto::internal::{PreflightRequest, PreflightResponse};
use dray_proto::json::from_json;
use dray_proto::v1::PreflightFinding;
use dray_proto::v1::Severity;
use tonic::Status;

use super::inspection::{Inspection, inspect};
use super::{cost, offer};
use crate::probe::ProbeLocks;
use crate::rpc;
use crate::send::{EXEC_GRACE, MigrationSource, PastCosts, USE_AUTO, blocks_engine};

/// Inspects a task on this node for migration blockers, checks the target, and estimates the cost.
pub(super) async fn preflight(
    source: &MigrationSource,
    probe_locks: &ProbeLocks,
    request: PreflightRequest,
) -> Result<PreflightResponse, Status> {
    let task: TaskId = request.task.parse().map_err(rpc::invalid_argument)?;
    let target: NodeName = request.target.parse().map_err(rpc::invalid_argument)?;
    let params: MigrationParams = from_json(&request.params, "params")?;
    let id = InstanceId { task, epoch: Epoch(request.epoch) };

    let machine = &source.machine;
    // Hold the probe lock, or the inspection would find an exec probe's process in the container.
    let probe_guard = probe_locks.lock(&id).await;
    let assignment = source.node.assignment();
    let inspection = machine
        .blocking_for(&id, move |machine, id| inspect(machine, &assignment, id, params))
        .await;
    drop(probe_guard);

    let inspection =
        inspection.map_err(|error| Status::failed_precondition(format!("{error:#}")))?;

    let mut findings = source_findings(source, &id, &inspection, params)?;
    let (target_findings, bytes_on_target) =
        offer::query_target(machine, &target, &request.target_address, &inspection).await;
    findings.extend(target_findings);
    if findings.iter().any(|finding| finding.severity() == Severity::Blocker) {
        // Bring the task's next periodic preflight check forward.
        source.rechecks.put(&id, ());
    }

    if params.is_postcopy() {
        findings.push(postcopy_warning(params));
    }

    let files_bytes = inspection.demand.needs.disk_bytes.saturating_sub(bytes_on_target);
    let inputs = estimate_inputs(source, &id.task, &target, &inspection, params);
    let mut estimate = cost::estimate(&inspection.report, files_bytes, &inputs);
    estimate.engine_reason = inspection.pre_restore_blocker.unwrap_or_default();

    Ok(PreflightResponse { findings, estimate: Some(estimate) })
}

/// Returns the blockers and warnings that this node finds without asking the target.
fn source_findings(
    source: &MigrationSource,
    id: &InstanceId,
    inspection: &Inspection,
    params: MigrationParams,
) -> Result<Vec<PreflightFinding>, Status> {
    let freeze_limit_ms = params.predicted_freeze_limit_ms();
    let freeze_too_long =
        source.history.check_freeze(&id.task, &inspection.report.counts, freeze_limit_ms);
    let over_memory_limit = source.check_lowered_limits(id).map_err(rpc::internal)?;

    let mut findings: Vec<PreflightFinding> = inspection
        .blockers
        .iter()
        .chain(&freeze_too_long)
        .chain(&over_memory_limit)
        .filter(|blocker| blocks_engine(blocker, inspection.engine))
        .map(finding)
        .collect();

    if params.engine == MigrationEngine::PreRestore
        && let Some(cause) = &inspection.pre_restore_blocker
    {
        findings.push(offer::finding(Severity::Blocker, "Engine", format!("{cause}: {USE_AUTO}")));
    }
    Ok(findings)
}

/// Gathers what this node's earlier migrations and its settings say about a migration's cost.
fn estimate_inputs(
    source: &MigrationSource,
    task: &TaskId,
    target: &NodeName,
    inspection: &Inspection,
    params: MigrationParams,
) -> cost::EstimateInputs {
    let past_costs = PastCosts {
        bandwidth: source.history.bandwidth(target),
        fixed: source.history.freeze_time(task, inspection.engine, &inspection.report.counts),
    };
    let node_limit = source.machine.config.migration.bandwidth.map(|bandwidth| bandwidth.0);
    cost::EstimateInputs { params, engine: inspection.engine, past_costs, node_limit }
}

fn finding(blocker: &Blocker) -> PreflightFinding {
    let Some(timeout) = blocker.timeout() else { return offer::blocker(blocker) };
    if blocker.is_exec() {
        let message = format!(
            "{blocker}; a migration ends `clusterctl exec` commands after {} s",
            EXEC_GRACE.as_secs()
        );
        return offer::finding(Severity::Warning, "Entered", message);
    }

    let message =
        format!("{blocker}; a migration waits up to {} s for this to pass", timeout.as_secs());
    if blocker.is_passing_fork() {
        return offer::finding(Severity::Warning, "OverLimit", message);
    }

    PreflightFinding { message, ..offer::blocker(blocker) }
}

/// Builds the warning that post-copy can lose the task's memory.
fn postcopy_warning(params: MigrationParams) -> PreflightFinding {
    let when = match params.mode {
        MigrationMode::PostCopy => "",
        MigrationMode::Auto
        | MigrationMode::PreCopy
        | MigrationMode::StopCopy
        | MigrationMode::Never => "if pre-copy doesn't converge in time, ",
    };

    let message = format!(
        "{when}the task resumes on the target before all of its memory has arrived; if the source \
         node fails before then, the task loses its memory and is restarted according to its \
         restart policy"
    );
    offer::finding(Severity::Warning, "PostCopy", message)
}
