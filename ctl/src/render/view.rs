//! The JSON and YAML output of results that aren't a single API object.

use crate::manifest::API_VERSION;
use crate::object::{ApiObject, Object, params_view};
use crate::output::{View, enum_name};
use dray_proto::v1 as wire;

/// Wraps API objects in a `kind: List` envelope, preserving their order.
pub(crate) fn list(items: &[Object]) -> View<'_> {
    View::default().field("apiVersion", API_VERSION).field("kind", "List").field("items", items)
}

/// The result of a migration dry run for one task.
pub(crate) fn preflight<'a>(task: &'a str, response: &'a wire::PreflightMigrationResponse) -> View<'a> {
    let findings = response.findings.iter().map(|finding| {
        View::default()
            .field("severity", enum_name::of(finding.severity()))
            .field("check", &finding.check)
            .field("message", &finding.message)
    });
    let estimate = response.estimate.map(|estimate| {
        View::default()
            .field("processes", estimate.processes)
            .field("memoryBytes", estimate.memory_bytes)
            .field("filesBytes", estimate.files_bytes)
            .omit_empty("dirtyBytesPerSecond", &estimate.dirty_bytes_per_s)
            .omit_empty("bandwidthBytesPerSecond", &estimate.bandwidth_bytes_per_s)
            .omit_empty("precopyUs", &estimate.precopy_us)
            .omit_empty("freezeUs", &estimate.freeze_us)
    });
    View::default()
        .field("task", task)
        .field("source", &response.source)
        .omit_empty("target", &response.target)
        .optional("params", response.params.map(params_view))
        .list("findings", findings)
        .optional("estimate", estimate)
}

/// A rebalancing plan: the migrations, most beneficial first, and each node's load before and after them.
pub(crate) fn rebalance(plan: &wire::RebalanceResponse) -> View<'_> {
    let migrations = plan.migrations.iter().map(|migration| {
        let freeze_ms = plan.plans.get(&migration.task).map(|planned| planned.expected_freeze_ms);
        migration.view().field("expectedFreezeMs", freeze_ms)
    });
    let shares = |load: wire::LoadShares| {
        View::default().field("cpuPermille", load.cpu_permille).field("memoryPermille", load.memory_permille)
    };
    // A node without recent metrics has neither `before` nor `after`.
    let nodes = plan.loads.iter().map(|load| {
        View::default()
            .field("name", &load.node)
            .optional("before", load.before.map(shares))
            .optional("after", load.after.map(shares))
    });
    let blocked =
        plan.blocked.iter().map(|one| View::default().field("task", &one.task).field("reason", &one.reason));
    View::default().list("migrations", migrations).list("nodes", nodes).list("blocked", blocked)
}
