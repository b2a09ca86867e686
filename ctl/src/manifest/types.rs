//! The parts of a manifest around the workload's spec.

use super::Spec;
use dray_model::spec::Labels;
use serde::{Deserialize, Serialize};

/// The `apiVersion` of every manifest.
pub(crate) const API_VERSION: &str = "dray/v1";

/// One YAML document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Manifest {
    /// Always [`API_VERSION`].
    pub(crate) api_version: String,
    /// What the document describes.
    pub(crate) kind: ManifestKind,
    /// The workload's name and labels.
    pub(crate) metadata: Metadata,
    /// What the workload runs.
    pub(crate) spec: Spec,
}

/// What a document describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ManifestKind {
    /// A workload.
    Workload,
    /// Passwords and keys for containers.
    Secret,
    /// Settings for containers.
    Config,
}

/// The name and the labels of a workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Metadata {
    /// The workload's name.
    pub(crate) name: String,
    /// Labels by which users select workloads and tasks.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub(crate) labels: Labels,
}
