//! The JSON and YAML documents that wrap API objects.

use dray_api::API_VERSION;
use dray_api::json::Json;
use serde::Serialize;

use crate::object::Object;

/// The `kind: List` envelope.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct List {
    api_version: &'static str,
    kind: &'static str,
    items: Vec<Json>,
}

/// One change in the output of `get --watch`.
#[derive(Serialize)]
pub(crate) struct Change {
    #[serde(flatten)]
    pub(crate) object: Json,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) removed: bool,
}

impl FromIterator<Json> for List {
    fn from_iter<I: IntoIterator<Item = Json>>(items: I) -> List {
        List { api_version: API_VERSION, kind: "List", items: items.into_iter().collect() }
    }
}

/// Wraps API objects in a list, preserving their order.
pub(crate) fn list(items: &[Object]) -> List {
    items.iter().map(Object::json).collect()
}

pub(crate) const CLIENT_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The output of `version -o json`: the `clusterctl` version, and the scheduler's if one responded.
#[derive(Serialize)]
pub(crate) struct Versions<'a> {
    client: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    server: Option<&'a str>,
}

pub(crate) fn versions(server: Option<&str>) -> Versions<'_> {
    Versions { client: CLIENT_VERSION, server }
}
