//! Checks that the API is fully described, and that the generated files are up to date.

use std::collections::BTreeSet;

use serde_json::Value;

use super::comment::{Commented, POOL};
use super::{openapi, page, types};
use crate::{descriptor, route};

#[test]
fn openapi_is_up_to_date() {
    check_file("proto/generated/openapi.json", &pretty(openapi::openapi()));
}

#[test]
fn manifest_schema_is_up_to_date() {
    check_file("proto/generated/manifest.schema.json", &pretty(types::manifest_schema()));
}

#[test]
fn reference_is_up_to_date() {
    check_file("docs/api-reference.md", &page::page());
}

#[test]
fn every_call_has_a_route_and_a_comment() {
    let routes = route::routes(&POOL);
    for call in descriptor::calls(&POOL) {
        assert!(
            routes.iter().any(|route| route.call == call),
            "{} has no `(http)` option",
            call.full_name()
        );
        assert!(!call.comment().is_empty(), "{} has no comment", call.full_name());
    }
}

#[test]
fn every_field_and_enum_value_has_a_comment() {
    for message in
        POOL.all_messages().filter(|of| of.package_name() == "dray.v1" && !of.is_map_entry())
    {
        for field in message.fields() {
            assert!(!field.comment().is_empty(), "{} has no comment", field.full_name());
        }
    }

    for of in POOL.all_enums().filter(|of| of.package_name() == "dray.v1") {
        for value in of.values() {
            assert!(!value.comment().is_empty(), "{} has no comment", value.full_name());
        }
    }
}

#[test]
fn every_list_returns_items() {
    for call in descriptor::calls(&POOL) {
        if call.name().starts_with("List") && !call.is_server_streaming() {
            assert!(call.output().get_field_by_name("items").is_some(), "{}", call.name());
        }
    }
}

#[test]
fn experimental_parts_are_those_that_the_docs_list() {
    let mut parts = Vec::new();
    for call in descriptor::calls(&POOL) {
        parts.push((call.name().to_owned(), call.comment()));
    }
    for message in POOL.all_messages() {
        for field in message.fields() {
            parts.push((format!("{}.{}", message.name(), field.name()), field.comment()));
        }
    }
    for of in POOL.all_enums() {
        parts.extend(of.values().map(|value| (value.name().to_owned(), value.comment())));
    }

    let marked: BTreeSet<&str> = parts
        .iter()
        .filter(|(_, comment)| comment.starts_with("Experimental."))
        .map(|(name, _)| name.as_str())
        .collect();

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/api.md");
    let docs = std::fs::read_to_string(path).unwrap();
    let (_, section) = docs.split_once("### Experimental features").unwrap();
    let rows = section.lines().filter(|line| line.starts_with('|'));
    let listed: BTreeSet<&str> = rows.flat_map(|row| row.split('`').skip(1).step_by(2)).collect();

    assert_eq!(marked, listed);
}

#[test]
fn every_route_is_an_operation_with_its_own_id() {
    let openapi = openapi::openapi();
    let id = |route: &route::Route| {
        openapi["paths"][openapi::path(route)][route.verb.to_lowercase()]["operationId"]
            .as_str()
            .unwrap()
    };
    let routes = route::routes(&POOL);
    assert_eq!(routes.iter().map(id).collect::<BTreeSet<_>>().len(), routes.len());
}

/// Sorts the keys, because their order otherwise depends on the features of `serde_json` in this
/// build.
fn pretty(mut json: Value) -> String {
    json.sort_all_objects();
    format!("{json:#}\n")
}

fn check_file(name: &str, wanted: &str) {
    let path = format!("{}/../../{name}", env!("CARGO_MANIFEST_DIR"));
    let is_current = std::fs::read_to_string(&path).is_ok_and(|text| text == wanted);
    if !is_current {
        assert!(
            std::env::var_os("UPDATE_DOCS").is_some(),
            "{name} is stale: run this test with UPDATE_DOCS=1"
        );
        std::fs::write(path, wanted).unwrap();
    }
}
