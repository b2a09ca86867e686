//! The top-level fields of a manifest: API version, kind and metadata.

use super::ManifestSpec;
use dray_model::spec::Labels;
use serde::{Deserialize, Serialize};

/// The `apiVersion` of every manifest.
pub(crate) const API_VERSION: &str = "dray/v1";

/// A workload manifest: one YAML document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Manifest {
    /// Always [`API_VERSION`].
    pub(crate) api_version: String,
    pub(crate) kind: ManifestKind,
    pub(crate) metadata: WorkloadMetadata,
    pub(crate) spec: ManifestSpec,
    /// The version of the workload in the cluster that the manifest is based on, if it came from
    /// `get -o yaml`.
    #[serde(default, skip_serializing)]
    pub(crate) status: ManifestStatus,
}

/// The part of `status` in `get -o yaml` output that identifies which version of the workload was fetched.
/// Other status fields are ignored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct ManifestStatus {
    /// Version tag that changes with every write to the workload.
    pub(crate) etag: String,
    /// Revision of the workload's template.
    pub(crate) revision: u64,
}

/// The kind of object that a manifest defines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ManifestKind {
    Workload,
    /// Sensitive values for containers, such as passwords and keys.
    Secret,
    /// Non-sensitive settings for containers.
    Config,
}

/// The name and the labels of a workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct WorkloadMetadata {
    pub(crate) name: String,
    /// Labels by which users select workloads and tasks.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub(crate) labels: Labels,
}
