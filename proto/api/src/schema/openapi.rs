//! Describes the REST routes in OpenAPI 3.1.

use dray_proto::status::Reason;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde_json::{Value, json};

use super::comment::{Commented, POOL};
use super::types::{Schemas, Spelling};
use crate::descriptor::is_required;
use crate::route::{self, Input, Output, Parameter, Route};

const JSON: &str = "application/json";
const NDJSON: &str = "application/x-ndjson";
const BYTES: &str = "application/octet-stream";

pub(super) fn openapi() -> Value {
    let mut schemas = Schemas::new(Spelling::Canonical);
    let mut paths = json!({});
    for route in route::routes(&POOL) {
        paths[path(&route)][route.verb.to_ascii_lowercase()] = operation(&route, &mut schemas);
    }

    paths["/healthz"] = probe("Healthz", "Succeeds while the scheduler's process serves requests.");
    paths["/readyz"] = probe(
        "Readyz",
        "Succeeds while the scheduler has a leader, and the cluster isn't on hold.",
    );
    schemas.by_name.insert("Error".into(), error());

    let tags = POOL
        .services()
        .map(|service| json!({ "name": service.name(), "description": service.comment() }));
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Dray",
            "version": "v1",
            "description": "Generated from `proto/dray/v1`. `docs/api.md` explains \
                            authentication, errors and retries. Outside the default namespace, \
                            use full names such as `db.shop`, or replace the prefix `/v1` with \
                            `/v1/namespaces/shop`.",
        },
        "servers": [{
            "url": "https://{scheduler}",
            "variables": { "scheduler": { "default": "127.0.0.1:7000" } },
        }],
        "security": [{ "token": [] }, { "certificate": [] }],
        "tags": tags.collect::<Vec<_>>(),
        "paths": paths,
        "components": {
            "schemas": schemas.by_name,
            "responses": {
                "Error": {
                    "description": "The call has failed.",
                    "content": { JSON: error_content() },
                },
            },
            "securitySchemes": security_schemes(),
        },
    })
}

fn security_schemes() -> Value {
    json!({
        "token": {
            "type": "http",
            "scheme": "bearer",
            "description": "A token from `clusterctl token create`.",
        },
        "certificate": {
            "type": "mutualTLS",
            "description": "A user's certificate from the cluster's CA.",
        },
    })
}

/// Returns a route's path with a plain parameter: `/v1/secrets/{name}` for
/// `/v1/secrets/{secret.metadata.name}`.
pub(super) fn path(route: &Route) -> String {
    match (&route.parameter, route.path.split_once('{'), route.path.split_once('}')) {
        (Some(parameter), Some((prefix, _)), Some((_, suffix))) => {
            format!("{prefix}{{{}}}{suffix}", name(parameter))
        }
        _ => route.path.clone(),
    }
}

fn name(parameter: &Parameter) -> &str {
    parameter.field.rsplit('.').next().unwrap_or_default()
}

/// Returns a route's OpenAPI Operation Object. The types that it uses are added to `schemas`.
fn operation(route: &Route, schemas: &mut Schemas) -> Value {
    // The fields of `Input::Fields` are described in the body instead. Maps are left out, because
    // their parameters (`labels.KEY`) have no fixed names.
    let in_query = route
        .query_fields()
        .into_iter()
        .filter(|(_, field)| route.input != Input::Fields && !field.is_map());
    let in_query = in_query.map(|(name, field)| query_parameter(&name, &field, schemas));
    let parameters: Vec<Value> = path_parameter(route).into_iter().chain(in_query).collect();
    let status = if route.output == Output::WebSocket { "101" } else { "200" };

    let mut operation = json!({
        "operationId": operation_id(route),
        "tags": [route.call.parent_service().name()],
        "description": route.call.comment(),
        "parameters": parameters,
        "responses": {
            status: response(route, schemas),
            "default": { "$ref": "#/components/responses/Error" },
        },
    });
    if let Some(body) = request_body(route, schemas) {
        operation["requestBody"] = body;
    }

    operation
}

/// Returns the call's name, with a suffix for each route but its first.
fn operation_id(route: &Route) -> String {
    let is_first = crate::descriptor::routes_of(&route.call).first()
        == Some(&format!("{} {}", route.verb, route.path));
    match (route.call.name(), &route.parameter) {
        (call, _) if !is_first && route.input == Input::WebSocket => format!("{call}WebSocket"),
        (call, Some(Parameter { field, .. })) if !is_first => {
            format!("{call}{}{}", field[..1].to_ascii_uppercase(), &field[1..])
        }
        (call, _) => call.into(),
    }
}

fn path_parameter(route: &Route) -> Option<Value> {
    let parameter = route.parameter.as_ref()?;
    let field = field_at(&route.message, &parameter.field)?;
    let schema = json!({ "type": "string", "minLength": 1 });
    Some(json!({
        "name": name(parameter),
        "in": "path",
        "required": true,
        "description": field.comment(),
        "schema": schema,
    }))
}

fn field_at(of: &MessageDescriptor, path: &str) -> Option<FieldDescriptor> {
    let Some((first, rest)) = path.split_once('.') else { return of.get_field_by_json_name(path) };
    field_at(of.get_field_by_json_name(first)?.kind().as_message()?, rest)
}

fn query_parameter(name: &str, field: &FieldDescriptor, schemas: &mut Schemas) -> Value {
    let mut parameter = json!({
        "name": name,
        "in": "query",
        "description": field.comment(),
        "schema": schemas.of_field(field),
    });
    if is_required(field) && !name.contains('.') {
        parameter["required"] = true.into();
    }
    parameter
}

/// Returns a route's OpenAPI Request Body Object, or `None` if the route takes no body.
fn request_body(route: &Route, schemas: &mut Schemas) -> Option<Value> {
    match &route.input {
        Input::Query | Input::WebSocket => None,
        Input::Fields => {
            let in_path = route.parameter.as_ref().map(|parameter| parameter.field.as_str());
            let fields: Vec<_> =
                route.message.fields().filter(|field| Some(field.json_name()) != in_path).collect();
            Some(json!({
                "required": fields.iter().any(is_required),
                "content": { JSON: { "schema": schemas.of_fields(&fields) } },
            }))
        }
        Input::Message(field) => {
            let media = json!({ "schema": schemas.of_field(field) });
            Some(required_body(field, json!({ JSON: media, "application/yaml": media })))
        }
        Input::Text(field) => {
            Some(required_body(field, json!({ "text/plain": { "schema": { "type": "string" } } })))
        }
        Input::Upload(field) => {
            Some(json!({ "description": field.comment(), "content": { BYTES: {} } }))
        }
    }
}

fn required_body(field: &FieldDescriptor, content: Value) -> Value {
    json!({ "required": true, "description": field.comment(), "content": content })
}

/// Describes a route's successful response. The types that it uses are added to `schemas`.
fn response(route: &Route, schemas: &mut Schemas) -> Value {
    let input = route.call.input();
    let output = route.call.output();
    let schema = schemas.of_kind(&Kind::Message(output.clone()));
    // Each line of a stream is a message or an error.
    let line = json!({ "schema": { "anyOf": [schema, { "$ref": "#/components/schemas/Error" }] } });
    match route.output {
        Output::Json => {
            json!({ "description": output.comment(), "content": { JSON: { "schema": schema } } })
        }
        Output::Lines => {
            // A client that accepts bytes gets the messages' raw payload instead of the lines.
            let media_types = if route.has_content() {
                json!({ NDJSON: line, BYTES: {} })
            } else {
                json!({ NDJSON: line })
            };
            json!({
                "description": "One message per line. If the call fails midway, the last line is \
                                the error.",
                "content": media_types,
            })
        }
        Output::Download => {
            let media_type = if route.has_text() { "text/plain" } else { BYTES };
            let description =
                format!("The content itself or, with `Accept: {NDJSON}`, one message per line.");
            json!({ "description": description, "content": { media_type: {}, NDJSON: line } })
        }
        Output::WebSocket => {
            // Called only to add the input's type to `schemas`, because the description names it.
            schemas.of_kind(&Kind::Message(input.clone()));
            let input = input.name();
            let output = output.name();
            json!({
                "description": format!(
                    "A WebSocket. The client sends `{input}`, and the server `{output}`."
                ),
            })
        }
    }
}

fn probe(id: &str, description: &str) -> Value {
    let responses = json!({
        "200": { "description": "The check has passed.", "content": { "text/plain": {} } },
        "503": {
            "description": "The check has failed. The text says why.",
            "content": { "text/plain": {} },
        },
    });
    json!({
        "get": {
            "operationId": id,
            "description": description,
            "security": [],
            "responses": responses,
        },
    })
}

fn error_content() -> Value {
    json!({ "schema": { "$ref": "#/components/schemas/Error" } })
}

/// Returns the schema of the body of an error response.
fn error() -> Value {
    let text = |description: &str| json!({ "type": "string", "description": description });
    let violation = json!({
        "type": "object",
        "properties": {
            "field": text("The field's path."),
            "description": text("What is wrong with the field."),
        },
    });
    let reasons: Vec<&str> = Reason::ALL.iter().map(|reason| reason.name()).collect();

    let detail = json!({
        "type": "object",
        "required": ["@type"],
        "properties": {
            "@type": text("`type.googleapis.com/google.rpc.ErrorInfo` or \
                           `type.googleapis.com/google.rpc.BadRequest`."),
            "reason": {
                "type": "string",
                "description": "Why the call failed. Releases may add reasons.",
                "examples": reasons,
            },
            "domain": text("Always `dray`."),
            "metadata": {
                "type": "object",
                "description": "Facts for programs, such as the `line` of a manifest's mistake.",
                "additionalProperties": { "type": "string" },
            },
            "fieldViolations": { "type": "array", "items": violation },
        },
    });

    let error = json!({
        "type": "object",
        "required": ["code", "status", "message"],
        "properties": {
            "code": { "type": "integer", "description": "The HTTP status." },
            "status": text("The name of the gRPC code, such as `NOT_FOUND`."),
            "message": text("What has failed, for people."),
            "details": { "type": "array", "items": detail },
        },
    });

    json!({
        "type": "object",
        "description": "An error, as in https://google.aip.dev/193.",
        "required": ["error"],
        "properties": { "error": error },
    })
}
