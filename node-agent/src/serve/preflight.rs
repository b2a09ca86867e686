//! Says what moving a task from this node would be like. Nothing is changed by that.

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

/// What a look at a task has found.
pub(super) struct Look {
    report: Report,
    blockers: Vec<Blocker>,
    pub(super) demand: Demand,
}

/// Looks at a task that runs on this node, asks its target, and estimates the cost.
pub(super) async fn preflight(
    source: &Source,
    turns: &Turns,
    request: PreflightRequest,
) -> Result<PreflightResponse, Status> {
    let task: TaskId = request.task.parse().map_err(malformed)?;
    let target: NodeName = request.target.parse().map_err(malformed)?;
    let terms = request.terms.ok_or_else(|| malformed("terms are missing"))?;
    let terms = Terms::try_from(terms).map_err(malformed)?;
    let id = InstanceId { task: task.clone(), epoch: Epoch(request.epoch) };
    let machine = &source.machine;
    // The command of a probe would be found in the container.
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

/// Warns of the risk of a post-copy.
fn risk(terms: Terms) -> Finding {
    let when = match terms.mode {
        MigrationMode::PostCopy => "",
        MigrationMode::Auto | MigrationMode::PreCopy | MigrationMode::StopCopy | MigrationMode::Never => {
            "if it doesn't converge in time, "
        }
    };
    Finding {
        severity: Severity::Warning.into(),
        check: "PostCopy".into(),
        message: format!(
            "{when}it runs on the target before all of its memory has come; if the source is lost before that, \
             the task loses its memory and is restarted by its policy"
        ),
    }
}
