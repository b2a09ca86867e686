//! The JSON and YAML output of a migration dry run.

use crate::object::{MigrationParamsView, positive};
use crate::output::enum_name;
use dray_proto::v1 as wire;
use serde::Serialize;

/// The result of a migration dry run for one task.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PreflightView<'a> {
    task: &'a str,
    source: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    target: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    params: Option<MigrationParamsView>,
    findings: Vec<FindingView<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    estimate: Option<EstimateView>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct FindingView<'a> {
    severity: &'static str,
    check: &'a str,
    message: &'a str,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct EstimateView {
    processes: u32,
    memory_bytes: u64,
    files_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    dirty_bytes_per_second: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bandwidth_bytes_per_second: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    precopy_us: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    freeze_us: Option<u64>,
}

impl<'a> PreflightView<'a> {
    /// Builds the JSON/YAML output from the scheduler's response to a task's migration dry run.
    pub(crate) fn of(task: &'a str, response: &'a wire::PreflightMigrationResponse) -> PreflightView<'a> {
        let findings = response.findings.iter().map(|finding| FindingView {
            severity: enum_name::severity(finding.severity()),
            check: &finding.check,
            message: &finding.message,
        });
        let estimate = response.estimate.map(|estimate| EstimateView {
            processes: estimate.processes,
            memory_bytes: estimate.memory_bytes,
            files_bytes: estimate.files_bytes,
            dirty_bytes_per_second: positive(estimate.dirty_bytes_per_s),
            bandwidth_bytes_per_second: positive(estimate.bandwidth_bytes_per_s),
            precopy_us: positive(estimate.precopy_us),
            freeze_us: positive(estimate.freeze_us),
        });
        PreflightView {
            task,
            source: &response.source,
            target: &response.target,
            params: response.params.map(Into::into),
            findings: findings.collect(),
            estimate,
        }
    }
}
