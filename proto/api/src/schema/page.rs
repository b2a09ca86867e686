//! Renders the API reference in Markdown.

use std::collections::BTreeMap;

use dray_proto::status::Reason;
use prost_reflect::{
    FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor, ServiceDescriptor,
};

use super::comment::{Commented, POOL, with_json_names};
use super::openapi::path;
use super::types::describe_enum;
use crate::descriptor::{self, DURATION, STRING_LIST, TIMESTAMP, is_required};
use crate::route::{self, Input, Output, Route};

const INTRODUCTION: &str = "# API reference

<!-- Generated from proto/dray/v1: UPDATE_DOCS=1 cargo test -p dray-api schema -->

[The API](api.md) is the guide. Fields and enum values have their JSON names here. In gRPC, the \
package is `dray.v1`, `pageSize` is
`page_size`, and the task phase `backOff` is `TASK_PHASE_BACK_OFF`.
";

pub(super) fn page() -> String {
    let routes = route::routes(&POOL);
    let mut services: Vec<_> = POOL.services().collect();
    services.sort_by_key(|service| service.name().to_owned());

    let contents: String = services
        .iter()
        .map(|service| format!("- {}: {}\n", link(service.name()), service.comment()))
        .collect();
    let calls: String = services.iter().map(|of| service(of, &routes)).collect();

    format!(
        "{INTRODUCTION}\n{contents}- [Types](#types)\n- [Error reasons](#error-reasons)\n\
         {calls}{}{}",
        types(),
        reasons()
    )
}

fn service(service: &ServiceDescriptor, routes: &[Route]) -> String {
    let calls: String = service.methods().map(|of| call(&of, routes)).collect();
    format!("\n## {}\n\n{}\n{calls}", service.name(), service.comment())
}

fn call(call: &MethodDescriptor, routes: &[Route]) -> String {
    let routes: String = routes.iter().filter(|route| route.call == *call).map(route).collect();
    let stream = |is_streaming| if is_streaming { "a stream of " } else { "" };
    let returns = format!(
        "- Returns {}{}.\n",
        stream(call.is_server_streaming()),
        link(call.output().name())
    );

    let request = if call.is_client_streaming() {
        format!("- Takes a stream of {}.\n{returns}", link(call.input().name()))
    } else {
        returns + &fields(&call.input())
    };

    let right = crate::access::find(call.name())
        .map(|(_, right)| format!("- Requires {right}.\n"))
        .unwrap_or_default();
    format!("\n### {}\n\n{}\n\n{routes}{right}{request}", call.name(), call.comment())
}

fn route(route: &Route) -> String {
    let input = match &route.input {
        Input::Query | Input::Fields => String::new(),
        Input::Message(field) | Input::Text(field) | Input::Upload(field) => {
            format!(", with `{}` as the body", field.json_name())
        }
        Input::WebSocket => ", as a WebSocket".into(),
    };
    let output = if route.output == Output::Download { ", as a download" } else { "" };
    format!("- `{} {}`{input}{output}\n", route.verb, path(route))
}

/// Lists the messages and enums by name, without the requests that are shown with their calls.
fn types() -> String {
    let calls = descriptor::calls(&POOL);

    let mut sections = BTreeMap::new();
    for message_type in
        POOL.all_messages().filter(|message_type| message_type.package_name() == "dray.v1")
    {
        let is_shown_with_call =
            calls.iter().any(|call| call.input() == message_type && !call.is_client_streaming());
        // Map entries and `StringList` are only wrappers, which appear as "map of" and "list of".
        if !is_shown_with_call
            && !message_type.is_map_entry()
            && message_type.full_name() != STRING_LIST
        {
            sections.insert(
                message_type.name().to_owned(),
                format!("{}\n{}", message_type.comment(), fields(&message_type)),
            );
        }
    }

    for enum_type in POOL.all_enums().filter(|enum_type| enum_type.package_name() == "dray.v1") {
        sections.insert(enum_type.name().to_owned(), describe_enum(&enum_type) + "\n");
    }

    let mut page = String::from("\n## Types\n");
    for (name, text) in sections {
        page += &format!("\n### {name}\n\n{text}");
    }
    page
}

fn fields(of: &MessageDescriptor) -> String {
    let rows: String = of.fields().map(|of| field(&of)).collect();
    if rows.is_empty() {
        rows
    } else {
        format!("\n| Field | Type | Description |\n| --- | --- | --- |\n{rows}")
    }
}

/// Renders a field as a row of its message's table.
fn field(field: &FieldDescriptor) -> String {
    let kind = match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            format!("map of {}", type_name(&entry.map_entry_value_field().kind()))
        }
        kind if field.is_list() => format!("list of {}", type_name(&kind)),
        kind => type_name(&kind),
    };

    // Protobuf represents an `optional` field as a oneof with a single member, which is no choice.
    let note = match field.containing_oneof().filter(|oneof| oneof.fields().len() > 1) {
        Some(_) => ", one of",
        None if is_required(field) => ", required",
        None => "",
    };

    format!(
        "| `{}` | {kind}{note} | {} |\n",
        field.json_name(),
        field.comment().replace('|', "\\|")
    )
}

fn type_name(kind: &Kind) -> String {
    match kind {
        Kind::Message(of) => match of.full_name() {
            DURATION => "duration".into(),
            TIMESTAMP => "time".into(),
            STRING_LIST => "list of string".into(),
            _ => link(of.name()),
        },
        Kind::Enum(of) => link(of.name()),
        scalar => format!("{scalar:?}").to_ascii_lowercase(),
    }
}

fn reasons() -> String {
    let mut rows = String::new();
    for reason in Reason::ALL.iter() {
        let meaning = with_json_names(reason.meaning());
        rows += &format!("| `{}` | `{:?}` | {meaning} |\n", reason.name(), reason.code());
    }
    format!(
        "\n## Error reasons\n\nA reason's name, code and meaning never change. \
         [Errors](api.md#errors) has the HTTP status of each code.\n\n\
        | Reason | gRPC code | Meaning |\n| --- | --- | --- |\n{rows}"
    )
}

fn link(heading: &str) -> String {
    format!("[{heading}](#{})", heading.to_ascii_lowercase())
}
