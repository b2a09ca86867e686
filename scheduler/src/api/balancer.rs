//! The `Balancer` gRPC service: load balancer settings, rebalancing and task usage.

use super::error::{invalid, parse_field, parse_optional, refusal_status};
use super::migrations::{ids_of, render_blocked};
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;
use crate::usage::{self, UsageDetail, with_metrics};
use dray_model::usage::{UsageHistory, millis};
use dray_model::{NodeName, TaskId, WorkloadName};
use dray_proto::v1 as wire;
use scheduler_core::balance::{self, BalancePlan, MIGRATIONS_MAX, RebalanceTrigger};
use scheduler_core::command::PlannedMigration;
use scheduler_core::load::{ClusterLoad, Metrics, NodeLoad};
use scheduler_core::{Op, State};
use tonic::{Request, Response, Status};
use wire::balancer_server::Balancer;
use wire::explain_request::Subject;

#[tonic::async_trait]
impl Balancer for Api {
    async fn get_settings(
        &self,
        _: Request<wire::GetBalancerSettingsRequest>,
    ) -> RpcResult<wire::BalancerSettings> {
        Ok(Response::new(self.read(|state| state.balancer().clone().into()).await?))
    }

    async fn configure(
        &self,
        request: Request<wire::ConfigureBalancerRequest>,
    ) -> RpcResult<wire::BalancerSettings> {
        let request = request.into_inner();
        let hours = |text: &String| parse_optional(text, "quietHours").map(Vec::from_iter);
        let op = Op::ConfigureBalancer {
            mode: (request.mode != 0).then(|| request.mode().try_into()).transpose()?,
            eagerness: request.eagerness,
            quiet_hours: request.quiet_hours.as_ref().map(hours).transpose()?,
        };
        let options = WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        Ok(Response::new(self.write(op, options, |state, _| state.balancer().clone().into()).await?))
    }

    async fn rebalance(
        &self,
        request: Request<wire::RebalanceRequest>,
    ) -> RpcResult<wire::RebalanceResponse> {
        let wire::RebalanceRequest { max_migrations, request_id, validate_only } = request.into_inner();
        if !(1..=MIGRATIONS_MAX).contains(&max_migrations) {
            return Err(invalid("maxMigrations", format!("must be between 1 and {MIGRATIONS_MAX}")));
        }
        let trigger = RebalanceTrigger::User(max_migrations);
        self.cluster.read_barrier().await?;
        let planned = with_metrics(&self.cluster, UsageDetail::Histories, |state, metrics, now_ms| {
            let loads = metrics.loads(state, now_ms);
            let plan = balance::balance(state, &loads, now_ms, trigger);
            (render_plan(state, &loads, &plan), plan.migrations)
        });
        let (response, chosen) = planned.await;
        let options = WriteOptions { request_id, validate_only };
        let op = Op::Rebalance { trigger, chosen };
        let started = self.write(op, options, |state, reply| self.rendered(state, &ids_of(reply)));
        Ok(Response::new(wire::RebalanceResponse { migrations: started.await?, ..response }))
    }

    async fn list_task_usage(
        &self,
        request: Request<wire::ListTaskUsageRequest>,
    ) -> RpcResult<wire::ListTaskUsageResponse> {
        let wire::ListTaskUsageRequest { workload, node } = request.into_inner();
        let workload: Option<WorkloadName> = parse_optional(&workload, "workload")?;
        let node: Option<NodeName> = parse_optional(&node, "node")?;
        self.cluster.read_barrier().await?;
        let list = |state: &State, metrics: &Metrics, now_ms| {
            let nodes = state.nodes().keys().filter(|name| node.as_ref().is_none_or(|node| node == *name));
            let all =
                nodes.flat_map(|node| metrics.tasks_on(state, node, now_ms).map(move |task| (node, task)));
            all.filter(|(_, (task, _))| workload.as_ref().is_none_or(|name| task.workload == *name))
                .map(|(node, (task, history))| render_task(state, node, task, history))
                .collect()
        };
        let tasks = with_metrics(&self.cluster, UsageDetail::Histories, list).await;
        Ok(Response::new(wire::ListTaskUsageResponse { tasks }))
    }

    async fn explain(&self, request: Request<wire::ExplainRequest>) -> RpcResult<wire::ExplainResponse> {
        let subject = request.into_inner().subject.ok_or_else(|| invalid("subject", "is required"))?;
        let loads = usage::loads(&self.cluster).await;
        let explain = |state: &State| {
            let now_ms = self.cluster.handle().now_ms(state);
            Ok::<_, Status>(match subject {
                Subject::Task(name) => {
                    let task = state.require_task(&parse_field(&name, "task")?).map_err(refusal_status)?;
                    balance::explain_task(state, &loads, task, now_ms)
                }
                Subject::Node(name) => {
                    let node = state.require_node(&parse_field(&name, "node")?).map_err(refusal_status)?;
                    balance::explain_node(state, &loads, node, now_ms)
                }
            })
        };
        let all = self.read(explain).await??.into_iter();
        let all = all.map(|(topic, text)| wire::Explanation { topic: topic.into(), text });
        Ok(Response::new(wire::ExplainResponse { explanations: all.collect() }))
    }
}

/// Converts the load balancer's plan to an API response. Leaves the response's `migrations` empty, because
/// migrations get their names only when they are created.
fn render_plan(state: &State, loads: &ClusterLoad, plan: &BalancePlan) -> wire::RebalanceResponse {
    let shares = |load: &NodeLoad| wire::LoadShares {
        cpu_permille: millis(load.cpu_share()),
        memory_permille: millis(load.memory_share()),
    };
    let load = |name: &NodeName| {
        let before = loads.nodes.get(name);
        wire::NodeLoad {
            node: name.to_string(),
            before: before.map(shares),
            after: plan.loads.get(name).or(before).map(shares),
        }
    };
    let planned = |PlannedMigration { task, reason, .. }: &PlannedMigration| {
        let expected_freeze_ms = state.task(task).map_or(0, balance::expected_freeze_ms);
        (task.to_string(), wire::PlannedMigration { reason: reason.clone(), expected_freeze_ms })
    };
    wire::RebalanceResponse {
        migrations: Vec::new(),
        loads: state.nodes().keys().map(load).collect(),
        plans: plan.migrations.iter().map(planned).collect(),
        blocked: plan.blocked.iter().cloned().map(render_blocked).collect(),
    }
}

fn render_task(state: &State, node: &NodeName, task: &TaskId, history: &UsageHistory) -> wire::MeasuredTask {
    wire::MeasuredTask {
        task: task.to_string(),
        node: node.to_string(),
        usage: Some(history.last.into()),
        reserved: Some(state.needs(task).into()),
        recommended: balance::recommended_requests(history).map(Into::into),
    }
}
