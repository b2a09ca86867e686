//! The shape of `-o json` and `-o yaml`, which programs rely on.
//!
//! Names are in camelCase, as in manifests. Enumerations are words. Times are RFC 3339
//! in UTC. Durations and sizes are numbers, and the field's name ends in the unit.
//! A field that doesn't apply is left out. Fields may be added, but never renamed.

mod preflight;
mod rebalance;

pub(crate) use preflight::PreflightView;
pub(crate) use rebalance::RebalanceView;

use crate::manifest::API_VERSION;
use crate::object::Object;
use serde::Serialize;

/// A list of objects.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ListView<'a> {
    api_version: &'static str,
    kind: &'static str,
    items: &'a [Object],
}

impl<'a> ListView<'a> {
    /// Makes a list of objects in this order.
    pub(crate) fn of(items: &'a [Object]) -> ListView<'a> {
        ListView { api_version: API_VERSION, kind: "List", items }
    }
}

/// A change that `get -w` reports: an object that has changed or was removed.
#[derive(Serialize)]
pub(crate) struct ChangeView<'a> {
    #[serde(flatten)]
    pub(crate) object: &'a Object,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) removed: bool,
}
