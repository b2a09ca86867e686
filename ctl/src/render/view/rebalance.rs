//! The JSON and YAML output of `clusterctl rebalance`.

use crate::object::MigrationView;
use dray_proto::v1 as wire;
use serde::Serialize;

/// A rebalancing plan: the migrations, most beneficial first, and each node's load before and after them.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RebalanceView<'a> {
    migrations: Vec<PlannedView<'a>>,
    nodes: Vec<LoadView<'a>>,
    blocked: Vec<BlockedView<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PlannedView<'a> {
    #[serde(flatten)]
    migration: MigrationView<'a>,
    expected_freeze_ms: Option<u64>,
}

/// A node's load before and after rebalancing. Both are omitted if the node has no recent metrics.
#[derive(Serialize)]
struct LoadView<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    before: Option<SharesView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    after: Option<SharesView>,
}

/// CPU and memory load, in thousandths of a node's capacity.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct SharesView {
    cpu_permille: u64,
    memory_permille: u64,
}

#[derive(Serialize)]
struct BlockedView<'a> {
    task: &'a str,
    reason: &'a str,
}

impl<'a> RebalanceView<'a> {
    /// Builds the JSON/YAML output from the scheduler's response to `clusterctl rebalance`.
    pub(crate) fn of(plan: &'a wire::RebalanceResponse) -> RebalanceView<'a> {
        let shares =
            |wire::LoadShares { cpu_permille, memory_permille }| SharesView { cpu_permille, memory_permille };
        let nodes = plan.loads.iter().map(|load| LoadView {
            name: &load.node,
            before: load.before.map(shares),
            after: load.after.map(shares),
        });
        let planned = |migration: &'a wire::Migration| PlannedView {
            migration: migration.into(),
            expected_freeze_ms: plan.plans.get(&migration.task).map(|planned| planned.expected_freeze_ms),
        };
        let blocked = plan.blocked.iter().map(|b| BlockedView { task: &b.task, reason: &b.reason });
        RebalanceView {
            migrations: plan.migrations.iter().map(planned).collect(),
            nodes: nodes.collect(),
            blocked: blocked.collect(),
        }
    }
}
