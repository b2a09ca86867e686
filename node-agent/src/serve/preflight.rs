//! Migration preflight: reports the blockers and estimated cost of migrating a task from this node, without
//! changing anything.

use super::{cost, offer};
use crate::instance::Demand;
use crate::machine::Machine;
use crate::probe::Turns;
use crate::send::{Source, Subject};
use anyhow::Result;
use container_checkpoint::preflight::{Blocker, Report};
use dray_model::NodeName;
use dray_model::ids::{Epoch, InstanceId, TaskId};
use dray_model::migration::Terms;
use dray_model::spec::MigrationMode;
use dray_proto::v1::finding::Severity;
use dray_proto::v1::{Finding, PreflightRequest, PreflightResponse};
use std::fmt::Display;
use tonic::Status;

/// The result of inspecting a task for migration.
pub(super) struct Look {
    report: Report,
    blockers: Vec<Blocker>,
    pub(super) demand: Demand,
}

/// Inspects a task on this node for migration blockers, checks the target, and estimates the cost.
pub(super) async fn preflight(
    source: &Source,
    turns: &Turns,
    request: PreflightRequest,
) -> Result<PreflightResponse, Status> {
    let task: TaskId = request.task.parse().map_err(malformed)?;
    let target: NodeName = request.target.parse().map_err(malformed)?;
    let terms = request.terms.ok_or_else(|| malformed("migration parameters are missing"))?;
    let terms = Terms::try_from(terms).map_err(malformed)?;
    let id = InstanceId { task: task.clone(), epoch: Epoch(request.epoch) };
    let machine = &source.machine;
    // Hold the probe lock, or the inspection would find an exec probe's process in the container.
    let turn = turns.take(&id).await;
    let look = machine.blocking(move |machine| look(machine, &id, terms)).await;
    drop(turn);
    let look = look.map_err(|error| Status::failed_precondition(format!("{error:#}")))?;
    let mut findings: Vec<Finding> = look.blockers.iter().map(offer::blocker).collect();
    findings.extend(offer::ask(machine, &target, &request.target_address, &look).await);
    findings.extend(terms.is_postcopy().then(|| risk(terms)));
    let known = source.known(&task, &target);
    let node_limit = machine.config.migration.bandwidth.map(|bandwidth| bandwidth.0);
    let estimate =
        cost::estimate(&look.report, look.demand.needs.disk_bytes, &cost::Way { terms, known, node_limit });
    Ok(PreflightResponse { findings, estimate: Some(estimate) })
}

fn malformed(what: impl Display) -> Status {
    Status::invalid_argument(what.to_string())
}

fn look(machine: &Machine, id: &InstanceId, terms: Terms) -> Result<Look> {
    let subject = Subject::find(machine, id)?;
    let blockers = subject.blockers(machine, terms)?;
    let demand = subject.demand(machine, id, terms)?;
    Ok(Look { report: subject.report, blockers, demand })
}

/// Builds the warning that post-copy can lose the task's memory.
fn risk(terms: Terms) -> Finding {
    let when = match terms.mode {
        MigrationMode::PostCopy => "",
        MigrationMode::Auto | MigrationMode::PreCopy | MigrationMode::StopCopy | MigrationMode::Never => {
            "if pre-copy doesn't converge in time, "
        }
    };
    Finding {
        severity: Severity::Warning.into(),
        check: "PostCopy".into(),
        message: format!(
            "{when}the task resumes on the target before all of its memory has arrived; if the source node fails before then, \
            the task loses its memory and is restarted according to its restart policy"
        ),
    }
}
