//! The schema of `-o json` and `-o yaml`, which scripts rely on.
//!
//! Field names are camelCase, as in manifests. Enums are strings. Timestamps are RFC 3339 in UTC. Durations
//! and sizes are numbers, with the unit as a suffix of the field name. Fields that don't apply are omitted.
//! Fields may be added, but never renamed.

mod preflight;
mod rebalance;

pub(crate) use preflight::PreflightView;
pub(crate) use rebalance::RebalanceView;

use crate::manifest::API_VERSION;
use crate::object::Object;
use serde::Serialize;

/// The `kind: List` envelope for several API objects in JSON or YAML output.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ListView<'a> {
    api_version: &'static str,
    kind: &'static str,
    items: &'a [Object],
}

impl<'a> ListView<'a> {
    /// Wraps API objects in a `kind: List` envelope, preserving their order.
    pub(crate) fn of(items: &'a [Object]) -> ListView<'a> {
        ListView { api_version: API_VERSION, kind: "List", items }
    }
}

/// A watch event printed by `get -w`: an API object that was changed or removed.
#[derive(Serialize)]
pub(crate) struct ChangeView<'a> {
    #[serde(flatten)]
    pub(crate) object: &'a Object,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) removed: bool,
}
