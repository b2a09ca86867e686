//! Migration preflight checks. Combines the scheduler's checks with the source agent's inspection of the
//! task, without changing anything.

use super::Api;
use super::error::{of_refusal, parsed};
use dray_model::ids::{NodeName, TaskId};
use dray_model::node::is_older;
use dray_proto::convert::overrides_from_wire;
use dray_proto::v1 as wire;
use scheduler_core::Refusal;
use scheduler_core::place::{Move, Room, Wish, check_move_within};
use std::net::SocketAddr;
use std::time::Duration;
use tonic::Status;
use wire::finding::Severity;

/// Timeout for the source agent's inspection of the task.
const PATIENCE: Duration = Duration::from_secs(5);

/// A preflight request for the source agent, and that agent's address.
struct Question {
    way: Move,
    source_address: SocketAddr,
    request: wire::PreflightRequest,
    /// A finding that the scheduler derives without the agent.
    known: Option<wire::Finding>,
}

impl Api {
    /// Runs the preflight checks. If the task can't be migrated, the call still succeeds and a finding gives
    /// the reason.
    pub(super) async fn preflight_of(
        &self,
        request: wire::CreateMigrationRequest,
    ) -> Result<wire::PreflightMigrationResponse, Status> {
        let task: TaskId = parsed(&request.task, "task")?;
        let target = Some(request.target.as_str()).filter(|target| !target.is_empty());
        let target = target.map(|target| parsed(target, "target")).transpose()?;
        let overrides = overrides_from_wire(request.policy.unwrap_or_default(), "policy.")?;
        let wish = Wish { task: &task, target: target.as_ref(), overrides: &overrides };
        // As in `migrate`, usage metrics help to choose a target but never override the user's choice.
        let loads =
            if target.is_none() { crate::usage::loads(&self.cluster).await } else { Default::default() };
        match self.read(|state| question(&Room::with_loads(state, &loads), wish)).await? {
            Ok(question) => Ok(self.ask_source(question).await),
            Err(refusal @ (Refusal::UnknownTask { .. } | Refusal::Invalid { .. })) => {
                Err(of_refusal(refusal))
            }
            Err(refusal) => {
                let source = self.read(|state| state.task(&task).and_then(|task| task.node.clone())).await?;
                Ok(wire::PreflightMigrationResponse {
                    source: source.map(String::from).unwrap_or_default(),
                    target: request.target,
                    findings: vec![finding(Severity::Blocker, "Scheduler", refusal.to_string())],
                    ..Default::default()
                })
            }
        }
    }

    async fn ask_source(&self, question: Question) -> wire::PreflightMigrationResponse {
        let Question { way, source_address, request, known } = question;
        let looked = async {
            let mut agent = self.agents.of(&way.source, source_address)?;
            let answer = tokio::time::timeout(PATIENCE, agent.preflight(request)).await;
            answer.map_err(|_| Status::deadline_exceeded("timed out"))?
        };
        let (mut findings, estimate) = match looked.await {
            Ok(answer) => {
                let answer = answer.into_inner();
                (answer.findings, answer.estimate)
            }
            Err(status) => (vec![unseen(&way.source, &status)], None),
        };
        findings.extend(known);
        wire::PreflightMigrationResponse {
            source: way.source.into(),
            target: way.target.into(),
            terms: Some(way.terms.into()),
            findings,
            estimate,
        }
    }
}

fn question(room: &Room<'_>, wish: Wish<'_>) -> Result<Question, Refusal> {
    let (state, way) = (room.state(), check_move_within(room, wish)?);
    let address = |name| {
        let node = state.node(name).map(|node| node.about.peer_address);
        node.ok_or_else(|| Refusal::UnknownNode { node: name.clone() })
    };
    let epoch = state.task(wish.task).map(|task| task.epoch.0).unwrap_or_default();
    let request = wire::PreflightRequest {
        task: wish.task.to_string(),
        epoch,
        terms: Some(way.terms.into()),
        target: way.target.to_string(),
        target_address: address(&way.target)?.to_string(),
    };
    let kernel = |name| state.node(name).map(|node| node.about.capabilities.kernel.as_str());
    let known =
        kernel(&way.target).zip(kernel(&way.source)).and_then(|(target, source)| older(target, source));
    Ok(Question { source_address: address(&way.source)?, way, request, known })
}

/// Warns if the target's kernel is older than the source's. Applications probe kernel features only once, and
/// CRIU can restore only what the target's kernel supports.
fn older(target: &str, source: &str) -> Option<wire::Finding> {
    let message = format!(
        "the target's kernel {target} is older than the source's {source}: newer kernel features that the application uses will be \
        missing; if CRIU cannot restore the task, the migration is aborted and the task keeps running"
    );
    is_older(target, source).then(|| finding(Severity::Warning, "Kernel", message))
}

/// Returns the blocker for a failed inspection: a source that can't inspect a task can't migrate it either.
fn unseen(source: &NodeName, status: &Status) -> wire::Finding {
    let why = status.message();
    let message = format!("{source} failed to inspect the task, so a migration cannot start: {why}");
    finding(Severity::Blocker, "Source", message)
}

fn finding(severity: Severity, check: &str, message: String) -> wire::Finding {
    wire::Finding { severity: severity.into(), check: check.into(), message }
}
