//! `BalancerService`: the balancer's settings, rebalancing and task usage.

use std::collections::BTreeSet;

use dray_model::resources::ResourceAmounts;
use dray_model::usage::{UsageHistory, millis};
use dray_model::{NodeName, TaskId, WorkloadName};
use dray_proto::convert::usage_sample;
use dray_proto::time::from_ms;
use dray_proto::v1 as wire;
use dray_scheduler_core::balance::{
    self, BalancePlan, Decision, Explanation, MIGRATIONS_MAX, NodeAssessment, RebalanceTrigger,
    TaskAssessment,
};
use dray_scheduler_core::command::PlannedMigration;
use dray_scheduler_core::load::{ClusterLoad, Metrics, NodeLoad};
use dray_scheduler_core::{Op, State};
use tonic::{Request, Response, Status};
use wire::balancer_service_server::BalancerService;
use wire::explain_request::Subject;

use super::error::{invalid, parse_field, parse_optional, refusal_status};
use super::kind::text;
use super::migrations::render_blocked;
use super::nodes::render_contention;
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;
use crate::nodes::usage::{self, UsageDetail, with_metrics};

/// The size of a requested plan, unless the user gives one. Few enough to review before running it.
const MIGRATIONS_DEFAULT: u32 = 10;

impl BalancerService for Api {
    async fn get_balancer(
        &self,
        _: Request<wire::GetBalancerRequest>,
    ) -> RpcResult<wire::BalancerSettings> {
        Ok(Response::new(self.read(render_settings).await?))
    }

    async fn configure_balancer(
        &self,
        request: Request<wire::ConfigureBalancerRequest>,
    ) -> RpcResult<wire::BalancerSettings> {
        let request = request.into_inner();
        let mode = if request.mode == 0 { None } else { Some(request.mode().try_into()?) };
        let quiet_hours = match &request.quiet_hours {
            // An empty text clears the quiet hours.
            Some(text) => Some(Vec::from_iter(parse_optional(text, "quiet_hours")?)),
            None => None,
        };
        let op = Op::ConfigureBalancer { mode, eagerness: request.eagerness, quiet_hours };

        let options =
            WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        Ok(Response::new(render_settings(&self.write(op, options).await?.0)))
    }

    async fn rebalance(
        &self,
        request: Request<wire::RebalanceRequest>,
    ) -> RpcResult<wire::RebalanceResponse> {
        let wire::RebalanceRequest { max_migrations, request_id, validate_only } =
            request.into_inner();
        let max_migrations = max_migrations.unwrap_or(MIGRATIONS_DEFAULT);
        if !(1..=MIGRATIONS_MAX).contains(&max_migrations) {
            return Err(invalid(
                "max_migrations",
                format!("must be between 1 and {MIGRATIONS_MAX}"),
            ));
        }

        let trigger = RebalanceTrigger::User(max_migrations);
        self.read_barrier().await?;
        // Usage metrics aren't in the Raft log, so the plan is made here, and the command carries
        // the migrations that it has chosen.
        let planned =
            with_metrics(&self.cluster, UsageDetail::Histories, |state, metrics, now_ms| {
                let loads = metrics.loads(state, now_ms);
                let plan = balance::balance(state, &loads, now_ms, trigger);
                (render_plan(state, &loads, &plan), plan.migrations)
            });
        let (rendered_plan, chosen) = planned.await;

        let options = WriteOptions { request_id, validate_only };
        let op = Op::Rebalance { trigger, chosen: chosen.clone() };
        let started = self.start_migrations(op, options).await?;

        let state = self.stale_snapshot();
        let migrations = started
            .into_iter()
            .map(|migration| render_planned(&state, &chosen, migration))
            .collect();
        Ok(Response::new(wire::RebalanceResponse { migrations, ..rendered_plan }))
    }

    async fn list_task_usage(
        &self,
        request: Request<wire::ListTaskUsageRequest>,
    ) -> RpcResult<wire::ListTaskUsageResponse> {
        let wire::ListTaskUsageRequest { workload, nodes } = request.into_inner();
        let workload: Option<WorkloadName> = parse_optional(&workload, "workload")?;
        let named_nodes: BTreeSet<NodeName> =
            nodes.iter().map(|node| parse_field(node, "nodes")).collect::<Result<_, _>>()?;
        if let Some(name) = &workload {
            self.require_access_to(&format!("workload/{name}"))?;
        }

        // `None` means that the caller may see all namespaces.
        let visible = self.visible_namespaces();
        let selects_node = |node: &NodeName| named_nodes.is_empty() || named_nodes.contains(node);
        let selects_task = |task: &TaskId| {
            workload.as_ref().is_none_or(|name| task.workload == *name)
                && visible.as_ref().is_none_or(|namespaces| namespaces.contains(task.namespace()))
        };

        self.read_barrier().await?;
        let detail = UsageDetail::HistoriesOf(&named_nodes);
        let items = with_metrics(&self.cluster, detail, |state, metrics, now_ms| {
            let mut items = Vec::new();
            for node in state.nodes().keys().filter(|node| selects_node(node)) {
                for (task, history) in metrics.tasks_on(state, node, now_ms) {
                    if selects_task(task) {
                        items.push(render_task(state, node, task, history));
                    }
                }
            }
            items
        })
        .await;

        Ok(Response::new(wire::ListTaskUsageResponse { items }))
    }

    async fn list_node_usage(
        &self,
        _: Request<wire::ListNodeUsageRequest>,
    ) -> RpcResult<wire::ListNodeUsageResponse> {
        self.read_barrier().await?;
        Ok(Response::new(with_metrics(&self.cluster, UsageDetail::Totals, node_totals).await))
    }

    async fn get_usage_history(
        &self,
        request: Request<wire::GetUsageHistoryRequest>,
    ) -> RpcResult<wire::GetUsageHistoryResponse> {
        self.usage_history(request.into_inner()).await.map(Response::new)
    }

    async fn explain(
        &self,
        request: Request<wire::ExplainRequest>,
    ) -> RpcResult<wire::ExplainResponse> {
        let subject =
            request.into_inner().subject.ok_or_else(|| invalid("subject", "is required"))?;
        self.require_access_to(&match &subject {
            Subject::Task(name) => format!("task/{name}"),
            Subject::Node(name) => format!("node/{name}"),
        })?;

        let loads = usage::loads(&self.cluster).await;
        let explanation = self
            .read(|state| {
                explain_subject(state, &loads, &subject, self.cluster.handle().now_ms(state))
            })
            .await??;
        Ok(Response::new(render_explanation(explanation)))
    }
}

fn node_totals(state: &State, metrics: &Metrics, now_ms: u64) -> wire::ListNodeUsageResponse {
    let mut response = wire::ListNodeUsageResponse::default();
    for (name, node) in state.nodes() {
        let Some(total) = metrics.total(name, now_ms) else { continue };
        response.items.push(usage_sample(0, name, total));
        if let Some(contention) = render_contention(node, total) {
            response.contention.insert(name.to_string(), contention);
        }
    }
    response
}

fn explain_subject(
    state: &State,
    loads: &ClusterLoad,
    subject: &Subject,
    now_ms: u64,
) -> Result<Explanation, Status> {
    match subject {
        Subject::Task(name) => {
            let task = state.require_task(&parse_field(name, "task")?).map_err(refusal_status)?;
            Ok(balance::explain_task(state, loads, task, now_ms))
        }
        Subject::Node(name) => {
            let node = state.require_node(&parse_field(name, "node")?).map_err(refusal_status)?;
            Ok(balance::explain_node(state, loads, node, now_ms))
        }
    }
}

fn render_explanation(Explanation { lines, node, tasks }: Explanation) -> wire::ExplainResponse {
    let item = |(topic, text): (&str, String)| wire::Explanation { topic: topic.into(), text };
    wire::ExplainResponse {
        items: lines.into_iter().map(item).collect(),
        node: node.map(render_node_assessment),
        tasks: tasks.into_iter().map(render_task_assessment).collect(),
    }
}

fn render_node_assessment(node: NodeAssessment) -> wire::NodeAssessment {
    wire::NodeAssessment {
        name: node.name.into(),
        load: Some(render_shares(&node.load)),
        average_cpu_permille: millis(node.average_cpu_share),
        contention_cost_millis: millis(node.load.cost()),
        min_migration_cost_millis: millis(node.min_price),
    }
}

fn render_task_assessment(task: TaskAssessment) -> wire::TaskAssessment {
    let (decision, target) = match task.decision {
        Decision::Stays => (wire::BalancerDecision::Stays, None),
        Decision::Planned { target } => (wire::BalancerDecision::Planned, Some(target)),
        Decision::Migrating { target } => (wire::BalancerDecision::Migrating, Some(target)),
    };

    wire::TaskAssessment {
        task: task.task.into(),
        decision: decision.into(),
        target: text(target.as_ref()),
        demand: task.demand.map(|demand| demand.current().into()),
        expected_freeze: from_ms(task.expected_freeze_ms),
        tradeoff: task.tradeoff.map(|tradeoff| wire::MigrationTradeoff {
            target: text(tradeoff.target.as_ref()),
            relief_millis: millis(tradeoff.relief),
            target_cost_millis: millis(tradeoff.target_cost),
            migration_cost_millis: millis(tradeoff.price),
        }),
    }
}

fn render_shares(load: &NodeLoad) -> wire::LoadShares {
    wire::LoadShares {
        cpu_permille: millis(load.cpu_share()),
        memory_permille: millis(load.memory_share()),
    }
}

/// Converts the load balancer's plan to an API response. Leaves the response's `migrations` empty,
/// because migrations get their names only when they are created.
fn render_plan(state: &State, loads: &ClusterLoad, plan: &BalancePlan) -> wire::RebalanceResponse {
    let mut nodes = Vec::new();
    for name in state.nodes().keys() {
        let before = loads.nodes.get(name);
        nodes.push(wire::NodeLoad {
            name: name.to_string(),
            before: before.map(render_shares),
            after: plan.loads.get(name).or(before).map(render_shares),
        });
    }

    wire::RebalanceResponse {
        migrations: Vec::new(),
        nodes,
        blocked: plan.blocked.iter().cloned().map(render_blocked).collect(),
    }
}

/// Adds the expected freeze time to a started migration.
fn render_planned(
    state: &State,
    chosen: &[PlannedMigration],
    migration: wire::Migration,
) -> wire::PlannedMigration {
    let planned = chosen.iter().find(|planned| planned.task.to_string() == migration.task);
    wire::PlannedMigration {
        expected_freeze: from_ms(
            planned
                .and_then(|planned| state.task(&planned.task))
                .map_or(0, balance::expected_freeze_ms),
        ),
        migration: Some(migration),
    }
}

fn render_settings(state: &State) -> wire::BalancerSettings {
    let settings = state.balancer();
    wire::BalancerSettings {
        mode: wire::BalancerMode::from(settings.mode).into(),
        eagerness: settings.eagerness,
        quiet_hours: text(settings.quiet_hours.as_ref()),
    }
}

fn render_task(
    state: &State,
    node: &NodeName,
    task: &TaskId,
    history: &UsageHistory,
) -> wire::MeasuredTask {
    wire::MeasuredTask {
        task: task.to_string(),
        node: node.to_string(),
        usage: Some(history.last.into()),
        reserved: Some(state.needs(task).into()),
        recommended: balance::recommended_requests(history)
            .map(|requests| ResourceAmounts::from(requests).into()),
    }
}
